//! Tests of the wills of clients that reconnect or that the broker disconnected.

use flotte_proto::{ReturnedMessages, TakeOutbox};

use super::*;
use crate::group::state::REPLIED_BYTES_MAX;

/// A CONNECT with a will, from a node that first publishes the wills of previous connections.
fn returning(clean: bool, expiry_s: u32, topic: &'static str, delay_s: u32) -> Open {
    Open {
        will: Some(OutboxMessage {
            topic: topic.into(),
            delay_s,
            ..OutboxMessage::default()
        }),
        outbox_first: true,
        ..open(clean, expiry_s)
    }
}

/// The topic of each will, and whether the will waits for the previous owner's report.
fn topics(wills: Option<ReturnedMessages>) -> Vec<(String, bool)> {
    let wills = wills.unwrap_or_default().messages.into_iter();
    let topic = |will: OutboxMessage| String::from_utf8(will.topic.to_vec()).unwrap();
    wills
        .map(|returned| (topic(returned.message.unwrap()), returned.waits))
        .collect()
}

fn take(rig: &mut Rig, from: NodeRef, epoch: u64, is_over: bool) -> Vec<(String, bool)> {
    let client = "c".into();
    let take = Command::TakeOutbox(TakeOutbox {
        client,
        epoch,
        is_over,
        after: 0,
    });
    topics(Some(
        ReturnedMessages::decode(rig.run(from, take).0).unwrap(),
    ))
}

fn send_away(rig: &mut Rig, from: NodeRef, epoch: u64, after_s: u32) -> bool {
    let close = Close {
        client: "c".into(),
        epoch,
        will_after_s: Some(after_s),
        ..Close::default()
    };
    rig.run(from, Command::Close(close)).1.fired
}

fn fire(rig: &mut Rig, epoch: u64) {
    let client = "c".into();
    rig.run(B, Command::FireWill(FireWill { client, epoch }));
}

#[test]
fn the_opening_node_gets_the_will_of_the_previous_connection() {
    let mut rig = Rig::default();
    let first = rig.open(A, returning(true, 0, "first", 0));
    let same_node = rig.open(A, returning(true, 0, "second", 0));
    assert_eq!(topics(same_node.outbox), [("first".into(), true)]);
    rig.close(A, first.epoch, false);
    let heard = take(&mut rig, A, same_node.epoch, false);
    assert_eq!(heard, [("first".into(), false)]);
    assert!(rig.wills().is_empty(), "the leader leaves it to that node");
    let restarted = NodeRef {
        incarnation: 2,
        ..A
    };
    let after_restart = rig.open(restarted, returning(true, 0, "third", 0));
    let both = [("first".into(), false), ("second".into(), false)];
    assert_eq!(
        topics(after_restart.outbox),
        both,
        "unfinished wills are handed out again"
    );
    rig.run(restarted, Command::OutboxDone(OutboxDone { key: 1 }));
    rig.run(restarted, Command::OutboxDone(OutboxDone { key: 2 }));
    rig.close(restarted, after_restart.epoch, false);
    let last = rig.open(restarted, returning(true, 0, "fourth", 0));
    assert_eq!(topics(last.outbox), [("third".into(), false)]);
}

#[test]
fn a_connection_that_was_never_accepted_leaves_no_will() {
    let mut rig = Rig::default();
    // All CONNECTs waited for a leader, and the client abandoned all but the last.
    let opens = [(); 5].map(|()| rig.open(A, returning(true, 0, "gone", 0)));
    for given_up in &opens[..4] {
        rig.close(A, given_up.epoch, true);
    }
    assert!(take(&mut rig, A, opens[4].epoch, false).is_empty());
    rig.now_ms = 60_000;
    assert!(rig.wills().is_empty());
}

#[test]
fn a_will_that_fired_before_the_client_returned_goes_first_too() {
    let mut rig = Rig::default();
    let old = rig.open(A, returning(true, 0, "gone", 0));
    rig.close(A, old.epoch, false);
    assert_eq!(rig.wills(), ["gone"]);
    let new = rig.open(B, returning(true, 0, "later", 0));
    assert_eq!(topics(new.outbox), [("gone".into(), false)]);
    assert!(rig.wills().is_empty());
}

