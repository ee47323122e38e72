//! Step tests for the cases that the simulation reaches rarely or not at all.

use std::time::{Duration, Instant};

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_proto::{Kick, Lease, OutboxMessage, RenewRequest, ReturnedMessage, ReturnedMessages};

use super::kicks::{self, Answer, Kicks};
use super::outbox::{Order, OutboxFirst};
use super::remote::Source;
use crate::refused::Refused;

fn kick() -> Kick {
    Kick {
        node_id: 2,
        incarnation: 1,
        ..Kick::default()
    }
}

fn renewal(kicks: &mut Kicks<char>) -> RenewRequest {
    let mut request = RenewRequest::default();
    kicks.attach_to(&mut request);
    request
}

#[test]
fn a_relayed_kick_ends_for_all_waiters_even_during_a_call() {
    let (mut sender, mut target) = (
        Kicks::new(NodeRef::new(1, 1)),
        Kicks::new(NodeRef::new(2, 1)),
    );
    let meta = MetaState::default();
    sender.handle_kick(kick(), 'a', &meta);
    sender.handle_kick(kick(), 'b', &meta);
    assert_eq!(sender.orders, [kicks::Order::Send(kick())]);
    sender.handle_unanswered(kick());
    sender.handle_retry(kick(), &meta);
    sender.orders.clear();

    target.handle_lease(Lease {
        kicks: renewal(&mut sender).kicks,
        ..Lease::default()
    });
    assert_eq!(target.orders, [kicks::Order::Execute(kick())]);
    assert!(renewal(&mut target).kicked.is_empty());
    target.handle_done(&kick());

    sender.handle_lease(Lease {
        kicked: renewal(&mut target).kicked,
        ..Lease::default()
    });
    sender.handle_unanswered(kick());
    assert_eq!(
        sender.orders,
        ['a', 'b'].map(|waiter| kicks::Order::Notify(waiter, Answer::Ended))
    );
    assert_eq!(sender.unfinished(), 0);
}

fn page(key: u64, waits: bool, more: bool) -> ReturnedMessages {
    let message = Some(OutboxMessage::default());
    ReturnedMessages {
        messages: vec![ReturnedMessage {
            key,
            waits,
            message,
        }],
        more,
        ..ReturnedMessages::default()
    }
}

#[test]
fn wills_are_published_page_by_page_until_the_client_moves() {
    let now = Instant::now();
    let mut outbox = OutboxFirst::new(GroupId(1), "c".into(), 7, now);
    let published = |order| match order {
        Order::Publish(key, _, limit) => (key.key, limit.as_secs()),
        other => panic!("{other:?}"),
    };
    assert_eq!(
        published(outbox.handle_page(page(3, false, true), now)),
        (3, 1)
    );
    assert!(matches!(outbox.handle_failed(), Order::Ask(_, take) if take.after == u64::MAX));
    assert_eq!(
        published(outbox.handle_page(ReturnedMessages::default(), now)),
        (3, 2)
    );
    assert!(matches!(outbox.handle_routed(now), Order::Ask(_, take) if take.after == 3));
    assert_eq!(
        published(outbox.handle_page(page(4, false, false), now)),
        (4, 1)
    );
    outbox.handle_failed();
    let moved = ReturnedMessages {
        elsewhere: true,
        ..ReturnedMessages::default()
    };
    assert_eq!(
        outbox.handle_page(moved, now),
        Order::Finish(Err(Refused::Overtaken))
    );
}

#[test]
fn messages_before_a_large_one_do_not_wait_for_it_but_later_ones_do() {
    let now = Instant::now();
    let from = |first: u64| {
        let mut all = ReturnedMessages::default();
        for key in first..=5 {
            let mut one = page(key, key == 4, false).messages.remove(0);
            one.message.take_if(|_| key == 4);
            all.messages.push(one);
        }
        all
    };
    let mut outbox = OutboxFirst::new(GroupId(1), "c".into(), 7, now);
    assert!(matches!(
        outbox.handle_page(from(3), now),
        Order::AwaitKick(_)
    ));
    outbox.handle_kick(None, now);
    assert!(matches!(outbox.handle_page(from(3), now), Order::Publish(key, ..) if key.key == 3));
    assert!(matches!(outbox.handle_routed(now), Order::Ask(_, take) if take.after == 3));
    assert!(matches!(outbox.handle_page(from(4), now), Order::Ask(_, take) if take.after == 3));
    assert!(matches!(outbox.handle_page(from(5), now), Order::Publish(key, ..) if key.key == 5));
    assert_eq!(outbox.handle_routed(now), Order::Finish(Ok(())));
}

#[test]
fn a_will_waits_for_the_previous_owner_until_it_is_gone_or_late() {
    let now = Instant::now();
    for (answer, waited_s, is_over) in [
        (Answer::Ended, 0, false),
        (Answer::Gone, 0, true),
        (Answer::Ended, 60, true),
    ] {
        let mut outbox = OutboxFirst::new(GroupId(1), "c".into(), 7, now);
        assert!(matches!(
            outbox.handle_page(page(3, true, false), now),
            Order::AwaitKick(_)
        ));
        let order = outbox.handle_kick(Some(answer), now + Duration::from_secs(waited_s));
        assert!(matches!(order, Order::Ask(_, take) if take.is_over == is_over));
    }
}

#[test]
fn a_poll_asks_for_all_clients_unless_its_replica_answered_the_previous_one() {
    let (mut source, one, other) = (Source::default(), NodeId(1), NodeId(2));
    assert!(source.begin_poll(one).begins);
    source.handle_updates(one, 5);
    assert!(!source.begin_poll(one).begins);
    assert!(source.begin_poll(one).begins, "the last poll was cancelled");
    source.handle_updates(one, 7);
    assert!(source.begin_poll(other).begins);
}

#[test]
fn a_page_is_not_older_than_the_updates_of_any_replica() {
    let mut source = Source::default();
    source.handle_updates(NodeId(1), 7);
    source.handle_updates(NodeId(2), 5);
    assert_eq!((source.page_index(3), source.page_index(9)), (7, 9));
}
