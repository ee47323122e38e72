//! QoS 2 jobs that go back from a session to their shared queue.

use flotte_proto::{JoinShare, LeaveShare, Moved, MovedCopy};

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

impl Rig {
    /// Seven jobs have moved into the session of `m`, whose window is five. Returns its epoch.
    fn with_moved_jobs() -> (Self, u64) {
        let mut rig = Rig::default();
        let epoch = rig.open(A, durable("m")).epoch;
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
        rig.settle_moved(epoch, 0, 1, Fate::Received);
        rig.settle_moved(epoch, 0, 4, fate);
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
fn a_session_that_ends_gives_its_unsent_jobs_back() {
    let clean = || Open {
        clean: true,
        ..durable("m")
    };
    let (mut rig, _) = Rig::with_moved_jobs();
    rig.open(B, clean());
    assert_eq!(rig.payloads_going_back(), ["5", "6"], "beyond the window");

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
