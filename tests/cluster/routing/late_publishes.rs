//! A node hangs with the last publishes of a client, which goes on at another node. Those publishes must not follow its new ones (P9).

use std::time::{Duration, Instant};

use flotte_tests::broker::START_LIMIT;
use flotte_tests::packets::Connect;
use flotte_tests::{Client, Cluster, Version, block_on, connect, publish, will};

use crate::common::{durable, reconnect};

const V5: Version = Version::V5;

/// What a subscriber gets when node 0 resumes with an old message for `t`, after a new one has arrived. `again` adds to the client's
/// second CONNECT. Returns `None` if the node has dropped its input, because it has lost its lease or seen the kick first.
async fn after_the_stall(
    cluster: &Cluster,
    reader: &mut Client,
    id: &str,
    again: fn(Connect) -> Connect,
) -> Option<Vec<String>> {
    let mut first = reconnect(cluster.mqtt(0), V5, connect(id)).await;
    cluster.nodes[0].pause();
    first.send(publish("t").payload(format!("{id} old"))).await;
    first.send(publish("u").payload(format!("{id} end"))).await;
    let mut second = Client::dial(cluster.mqtt(1), V5).await;
    second.patience = START_LIMIT;
    second.send(again(connect(id))).await;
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
        let payload = String::from_utf8_lossy(&message.payload()).into_owned();
        if payload == last {
            return Some(payloads);
        }
        payloads.extend(payload.starts_with(id).then_some(payload));
    }
}

#[test]
fn a_client_without_a_session_is_fenced_on_its_topic_whichever_way_its_new_message_takes() {
    let direct: fn(Connect) -> Connect = |hello| hello;
    // The topic of this will is ordered, so no link brings the new message to a durable subscriber.
    let queued: fn(Connect) -> Connect = |hello| hello.will(will("t", "offline").qos(1));
    block_on(async {
        let cluster = Cluster::start_steady();
        let (end, mut attempts) = (Instant::now() + 8 * START_LIMIT, 0);
        for again in [direct, queued] {
            let late = loop {
                assert!(Instant::now() < end, "node 0 has always dropped its input");
                attempts += 1;
                let hello = durable(V5, &format!("reader{attempts}"));
                let mut reader = reconnect(cluster.mqtt(2), V5, hello).await;
                reader.subscribe("t", 1).await;
                reader.subscribe("u", 1).await;
                let id = format!("device{attempts}-");
                if let Some(late) = after_the_stall(&cluster, &mut reader, &id, again).await {
                    break late;
                }
            };
            assert_eq!(late, [""; 0]);
        }
    });
}
