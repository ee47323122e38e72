//! Replay of retained messages to durable sessions: every message arrives, even if the connection ends during the replay.

use std::collections::BTreeSet;
use std::time::Duration;

use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Connect, Packet, Received, Version, admin, block_on, connect, fresh, props,
    pubcomp, publish, subscribe, unsubscribe, until,
};
use tokio::time::{sleep, timeout};

use crate::common::{durable, numbers, on_shared, reconnect, take};

/// Publishes `count` retained numbers, one window at a time, each to its own topic below `topic`.
async fn retain(cluster: &Cluster, topic: &str, qos: u8, count: u16) {
    const WINDOW: usize = 50;
    let mut publisher = reconnect(cluster.mqtt(0), Version::V5, connect(fresh("p"))).await;
    publisher.patience = Duration::from_secs(20);
    let ids: Vec<u16> = (1..=count).collect();
    for window in ids.chunks(WINDOW) {
        for id in window {
            let packet = publish(format!("{topic}/{id:05}")).qos_bits(qos, *id);
            publisher
                .send(packet.retain().payload(id.to_string()))
                .await;
        }
        for id in window {
            match qos {
                0 => {}
                1 => publisher.recv_ack(4, *id).await,
                _ => publisher.recv_ack(5, *id).await,
            }
        }
    }
    publisher.fence().await;
}

async fn come(cluster: &Cluster, node: usize, id: &str) -> Client {
    let mut client = reconnect(cluster.mqtt(node), Version::V5, durable(Version::V5, id)).await;
    client.patience = Duration::from_secs(20);
    client
}

/// Waits until the session is offline. Otherwise a CONNECT elsewhere may overtake the disconnect, and QoS 1 is resent.
async fn until_away(cluster: &Cluster, id: &str) {
    until(
        Duration::from_secs(20),
        "the end of the connection",
        || async {
            let session = admin::json(cluster.nodes[0].admin(), &format!("/api/v1/sessions/{id}"))?;
            (session["connected"] == false).then_some(())
        },
    )
    .await;
}

/// Receives and acknowledges messages until `is_enough` returns true.
async fn take_until(client: &mut Client, is_enough: impl Fn(&[Received]) -> bool) -> Vec<u64> {
    let mut taken = Vec::new();
    while !is_enough(&taken) {
        let message = client.next().await;
        if message.kind() == 6 {
            // The previous connection ended before its last PUBCOMP was committed.
            client.send(pubcomp(message.packet_id())).await;
            continue;
        }
        assert!(message.is_publish() && message.retain(), "{message:?}");
        client.acknowledge(&message).await;
        taken.push(message);
    }
    numbers(&taken)
}

#[test]
fn a_client_that_is_cut_in_the_middle_of_2000_retained_messages_gets_all() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("many"));
        retain(cluster, &topic, 1, 2_000).await;
        let mut client = come(cluster, 0, &id).await;
        client.subscribe(format!("{topic}/#"), 1).await;
        let first = take_until(&mut client, |taken| taken.len() == 1_600).await;
        client.cut();
        until_away(cluster, &id).await;
        let mut client = come(cluster, 1, &id).await;
        assert!(client.session_present());
        let last = |taken: &[Received]| taken.last().is_some_and(|last| last.payload() == b"2000");
        let second = take_until(&mut client, last).await;
        assert!(
            second.len() < 1_900,
            "most are not repeated: {}",
            second.len()
        );
        let all: BTreeSet<u64> = first.into_iter().chain(second).collect();
        assert_eq!(all.len(), 2_000);
        // The end of the replay is committed, so the next connection gets nothing.
        client.fence().await;
        client.leave().await;
        until_away(cluster, &id).await;
        let mut client = come(cluster, 2, &id).await;
        client.expect_silence(Duration::from_millis(500)).await;
        client.leave().await;
    });
}

