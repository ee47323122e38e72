//! Tests of what a backup copies from a group, and of how a group loads it.

use flotte_proto::backup_record::Record;
use flotte_proto::{
    JoinShare, Moved, MovedCopy, OutboxKey, Release, Replay, Restore, RestoreReply, RestoreStep,
    restore,
};

use super::*;
use crate::outbox_keys::OutboxKeys;

const SHARE: &str = "$share/g/a/#";

/// The first half of a backup: the sessions and their keys.
struct Half(Watch, Vec<Captured>, OutboxKeys);

impl Rig {
    fn copy_sessions(&self, watch: Watch) -> Half {
        let (captured, records) = self.state.capture_sessions(&watch);
        let mut keys = OutboxKeys::default();
        records.into_iter().for_each(|record| keys.restore(record));
        Half(watch, captured.capture(), keys)
    }

    fn copy_shares(&self, Half(watch, mut captured, keys): Half) -> Vec<Record> {
        let (group, floor) = (1 | MOVES, 0);
        let has_arrived = |_: &[u8], key| keys.contains(&OutboxKey { group, key, floor });
        captured.extend(
            self.state
                .sessions()
                .shares()
                .capture(&watch)
                .capture(has_arrived),
        );
        records_of(captured).map(Result::unwrap).collect()
    }

    pub(super) fn backup(&mut self) -> Vec<Record> {
        let watch = self.state.watch();
        self.copy_shares(self.copy_sessions(watch))
    }

    fn restore(&mut self, attempt: u64, command: restore::Command) -> RestoreReply {
        let restore = Restore {
            attempt,
            command: Some(command),
            limits: Some(LIMITS),
            ..Restore::default()
        };
        RestoreReply::decode(self.run(A, Command::Restore(restore)).0).unwrap()
    }

    pub(super) fn step(&mut self, attempt: u64, step: RestoreStep) -> RestoreReply {
        self.restore(attempt, restore::Command::Step(step.into()))
    }

    pub(super) fn load(&mut self, attempt: u64, records: &[Record]) -> Vec<RestoreReply> {
        let commands = records.iter().cloned().map(|record| match record {
            Record::Session(one) => restore::Command::Session(one),
            Record::Share(one) => restore::Command::Share(one),
            Record::Queued(one) => restore::Command::Queued(one),
            other => panic!("{other:?}"),
        });
        commands.map(|one| self.restore(attempt, one)).collect()
    }

    /// Connects the client `m` as a member of [`SHARE`] at QoS 2, with capacity for `window` messages.
    fn join(&mut self, window: u32) {
        let join = JoinShare {
            share: SHARE.into(),
            client: "m".into(),
            epoch: self.open(A, durable("m")).epoch,
            options: 2,
            window,
            durable: true,
            limits: Some(LIMITS),
            ..JoinShare::default()
        };
        self.run(A, Command::JoinShare(join));
    }

    fn share(&mut self, payload: &'static str) {
        let mut enqueue = message(payload);
        enqueue.share = SHARE.into();
        enqueue.message.as_mut().unwrap().qos = 2;
        self.enqueue(enqueue);
    }

    fn store_publish(&mut self, epoch: u64, packet_id: u32) {
        let store_publish = StorePublish {
            client: "c".into(),
            epoch,
            packet_id,
            repeated: false,
            message: Some(OutboxMessage::default()),
            assembled: None,
        };
        self.run(A, Command::StorePublish(store_publish));
    }
}

/// Each queued record as its payload and the names of its queues.
fn queued(records: &[Record]) -> Vec<String> {
    let queued = records.iter().filter_map(|record| match record {
        Record::Queued(queued) => Some(queued),
        _ => None,
    });
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let shown = queued.map(|one| {
        let mut queues: Vec<_> = one.copies.iter().map(|copy| text(&copy.queue)).collect();
        queues.sort();
        let payload = one.message.as_ref().map(|message| text(&message.payload));
        format!("{}:{}", payload.unwrap_or_default(), queues.join(","))
    });
    shown.collect()
}

