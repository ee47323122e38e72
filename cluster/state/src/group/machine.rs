//! The state of a session group behind a lock. Consensus applies entries to it, and the leader's runtime reads it.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_chunks::ChunkStore;
use flotte_cluster_process::task::long_step;
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_cluster_types::machine::{Fatal, FrozenState, Machine, RestoreError};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::Notify;

use super::frozen::Frozen;
use super::pending_kicks::Ended;
use super::queue_watchers::QueueWatchers;
use super::records::Restoring;
use super::remote_polls::RemotePolls;
use super::sessions::{BacklogSum, EndedBacklog, PayloadDir, Unwanted, Watch};
use super::state::{Effects, GroupState};
use super::users::Users;
use crate::comparisons::Comparisons;
use crate::entries::VoidLog;
use crate::snapshot;
use crate::state_time::StateTime;

/// The replicated state of a session group on this node.
#[derive(Debug)]
pub struct GroupMachine {
    group: GroupId,
    /// Apply takes the write lock for one entry at a time.
    pub(super) state: RwLock<GroupState>,
    time: Arc<StateTime>,
    /// A copy of the state's last epoch, for readers that must not wait for the state lock.
    last_epoch: AtomicU64,
    /// A copy of the state's backlog, for the same readers.
    backlog: Mutex<BacklogSum>,
    /// The state's usage table, for the same readers. This lock guards only the pointer.
    users: RwLock<Arc<Users>>,
    /// Work that the runtime has not taken yet.
    applied: Mutex<Applied>,
    /// The connections on this node that send the sessions' messages. They outlive this replica.
    watchers: Arc<QueueWatchers>,
    /// Other nodes that read sessions from this replica.
    remote_polls: RemotePolls,
    /// This node no longer holds the replica, so no more entries are applied.
    is_retired: AtomicBool,
    /// Ended shared subscriptions that the runtime has not taken yet. Bounded by [`LEFT_MAX`].
    ended_shares: Mutex<Vec<Unwanted>>,
    /// Queues that ended with messages and are not reported yet. Bounded by [`LEFT_MAX`].
    ended_backlogs: Mutex<Vec<EndedBacklog>>,
    /// Wakes the leader's runtime when the outbox has new messages or sessions have ended.
    work: Notify,
    /// Wakes the leader's runtime when there is work for shared subscriptions.
    sharing: Notify,
    presence: Notify,
    voids: VoidLog,
    comparisons: Arc<Comparisons>,
    /// `None` if payloads stay in memory.
    payloads: Option<PayloadDir>,
}

/// Work that applied entries leave for the group's runtime. A leader can also derive all of it from the state.
#[derive(Debug, Default)]
pub struct Applied {
    /// Sessions that ended. At most `LEFT_MAX`.
    pub ended: Vec<Ended>,
    /// Nodes that proposed an Open. At most one entry per incarnation.
    pub openers: BTreeSet<NodeRef>,
    /// Filters that no session wants any more. At most `LEFT_MAX`.
    pub unwanted: Vec<Unwanted>,
}

const LEFT_MAX: usize = 100_000;
/// After this wait for the state, a task lets the other tasks of its thread go on. The group may be applying a broadcast.
const LOCKED_WITHIN: Duration = Duration::from_millis(5);

impl Applied {
    pub fn add(&mut self, effects: &mut Effects) {
        let capacity = LEFT_MAX.saturating_sub(self.ended.len());
        self.ended.extend(effects.ended.drain(..).take(capacity));
        self.openers.append(&mut effects.openers);
        let capacity = LEFT_MAX.saturating_sub(self.unwanted.len());
        self.unwanted
            .extend(effects.unwanted.drain(..).take(capacity));
    }
}

impl GroupMachine {
    /// Creates an empty group without watchers.
    #[cfg(test)]
    pub fn new(group: GroupId) -> Self {
        Self::watched(group, Arc::default(), None)
    }

    /// Creates an empty group that notifies `watchers` of new messages. Payloads of long queues go to `payloads`.
    pub fn watched(
        group: GroupId,
        watchers: Arc<QueueWatchers>,
        payloads: Option<PayloadDir>,
    ) -> Self {
        let state = GroupState::new(payloads.as_ref());
        GroupMachine {
            payloads,
            group,
            users: RwLock::new(Arc::clone(state.users())),
            state: RwLock::new(state),
            time: Arc::default(),
            last_epoch: AtomicU64::new(0),
            backlog: Mutex::default(),
            applied: Mutex::default(),
            watchers,
            remote_polls: RemotePolls::default(),
            is_retired: AtomicBool::new(false),
            ended_shares: Mutex::default(),
            ended_backlogs: Mutex::default(),
            work: Notify::new(),
            sharing: Notify::new(),
            presence: Notify::new(),
            voids: VoidLog::default(),
            comparisons: Arc::default(),
        }
    }