#[test]
fn messages_acknowledged_right_before_a_disconnect_are_not_resent() {
    on_shared(async |cluster| {
        for round in 0..10 {
            let (id, topic) = (fresh("d"), fresh("quick"));
            retain(cluster, &topic, 1, 3).await;
            let mut client = come(cluster, round % 3, &id).await;
            client.subscribe(format!("{topic}/#"), 1).await;
            take_until(&mut client, |taken| taken.len() == 3).await;
            client.leave().await;
            until_away(cluster, &id).await;
            let mut client = come(cluster, (round + 1) % 3, &id).await;
            client.expect_silence(Duration::from_millis(200)).await;
            client.leave().await;
        }
    });
}

#[test]
fn retained_messages_of_qos_2_come_once_though_the_client_changes_nodes() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("once"));
        retain(cluster, &topic, 2, 600).await;
        let mut client = come(cluster, 0, &id).await;
        client.subscribe(format!("{topic}/#"), 2).await;
        let mut all = Vec::new();
        for (node, count) in [(1, 50), (2, 250), (0, 300)] {
            all.extend(take_until(&mut client, |taken| taken.len() == count).await);
            // The previous connection is still open, so this is a takeover.
            client = come(cluster, node, &id).await;
        }
        while let Ok(message) = timeout(Duration::from_millis(500), client.next()).await {
            // A PUBREL may be repeated, as in `take_until`.
            assert_eq!(message.kind(), 6, "{message:?}");
            client.send(pubcomp(message.packet_id())).await;
        }
        assert_eq!(all, (1..=600).collect::<Vec<u64>>());
        client.leave().await;
    });
}

/// Messages retained while the client is offline are not part of its earlier replay. They arrive as ordinary messages.
#[test]
fn a_finished_replay_does_not_begin_again() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("done"));
        let mut client = come(cluster, 0, &id).await;
        client.subscribe(format!("{topic}/#"), 1).await;
        // Nothing shows the end of an empty replay. The node gets ten turns for it, and a stall costs only one.
        for _ in 0..10 {
            client.fence().await;
            sleep(Duration::from_millis(50)).await;
        }
        client.leave().await;
        until_away(cluster, &id).await;
        retain(cluster, &topic, 1, 3).await;
        let mut client = come(cluster, 1, &id).await;
        for payload in ["1", "2", "3"] {
            assert!(!client.take(payload).await.retain());
        }
        client.expect_silence(Duration::from_millis(500)).await;
        client.leave().await;
    });
}

#[test]
fn retained_messages_of_all_kinds_come_at_their_own_qos() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("kinds"));
        for qos in 0..=2 {
            retain(cluster, &format!("{topic}/{qos}"), qos, 150).await;
        }
        let mut client = come(cluster, 1, &id).await;
        client.subscribe(format!("{topic}/#"), 2).await;
        let mut seen = BTreeSet::new();
        for _ in 0..450 {
            let message = client.recv_publish().await;
            client.acknowledge(&message).await;
            assert!(
                message
                    .topic()
                    .starts_with(&format!("{topic}/{}/", message.qos()))
            );
            assert!(seen.insert(message.topic()), "twice: {message:?}");
        }
        client.expect_silence(Duration::from_millis(500)).await;
        client.leave().await;
    });
}

#[test]
fn a_retained_message_that_was_in_flight_comes_again_with_dup() {
    on_shared(async |cluster| {
        let (id, topic) = (fresh("d"), fresh("t"));
        retain(cluster, &topic, 1, 1).await;
        let mut client = come(cluster, 0, &id).await;
        client.subscribe(format!("{topic}/#"), 1).await;
        let first = client.recv_publish().await;
        client.cut();
        let again = come(cluster, 1, &id).await.recv_publish().await;
        assert!(!first.dup() && again.dup(), "{first:?} {again:?}");
        assert_eq!(first.packet_id(), again.packet_id());
    });
}