/// A move has three steps: the share gives the message, the session takes it, the share hears of that.
#[test]
fn a_moving_message_is_copied_once_wherever_the_three_rounds_fall() {
    let rounds = (0..=3).flat_map(|a| (a..=3).flat_map(move |b| (b..=3).map(move |c| (a, b, c))));
    for (watch_at, sessions_at, shares_at) in rounds {
        let mut rig = Rig::default();
        rig.join(0);
        rig.share("1");
        let (mut watch, mut half, mut records) = (None, None, Vec::new());
        for step in 0..=3 {
            if step == watch_at {
                watch = Some(rig.state.watch());
            }
            if step == sessions_at {
                half = watch.take().map(|watch| rig.copy_sessions(watch));
            }
            if step == shares_at {
                records = rig.copy_shares(half.take().unwrap());
            }
            let shares = rig.state.sessions().shares();
            let moving = shares.moving(GroupId(1), 0, 0).next();
            match (step, moving) {
                (0, _) => rig.join(5),
                (1, Some((_, enqueue))) => drop(rig.enqueue(enqueue)),
                (2, Some((key, _))) => {
                    let copies = vec![MovedCopy {
                        key,
                        taken: true,
                        goes_back: false,
                    }];
                    rig.run(A, Command::Moved(Moved { copies }));
                }
                _ => assert_eq!(step, 3),
            }
        }
        let queue = if sessions_at < 2 { SHARE } else { "m" };
        let rounds = (watch_at, sessions_at, shares_at);
        assert_eq!(queued(&records), [format!("1:{queue}")], "{rounds:?}");
    }
}

#[test]
fn only_publishes_that_stay_unfinished_keep_their_packet_id() {
    let mut rig = Rig::default();
    let epoch = rig.open(A, durable("c")).epoch;
    rig.store_publish(epoch, 1);
    rig.store_publish(epoch, 2);
    let watch = rig.state.watch();
    assert!(!rig.state.has_enqueued(&watch) && watch.awaits_release());
    for key in [1, 2] {
        rig.run(A, Command::OutboxDone(OutboxDone { key }));
    }
    let release = Release {
        client: "c".into(),
        epoch,
        packet_ids: vec![2],
    };
    rig.run(A, Command::Release(release));
    rig.store_publish(epoch, 2);
    rig.store_publish(epoch, 3);
    assert!(rig.state.has_enqueued(&watch));
    let records = rig.copy_shares(rig.copy_sessions(watch));
    assert!(matches!(&records[0], Record::Session(one) if one.begun == [1]));
}

#[test]
fn a_watch_notices_that_a_snapshot_has_replaced_the_state() {
    let mut rig = Rig::default();
    let watch = rig.state.watch();
    assert!(!watch.is_broken());
    rig.state = GroupState::default();
    assert!(watch.is_broken());
}

/// `c` has acknowledged its first and third message, and has received the second. `d` has an unfinished replay.
fn busy() -> Rig {
    let mut rig = Rig::default();
    let epoch = rig.open(A, durable("c")).epoch;
    rig.run(A, subscribe("c", epoch));
    for payload in ["0", "1", "2", "3"] {
        rig.enqueue(message(payload));
    }
    let runs = [Fate::Delivered, Fate::Received, Fate::Delivered];
    let runs = (0..).zip(runs).map(|(first, fate)| SettledRun {
        first,
        count: 1,
        fate: fate.into(),
    });
    let sessions = vec![SettledSession {
        client: "c".into(),
        epoch,
        runs: runs.collect(),
        ..SettledSession::default()
    }];
    rig.run(A, Command::Settle(Settle { sessions }));
    let mut replaying = subscribe("d", rig.open(A, durable("d")).epoch);
    if let Command::Subscribe(subscribe) = &mut replaying {
        subscribe.set[0].replay = Some(Replay::default());
    }
    rig.run(A, replaying);
    rig.enqueue(message("4"));
    rig.join(0);
    rig.share("5");
    rig
}

