//! Tests of durable sessions, from CONNECT to their end.

mod backup;
mod broadcasts;
mod ceiling;
mod chunks;
mod devices;
mod ended_shares;
mod evicted_readers;
mod growth;
mod lanes;
mod late;
mod packs;
mod parking;
mod readers;
mod refusals;
mod sinks;
mod team;
mod unsent_jobs;

use flotte_proto::{
    Addressee, Enqueue, EnqueueReply, Fate, Overflow, Publication, QueueLimits, ReplayStep,
    Replayed, Settle, SettledRun, SettledSession, StorePublish, StorePublishReply, Subscribe,
    SubscribeReply, Subscription, Wants,
};

use super::*;
use crate::group::state::Effects;

const LIMITS: QueueLimits = QueueLimits {
    messages: 10,
    bytes: 1 << 20,
    overflow: Overflow::DropOld as i32,
    qos0: false,
    window: 5,
    unreceived_max: 0,
    skips_settled: false,
    device_patterns: 0,
};

fn durable(client: &'static str) -> Open {
    Open {
        client: client.into(),
        expiry_s: 10,
        queue: Some(LIMITS),
        ..Open::default()
    }
}

fn subscribe(client: &'static str, epoch: u64) -> Command {
    Command::Subscribe(Subscribe {
        client: client.into(),
        epoch,
        set: vec![Subscription {
            filter: "a/#".into(),
            options: 1,
            ..Subscription::default()
        }],
        removed: Vec::new(),
    })
}

fn message(payload: &'static str) -> Enqueue {
    Enqueue {
        message: Some(Publication {
            topic: "a/b".into(),
            qos: 1,
            payload: payload.into(),
            ..Publication::default()
        }),
        ..Enqueue::default()
    }
}

impl Rig {
    fn depth(&self, client: &str) -> Option<u64> {
        let session = self.state.client(client.as_bytes())?.session?;
        Some(self.state.sessions().holds(session)?.messages)
    }

    fn enqueue(&mut self, enqueue: Enqueue) -> (EnqueueReply, Effects) {
        let (reply, effects) = self.run(B, Command::Enqueue(enqueue));
        (EnqueueReply::decode(reply).unwrap(), effects)
    }
}

#[test]
fn a_session_resumes_at_any_node_with_its_queued_messages() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    assert!(opened.durable && !opened.session_present);
    let (reply, _) = rig.run(A, subscribe("c", opened.epoch));
    let reply = SubscribeReply::decode(reply).unwrap();
    assert_eq!(reply.wants[0].wants(), Wants::Reliable);
    let (_, effects) = rig.enqueue(message("1"));
    assert_eq!(effects.updates.len(), 1);
    let close = Close {
        client: "c".into(),
        epoch: opened.epoch,
        sent_end: Some(0),
        ..Close::default()
    };
    rig.run(A, Command::Close(close));
    let (reply, effects) = rig.enqueue(message("2"));
    assert!(!reply.unmatched && effects.updates.is_empty());
    let back = rig.open(B, durable("c"));
    assert!(back.durable && back.session_present && back.former.is_none());
    assert_eq!(rig.depth("c"), Some(2));
    let (stale, _) = rig.run(A, subscribe("c", opened.epoch));
    assert!(SubscribeReply::decode(stale).unwrap().elsewhere);
}

#[test]
fn a_session_whose_client_left_in_the_middle_of_publishes_ends_with_its_expiry() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    let close = Close {
        client: "c".into(),
        epoch: opened.epoch,
        unsettled: true,
        ..Close::default()
    };
    // A replica that is restored from a snapshot has the same timers: see `Rig::check_snapshot`.
    rig.run(A, Command::Close(close));
    assert!(rig.state.due(rig.now_ms + 9_999, 0, 10).is_empty());
    assert_eq!(rig.state.due(rig.now_ms + 10_000, 0, 10).len(), 1);
}

#[test]
fn an_acknowledgement_of_a_previous_session_changes_nothing() {
    let mut rig = Rig::default();
    let former = rig.open(A, durable("c"));
    let clean = Open {
        clean: true,
        ..durable("c")
    };
    let opened = rig.open(B, clean);
    rig.run(B, subscribe("c", opened.epoch));
    rig.enqueue(message("1"));
    let settle = |epoch| {
        let run = SettledRun {
            first: 0,
            count: 1,
            fate: Fate::Delivered.into(),
        };
        let session = SettledSession {
            client: "c".into(),
            epoch,
            runs: vec![run],
            ..SettledSession::default()
        };
        Command::Settle(Settle {
            sessions: vec![session],
        })
    };
    rig.run(A, settle(former.epoch));
    assert_eq!(rig.depth("c"), Some(1));
    rig.run(B, settle(opened.epoch));
    assert_eq!(rig.depth("c"), Some(0));
}

