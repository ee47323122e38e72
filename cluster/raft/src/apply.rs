//! Applies committed entries to a group's [`Machine`], and builds and installs its snapshots.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_process::task::in_background;
use flotte_cluster_types::machine::{Fatal, FrozenState, Machine};
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::log::LogStore;
use super::snapshot::{GroupSnapshots, SnapshotError, SnapshotFile, Stored};
use super::types::{
    Command, CommittedLeaderId, Entry, LogId, Membership, SnapshotMeta, StoredMembership, Types,
};

/// Approximate bytes that an entry uses in the log in addition to its data.
const ENTRY_OVERHEAD: u64 = 64;
/// Within a batch, waiters are notified of progress after at most this many entries.
const REPORT_EVERY: u64 = 256;
/// Waiters are also notified after this much time.
const REPORT_AFTER: Duration = Duration::from_millis(20);

/// After an entry that took this long, the next one is applied on a thread of its own. Moving it there costs about 20 µs.
const HEAVY_FROM: Duration = Duration::from_millis(2);
/// So many light entries must follow before the group returns to the shared threads, because heavy and light ones alternate.
const HEAVY_FOR: u32 = 4;

/// The file is boxed, because a snapshot is the largest of the library's commands.
pub type LibrarySnapshot = Snapshot<CommittedLeaderId, Membership, Box<SnapshotFile>>;

/// The progress of a replica, shared with the tasks that wait for it.
#[derive(Debug)]
pub struct Progress {
    /// Index of the last applied entry.
    applied: AtomicU64,
    /// A copy of `applied` for waiters, updated less often.
    watch: watch::Sender<u64>,
    /// Entries and bytes applied since the last snapshot was started or installed.
    log_entries: AtomicU64,
    log_bytes: AtomicU64,
    /// The error of a committed entry that could not be applied.
    unreadable: OnceLock<String>,
}

impl Progress {
    pub fn new() -> Self {
        Self {
            applied: AtomicU64::new(0),
            watch: watch::Sender::new(0),
            log_entries: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            unreadable: OnceLock::new(),
        }
    }

    pub fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    pub fn watch(&self) -> watch::Receiver<u64> {
        self.watch.subscribe()
    }

    /// Entries and bytes in the log that no snapshot covers yet.
    pub fn log_since_snapshot(&self) -> (u64, u64) {
        (
            self.log_entries.load(Ordering::Relaxed),
            self.log_bytes.load(Ordering::Relaxed),
        )
    }

    /// The committed entry that this version could not apply, and why.
    pub fn unreadable(&self) -> Option<&str> {
        self.unreadable.get().map(String::as_str)
    }

    fn count(&self, bytes: usize) {
        self.log_entries.fetch_add(1, Ordering::Relaxed);
        self.log_bytes
            .fetch_add(bytes as u64 + ENTRY_OVERHEAD, Ordering::Relaxed);
    }

    fn snapshot_begun(&self) {
        self.log_entries.store(0, Ordering::Relaxed);
        self.log_bytes.store(0, Ordering::Relaxed);
    }

    fn notify(&self) {
        self.watch.send_replace(self.applied());
    }
}

pub type Raft = openraft::Raft<Types, Applier>;

/// The consensus library's view of a machine.
pub struct Applier {
    log: LogStore,
    machine: Arc<dyn Machine>,
    snapshots: Arc<GroupSnapshots>,
    progress: Arc<Progress>,
    /// Cancelled when the group has stopped.
    stopped: CancellationToken,
    last: Option<LogId>,
    membership: StoredMembership,
    /// How many more entries are applied on a thread of their own.
    heavy: u32,
    /// The entries since waiters were last notified, and when the first of them began.
    unreported: (u64, Instant),
}

impl Applier {
    /// A machine to which nothing has been applied.
    pub fn new(
        log: LogStore,
        machine: Arc<dyn Machine>,
        snapshots: Arc<GroupSnapshots>,
        progress: Arc<Progress>,
        stopped: CancellationToken,
    ) -> Self {
        Self {
            log,
            machine,
            snapshots,
            progress,
            stopped,
            last: None,
            membership: StoredMembership::default(),
            heavy: 0,
            unreported: (0, Instant::now()),
        }
    }