    /// Names the store for the chunks of long queues. Without it, they stay in memory.
    pub fn with_chunks(mut self, store: &ChunkStore) -> Self {
        self.state.get_mut().sessions.paging.store = store.clone();
        self
    }

    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Locks the state for reading. Hold the lock briefly, because it blocks apply.
    pub fn read(&self) -> RwLockReadGuard<'_, GroupState> {
        let locked = self.state.try_read_for(LOCKED_WITHIN);
        locked.unwrap_or_else(|| long_step(|| self.state.read()))
    }

    fn write(&self) -> RwLockWriteGuard<'_, GroupState> {
        let locked = self.state.try_write_for(LOCKED_WITHIN);
        locked.unwrap_or_else(|| long_step(|| self.state.write()))
    }

    /// Runs the paging after an entry. The state is unlocked while the disk works.
    fn page<'a>(
        &'a self,
        mut state: RwLockWriteGuard<'a, GroupState>,
        effects: &mut Effects,
    ) -> io::Result<RwLockWriteGuard<'a, GroupState>> {
        if let Some(mut round) = state.begin_round(self.group)
            && state.advance_round(&mut round, effects)?
        {
            drop(state);
            // One step for all reads and writes, because each step moves the other tasks to a new thread.
            long_step(|| {
                round.run_io()?;
                while self.write().advance_round(&mut round, effects)? {
                    round.run_io()?;
                }
                io::Result::Ok(())
            })?;
            return Ok(self.write());
        }
        Ok(state)
    }

    /// Starts to watch this replica for a backup.
    pub fn watch(&self) -> Watch {
        self.write().watch()
    }

    /// The comparisons of this replica with its leader.
    pub fn comparisons(&self) -> &Arc<Comparisons> {
        &self.comparisons
    }

    #[cfg(test)]
    pub fn digest(&self) -> Vec<flotte_proto::DigestPart> {
        Frozen::of(&self.state.read(), None).digest()
    }

    /// The running state time of the group.
    pub fn time(&self) -> &Arc<StateTime> {
        &self.time
    }

    /// The highest epoch that was assigned, as far as this replica knows. Never waits.
    pub fn last_epoch(&self) -> u64 {
        self.last_epoch.load(Ordering::Acquire)
    }

    /// What the queues of this replica hold. Never waits.
    pub fn backlog(&self) -> BacklogSum {
        *self.backlog.lock()
    }

    /// The disk space of the files with the payloads of long queues. Never waits.
    pub fn payload_file_bytes(&self) -> u64 {
        self.payloads.as_ref().map_or(0, PayloadDir::file_bytes)
    }

    /// Storage usage per user. Never waits.
    pub fn users(&self) -> Arc<Users> {
        Arc::clone(&self.users.read())
    }

    /// Takes the work collected since the last call.
    pub fn take_applied(&self) -> Applied {
        std::mem::take(&mut *self.applied.lock())
    }

    /// Other nodes that read sessions from this replica.
    pub fn remote_polls(&self) -> &RemotePolls {
        &self.remote_polls
    }

    /// Records that this node no longer holds the replica. Its connections must read again, from another node: they may have
    /// looked here for messages that this replica never got.
    pub fn retire(&self) {
        self.is_retired.store(true, Ordering::Release);
        self.watchers.note_all();
    }

    /// Tells whether the replica is retired. If so, its state may be stale.
    pub fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire)
    }

    /// Takes the shared subscriptions that ended since the last call.
    pub fn take_ended_shares(&self) -> Vec<Unwanted> {
        std::mem::take(&mut *self.ended_shares.lock())
    }

    /// Takes the queues that ended with messages since the last call.
    pub fn take_ended_backlogs(&self) -> Vec<EndedBacklog> {
        std::mem::take(&mut *self.ended_backlogs.lock())
    }

    /// Waits until a shared subscription ends or may have messages to move into sessions. Supports only one waiter.
    pub async fn sharing(&self) {
        self.sharing.notified().await;
    }

    /// Waits until there may be new presence events. Supports only one waiter.
    pub async fn presence_added(&self) {
        self.presence.notified().await;
    }

    /// Resolves when there may be work for the leader's runtime.
    pub async fn work(&self) {
        self.work.notified().await;
    }
}

