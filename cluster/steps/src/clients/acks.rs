//! Batches the clients' acknowledgements for replicated queues into few commands. If an acknowledgement is lost, the message is
//! sent again, which QoS 1 allows. A QoS 2 delivery continues only after the group's commit.

use std::collections::HashMap;
use std::sync::Weak;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::group::QueueWatcher;
use flotte_proto::{Fate, IntakeReport, Replayed, Settle, SettleReply, SettledRun, SettledSession};
use foldhash::fast::RandomState;

/// The batching delay; each command is work for every replica. Meanwhile a connection may keep sending, up to its window.
pub const GATHER: Duration = Duration::from_millis(50);
/// The batching delay for shared subscriptions. It is shorter, because a member gets more messages only after the commit.
pub const GATHER_SHARED: Duration = Duration::from_millis(10);
/// The batching delay for ordered QoS 0. The journal would sync these messages a little later, so both share one sync.
pub const GATHER_LAZY: Duration = Duration::from_millis(800);
/// At most this many copies of a queue wait so long.
const LAZY_COPIES_MAX: usize = 64;
/// A batch with this many runs is proposed at once.
const RUNS_MAX: usize = 4_096;

/// Identifies a connection and the queue that it reads.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct QueueKey {
    pub client: Bytes,
    pub epoch: u64,
    /// The shared subscription that the client reads as a member. Empty for the client's own queue.
    pub share: Bytes,
}

/// The QoS 2 messages that a client has received, and the connection that sends their PUBREL.
type Received = (Vec<u64>, Weak<dyn QueueWatcher>);

/// Gets the log index of a member's report, and whether the connection was still a member then.
pub type Confirm = Box<dyn FnOnce(u64, bool) + Send>;

/// What waits for the commit of a batch.
pub enum Waiter {
    Session(Received),
    Member(Confirm),
}

/// The acknowledgements for one group that are not proposed yet.
#[derive(Default)]
pub struct Acks {
    /// Bounded by the messages in flight to clients.
    queues: HashMap<QueueKey, Runs, RandomState>,
    runs: usize,
}

#[derive(Default)]
struct Runs {
    runs: Vec<SettledRun>,
    /// The number of copies in `runs`. Counted only for the client's own queue.
    copies: usize,
    received: Option<Received>,
    /// The progress of retained replays.
    replayed: Vec<Replayed>,
    intake: Option<IntakeReport>,
    wants: Option<u64>,
    confirms: Vec<Confirm>,
}

impl Runs {
    fn notify(&mut self, sequence: u64, watcher: &Weak<dyn QueueWatcher>) {
        let received = &mut self.received;
        let (sequences, _) = received.get_or_insert_with(|| (Vec::new(), Weak::clone(watcher)));
        sequences.push(sequence);
    }
}

impl Acks {
    /// Records message outcomes for a connection, which may send `window` messages ahead of its group. Returns true if the batch
    /// must be proposed at once.
    pub fn handle_settled(
        &mut self,
        key: QueueKey,
        settled: &[(u64, Fate)],
        window: u32,
        watcher: &Weak<dyn QueueWatcher>,
    ) -> bool {
        let runs = self.queues.entry(key).or_default();
        let before = runs.runs.len();
        runs.copies += settled.len();
        // Propose at half the window. Otherwise the client would stall, and acknowledged messages would fill its queue.
        let mut is_urgent = runs.copies >= window as usize / 2;
        for (sequence, fate) in settled {
            SettledRun::append(&mut runs.runs, *sequence, *fate);
            if matches!(fate, Fate::Received | Fate::Withheld) {
                runs.notify(*sequence, watcher);
                is_urgent = true;
            }
        }
        self.runs += runs.runs.len() - before;
        is_urgent || self.runs >= RUNS_MAX
    }

    /// Records that a connection waits for the commit of the outcomes of these copies, which this batch or an earlier one holds.
    pub fn handle_awaited(
        &mut self,
        key: QueueKey,
        sequences: impl Iterator<Item = u64>,
        watcher: &Weak<dyn QueueWatcher>,
    ) {
        let runs = self.queues.entry(key).or_default();
        sequences.for_each(|sequence| runs.notify(sequence, watcher));
    }

    /// Tells whether so few outcomes of a queue are pending that they may wait for [`GATHER_LAZY`].
    pub fn may_linger(&self, key: &QueueKey) -> bool {
        self.queues
            .get(key)
            .is_none_or(|runs| runs.copies <= LAZY_COPIES_MAX)
    }

    /// Records the progress of a connection's retained replays.
    pub fn handle_replayed(&mut self, key: QueueKey, replayed: impl Iterator<Item = Replayed>) {
        let runs = self.queues.entry(key).or_default();
        runs.replayed.extend(replayed);
    }

    /// Records that a connection waits for the copies from this sequence number on.
    pub fn handle_wanted(&mut self, key: QueueKey, from: u64) {
        self.queues.entry(key).or_default().wants = Some(from);
    }

    /// Records the outcome of a shared message.
    pub fn handle_shared(&mut self, key: QueueKey, number: u64, fate: Fate) {
        SettledRun::append(&mut self.queues.entry(key).or_default().runs, number, fate);
    }

    /// Replaces the last report of a member. It takes nothing between a give-back and its commit, so that give-back stays valid.
    pub fn handle_intake(
        &mut self,
        key: QueueKey,
        mut report: IntakeReport,
        confirm: Option<Confirm>,
    ) {
        let runs = self.queues.entry(key).or_default();
        report.gives_back = report
            .gives_back
            .or(runs.intake.and_then(|last| last.gives_back));
        runs.intake = Some(report);
        runs.confirms.extend(confirm);
    }

    /// Records that a member works, although it has settled nothing in this group.
    pub fn handle_working(&mut self, key: QueueKey) {
        self.queues.entry(key).or_default();
    }

    /// Takes the batch. Also returns the connections that wait for its commit, each with its position in the command.
    pub fn poll(&mut self) -> Option<(Settle, Vec<(u32, Waiter)>)> {
        let (mut sessions, mut waiting) = (Vec::with_capacity(self.queues.len()), Vec::new());
        for (at, (key, one)) in (0..).zip(std::mem::take(self).queues) {
            waiting.extend(one.received.map(|received| (at, Waiter::Session(received))));
            waiting.extend(
                one.confirms
                    .into_iter()
                    .map(|done| (at, Waiter::Member(done))),
            );
            sessions.push(SettledSession {
                client: key.client,
                epoch: key.epoch,
                runs: one.runs,
                replayed: one.replayed,
                share: key.share,
                intake: one.intake,
                wants: one.wants,
            });
        }
        (!sessions.is_empty()).then_some((Settle { sessions }, waiting))
    }
}

/// Tells the connections that a batch is committed at `index`.
pub fn notify_waiters(waiting: Vec<(u32, Waiter)>, index: u64, reply: &SettleReply) {
    for (place, waiter) in waiting {
        let is_current = reply.elsewhere.binary_search(&place).is_err();
        match waiter {
            Waiter::Member(confirm) => confirm(index, is_current),
            // No PUBREL after a takeover: the next connection may have resent the message, which would then look new.
            Waiter::Session((sequences, watcher)) => {
                if let Some(watcher) = watcher.upgrade().filter(|_| is_current) {
                    watcher.received(&sequences);
                }
            }
        }
    }
}