#[test]
fn the_previous_owner_decides_about_the_will() {
    for (discards, left) in [(true, vec![]), (false, vec![("gone".into(), false)])] {
        let mut rig = Rig::default();
        let old = rig.open(A, returning(true, 0, "gone", 0));
        let new = rig.open(B, returning(true, 0, "later", 0));
        assert_eq!(topics(new.outbox.clone()), [("gone".into(), true)]);
        assert_eq!(take(&mut rig, B, new.epoch, false), [("gone".into(), true)]);
        rig.close(A, old.epoch, discards);
        assert!(
            rig.wills().is_empty(),
            "it stays with the node that has the client"
        );
        assert_eq!(take(&mut rig, B, new.epoch, false), left);
    }
}

#[test]
fn a_previous_owner_that_is_gone_is_not_awaited() {
    let mut rig = Rig::default();
    rig.open(A, returning(true, 0, "gone", 0));
    let new = rig.open(B, returning(true, 0, "later", 0));
    assert_eq!(take(&mut rig, B, new.epoch, true), [("gone".into(), false)]);
    let newer = rig.open(A, returning(true, 0, "last", 0));
    assert!(
        take(&mut rig, B, new.epoch, true).is_empty(),
        "the client is elsewhere"
    );
    assert_eq!(topics(newer.outbox)[0], ("gone".into(), false));
}

#[test]
fn the_leader_publishes_wills_that_the_opening_node_leaves_unpublished() {
    let mut rig = Rig::default();
    rig.open(A, returning(true, 0, "gone", 0));
    let new = rig.open(A, returning(true, 0, "later", 0));
    let offline = Offline {
        client: "c".into(),
        epoch: new.epoch,
        ended_index: 0,
        ended_ms: 0,
    };
    assert!(rig.run(B, Command::Offline(offline)).1.fired);
    assert_eq!(rig.wills(), ["later"]);
    rig.now_ms = UNHEARD_MS;
    assert_eq!(rig.wills(), ["gone", "later"], "the wait timed out");
    let mut rig = Rig::default();
    rig.open(A, returning(true, 0, "gone", 0));
    rig.open(A, returning(true, 0, "later", 0));
    rig.now_ms = 10_000;
    assert_eq!(rig.wills(), ["gone"], "the node has timed out");
}

#[test]
fn a_client_disconnected_by_the_server_leaves_no_will_if_it_returns_in_time() {
    for clean in [true, false] {
        let mut rig = Rig::default();
        let old = rig.open(A, returning(clean, 0, "gone", 0));
        assert!(!send_away(&mut rig, A, old.epoch, 60));
        rig.now_ms = 59_999;
        assert!(rig.state.due(rig.now_ms, u64::MAX, 10).is_empty());
        let new = rig.open(B, returning(clean, 0, "later", 0));
        assert_eq!((new.outbox, new.session_present), (None, false));
        rig.now_ms = 70_000;
        fire(&mut rig, old.epoch);
        assert!(rig.wills().is_empty());
    }
}

/// The client may reconnect before the cluster knows that the broker disconnected it.
#[test]
fn a_client_that_returns_before_its_close_is_committed_leaves_no_will() {
    let mut rig = Rig::default();
    let old = rig.open(A, returning(true, 0, "gone", 0));
    let new = rig.open(B, returning(true, 0, "later", 0));
    assert_eq!(topics(new.outbox), [("gone".into(), true)]);
    send_away(&mut rig, A, old.epoch, 60);
    assert!(take(&mut rig, B, new.epoch, false).is_empty());
}

#[test]
fn many_large_wills_come_in_pages() {
    const WILLS: usize = 40;
    let mut rig = Rig::default();
    let large = |number: usize| {
        let mut open = returning(true, 0, "large", 0);
        let payload = vec![number as u8; 60_000].into();
        open.will = open.will.map(|will| OutboxMessage { payload, ..will });
        open
    };
    let mut last = OpenReply::default();
    for number in 0..=WILLS {
        last = rig.open(A, large(number));
    }
    let (mut page, mut seen) = (last.outbox.unwrap(), 0);
    loop {
        assert!(page.encoded_len() < REPLIED_BYTES_MAX + 70_000);
        seen += page.messages.len();
        if !page.more {
            break;
        }
        let take = Command::TakeOutbox(TakeOutbox {
            client: "c".into(),
            epoch: last.epoch,
            is_over: false,
            after: page.messages.last().unwrap().key,
        });
        page = ReturnedMessages::decode(rig.run(A, take).0).unwrap();
    }
    assert_eq!(seen, WILLS);
}