#[test]
fn a_session_outlives_its_node_and_ends_with_its_expiry() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    rig.run(A, subscribe("c", opened.epoch));
    let orphans = rig
        .state
        .orphans(|node| node != A, 10, &mut Default::default());
    assert_eq!(orphans.len(), 1);
    rig.run(B, orphans[0].clone());
    assert!(
        rig.state
            .orphans(|node| node != A, 10, &mut Default::default())
            .is_empty()
    );
    rig.enqueue(message("1"));
    assert_eq!(rig.depth("c"), Some(1));
    rig.now_ms += 10_000;
    let due = rig.state.due(rig.now_ms, 0, 10);
    let (_, effects) = rig.run(B, due[0].clone());
    assert_eq!(effects.unwanted.len(), 1);
    assert_eq!(rig.state.users().all().sessions, 0);
    assert!(rig.state.sessions().is_empty() && rig.enqueue(message("2")).0.unmatched);
}

#[test]
fn a_clean_start_a_zero_expiry_or_another_user_ends_the_session() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    rig.run(A, subscribe("c", opened.epoch));
    let clean = Open {
        clean: true,
        ..durable("c")
    };
    let again = rig.open(A, clean);
    assert!(!again.session_present && rig.enqueue(message("1")).0.unmatched);
    let close = Close {
        client: "c".into(),
        epoch: again.epoch,
        expiry_s: Some(0),
        ..Close::default()
    };
    rig.run(A, Command::Close(close));
    assert!(rig.state.is_empty());
    let owned = |user: &str| Open {
        user: Some(user.into()),
        owned: true,
        ..durable("c")
    };
    let mine = rig.open(A, owned("me"));
    let close = Close {
        client: "c".into(),
        epoch: mine.epoch,
        ..Close::default()
    };
    rig.run(A, Command::Close(close));
    assert!(!rig.open(A, owned("you")).session_present);
}

#[test]
fn a_session_that_is_resumed_without_expiry_ends_with_that_connection() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    rig.run(A, subscribe("c", opened.epoch));
    let last = Open {
        expiry_s: 0,
        ..durable("c")
    };
    let back = rig.open(B, last);
    assert!(back.session_present && back.former.is_some());
    assert!(!rig.enqueue(message("1")).0.unmatched);
    let offline = Offline {
        client: "c".into(),
        epoch: back.epoch,
        ended_index: 0,
        ended_ms: 0,
    };
    rig.run(A, Command::Offline(offline));
    assert!(rig.enqueue(message("2")).0.unmatched);
}

#[test]
fn a_delayed_connect_does_not_end_a_newer_session() {
    let mut rig = Rig::default();
    let seen = rig.state.last_epoch();
    let opened = rig.open(B, durable("c"));
    let close = Close {
        client: "c".into(),
        epoch: opened.epoch,
        ..Close::default()
    };
    rig.run(B, Command::Close(close));
    let late = rig.having_seen(seen, durable("c"));
    let (reply, _) = rig.run(A, late);
    assert_eq!(OpenReply::decode(reply).unwrap().conflict, opened.epoch);
}

#[test]
fn messages_for_one_connection_and_repeated_ones() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    let to = |epoch| Enqueue {
        to: Some(Addressee {
            replay: None,
            client: "c".into(),
            epoch,
            subscription_ids: vec![3],
            connected: false,
            source: None,
        }),
        ..message("1")
    };
    assert!(rig.enqueue(to(opened.epoch + 1)).0.unmatched);
    assert!(!rig.enqueue(to(opened.epoch)).0.unmatched);
    rig.run(A, subscribe("c", opened.epoch));
    let key = flotte_proto::OutboxKey {
        group: 3,
        key: 7,
        floor: 5,
    };
    for _ in 0..2 {
        let repeated = Enqueue {
            key: Some(key),
            ..message("2")
        };
        assert!(!rig.enqueue(repeated).0.unmatched);
    }
    assert_eq!(rig.depth("c"), Some(2));
}

