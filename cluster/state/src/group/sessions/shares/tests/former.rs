//! Tests of the messages that a client holds after its UNSUBSCRIBE.

use super::super::share::GAPS_MAX;
use super::*;

const FORMER: &str = "d\0former";

/// Unsubscribes `d`, which was sent the messages below `sent_end`. Tells whether the share has ended.
fn unsubscribe(bench: &mut Bench, sent_end: u64) -> bool {
    let leave = LeaveShare {
        sent_end: Some(sent_end),
        completes: true,
        former: FORMER.into(),
        ..absent_of("d", 1).ends()
    };
    let ended = bench.change(|shares, apply| shares.leave(&leave, apply));
    ended.is_some()
}

#[test]
fn open_messages_stay_until_the_client_settles_them_or_its_node_ends() {
    use ShareStrategy::{InTurn, WaitByTopic, WaitSticky};
    for strategy in [InTurn, WaitByTopic, WaitSticky] {
        let join = |client| JoinShare {
            strategy: strategy.into(),
            ..terms(client, 1, 1, 9)
        };
        let mut bench = Bench::with(&[join("d")]);
        bench.publish(1, &["acked", "returned", "open", "unsent"]);
        bench.join(&join("d2"));
        assert!(!unsubscribe(&mut bench, 3));
        bench.publish(1, &["new"]);
        assert_eq!(bench.held("d2", 1), ["unsent", "new"]);
        bench.check_snapshot();
        bench.settle("d2", 1, 0, 2, Fate::Handed);
        bench.settle(FORMER, 1, 0, 1, Fate::Handed);
        bench.settle(FORMER, 1, 1, 1, Fate::Returned);
        assert_eq!(bench.held("d2", 1), ["returned"]);
        let mut orphans = bench.shares.orphans(|node| node == NODE);
        let leave = orphans.find(|one| one.client == FORMER).unwrap();
        drop(orphans);
        bench.change(|shares, apply| drop(shares.leave(&leave, apply)));
        assert_eq!(bench.held("d2", 1), ["returned", "open"]);
        assert_eq!(bench.counts.queued(), 2);
    }
}

#[test]
fn a_former_member_neither_keeps_a_queue_nor_settles_in_the_next_one() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 9)]);
    bench.publish(1, &["old"]);
    assert!(unsubscribe(&mut bench, 1));
    bench.join(&terms("d", 1, 1, 9));
    bench.publish(1, &["new"]);
    bench.settle(FORMER, 1, 0, 1, Fate::Handed);
    bench.leave(FORMER, 1, None);
    assert_eq!(bench.held("d", 1), ["new"]);
}

#[test]
fn an_open_message_survives_the_closing_of_gaps() {
    let mut bench = Bench::with(&[terms("d", 1, 1, 9)]);
    bench.publish(1, &["open"]);
    bench.join(&JoinShare {
        counts_open: true,
        ..terms("d2", 1, 1, 9)
    });
    unsubscribe(&mut bench, 1);
    for number in 0..=GAPS_MAX {
        bench.publish(1, &["passes"]);
        bench.settle("d2", 1, number, 1, Fate::Handed);
    }
    bench.leave(FORMER, 1, None);
    assert_eq!(bench.held("d2", 1), ["open"]);
}
