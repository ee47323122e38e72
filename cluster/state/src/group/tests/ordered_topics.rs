//! A client's next connection learns of its ordered topics, or the previous one learns that it came too late.

use flotte_proto::{OrderTopic, OrderTopicReply};

use super::*;
use crate::client_topics::{summary_contains, topic_hash};

fn comes_too_late(rig: &mut Rig, epoch: u64, topic: u32) -> bool {
    let order = OrderTopic {
        client: "c".into(),
        topic,
        shape: 0,
        epoch,
    };
    OrderTopicReply::decode(rig.run(A, Command::OrderTopic(order)).0)
        .unwrap()
        .newer_at
        != 0
}

#[test]
fn a_report_is_late_once_the_client_has_connected_again() {
    let mut rig = Rig::default();
    let epoch = rig.open(A, open(true, 0)).epoch;
    assert!(!comes_too_late(&mut rig, epoch, 4));
    assert_eq!(rig.open(A, open(true, 0)).ordered_topics, [4]);
    assert!(comes_too_late(&mut rig, epoch, 8));
    assert_eq!(rig.open(B, open(true, 0)).ordered_topics, [4, 8]);
}

#[test]
fn other_clients_do_not_displace_the_topics_of_a_client() {
    let mut rig = Rig::default();
    rig.state.ordered_topics.insert(b"c", b"dev/c/status");
    for other in 0..20_000 {
        let (id, topic) = (format!("{other}"), format!("dev/{other}/status"));
        rig.state
            .ordered_topics
            .insert(id.as_bytes(), topic.as_bytes());
    }
    for _ in 0..2 {
        let older = rig.open(A, open(true, 0)).older_ordered_topics.unwrap();
        assert!(summary_contains(&older, b"dev/c/status"));
        assert!(!summary_contains(&older, b"dev/c/data"));
    }
}

#[test]
fn the_topic_of_a_will_stays_ordered_when_its_node_dies() {
    let mut rig = Rig::default();
    let mut first = open(true, 0);
    first.will = will(0).map(|will| OutboxMessage { qos: 1, ..will });
    let epoch = rig.open(A, first).epoch;
    let offline = Offline {
        client: "c".into(),
        epoch,
        ..Offline::default()
    };
    rig.run(B, Command::Offline(offline));
    assert_eq!(
        rig.open(B, open(true, 0)).ordered_topics,
        [topic_hash(b"will")]
    );
}

#[test]
fn only_a_quick_reconnect_waits_for_the_node_with_unsettled_publishes() {
    for (unsettled, away_ms, node) in [(true, 249, A.node.0), (true, 250, 0), (false, 0, 0)] {
        let mut rig = Rig::default();
        let epoch = rig.open(A, open(true, 0)).epoch;
        let close = Close {
            client: "c".into(),
            epoch,
            unsettled,
            ..Close::default()
        };
        rig.run(A, Command::Close(close));
        rig.now_ms += away_ms;
        assert_eq!(rig.open(B, open(true, 0)).unsettled_at, node);
    }
}
