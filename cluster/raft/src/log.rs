//! The consensus log of one group, in the journal.
//!
//! An entry is a journal record with the same index and term. The record's data is the encoded payload. The library gets no
//! stored commit index: after a restart, a replica learns it from the leader or through an election. A node serves no clients before its
//! replica has caught up.
//!
//! A group with one member may commit lazy entries before their sync. No other replica may ever see such an entry unsynced,
//! because after a power cut the leader would put another entry at its index.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotte_cluster_journal::{Durability, Journal, JournalError, Record};
use flotte_cluster_process::task::{let_others_run, spawn};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::replica::LogPosition;
use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;

use super::codec;
use super::history::History;
use super::types::{Command, Entry, LogId, Types, Vote};

/// Bytes in one journal read, and so roughly in one append request. A read returns at least one entry, whatever its size.
pub(super) const READ_BYTES: usize = 256 << 10;
/// The most data that the library gets with one batch to apply. It may hold 1,024 batches.
const BATCH_BYTES: usize = 16 << 10;

/// A group's log. Clones share it; the library reads through several.
#[derive(Clone, Debug)]
pub struct LogStore {
    group: GroupId,
    journal: Journal,
    /// The index of the last membership that this clone appended. The library appends through one clone only.
    membership: u64,
    /// Whether it appended lazy entries after that.
    has_lazy: bool,
    /// The lowest index that was appended since the start. Nobody waits for the reply to an earlier entry.
    first_appended: Arc<AtomicU64>,
    /// Each appended record names the last commit of this history.
    history: Arc<Mutex<History>>,
}

impl LogStore {
    pub fn new(group: GroupId, journal: Journal) -> Self {
        Self {
            group,
            journal,
            membership: 0,
            has_lazy: false,
            first_appended: Arc::new(AtomicU64::new(u64::MAX)),
            history: Arc::default(),
        }
    }

    /// Completes the `history` of the snapshot with the committed part of the log. The last record cannot name its own commit, so
    /// `observed` may be newer.
    pub(super) fn with_history(
        mut self,
        history: Arc<Mutex<History>>,
        observed: Option<LogPosition>,
    ) -> Self {
        self.history = history;
        for commit in self.recorded_commit().into_iter().chain(observed) {
            self.extend_history(commit);
        }
        self
    }

    /// Decides how entries are appended. Before a new membership it syncs the lazy entries: the library starts to replicate
    /// to a new member as soon as the append is queued.
    pub(super) async fn prepare(&mut self, entries: &[Entry]) -> io::Result<Durability> {
        let mut is_lazy = !entries.is_empty();
        for entry in entries {
            is_lazy &= match &entry.payload {
                EntryPayload::Normal(command) => command.lazy_in >= Some(self.membership),
                EntryPayload::Blank => false,
                EntryPayload::Membership(_) => {
                    self.membership = entry.log_id.index;
                    if std::mem::take(&mut self.has_lazy) {
                        self.journal.sync(self.group).await.map_err(broken)?;
                    }
                    false
                }
            };
        }
        self.has_lazy |= is_lazy;
        Ok(if is_lazy {
            Durability::Lazy
        } else {
            Durability::Synced
        })
    }

    pub(super) fn stored_vote(&self) -> io::Result<Option<(Vote, Option<LogId>)>> {
        let vote = self.journal.vote(self.group);
        Ok(vote.map(codec::decode_vote).transpose()?)
    }

    /// The last entry that the log had when it was removed because the group moved away. This replica must not vote for a
    /// candidate that is behind this entry, because the entries that it acknowledged may be committed.
    pub fn seen(&self) -> io::Result<Option<LogId>> {
        Ok(self.stored_vote()?.and_then(|(_, seen)| seen))
    }

    /// Tells whether the log was removed and has not yet grown past its previous end. The replica must not stand for election
    /// then, because its voter set may be outdated and may even contain only this node.
    pub fn is_behind(&self) -> io::Result<bool> {
        let seen = self.seen()?;
        Ok(seen.is_some() && self.last_id() <= seen)
    }

    pub(super) fn last_id(&self) -> Option<LogId> {
        let last = self.journal.last(self.group);
        let purged = self.journal.purged(self.group);
        let last = last.or(purged.map(|boundary| (boundary.index, boundary.term)));
        last.map(|(index, term)| codec::log_id(term, index))
    }

    /// The commit that the last record names.
    fn recorded_commit(&self) -> Option<LogPosition> {
        let (last, _) = self.journal.last(self.group)?;
        let record = self
            .journal
            .read(self.group, last..last + 1, READ_BYTES)
            .ok()?
            .pop()?;
        let index = last.checked_sub(codec::decode_commit_lag(record.data)?)?;
        let term = self.journal.term(self.group, index)?;
        Some(LogPosition { index, term })
    }

    /// Adds the entries up to `commit` to the history. After a power cut the log may end before `commit`.
    fn extend_history(&self, commit: LogPosition) {
        let id_at = |index: u64| Some(codec::log_id(self.journal.term(self.group, index)?, index));
        let end = commit.index.min(self.last_id().map_or(0, |id| id.index));
        if id_at(end) == Some(codec::log_id(commit.term, end)) {
            let mut history = self.history.lock();
            let next = history.last().map_or(0, |id| id.index + 1);
            (next..=end)
                .map_while(id_at)
                .for_each(|id| history.handle_commit(id));
        }
    }