#[test]
fn a_client_disconnected_by_the_server_leaves_its_will_if_it_stays_offline() {
    let mut rig = Rig::default();
    let old = rig.open(A, returning(true, 0, "gone", 0));
    send_away(&mut rig, A, old.epoch, 60);
    rig.now_ms = 60_000;
    let due = |rig: &Rig, open| rig.state.due(rig.now_ms, open, 10).len();
    assert_eq!(due(&rig, 0), 0, "no node accepts clients");
    assert_eq!(due(&rig, 59_999), 0, "the time to return is not over");
    assert_eq!(due(&rig, 60_000), 1);
    fire(&mut rig, old.epoch);
    assert_eq!(rig.wills(), ["gone"]);
    assert!(rig.state.is_empty());
}

#[test]
fn a_client_disconnect_during_a_server_disconnect_discards_the_will() {
    for (expiry_s, stays) in [(0, false), (30, true)] {
        let mut rig = Rig::default();
        let old = rig.open(A, returning(false, expiry_s, "gone", 0));
        send_away(&mut rig, A, old.epoch, 60);
        rig.close(A, old.epoch, true);
        rig.state.check_invariants();
        rig.now_ms = 60_000;
        fire(&mut rig, old.epoch);
        assert!(rig.wills().is_empty());
        assert_eq!(!rig.state.is_empty(), stays, "its session");
    }
}

#[test]
fn a_server_disconnect_does_not_change_the_session_expiry() {
    let mut rig = Rig::default();
    let old = rig.open(A, returning(false, 30, "gone", 0));
    send_away(&mut rig, A, old.epoch, 60);
    rig.now_ms = 30_000;
    let end = End {
        client: "c".into(),
        epoch: old.epoch,
    };
    assert_eq!(
        rig.state.due(30_000, u64::MAX, 10),
        [Command::End(end.clone())]
    );
    let ended = rig.run(B, Command::End(end)).1.ended;
    assert_eq!(ended.len(), 1, "its home is notified");
    assert!(rig.wills().is_empty() && rig.state.due(59_999, u64::MAX, 10).is_empty());
    rig.now_ms = 60_000;
    fire(&mut rig, old.epoch);
    assert_eq!(rig.wills(), ["gone"]);
}

#[test]
fn a_will_keeps_its_own_delay_where_that_is_longer() {
    let mut rig = Rig::default();
    let old = rig.open(A, returning(false, 300, "gone", 90));
    send_away(&mut rig, A, old.epoch, 60);
    assert!(rig.state.due(89_999, u64::MAX, 10).is_empty());
    assert_eq!(rig.state.due(90_000, u64::MAX, 10).len(), 1);
}

#[test]
fn an_open_reports_whether_it_drops_a_delayed_will() {
    let mut rig = Rig::default();
    let old = rig.open(A, returning(true, 0, "gone", 0));
    assert!(!old.drops_will);
    send_away(&mut rig, A, old.epoch, 60);
    let back = rig.open(B, returning(true, 0, "gone again", 0));
    assert!(back.drops_will);
    // The client left before its CONNECT was accepted, so its time to reconnect starts again.
    send_away(&mut rig, B, back.epoch, 60);
    rig.now_ms = 60_000;
    fire(&mut rig, back.epoch);
    assert_eq!(rig.wills(), ["gone again"]);
}

#[test]
fn a_displaced_connection_gets_the_earlier_wills_until_the_next_one_stops_waiting() {
    let mut rig = Rig::default();
    let [first, second, third] =
        ["first", "second", "third"].map(|topic| rig.open(A, returning(true, 0, topic, 0)).epoch);
    rig.close(A, first, false);
    assert_eq!(take(&mut rig, A, second, false), [("first".into(), false)]);
    assert_eq!(take(&mut rig, A, third, true).len(), 2);
    assert_eq!(take(&mut rig, A, second, false), []);
}