    /// Applies a command. A busy group leaves the runtime's threads to the leases and to other groups, and uses another core.
    async fn apply_command(&mut self, id: LogId, entry: Bytes) -> io::Result<Result<Bytes, Fatal>> {
        let machine = Arc::clone(&self.machine);
        let apply = move || {
            let began = Instant::now();
            let reply = machine.apply(id.index, *id.leader_id, entry);
            Ok((reply, began.elapsed()))
        };
        let (reply, took) = match self.heavy {
            0 => apply()?,
            _ => blocking(apply).await?,
        };
        self.heavy = if took >= HEAVY_FROM {
            HEAVY_FOR
        } else {
            self.heavy.saturating_sub(1)
        };
        Ok(reply)
    }

    /// The library's shutdown does not stop the task that applies entries, but an error does. Call this after each read, because
    /// the log of a stopped group may have been removed, or filled again by the next replica.
    fn ensure_running(&self) -> io::Result<()> {
        match self.stopped.is_cancelled() {
            true => Err(io::Error::other("the group has stopped")),
            false => Ok(()),
        }
    }

    /// Applies an entry, or the entries that it stands for. Returns the last reply.
    async fn apply_item(&mut self, entry: Entry) -> io::Result<Bytes> {
        let EntryPayload::Normal(Command {
            unread_from: Some(from),
            ..
        }) = entry.payload
        else {
            return self.apply_one(entry).await;
        };
        let (mut rest, mut reply) = (from..entry.log_id.index + 1, Bytes::new());
        while !rest.is_empty() {
            for entry in self.log.read_next(&mut rest)? {
                reply = self.apply_one(entry).await?;
            }
        }
        Ok(reply)
    }

    /// A long backlog must not starve its waiters, or the other tasks on this thread.
    async fn report_if_due(&mut self) {
        let (entries, began) = self.unreported;
        if entries == REPORT_EVERY || began.elapsed() > REPORT_AFTER {
            self.progress.notify();
            tokio::task::yield_now().await;
            // Restart the clock after the yield. Otherwise a busy thread would apply only one entry in each turn.
            self.unreported = (0, Instant::now());
        }
        self.unreported.0 += 1;
    }

    async fn apply_one(&mut self, entry: Entry) -> io::Result<Bytes> {
        self.report_if_due().await;
        self.ensure_running()?;
        let id = entry.log_id;
        let (reply, bytes) = match entry.payload {
            EntryPayload::Blank => (Bytes::new(), 0),
            EntryPayload::Normal(command) => {
                let bytes = command.data.len();
                let reply = self.apply_command(id, command.data).await?;
                let reply = reply.map_err(|error| {
                    let why = format!("entry {} cannot be applied: {error}", id.index);
                    let _ = self.progress.unreadable.set(why.clone());
                    io::Error::other(why)
                })?;
                (reply, bytes)
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(id), membership);
                (Bytes::new(), 0)
            }
        };
        self.last = Some(id);
        self.snapshots.history.lock().handle_commit(id);
        self.progress.count(bytes);
        // Update before the reply, because its receiver may read the state at once.
        self.progress.applied.store(id.index, Ordering::Release);
        Ok(reply)
    }
}