impl Machine for GroupMachine {
    fn apply(&self, index: u64, term: u64, entry: Bytes) -> Result<Bytes, Fatal> {
        let mut effects = Effects::default();
        let mut state = self.write();
        state.term = term;
        let reply = state.apply_commands(self.group, index, &entry, &mut effects);
        self.time.moved_to(state.time_ms());
        self.last_epoch.store(state.last_epoch(), Ordering::Release);
        let state = self
            .page(state, &mut effects)
            .map_err(|error| Fatal(error.to_string()))?;
        *self.backlog.lock() = state.backlog();
        if self.remote_polls.is_asked() {
            let home =
                |watcher: &Arc<[u8]>| Some((state.home_of(watcher)?.node, Arc::clone(watcher)));
            self.remote_polls
                .note(effects.updates.iter().filter_map(home));
        }
        drop(state);
        self.voids.log(self.group, index, &effects.void);
        // A replica carries no time while it replays its log. Those comparisons are over.
        if let Some(comparison) = effects
            .comparison
            .take()
            .filter(|_| self.time.carried().is_some())
        {
            self.comparisons.handle_entry(index, comparison, || {
                let frozen = Frozen::of(&self.state.read(), None);
                Box::new(|| frozen.digest())
            });
        }
        let busy = effects.fired || !effects.ended.is_empty();
        self.applied.lock().add(&mut effects);
        if !effects.updates.is_empty() {
            self.watchers.note(effects.updates);
        }
        // A replica carries no time while it replays its log. Those ends were reported before.
        if !effects.ended_backlogs.is_empty() && self.time.carried().is_some() {
            let mut ended = self.ended_backlogs.lock();
            let capacity = LEFT_MAX.saturating_sub(ended.len());
            ended.extend(effects.ended_backlogs.into_iter().take(capacity));
        }
        let is_sharing = effects.moves || !effects.ended_shares.is_empty();
        if is_sharing {
            let mut ended = self.ended_shares.lock();
            let capacity = LEFT_MAX.saturating_sub(ended.len());
            ended.extend(effects.ended_shares.into_iter().take(capacity));
            drop(ended);
            self.sharing.notify_one();
        }
        if effects.has_presence {
            self.presence.notify_one();
        }
        if busy {
            self.work.notify_one();
        }
        reply.map_err(|e| Fatal(e.to_string()))
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        Box::new(Frozen::of(&self.state.read(), self.payloads.clone()))
    }

    fn live_bytes(&self) -> u64 {
        self.read().bytes()
    }

    fn restore(&self, _index: u64, data: &mut dyn Read) -> Result<(), RestoreError> {
        let mut restoring =
            Restoring::new(self.payloads.as_ref()).with_chunks(self.read().chunk_store());
        snapshot::read_records(data, |record| restoring.restore(record))
            .map_err(|e| RestoreError::Format(e.to_string()))?;
        let state = restoring.done().map_err(RestoreError::Format)?;
        self.time.moved_to(state.time_ms());
        self.last_epoch.store(state.last_epoch(), Ordering::Release);
        *self.backlog.lock() = state.backlog();
        *self.users.write() = Arc::clone(state.users());
        let former = std::mem::replace(&mut *self.state.write(), state);
        self.watchers.note_all();
        self.remote_polls.note_all();
        self.work.notify_one();
        self.presence.notify_one();
        // Drop the old state outside the lock, because it may be large.
        drop(former);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Weak;

    use super::*;
    use crate::group::QueueWatcher;

    struct Connection;

    impl QueueWatcher for Connection {
        fn wake(&self) {}
        fn received(&self, _: &[u64]) {}
    }

    #[test]
    fn a_retired_replica_makes_its_connections_read_again() {
        let watchers = Arc::<QueueWatchers>::default();
        watchers.insert(b"a", 1, Weak::<Connection>::new());
        let machine = GroupMachine::watched(GroupId(1), Arc::clone(&watchers), None);
        machine.retire();
        assert_eq!(watchers.notifications(b"a"), 1);
    }

    #[test]
    fn a_stalled_connection_does_not_displace_the_watcher_of_its_successor() {
        let watchers = QueueWatchers::default();
        let [stalled, successor] = [(); 2].map(|()| Arc::new(Connection) as Arc<dyn QueueWatcher>);
        assert!(watchers.insert(b"a", 2, Arc::downgrade(&successor)));
        let is_accepted = watchers.insert(b"a", 1, Arc::downgrade(&stalled));
        watchers.remove(b"a", 1);
        watchers.note(vec![b"a".as_slice().into()]);
        assert!(matches!(&watchers.take()[..], [one] if Arc::ptr_eq(one, &successor)));
        assert!(!is_accepted);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_reader_of_a_busy_group_holds_up_no_other_task() {
        let machine = Arc::new(GroupMachine::new(GroupId(1)));
        let (sender, sent) = std::sync::mpsc::channel();
        let (applying, read) = (machine.state.write(), Arc::clone(&machine));
        tokio::spawn(async move {
            tokio::spawn(async move { sender.send(()) });
            drop(read.read());
        });
        let has_run = sent.recv_timeout(Duration::from_secs(30));
        drop(applying);
        assert_eq!(has_run, Ok(()));
    }
}