/// QoS 2 messages are read with their page, but wait until the client has acknowledged the other messages.
#[test]
fn a_replayed_message_does_not_come_behind_a_later_one_of_its_topic() {
    on_shared(async |cluster| {
        let topic = fresh("t");
        let mut publisher = cluster.client(0, Version::V5).await;
        let mut set = async |level: &str, qos, payload: &str| {
            let packet = publish(format!("{topic}/{level}")).qos_bits(qos, 1);
            publisher.publish(packet.retain().payload(payload)).await;
        };
        set("a", 1, "first").await;
        set("b", 2, "old").await;
        set("c", 2, "last").await;
        let mut client = come(cluster, 1, &fresh("d")).await;
        client.subscribe(format!("{topic}/#"), 2).await;
        let first = client.recv_publish().await;
        assert_eq!(first.payload(), b"first");
        set("b", 2, "new").await;
        client.take("new").await;
        client.acknowledge(&first).await;
        client.take("last").await;
    });
}

/// Most clients subscribe again after each connect. The replay has only the last message of a topic.
#[test]
fn subscribing_again_does_not_replace_the_queued_messages_of_a_retained_topic() {
    const COUNT: u64 = 400;
    on_shared(async |cluster| {
        let (id, topic) = (fresh("again"), fresh("again"));
        let mut client = come(cluster, 0, &id).await;
        client.subscribe(&topic, 1).await;
        client.leave().await;
        let mut publisher = reconnect(cluster.mqtt(0), Version::V5, connect(fresh("p"))).await;
        for number in 1..=COUNT {
            let packet = publish(&topic).qos1(number as u16).retain();
            publisher.send(packet.payload(number.to_string())).await;
        }
        for number in 1..=COUNT {
            publisher.recv_ack(4, number as u16).await;
        }
        // With this window, most of the queue is not read before the SUBACK.
        let narrow = props()
            .u32(prop::SESSION_EXPIRY, 300)
            .u16(prop::RECEIVE_MAXIMUM, 1);
        let mut client = reconnect(
            cluster.mqtt(1),
            Version::V5,
            connect(&id).resume().props(narrow),
        )
        .await;
        let first = client.recv_publish().await;
        client.subscribe(&topic, 1).await;
        client.acknowledge(&first).await;
        let rest = take(&mut client, COUNT as usize - 1).await;
        assert_eq!(numbers(&rest), Vec::from_iter(2..=COUNT));
        publisher.publish(publish(&topic).qos1(1).retain()).await;
    });
}

#[test]
fn a_live_session_that_subscribes_again_misses_no_retained_publish() {
    on_shared(async |cluster| {
        miss_nothing_while_subscribing(cluster, connect(fresh("c")), "").await;
    });
}

#[test]
fn a_durable_session_that_subscribes_again_misses_no_retained_publish() {
    on_shared(async |cluster| {
        let packet = durable(Version::V5, &fresh("d"));
        miss_nothing_while_subscribing(cluster, packet, "").await;
    });
}

#[test]
fn an_overlapping_subscription_takes_no_retained_publish_from_an_earlier_one() {
    on_shared(async |cluster| {
        let packet = durable(Version::V5, &fresh("d"));
        miss_nothing_while_subscribing(cluster, packet, "/#").await;
    });
}