#[test]
fn a_loaded_group_has_the_same_queues_and_sequence_numbers() {
    let records = busy().backup();
    let mut shown = queued(&records);
    shown.retain(|one| !one.ends_with(SHARE));
    assert_eq!(shown, [":c", ":c", "3:c", "4:c,d"]);
    let mut rig = Rig::default();
    let epoch = rig.step(1, RestoreStep::Begin).epoch;
    rig.load(1, &records);
    assert!(rig.open(A, durable("c")).restoring);
    assert!(rig.enqueue(message("early")).0.unmatched);
    let subscribes = |rig: &Rig| rig.state.subscribes(b"c", epoch + 1, b"a/#");
    assert_eq!(subscribes(&rig), None, "more sessions may come");
    rig.step(1, RestoreStep::Seal);
    assert_eq!(subscribes(&rig), Some(true));
    rig.step(1, RestoreStep::Finish);
    assert_eq!(queued(&rig.backup()), queued(&records));
    assert!(rig.open(B, durable("c")).session_present);
    let session = |id: &[u8]| rig.state.client(id).unwrap().session.unwrap();
    let copies = rig.state.sessions().copies(session(b"c")).into_iter();
    let copies = copies.map(|copy| (copy.sequence, copy.message.is_some(), copy.is_repeated));
    assert!(copies.eq([(1, false, true), (3, true, true), (4, true, true)]));
    let subscriptions = rig.state.sessions().subscriptions(session(b"d"));
    assert!(subscriptions[0].replay.is_some());
}

#[test]
fn a_second_attempt_starts_over_and_fences_the_first() {
    let records = busy().backup();
    let mut rig = Rig::default();
    rig.step(1, RestoreStep::Begin);
    rig.load(1, &records);
    rig.step(2, RestoreStep::Begin);
    while rig.step(2, RestoreStep::Clear).held > 0 {}
    assert!(rig.load(1, &records).iter().all(|reply| reply.refused));
    assert!(rig.state.is_empty() && rig.state.sessions().counts().queued() == 0);
    rig.load(2, &records);
    assert_eq!(queued(&rig.backup()), queued(&records));
}

#[test]
fn a_connected_client_keeps_its_clean_start() {
    let records = busy().backup();
    let mut rig = Rig::default();
    let live = Open {
        expiry_s: 0,
        ..durable("d")
    };
    rig.open(B, live);
    rig.step(1, RestoreStep::Begin);
    let replies = rig.load(1, &records);
    let displaced: u32 = replies.iter().map(|reply| reply.displaced).sum();
    assert_eq!(displaced, 2, "the session and its message");
    assert_eq!((rig.depth("c"), rig.depth("d")), (Some(3), None));
}

#[test]
fn only_restored_sessions_may_have_missed_a_release() {
    let mut rig = Rig::default();
    rig.step(1, RestoreStep::Begin);
    rig.load(1, &busy().backup());
    rig.step(1, RestoreStep::Seal);
    rig.step(1, RestoreStep::Finish);
    assert!(rig.step(2, RestoreStep::Begin).refused);
    for (id, is_restored) in [("c", true), ("new", false)] {
        let epoch = rig.open(B, durable(id)).epoch;
        let session = rig.state.session_of(id.as_bytes(), epoch).unwrap();
        assert_eq!(rig.state.is_recovered(session), is_restored, "{id}");
    }
}

#[test]
fn a_recovery_ends_an_unfinished_restore() {
    for last in [RestoreStep::Look, RestoreStep::Seal] {
        let mut rig = Rig::default();
        rig.step(1, RestoreStep::Begin);
        rig.load(1, &busy().backup());
        rig.step(1, last);
        assert!(rig.state.is_restoring());
        rig.recover();
        assert!(rig.open(B, durable("c")).session_present, "{last:?}");
    }
}