    /// Saves the id of the last entry with the vote. Call this before the log is removed.
    pub async fn note_seen(&self) -> io::Result<()> {
        let last = self.last_id();
        // A replica without a vote has acknowledged nothing.
        let Some((vote, seen)) = self.stored_vote()?.filter(|(_, seen)| *seen < last) else {
            return Ok(());
        };
        tracing::debug!(group = %self.group, ?seen, ?last, "removing the group's log");
        let stored = codec::encode_vote(&vote, last);
        let saved = self.journal.save_vote_durably(self.group, stored);
        saved.await.map_err(broken)
    }

    /// The entries of a range that exist, up to about `max_bytes` of them.
    ///
    /// May read the disk on the calling thread. Replication and apply normally read recent entries from the journal's cache. A
    /// replica that is far behind causes page cache reads of at most [`READ_BYTES`] at a time.
    pub(super) fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let records = self
            .journal
            .read(self.group, range, max_bytes)
            .map_err(broken)?;
        records.into_iter().map(entry).collect()
    }

    /// Reads the next entries of a range that must exist, and removes them from the range.
    pub(super) fn read_next(&self, rest: &mut Range<u64>) -> io::Result<Vec<Entry>> {
        let entries = self.read(rest.clone(), READ_BYTES)?;
        if entries.first().map(|first| first.log_id.index) != Some(rest.start) {
            return Err(io::Error::other(format!(
                "entry {} is not in the log",
                rest.start
            )));
        }
        rest.start += entries.len() as u64;
        Ok(entries)
    }

    /// Drops the earlier entries from the cache.
    pub(super) fn evict_before(&self, index: u64) {
        self.journal.evict_before(self.group, index);
    }

    /// The library keeps a whole batch in memory before it applies it, and after a restart that is the whole log. So most data
    /// is left out: see [`Command::unread_from`].
    async fn batch_to_apply(&self, mut rest: Range<u64>) -> io::Result<Vec<Entry>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        let old_end = rest.end.min(self.first_appended.load(Ordering::Relaxed));
        if rest.start < old_end {
            batch = self.read(old_end - 1..old_end, READ_BYTES)?;
            batch
                .iter_mut()
                .for_each(|last| leave_unread(last, rest.start));
            rest.start = old_end;
        }
        while !rest.is_empty() {
            let entries = self.read(rest.clone(), READ_BYTES)?;
            let Some(last) = entries.last() else { break };
            rest.start = last.log_id.index + 1;
            for mut entry in entries {
                if let EntryPayload::Normal(command) = &entry.payload {
                    bytes += command.data.len();
                    if bytes > BATCH_BYTES {
                        let index = entry.log_id.index;
                        leave_unread(&mut entry, index);
                    }
                }
                batch.push(entry);
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(batch)
    }
}

fn leave_unread(entry: &mut Entry, from: u64) {
    entry.payload = EntryPayload::Normal(Command {
        unread_from: Some(from),
        ..Command::default()
    });
}

fn entry(record: Record) -> io::Result<Entry> {
    Ok(Entry {
        log_id: codec::log_id(record.term, record.index),
        payload: codec::decode_payload(record.data)?,
    })
}

fn record(entry: Entry, commit: Option<LogId>) -> Record {
    let commit_lag = commit.map_or(0, |id| entry.log_id.index.saturating_sub(id.index));
    Record {
        index: entry.log_id.index,
        term: *entry.log_id.leader_id,
        data: codec::encode_payload(entry.payload, commit_lag),
    }
}

fn broken(error: JournalError) -> io::Error {
    io::Error::other(error)
}

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.read(bounds(&range), usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, READ_BYTES)
    }

    async fn entries_stream<R>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // The library streams entries only to apply them.
        match self.batch_to_apply(bounds(&range)).await {
            Ok(batch) => stream::iter(batch).map(Ok).left_stream(),
            Err(error) => stream::iter([Err(error)]).right_stream(),
        }
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.stored_vote()?.map(|(vote, _)| vote))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let purged = self
            .journal
            .purged(self.group)
            .map(|boundary| codec::log_id(boundary.term, boundary.index));
        let last = self
            .journal
            .last(self.group)
            .map(|(index, term)| codec::log_id(term, index));
        Ok(LogState {
            last_purged_log_id: purged,
            last_log_id: last.or(purged),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let seen = self.seen()?;
        self.journal
            .save_vote_durably(self.group, codec::encode_vote(vote, seen))
            .await
            .map_err(broken)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        if let Some(first) = entries.first() {
            self.first_appended
                .fetch_min(first.log_id.index, Ordering::Relaxed);
        }
        let durability = self.prepare(&entries).await?;
        let commit = self.history.lock().last();
        let records = entries
            .into_iter()
            .map(|entry| record(entry, commit))
            .collect();
        let done = Box::new(move |result: Result<(), JournalError>| {
            callback.io_completed(result.map_err(broken));
        });
        let appended = self
            .journal
            .append_when_ready(self.group, records, durability, done);
        if let Some(wake) = appended.await {
            // Other groups may be about to append, too.
            spawn(let_others_run().map(|()| drop(wake)));
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.journal
            .truncate_after_durably(self.group, last.map(|id| id.index))
            .await
            .map_err(broken)
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let boundary = LogPosition {
            index: upto.index,
            term: *upto.leader_id,
        };
        self.journal
            .purge_durably(self.group, boundary)
            .await
            .map_err(broken)
    }
}