/// A subscriber of a topic subscribes again and again, while bursts of retained messages share log entries. The filter of these
/// requests is the topic with `suffix`. The subscriber is at the leader, so that its replays see a message before it comes live.
async fn miss_nothing_while_subscribing(cluster: &Cluster, packet: Connect, suffix: &str) {
    const COUNT: u16 = 1_000;
    const BURST: usize = 10;
    let (topic, leader) = (fresh("again"), cluster.leader());
    let mut client = reconnect(cluster.mqtt(leader), Version::V5, packet).await;
    client.patience = Duration::from_secs(20);
    client.subscribe(&topic, 1).await;
    let elsewhere = cluster.mqtt((leader + 1) % 3);
    let mut publisher = reconnect(elsewhere, Version::V5, connect(fresh("p"))).await;
    publisher.patience = Duration::from_secs(20);
    let publishing = async {
        for burst in Vec::from_iter(1..=COUNT).chunks(BURST) {
            let packet = |id: &u16| publish(&topic).qos1(*id).retain().payload(id.to_string());
            let bytes = burst.iter().flat_map(|id| packet(id).encode(Version::V5));
            publisher.send_raw(&Vec::from_iter(bytes)).await;
            for id in burst {
                publisher.recv_ack(4, *id).await;
            }
        }
        let end = publish(&topic).qos1(1).payload("end");
        publisher.publish(end).await;
    };
    let receiving = async {
        let filter = format!("{topic}{suffix}");
        let again = || subscribe(9).to(&filter, 1);
        let mut live = Vec::new();
        client.send(again()).await;
        loop {
            let packet = client.next().await;
            if packet.kind() == 9 {
                if !suffix.is_empty() {
                    // This makes each overlapping subscription a new one.
                    client.send(unsubscribe(8).from(&filter)).await;
                }
                client.send(again()).await;
            }
            if !packet.is_publish() {
                continue;
            }
            client.acknowledge(&packet).await;
            if packet.payload() == b"end" {
                return numbers(&live);
            }
            if !packet.retain() {
                live.push(packet);
            }
        }
    };
    let ((), live) = futures::join!(publishing, receiving);
    let all = Vec::from_iter(1..=u64::from(COUNT));
    let missing = Vec::from_iter(all.iter().filter(|number| !live.contains(number)));
    assert!(missing.is_empty(), "missing: {missing:?}");
    assert_eq!(live, all);
}

/// Acknowledges all messages up to the retained one of a new subscription. Its replay runs only after the earlier ones have ended.
async fn take_until_replays_end(cluster: &Cluster, client: &mut Client) -> Vec<Received> {
    let end = fresh("end");
    retain(cluster, &end, 1, 1).await;
    client.subscribe(format!("{end}/#"), 1).await;
    let mut received = Vec::new();
    loop {
        let message = client.recv_publish().await;
        client.acknowledge(&message).await;
        if message.topic().starts_with(&end) {
            return received;
        }
        received.push(message);
    }
}

/// A client that has missed its SUBACK does the first of these while its new connection resumes the replay.
#[test]
fn a_replay_at_qos_2_ends_when_its_subscription_is_renewed_or_replaced() {
    const WITHOUT_RETAINED: u8 = 0x20;
    on_shared(async |cluster| {
        let topic = fresh("renewed");
        retain(cluster, &format!("{topic}/a"), 1, 1).await;
        retain(cluster, &format!("{topic}/b"), 2, 1).await;
        let filter = format!("{topic}/#");
        for (is_replaced, wanted) in [(false, vec![1, 2]), (true, vec![])] {
            let mut client = come(cluster, 1, &fresh("c")).await;
            client.subscribe(&filter, 2).await;
            // The message of QoS 2 waits until this one is acknowledged.
            let first = client.recv_publish().await;
            if is_replaced {
                let again = subscribe(9).to(&filter, 2 | WITHOUT_RETAINED);
                let both = [unsubscribe(8).from(&filter), again];
                client
                    .send_raw(&both.map(|one| one.encode(Version::V5)).concat())
                    .await;
                client.recv_kind(11).await;
                client.recv_kind(9).await;
            } else {
                client.subscribe(&filter, 2).await;
            }
            client.acknowledge(&first).await;
            let rest = take_until_replays_end(cluster, &mut client).await;
            assert_eq!(Vec::from_iter(rest.iter().map(Received::qos)), wanted);
        }
    });
}