impl RaftStateMachine<Types> for Applier {
    type SnapshotData = Box<SnapshotFile>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        // Replication has nearly always read the earlier entries by now.
        self.log
            .evict_before(self.last.map_or(0, |id| id.index + 1));
        self.unreported = (0, Instant::now());
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let reply = self.apply_item(entry).await?;
            if let Some(responder) = responder {
                responder.send(reply);
            }
        }
        self.progress.notify();
        self.ensure_running()
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        // A snapshot that cannot fit would only take the last free space from other writers.
        let bytes = self.snapshots.next_bytes(self.machine.live_bytes())
            + self.snapshots.chunks().unwritten_bytes();
        if !force && !self.snapshots.has_capacity(bytes) {
            self.snapshots.note_refused();
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.progress.snapshot_begun();
        let machine = Arc::clone(&self.machine);
        let live = machine.live_bytes();
        // No entries are applied meanwhile. Even freezing takes a while if the state is large.
        let frozen = blocking(move || Ok(machine.freeze())).await;
        Builder {
            state: Mutex::new(frozen.ok()),
            meta: SnapshotMeta {
                last_log_id: self.last,
                last_membership: self.membership.clone(),
            },
            live,
            _begun: self.snapshots.begin(live),
            snapshots: Arc::clone(&self.snapshots),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotFile>,
    ) -> io::Result<()> {
        self.ensure_running()?;
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let machine = Arc::clone(&self.machine);
        let snapshots = Arc::clone(&self.snapshots);
        let wanted = meta.last_log_id;
        blocking(move || {
            // At startup this is the stored snapshot. A received snapshot gets its final name only now, after the conflicting log
            // entries have been removed.
            let known = snapshots.current();
            let known = known.is_some_and(|stored| stored.meta.last_log_id == wanted);
            if !known {
                snapshots.adopt(&snapshot)?;
                snapshots.end_transfer();
            }
            machine
                .restore(index, &mut snapshot.state())
                .map_err(io::Error::other)?;
            snapshots.history.lock().handle_snapshot(&snapshot.history);
            snapshots.set_live(machine.live_bytes());
            Ok(())
        })
        .await?;
        self.last = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.progress.snapshot_begun();
        self.progress.applied.store(index, Ordering::Release);
        self.progress.notify();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<LibrarySnapshot>> {
        Ok(self.snapshots.current().map(library_snapshot))
    }
}

/// Writes a frozen state while the group keeps running.
pub struct Builder {
    /// Taken by the only build. `None` if freezing failed. The lock only satisfies the trait's bounds.
    state: Mutex<Option<Box<dyn FrozenState>>>,
    meta: SnapshotMeta,
    /// Bytes of user data in the state.
    live: u64,
    /// Keeps the disk space for this snapshot reserved.
    _begun: Arc<u64>,
    snapshots: Arc<GroupSnapshots>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Box<SnapshotFile>;

    async fn build_snapshot(&mut self) -> io::Result<LibrarySnapshot> {
        let state = self.state.lock().take();
        let Some(state) = state else {
            return Err(io::Error::other("there is no state to build a snapshot of"));
        };
        let (meta, live) = (self.meta.clone(), self.live);
        let snapshots = Arc::clone(&self.snapshots);
        let _turn = self.snapshots.turn().await;
        let written = in_background("snapshot", move || {
            let written = snapshots.write(&meta, state, live);
            written.or_else(|error| older_one(&snapshots, error))
        });
        Ok(library_snapshot(written.await?))
    }
}

/// On a full disk, falls back to the previous snapshot or an empty one. The only cost is a longer log.
fn older_one(snapshots: &GroupSnapshots, error: SnapshotError) -> io::Result<Stored> {
    let full = matches!(
        &error,
        SnapshotError::Io { source, .. }
            if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    );
    if !full {
        return Err(error.into());
    }
    tracing::warn!(%error, "no disk space for a snapshot");
    snapshots.note_refused();
    match snapshots.current() {
        Some(older) => Ok(older),
        None => Ok(Stored::nothing()?),
    }
}

pub fn library_snapshot(stored: Stored) -> LibrarySnapshot {
    Snapshot {
        meta: stored.meta,
        snapshot: Box::new(stored.file),
    }
}

/// Runs blocking work outside the async threads.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let run = || {
        let result = work();
        flotte_cluster_process::allocator::release_after_work();
        result
    };
    tokio::task::spawn_blocking(run)
        .await
        .unwrap_or_else(|error| Err(io::Error::other(error)))
}