#[test]
fn the_leader_takes_over_a_qos_2_publish_if_its_node_is_gone() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    let store_publish = || {
        Command::StorePublish(StorePublish {
            client: "c".into(),
            epoch: opened.epoch,
            packet_id: 9,
            repeated: false,
            message: Some(OutboxMessage {
                topic: "t".into(),
                ..OutboxMessage::default()
            }),
            assembled: None,
        })
    };
    let (reply, _) = rig.run(A, store_publish());
    let key = StorePublishReply::decode(reply).unwrap().key;
    assert!(key > 0 && !rig.state.outbox().is_left_to_leader(key, rig.now_ms));
    let (again, _) = rig.run(A, store_publish());
    assert_eq!(StorePublishReply::decode(again).unwrap().key, 0);
    let offline = Offline {
        client: "c".into(),
        epoch: opened.epoch,
        ended_index: 0,
        ended_ms: 0,
    };
    rig.run(B, Command::Offline(offline));
    assert!(rig.state.outbox().is_left_to_leader(key, rig.now_ms));
    let back = rig.open(
        B,
        Open {
            outbox_first: true,
            ..durable("c")
        },
    );
    assert_eq!(back.outbox.unwrap().messages[0].key, key);
}

fn replayed(rig: &mut Rig, epoch: u64, upto: Option<&'static str>, since: u64) {
    let session = SettledSession {
        client: "c".into(),
        epoch,
        replayed: vec![Replayed {
            filter: "a/#".into(),
            since,
            upto: upto.map(Into::into),
        }],
        ..SettledSession::default()
    };
    let sessions = vec![session];
    rig.run(A, Command::Settle(Settle { sessions }));
}

#[test]
fn a_replay_keeps_its_acknowledged_position_until_it_is_finished() {
    let mut rig = Rig::default();
    let opened = rig.open(A, durable("c"));
    let standing = |rig: &Rig| {
        let session = rig.state.client(b"c").and_then(|client| client.session);
        let all = rig.state.sessions().subscriptions(session.unwrap());
        all[0]
            .replay
            .clone()
            .map(|replay| (replay.since, replay.after))
    };
    let mut asked = subscribe("c", opened.epoch);
    if let Command::Subscribe(subscribe) = &mut asked {
        subscribe.set[0].replay = Some(Default::default());
    }
    rig.run(A, asked.clone());
    let (since, after) = standing(&rig).unwrap();
    assert!(after.is_empty());
    let step = |after: &'static str, since| Enqueue {
        to: Some(Addressee {
            client: "c".into(),
            epoch: opened.epoch,
            subscription_ids: vec![3],
            connected: false,
            source: None,
            replay: Some(ReplayStep {
                filter: "a/#".into(),
                since,
                after: after.into(),
                seen_end: 0,
            }),
        }),
        ..message("1")
    };
    assert!(rig.enqueue(step("", since + 1)).0.held);
    assert!(
        rig.enqueue(step("a/a", since)).0.held,
        "an earlier step was not accepted"
    );
    assert_eq!(rig.enqueue(step("", since)).0.end, 1);
    assert!(rig.enqueue(step("", since)).0.held, "a repeat");
    assert_eq!(standing(&rig), Some((since, "a/b".into())));
    replayed(&mut rig, opened.epoch, Some("a/c"), since);
    assert_eq!(standing(&rig), Some((since, "a/c".into())));
    // The replay is requested again, so the progress of the previous replay is ignored.
    rig.run(A, asked);
    let (again, _) = standing(&rig).unwrap();
    replayed(&mut rig, opened.epoch, None, since);
    replayed(&mut rig, opened.epoch + 1, None, again);
    assert_eq!(standing(&rig), Some((again, "".into())));
    let mut live = message("2");
    live.message.as_mut().unwrap().retain_index = 9;
    rig.enqueue(live);
    assert!(
        rig.enqueue(step("", again)).0.held,
        "its node has not seen a later message of the topic"
    );
    replayed(&mut rig, opened.epoch, None, again);
    assert_eq!(standing(&rig), None);
}

#[test]
fn full_disks_admit_only_clients_that_have_a_session() {
    let mut rig = Rig::default();
    rig.open(A, durable("back"));
    let on_full_disks = |client| Open {
        returning_only: true,
        will: will(0),
        ..durable(client)
    };
    let refused = rig.open(A, on_full_disks("new"));
    assert_eq!(refused.full(), flotte_proto::StorageLimit::Disk);
    assert!(rig.state.client(b"new").is_none());
    assert!(rig.open(A, on_full_disks("back")).session_present);
}
