//! Slow and silent members, and long queues.

use super::super::assigning::PASSES_MAX;
use super::super::member::STALL_MS;
use super::super::share::GAPS_MAX;
use super::*;

/// A join at feature level 8, to a queue without limits.
fn exact(client: &str, window: u32, strategy: ShareStrategy) -> JoinShare {
    JoinShare {
        counts_open: true,
        remembers: true,
        strategy: strategy.into(),
        limits: Some(QueueLimits {
            messages: u32::MAX,
            bytes: u64::MAX / 2,
            overflow: Overflow::DropOld.into(),
            ..QueueLimits::default()
        }),
        ..terms(client, 1, 1, window)
    }
}

impl Bench {
    /// Publishes without checking the invariants after each message.
    fn flood(&mut self, topic: &str, count: usize) {
        let message = Publication {
            topic: Bytes::copy_from_slice(topic.as_bytes()),
            qos: 1,
            ..Publication::default()
        };
        self.change(|shares, apply| {
            for _ in 0..count {
                drop(shares.enqueue(SHARE.as_bytes(), &message, None, apply));
            }
        });
    }

    fn numbers(&self, client: &str) -> Vec<u64> {
        let page = self
            .shares
            .page(SHARE.as_bytes(), client.as_bytes(), 1, 0, ALL);
        page.iter().map(|copy| copy.sequence).collect()
    }

    /// Does what the leader's sweep does. Returns whether the share was due.
    fn sweep(&mut self) -> bool {
        let due = self
            .shares
            .with_expired(crate::group::sessions::queue::Room::ANY, self.now_ms)
            .next();
        due.map(|text| self.change(|shares, apply| shares.drop_expired(&text, apply)))
            .is_some()
    }
}

/// A topic of this member, among `d1` and `d2`.
fn topic_of(client: &str) -> String {
    let joins = ["d1", "d2"].map(|client| exact(client, 1, ShareStrategy::WaitByTopic));
    let mut topics = (0..64).map(|topic: u32| topic.to_string());
    let found = topics.find(|topic| {
        let mut bench = Bench::with(&joins);
        bench.publish_to(topic, 1, &["x"]);
        !bench.held(client, 1).is_empty()
    });
    found.unwrap()
}

#[test]
fn an_open_message_takes_one_place_one_packet_id_and_one_slot() {
    let mut bench = Bench::with(&[exact("d", 100, ShareStrategy::InTurn)]);
    bench.publish(1, &["open"]);
    for _ in 0..3 * GAPS_MAX / 99 {
        bench.flood("t", 99);
        let numbers = bench.numbers("d");
        assert_eq!(numbers.len(), 100);
        assert!(
            !numbers[1..]
                .iter()
                .any(|number| number.is_multiple_of(1_024))
        );
        bench.settle("d", 1, 1, u32::MAX, Fate::Handed);
        assert!(bench.shares.all[SHARE].queue.copies().len() as u64 <= GAPS_MAX + 1);
    }
    bench.check_snapshot();
    bench.leave("d", 1, None);
    bench.join(&JoinShare {
        epoch: 2,
        resumes: true,
        ..exact("d", 100, ShareStrategy::InTurn)
    });
    assert_eq!(bench.held("d", 2), ["open"]);
}

#[test]
fn refused_moving_and_unsent_messages_survive_the_closing_of_gaps() {
    let join = |client, window| exact(client, window, ShareStrategy::InTurn);
    let mut bench = Bench::with(&[JoinShare {
        options: 2,
        ..join("d2", 1)
    }]);
    bench.publish(2, &["moving"]);
    bench.join(&join("d1", 64));
    bench.publish(1, &["refused"]);
    bench.settle("d1", 1, 0, 1, Fate::Refused);
    bench.flood("t", 2 * GAPS_MAX as usize);
    bench.publish(1, &["last"]);
    while bench.held("d1", 1) != ["last"] {
        bench.settle("d1", 1, 0, bench.numbers("d1")[63] as u32 + 1, Fate::Handed);
    }
    assert!(bench.shares.all[SHARE].queue.first() > 0);
    assert_eq!(
        bench.moving().remove(0).1.message.unwrap().payload,
        "moving"
    );
    bench.join(&join("d3", 9));
    assert_eq!(bench.held("d3", 1), ["refused"]);
}

#[test]
fn a_member_holds_a_bounded_number_of_bytes() {
    let mut bench = Bench::with(&[exact("d", 256, ShareStrategy::InTurn)]);
    bench.publish(1, &["x".repeat(16 << 20).as_str(); 3]);
    assert_eq!(bench.numbers("d"), [0, 1]);
    bench.check_snapshot();
    bench.settle("d", 1, 0, 1, Fate::Handed);
    assert_eq!(bench.numbers("d"), [1, 2]);
}

#[test]
fn a_silent_member_does_not_stop_other_topics_in_a_full_queue() {
    let join = |client| JoinShare {
        strategy: ShareStrategy::WaitByTopic.into(),
        ..terms(client, 1, 1, 1)
    };
    let mut bench = Bench::with(&[join("d1"), join("d2")]);
    bench.level = Some(FeatureLevel::EXACT_QUEUES);
    bench.flood(&topic_of("d1"), 100);
    bench.publish_to(&topic_of("d2"), 1, &["other"]);
    assert_eq!(bench.held("d2", 1), ["other"]);
}

