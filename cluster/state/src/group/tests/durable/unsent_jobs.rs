//! QoS 2 jobs that go back from a session to their shared queue.

use flotte_proto::backup_record::Record;
use flotte_proto::{JoinShare, LeaveShare, Moved, MovedCopy, RestoreStep};

use super::*;

const SHARE: &str = "$share/g/a/#";
const GROUP: GroupId = GroupId(1);

fn job(number: u32) -> Enqueue {
    let job = Publication {
        topic: "a/b".into(),
        qos: 2,
        retain: true,
        payload: number.to_string().into(),
        expiry_ms: Some(60_000),
        slot: 7,
        ..Publication::default()
    };
    Enqueue {
        message: Some(job),
        share: SHARE.into(),
        ..Enqueue::default()
    }
}

fn clean() -> Open {
    Open {
        clean: true,
        ..durable("m")
    }
}

impl Rig {
    /// Seven jobs have moved into the session of `m`, whose window is five. Returns its epoch.
    fn with_moved_jobs() -> (Self, u64) {
        Self::with_jobs_moved_to(durable("m"))
    }

    fn with_jobs_moved_to(member: Open) -> (Self, u64) {
        let mut rig = Rig::default();
        let epoch = rig.open(A, member).epoch;
        let limits = QueueLimits {
            overflow: Overflow::Refuse.into(),
            ..LIMITS
        };
        let join = JoinShare {
            share: SHARE.into(),
            client: "m".into(),
            epoch,
            options: 2,
            window: 7,
            durable: true,
            limits: Some(limits),
            ..JoinShare::default()
        };
        rig.run(A, Command::JoinShare(join));
        (0..7).for_each(|number| drop(rig.enqueue(job(number))));
        for (key, command) in Vec::from_iter(rig.state.sessions().shares().moving(GROUP, 0, 0)) {
            rig.enqueue(command);
            rig.report_move(key, true, false);
        }
        (rig, epoch)
    }

    fn report_move(&mut self, key: u64, taken: bool, goes_back: bool) {
        let copies = vec![MovedCopy {
            key,
            taken,
            goes_back,
        }];
        self.run(A, Command::Moved(Moved { copies }));
    }

    fn close_member(&mut self, epoch: u64, sent_end: Option<u64>) {
        let close = Close {
            client: "m".into(),
            epoch,
            sent_end,
            ..Close::default()
        };
        self.run(A, Command::Close(close));
    }

    fn settle_moved(&mut self, epoch: u64, first: u64, count: u32, fate: Fate) {
        let fate = fate.into();
        let sessions = vec![SettledSession {
            client: "m".into(),
            epoch,
            runs: vec![SettledRun { first, count, fate }],
            ..SettledSession::default()
        }];
        self.run(A, Command::Settle(Settle { sessions }));
    }

    fn going_back(&self) -> Vec<(u64, GroupId, Enqueue)> {
        let sessions = self.state.sessions();
        sessions.going_back(GROUP, 0, self.now_ms).collect()
    }

    fn payloads_going_back(&self) -> Vec<Bytes> {
        let commands = self.going_back().into_iter();
        commands.map(|one| one.2.message.unwrap().payload).collect()
    }

    /// Like a leader that fails once before it has reported.
    fn send_back(&mut self) {
        for (key, _, command) in self.going_back() {
            self.enqueue(command.clone());
            let (reply, _) = self.enqueue(command);
            assert!(!reply.refused);
            self.report_move(key, !reply.unmatched, true);
        }
        assert!(!self.state.sessions().has_jobs_going_back());
    }

    fn shared_jobs(&self) -> u64 {
        let queues = self.state.sessions().shares().backlogs("");
        queues.map(|queue| queue.messages).sum()
    }

    fn dropped_for(&self, label: &str) -> u64 {
        let mut all = self.state.sessions().counts().dropped();
        all.find(|(reason, _)| reason.label() == label).unwrap().1
    }
}

