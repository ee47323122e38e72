//! A node hangs with the last publishes of a client, which goes on at another node. Those publishes must not follow its new ones (P9).

use std::time::{Duration, Instant};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::{Client, Cluster, Version, block_on, connect, publish, will};

use crate::common::{durable, reconnect};

const V5: Version = Version::V5;

/// What a subscriber gets when node 0 resumes with an old message for `t`, after a new one has arrived. Returns `None` if the node has
/// dropped its input, because it has lost its lease.
async fn after_the_stall(cluster: &Cluster, reader: &mut Client, id: &str) -> Option<Vec<String>> {
    let mut first = reconnect(cluster.mqtt(0), V5, connect(id)).await;
    cluster.nodes[0].pause();
    first.send(publish("t").payload(format!("{id} old"))).await;
    first.send(publish("u").payload(format!("{id} end"))).await;
    let mut second = Client::dial(cluster.mqtt(1), V5).await;
    second.patience = START_LIMIT;
    // The topic of this will is ordered, so no link brings the new message to a durable subscriber.
    second
        .send(connect(id).will(will("t", "offline").qos(1)))
        .await;
    let mut has_new = second.next().await.reason() == 0;
    if has_new {
        second.send(publish("t").payload(format!("{id} new"))).await;
        has_new = payloads_until(reader, id, "new", START_LIMIT)
            .await
            .is_some();
    }
    cluster.nodes[0].resume();
    let late = payloads_until(reader, id, "end", Duration::from_secs(3)).await;
    late.filter(|_| has_new)
}

/// The payloads of a client before `last`, or `None` if that does not come in time.
async fn payloads_until(
    reader: &mut Client,
    id: &str,
    last: &str,
    limit: Duration,
) -> Option<Vec<String>> {
    let (mut payloads, last) = (Vec::new(), format!("{id} {last}"));
    reader.patience = limit;
    loop {
        let message = reader.next_or_end().await.ok()??;
        reader.acknowledge(&message).await;
        let payload = String::from_utf8_lossy(&message.payload()).into_owned();
        if payload == last {
            return Some(payloads);
        }
        payloads.extend(payload.starts_with(id).then_some(payload));
    }
}

#[test]
fn a_message_from_a_queue_fences_an_older_one_on_a_link_and_no_other_topic() {
    block_on(async {
        let (cluster, end) = (Cluster::start_steady(), Instant::now() + 8 * START_LIMIT);
        let mut reader = reconnect(cluster.mqtt(2), V5, durable(V5, "reader")).await;
        reader.subscribe("t", 1).await;
        reader.subscribe("u", 1).await;
        for attempt in 0.. {
            assert!(Instant::now() < end, "the other topic has never arrived");
            let id = format!("device{attempt}-");
            if let Some(late) = after_the_stall(&cluster, &mut reader, &id).await {
                return assert_eq!(late, [""; 0]);
            }
        }
    });
}