/// Two requests in one log entry share the progress that the cluster records.
#[test]
fn two_subscribes_at_once_get_all_retained_messages() {
    const COUNT: u16 = 200;
    on_shared(async |cluster| {
        let topic = fresh("twice");
        retain(cluster, &format!("{topic}/a"), 2, 1).await;
        retain(cluster, &format!("{topic}/b"), 1, COUNT).await;
        let mut client = come(cluster, 1, &fresh("c")).await;
        let request = |id| {
            subscribe(id)
                .to(format!("{topic}/#"), 2)
                .encode(Version::V5)
        };
        client.send_raw(&[request(8), request(9)].concat()).await;
        let mut early = Vec::new();
        for _ in 0..2 {
            let mut packet = client.next().await;
            while packet.is_publish() {
                early.push(std::mem::replace(&mut packet, client.next().await));
            }
        }
        for message in &early {
            client.acknowledge(message).await;
        }
        let rest = take_until_replays_end(cluster, &mut client).await;
        let topics = BTreeSet::from_iter(early.iter().chain(&rest).map(Received::topic));
        assert_eq!(topics.len(), usize::from(COUNT) + 1);
    });
}

/// With this window, the group holds the copies of QoS 2 back long after their commit.
#[test]
fn a_replay_does_not_overtake_the_qos_2_messages_of_an_earlier_one() {
    const COUNT: u16 = 10;
    on_shared(async |cluster| {
        let (first, second) = (fresh("first"), fresh("second"));
        retain(cluster, &first, 2, COUNT).await;
        retain(cluster, &second, 1, 1).await;
        let narrow = props()
            .u32(prop::SESSION_EXPIRY, 300)
            .u16(prop::RECEIVE_MAXIMUM, 1);
        let packet = connect(fresh("d")).resume().props(narrow);
        let mut client = reconnect(cluster.mqtt(1), Version::V5, packet).await;
        client.patience = Duration::from_secs(20);
        client.subscribe(format!("{first}/#"), 2).await;
        client.subscribe(format!("{second}/#"), 1).await;
        let all = take_until(&mut client, |taken| taken.len() > usize::from(COUNT)).await;
        assert_eq!(all, Vec::from_iter((1..=u64::from(COUNT)).chain([1])));
    });
}

/// The publisher's node hangs between the commit of retained messages and their routing. No node is declared Down.
#[test]
fn a_renewed_replay_waits_for_the_live_messages_of_a_paused_node() {
    const COUNT: u16 = 5;
    let cluster = Cluster::start_steady();
    let leader = cluster.leader();
    let (home, hung) = (&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]);
    block_on(async {
        let (topic, mut clients) = (fresh("late"), Vec::new());
        for packet in [connect(fresh("c")), durable(Version::V5, &fresh("d"))] {
            let mut client = reconnect(home.mqtt(), Version::V5, packet).await;
            client.patience = Duration::from_secs(20);
            client.subscribe(&topic, 1).await;
            clients.push(client);
        }
        let mut publisher = reconnect(hung.mqtt(), Version::V5, connect(fresh("p"))).await;
        publisher.patience = Duration::from_secs(20);
        let packet = |id: u16| publish(&topic).qos1(id).retain().payload(id.to_string());
        let bytes = (1..=COUNT).flat_map(|id| packet(id).encode(Version::V5));
        // The proposal waits in the leader's socket until the publisher's node hangs.
        home.pause();
        publisher.send_raw(&Vec::from_iter(bytes)).await;
        sleep(Duration::from_millis(100)).await;
        hung.pause();
        home.resume();
        sleep(Duration::from_millis(300)).await;
        for client in &mut clients {
            client.subscribe(&topic, 1).await;
        }
        sleep(Duration::from_secs(1)).await;
        hung.resume();
        for id in 1..=COUNT {
            publisher.recv_ack(4, id).await;
        }
        for client in &mut clients {
            let first = take(client, usize::from(COUNT)).await;
            assert_eq!(numbers(&first), Vec::from_iter(1..=u64::from(COUNT)));
            assert!(!first.iter().any(Received::retain), "{first:?}");
        }
    });
}