#[test]
fn only_a_job_that_no_connection_has_sent_goes_back() {
    for (fate, label) in [(Fate::Denied, "denied"), (Fate::TooLarge, "too_large")] {
        let (mut rig, epoch) = Rig::with_moved_jobs();
        rig.close_member(epoch, Some(2));
        let epoch = rig.open(B, durable("m")).epoch;
        rig.settle_moved(epoch, 0, 2, Fate::Withheld);
        rig.settle_moved(epoch, 0, 1, fate);
        rig.settle_moved(epoch, 2, 2, fate);
        rig.settle_moved(epoch, 4, 1, Fate::Expired);
        assert_eq!(rig.payloads_going_back(), ["2", "3"]);
        rig.send_back();
        assert_eq!((rig.shared_jobs(), rig.depth("m")), (2, Some(3)));
        assert_eq!(rig.dropped_for(label), 1, "job 1 waits for its release");
        // No key is used again.
        rig.settle_moved(epoch, 5, 2, fate);
        rig.send_back();
        assert_eq!(rig.shared_jobs(), 4);
    }
}

#[test]
fn a_backup_keeps_which_jobs_can_go_back() {
    for (sent_end, unsent) in [(None, &["5", "6"][..]), (Some(4), &["4", "5", "6"])] {
        let (mut old, epoch) = Rig::with_moved_jobs();
        if sent_end.is_some() {
            old.close_member(epoch, sent_end);
        }
        let mut rig = Rig::default();
        for attempt in [1, 2] {
            rig.step(attempt, RestoreStep::Begin);
            rig.step(attempt, RestoreStep::Clear);
            rig.step(attempt, RestoreStep::Clear);
            rig.load(attempt, &old.backup());
        }
        rig.step(2, RestoreStep::Seal);
        rig.step(2, RestoreStep::Finish);
        rig.open(B, clean());
        assert_eq!(rig.payloads_going_back(), unsent);
    }
}

#[test]
fn a_restore_keeps_the_unsent_jobs_of_a_session_that_has_expired() {
    let (mut old, epoch) = Rig::with_moved_jobs();
    old.close_member(epoch, Some(5));
    let mut rig = Rig::default();
    rig.now_ms += 50_000;
    let mut records = old.backup();
    for record in &mut records {
        if let Record::Session(session) = record {
            session.expiry_s = 1;
        }
    }
    rig.step(1, RestoreStep::Begin);
    let replies = rig.load(1, &records);
    assert_eq!(replies.iter().map(|one| one.displaced).sum::<u32>(), 5);
    assert_eq!(rig.payloads_going_back(), ["5", "6"]);
}

#[test]
fn no_limit_of_a_session_drops_a_job() {
    for overflow in [Overflow::DropNew, Overflow::DropOld, Overflow::Refuse] {
        for (messages, bytes) in [(2, LIMITS.bytes), (LIMITS.messages, 1)] {
            let queue = Some(QueueLimits {
                messages,
                bytes,
                overflow: overflow.into(),
                ..LIMITS
            });
            let (mut rig, epoch) = Rig::with_jobs_moved_to(Open {
                queue,
                ..durable("m")
            });
            assert_eq!(rig.dropped_for("queue_full"), 0);
            rig.close_member(epoch, Some(0));
            rig.open(B, clean());
            assert_eq!(rig.going_back().len(), 7);
        }
    }
}

#[test]
fn a_job_goes_back_unchanged_also_to_a_full_queue() {
    let (mut rig, epoch) = Rig::with_moved_jobs();
    (7..17).for_each(|number| drop(rig.enqueue(job(number))));
    assert!(rig.enqueue(job(17)).0.refused);
    rig.now_ms += 1_000;
    rig.settle_moved(epoch, 0, 1, Fate::Denied);
    let (_, group, command) = rig.going_back().remove(0);
    let older = Publication {
        expiry_ms: Some(59_000),
        ..job(0).message.unwrap()
    };
    assert_eq!((group, command.message), (GROUP, Some(older)));
    let backup = rig.state.watch();
    assert!(!backup.job_came_back());
    rig.send_back();
    assert!(backup.job_came_back());
    assert_eq!(rig.shared_jobs(), 11);
}

#[test]
fn a_job_gets_a_new_key_after_a_recovery() {
    let (mut rig, epoch) = Rig::with_moved_jobs();
    rig.settle_moved(epoch, 0, 1, Fate::Denied);
    rig.state.sessions.shares_mut().0.raise_keys(1_000);
    rig.settle_moved(epoch, 1, 1, Fate::Denied);
    let keys = rig.going_back().into_iter().map(|one| one.0);
    assert_eq!(Vec::from_iter(keys), [8, 1_001]);
}

