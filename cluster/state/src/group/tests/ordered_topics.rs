//! A client's next connection learns of its ordered topics, or the previous one learns that it came too late.

use flotte_proto::{OrderTopic, OrderTopicReply};

use super::*;

fn comes_too_late(rig: &mut Rig, epoch: u64, topic: u32) -> bool {
    let order = OrderTopic {
        client: "c".into(),
        topic,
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
    for expiry_s in [0, 60] {
        let mut rig = Rig::default();
        let mut epoch = rig.open(A, open(false, expiry_s)).epoch;
        assert!(!comes_too_late(&mut rig, epoch, 4));
        for others in [0..20_000, 20_000..40_000] {
            others.for_each(|topic| rig.state.add_ordered_topic(b"other", topic));
            rig.close(A, epoch, false);
            let reply = rig.open(A, open(false, expiry_s));
            assert_eq!(reply.ordered_topics, [4]);
            epoch = reply.epoch;
        }
    }
}

#[test]
fn topics_beyond_the_record_of_a_client_reach_its_next_connections() {
    let (mut rig, topics) = (Rig::default(), Vec::from_iter(0..100));
    let epoch = rig.open(A, open(true, 0)).epoch;
    assert!(
        !topics
            .iter()
            .any(|topic| comes_too_late(&mut rig, epoch, *topic))
    );
    for _ in 0..2 {
        assert_eq!(rig.open(A, open(true, 0)).ordered_topics, topics);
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