#[test]
fn a_long_backlog_of_a_silent_member_is_passed_in_steps() {
    let join = |client| exact(client, 1, ShareStrategy::WaitByTopic);
    let mut bench = Bench::with(&[join("d1")]);
    bench.flood(&topic_of("d1"), 2 * PASSES_MAX + 9);
    bench.publish_to(&topic_of("d2"), 1, &["other"]);
    bench.join(&join("d2"));
    for _ in 0..2 {
        assert!(bench.held("d2", 1).is_empty() && bench.sweep());
    }
    assert_eq!(bench.held("d2", 1), ["other"]);
    assert!(!bench.sweep());
}

#[test]
fn sticky_waits_for_its_member_until_it_leaves_or_stalls() {
    let join = |client| exact(client, 1, ShareStrategy::WaitSticky);
    let mut bench = Bench::with(&[join("d1"), join("d2")]);
    bench.now_ms = 5 * STALL_MS;
    bench.publish(1, &["1", "2"]);
    bench.now_ms += STALL_MS - 1;
    assert!(!bench.sweep() && bench.held("d2", 1).is_empty());
    bench.check_snapshot();
    bench.now_ms += 1;
    assert!(bench.sweep());
    assert_eq!(bench.held("d2", 1), ["2"]);
    bench.settle("d1", 1, 0, 1, Fate::Handed);
    bench.leave("d2", 1, None);
    bench.join(&JoinShare {
        epoch: 2,
        ..join("d2")
    });
    bench.settle("d1", 1, 1, 1, Fate::Handed);
    bench.publish(1, &["3"]);
    assert_eq!(
        bench.held("d1", 1),
        ["3"],
        "a member that returns comes last"
    );
}

#[test]
fn a_message_that_is_too_large_for_one_member_goes_to_another() {
    let mut bench =
        Bench::with(&["d1", "d2"].map(|client| exact(client, 9, ShareStrategy::InTurn)));
    bench.publish(1, &["large"]);
    let (first, second) = match bench.held("d1", 1).len() {
        0 => ("d2", "d1"),
        _ => ("d1", "d2"),
    };
    bench.settle(first, 1, 0, 1, Fate::TooLarge);
    assert_eq!(bench.held(second, 1), ["large"]);
    bench.settle(second, 1, 0, 1, Fate::TooLarge);
    let mut dropped = bench.counts.dropped();
    assert!(dropped.any(|(reason, count)| (reason.label(), count) == ("too_large", 1)));
}

#[test]
fn the_topics_of_a_silent_member_go_to_another_until_it_acknowledges() {
    let join = |client| exact(client, 1, ShareStrategy::WaitByTopic);
    let (mut bench, topic) = (Bench::with(&[join("d1"), join("d2")]), topic_of("d1"));
    bench.now_ms = 1;
    bench.publish_to(&topic, 1, &["1", "2", "3", "4"]);
    bench.now_ms += STALL_MS - 1;
    bench.settle("d1", 1, 0, 1, Fate::Handed);
    bench.now_ms += STALL_MS - 1;
    assert!(!bench.sweep(), "a slow member keeps its topics");
    bench.check_snapshot();
    bench.now_ms += 1;
    assert!(bench.sweep() && !bench.sweep());
    assert_eq!([bench.held("d1", 1), bench.held("d2", 1)], [["2"], ["3"]]);
    bench.check_snapshot();
    bench.settle("d1", 1, 1, 1, Fate::Handed);
    assert_eq!(bench.held("d1", 1), ["4"]);
}

#[test]
fn a_silent_member_loses_its_place_before_the_queue_overflows() {
    use ShareStrategy::{InTurn, LeastInflight, WaitByTopic, WaitSticky};
    for strategy in [InTurn, LeastInflight, WaitByTopic, WaitSticky] {
        for overflow in [Overflow::DropOld, Overflow::DropNew] {
            let mut bench = Bench::with(&["d1", "d2"].map(|client| {
                let mut join = exact(client, 2, strategy);
                let limits = join.limits.as_mut().unwrap();
                (limits.messages, limits.overflow) = (20, overflow.into());
                join
            }));
            let topic = topic_of("d1");
            for _ in 0..100 {
                bench.publish_to(&topic, 1, &["job"]);
                bench.settle("d2", 1, 0, u32::MAX, Fate::Handed);
            }
            let queue = &bench.shares.all[SHARE].queue;
            let held = bench.numbers("d1").len() as u32;
            assert_eq!((queue.len(), queue.overflowed()), (held, 0), "{strategy:?}");
        }
    }
}

#[test]
fn a_deferred_message_goes_to_an_idle_member_or_else_back() {
    for strategy in [ShareStrategy::InTurn, ShareStrategy::LeastInflight] {
        let mut bench = Bench::with(&[exact("d1", 1, strategy)]);
        bench.publish(1, &["1"]);
        bench.settle("d1", 1, 0, 1, Fate::Deferred);
        assert_eq!(bench.numbers("d1"), [1]);
        bench.join(&exact("d2", 9, strategy));
        bench.publish(1, &["2"]);
        bench.settle("d1", 1, 1, 1, Fate::Deferred);
        assert_eq!(bench.held("d2", 1), ["2", "1"]);
    }
}

#[test]
fn no_message_passes_the_moves_to_a_previous_connection() {
    let join = |epoch| JoinShare {
        epoch,
        options: 2,
        ..exact("d", 2, ShareStrategy::InTurn)
    };
    let mut bench = Bench::with(&[join(1)]);
    bench.publish(2, &["1", "2", "3"]);
    bench.join(&join(2));
    bench.check_snapshot();
    for key in [1, 2] {
        bench.moved(key, false);
    }
    let moves = bench.moving().into_iter();
    let payloads: Vec<_> = moves.map(|(_, one)| one.message.unwrap().payload).collect();
    assert_eq!(payloads, ["1", "2"]);
}