#[test]
fn the_order_of_open_close_and_refusal_does_not_matter() {
    for is_close_first in [true, false] {
        let (mut rig, old) = Rig::with_moved_jobs();
        let new = rig.open(B, durable("m")).epoch;
        if is_close_first {
            rig.close_member(old, Some(2));
        }
        rig.settle_moved(new, 0, 4, Fate::Withheld);
        if !is_close_first {
            assert!(rig.going_back().is_empty());
            rig.close_member(old, Some(2));
        }
        assert_eq!(rig.payloads_going_back(), ["2", "3"]);
        rig.send_back();
        assert_eq!(rig.depth("m"), Some(7), "the packet ids are not free yet");
        rig.settle_moved(new, 0, 3, Fate::Denied);
        rig.close_member(new, Some(4));
        rig.open(A, clean());
        assert_eq!(rig.payloads_going_back(), ["4", "5", "6"]);
        let lost = (rig.dropped_for("denied"), rig.dropped_for("session_end"));
        assert_eq!(lost, (2, 0));
    }
}

#[test]
fn a_job_waits_for_each_connection_that_may_have_sent_it() {
    let (mut rig, first) = Rig::with_moved_jobs();
    let second = rig.open(B, durable("m")).epoch;
    let third = rig.open(B, durable("m")).epoch;
    // The third connection may be sending this job.
    rig.settle_moved(second, 1, 1, Fate::Withheld);
    assert!(!rig.state.sessions().has_jobs_going_back());
    rig.settle_moved(third, 0, 4, Fate::Withheld);
    rig.close_member(first, Some(1));
    assert_eq!(rig.payloads_going_back(), ["1"]);
    rig.close_member(second, None);
    assert_eq!(rig.payloads_going_back(), ["1"]);
    rig.close_member(second, Some(3));
    assert_eq!(rig.payloads_going_back(), ["1", "3"]);
    assert_eq!(rig.dropped_for("denied"), 2);
}

#[test]
fn a_refusal_counts_also_after_the_session_has_ended() {
    let (mut rig, epoch) = Rig::with_moved_jobs();
    rig.open(B, clean());
    rig.settle_moved(epoch, 1, 2, Fate::Denied);
    rig.close_member(epoch, Some(5));
    assert_eq!(rig.payloads_going_back(), ["5", "6", "1", "2"]);
}

#[test]
fn the_leader_drops_only_the_jobs_that_still_wait_for_a_report() {
    let (mut rig, epoch) = Rig::with_moved_jobs();
    rig.open(B, clean());
    let keys = Vec::from_iter(rig.state.sessions().unheard_jobs());
    assert_eq!(keys.len(), 5);
    rig.report_move(keys[3], false, true);
    rig.close_member(epoch, Some(3));
    rig.report_move(keys[4], false, true);
    assert_eq!(rig.payloads_going_back(), ["5", "6", "4"]);
    assert_eq!(rig.dropped_for("session_end"), 4);
}

#[test]
fn a_session_that_ends_gives_its_unsent_jobs_back() {
    let (mut rig, epoch) = Rig::with_moved_jobs();
    rig.open(B, clean());
    assert_eq!(rig.payloads_going_back(), ["5", "6"], "beyond the window");
    rig.close_member(epoch, Some(4));
    assert_eq!(rig.payloads_going_back(), ["5", "6", "4"]);

    let (mut rig, epoch) = Rig::with_moved_jobs();
    rig.close_member(epoch, Some(4));
    rig.open(B, clean());
    assert_eq!(rig.payloads_going_back(), ["4", "5", "6"]);
    assert_eq!(rig.dropped_for("session_end"), 4);

    let last_member = LeaveShare {
        share: SHARE.into(),
        client: "m".into(),
        epoch,
        ended: true,
        ..LeaveShare::default()
    };
    rig.run(A, Command::LeaveShare(last_member));
    rig.send_back();
    assert_eq!(rig.dropped_for("session_end"), 7, "the queue has ended");
}
