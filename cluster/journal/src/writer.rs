//! The single writer: it takes queued requests, stages them in one buffer, writes, syncs and reports the results. It never
//! writes again after a disk failure. It reports success after the sync, except for a batch of only lazy appends.
//!
//! ```text
//! batch --stage--> buffer --flush: write, fdatasync--> segment --finish--> index, done
//!                    | does not fit: flush, then go on in the next segment
//!                    | no next segment: this append is refused and taken out again
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::disk::write_all_at;
use super::error::is_full;
use super::format::{self, Kind, Label, RECORD_HEADER, SEGMENT_HEADER};
use super::position::{HardState, Position};
use super::queue::{Finished, Op, Request, Segment, Shared};
use super::spare::{self, Spares};
use super::{GroupId, JournalError};

/// Capacity that the buffer keeps between batches.
const BUFFER_BYTES_MIN: usize = 1 << 20;

/// Lazy appends are synced after this time. The rest of a second is left for the sync itself.
const LAZY_MAX: Duration = Duration::from_millis(900);

/// Which part of a segment a record may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Region {
    /// Entries may not use the reserve at the end.
    Append,
    /// Votes, truncations and purges may use the whole segment.
    Control,
}

/// What a flush did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flushed {
    Whole,
    /// The write hit a full disk. The appends in the buffer were rejected, and the other requests are durable.
    WithoutAppends,
}

pub(super) struct Writer {
    pub(super) shared: Arc<Shared>,
    pub(super) spares: Spares,
    /// The segment that is being written.
    pub(super) active: Arc<Segment>,
    /// The offset where the written part of the active segment ends.
    pub(super) end: u64,
    /// The segment has its Start record, on disk or in the buffer.
    pub(super) started: bool,
    /// Records to be written at `end`; bounded by the segment.
    buffer: Vec<u8>,
    /// Sequence of the next record.
    sequence: u64,
    /// All records up to this sequence are durable.
    pub(super) synced: u64,
    /// All records up to this sequence are written. Those after `synced` are in the active segment.
    written: u64,
    /// When the written records must be synced. `None` if all are.
    pub(super) sync_due: Option<Instant>,
    /// Incremented whenever the buffer is emptied.
    emptied: u64,
    /// Requests of the batch that are not staged yet.
    todo: VecDeque<Request>,
    /// Requests whose last record is in the buffer.
    staged: Vec<Finished>,
    /// Requests that are written or refused.
    finished: Vec<Finished>,
    /// Groups with a rejected append in this batch. `full` holds the first error.
    refused: BTreeSet<GroupId>,
    pub(super) full: Option<JournalError>,
    pub(super) hard_state: BTreeMap<GroupId, HardState>,
}

/// The state of the buffer before a request was staged.
struct Before {
    segment: u64,
    emptied: u64,
    len: usize,
    sequence: u64,
    started: bool,
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>, spares: Spares, position: Position) -> Self {
        Self {
            shared,
            spares,
            active: position.active,
            end: SEGMENT_HEADER as u64,
            started: false,
            buffer: Vec::new(),
            sequence: position.sequence,
            synced: position.sequence - 1,
            written: position.sequence - 1,
            sync_due: None,
            emptied: 0,
            todo: VecDeque::new(),
            staged: Vec::new(),
            finished: Vec::new(),
            refused: BTreeSet::new(),
            full: None,
            hard_state: position.hard_state,
        }
    }

    /// Starts the thread that prepares the next segment while the active segment is written.
    pub(super) fn prepare_ahead(&mut self) -> std::io::Result<()> {
        self.spares.spawn()?;
        self.spares.prepare(self.active.number + 1);
        Ok(())
    }

    /// Runs until the journal is closed and the queue is empty, or until the disk fails.
    pub(super) fn run(mut self) {
        let _guard = DeadOnPanic(Arc::clone(&self.shared));
        while self.shared.wait(self.sync_due) {
            if self.turn(self.shared.take()).is_err() {
                return;
            }
        }
        if self.sync_due.is_some() {
            // The turn logs its error, and nobody waits for it.
            let _ = self.turn(Vec::new());
        }
    }

    /// Processes one batch. An empty one only syncs. A returned error is fatal, and all waiting callers have already received it.
    pub(super) fn turn(&mut self, batch: Vec<Request>) -> Result<(), JournalError> {
        let removes = |request: &Request| {
            matches!(request.op, Op::Truncate { .. } | Op::Purge(_) | Op::Reset)
        };
        let removal = batch.iter().any(removes);
        self.todo = batch.into();
        let outcome = self
            .commit()
            .and_then(|()| if removal { self.reclaim() } else { Ok(()) })
            .and_then(|()| self.leave_damage());
        if let Err(error) = outcome.and_then(|()| self.seal()) {
            tracing::error!(%error, "the journal has failed permanently");
            let unfinished = self.finished.drain(..).chain(self.staged.drain(..));
            let requests = unfinished
                .map(|one| one.request)
                .chain(self.todo.drain(..))
                .collect();
            self.shared.die(&error, requests);
            return Err(error);
        }
        self.note_capacity();
        Ok(())
    }

    fn commit(&mut self) -> Result<(), JournalError> {
        self.refused.clear();
        self.full = None;
        let is_lazy = !self.todo.is_empty() && self.todo.iter().all(|request| request.op.is_lazy());
        while let Some(request) = self.todo.pop_front() {
            self.stage(request)?;
        }
        self.write_staged()?;
        let is_due = self.sync_due.is_some_and(|due| due <= Instant::now());
        if !is_lazy || is_due || self.full.is_some() {
            self.sync_written()?;
        }
        self.buffer.shrink_to(BUFFER_BYTES_MIN);
        self.shared.finish(std::mem::take(&mut self.finished));
        Ok(())
    }

    fn stage(&mut self, request: Request) -> Result<(), JournalError> {
        if self.refused.contains(&request.group) && matches!(request.op, Op::Append { .. }) {
            self.refuse(request);
            return Ok(());
        }
        let before = Before {
            segment: self.active.number,
            emptied: self.emptied,
            len: self.buffer.len(),
            sequence: self.sequence,
            started: self.started,
        };
        let mut places = Vec::new();
        let staged = self.stage_op(&request, &mut places);
        match (staged, &request.op) {
            (Err(error @ JournalError::Full { .. }), Op::Append { records, .. }) => {
                let first = records.first().map_or(0, |record| record.index);
                self.full.get_or_insert(error);
                let group = request.group;
                self.refuse(request);
                self.retract(group, first, &before)
            }
            (outcome, _) => {
                self.staged.push(Finished {
                    request,
                    places,
                    result: Ok(()),
                });
                outcome.map_err(exhausted)
            }
        }
    }

    fn stage_op(
        &mut self,
        request: &Request,
        places: &mut Vec<(u64, u32)>,
    ) -> Result<(), JournalError> {
        match &request.op {
            Op::Append { records, .. } => {
                places.reserve_exact(records.len());
                for record in records {
                    let label = Label {
                        kind: Kind::Entry,
                        group: request.group,
                        index: record.index,
                        term: record.term,
                    };
                    places.push(self.put(label, &record.data, Region::Append)?);
                }
                Ok(())
            }
            Op::Truncate { from } => self.put_truncate(request.group, *from),
            Op::Reset => self.put_reset(request.group),
            Op::Purge(upto) => self.put_purge(request.group, *upto),
            Op::Vote(vote) => self.put_vote(request.group, vote),
        }
    }

    /// Adds a record to the buffer, and returns its segment and offset. Rolls to the next segment if the record does not fit.
    pub(super) fn put(
        &mut self,
        label: Label,
        data: &[u8],
        region: Region,
    ) -> Result<(u64, u32), JournalError> {
        if !self.fits(data.len(), region) {
            self.roll(region)?;
        }
        self.start();
        let offset = self.end + self.buffer.len() as u64;
        self.encode(label, data);
        Ok((self.active.number, offset as u32))
    }

    fn fits(&self, len: usize, region: Region) -> bool {
        let start = if self.started { 0 } else { RECORD_HEADER };
        let end = self.end + (self.buffer.len() + start + format::record_size(len)) as u64;
        match region {
            Region::Append => end + spare::reserve(self.active.len) <= self.active.len,
            Region::Control => end <= self.active.len,
        }
    }

    /// Adds the Start record if the active segment has none yet.
    pub(super) fn start(&mut self) {
        if !self.started {
            self.started = true;
            let label = Label {
                kind: Kind::Start,
                group: GroupId(0),
                index: 0,
                term: 0,
            };
            self.encode(label, &[]);
        }
    }

    fn encode(&mut self, label: Label, data: &[u8]) {
        format::encode(
            &mut self.buffer,
            self.active.seed,
            label,
            self.sequence,
            self.synced,
            data,
        );
        self.sequence += 1;
    }

    /// Switches to the next segment. Fails with `Full` and stays in the active segment if no next segment is available, or if the
    /// flush discarded the append that is being staged.
    pub(super) fn roll(&mut self, region: Region) -> Result<(), JournalError> {
        if let (Region::Append, Some(full)) = (region, &self.full) {
            return Err(full.clone());
        }
        self.spares.ensure(self.active.number + 1)?;
        // Recovery expects a Start record also in a segment that was too small for any entry.
        self.start();
        let flushed = self.flush()?;
        if let (Region::Append, Flushed::WithoutAppends, Some(full)) = (region, flushed, &self.full)
        {
            return Err(full.clone());
        }
        let next = self.spares.take().ok_or_else(|| JournalError::Dead {
            cause: "no next segment".to_owned(),
        })?;
        self.active = Arc::new(next);
        self.end = SEGMENT_HEADER as u64;
        self.started = false;
        self.shared.add_segment(Arc::clone(&self.active));
        self.spares.prepare(self.active.number + 1);
        Ok(())
    }

    /// Makes the buffer and all before it durable.
    pub(super) fn flush(&mut self) -> Result<Flushed, JournalError> {
        let flushed = self.write_staged()?;
        self.sync_written()?;
        Ok(flushed)
    }

    /// Writes the buffer without a sync. On a full disk, it refuses the appends and writes the other requests.
    fn write_staged(&mut self) -> Result<Flushed, JournalError> {
        let mut flushed = Flushed::Whole;
        if let Err(error) = self.write()? {
            flushed = Flushed::WithoutAppends;
            self.full.get_or_insert(error);
            self.rewind();
            let mut restaged = Ok(());
            for one in std::mem::take(&mut self.staged) {
                if let Op::Append { records, .. } = &one.request.op {
                    if one.places.iter().any(|place| place.0 != self.active.number) {
                        // Its first records are already durable in an earlier segment.
                        let (group, first) = (one.request.group, records[0].index);
                        restaged = restaged.and_then(|()| self.put_truncate(group, first));
                    }
                    self.refuse(one.request);
                } else {
                    // The request was in this buffer before, so it fits.
                    restaged = restaged.and_then(|()| self.stage_op(&one.request, &mut Vec::new()));
                    self.staged.push(one);
                }
            }
            restaged.and(self.write()?).map_err(exhausted)?;
        }
        self.finished.append(&mut self.staged);
        Ok(flushed)
    }

    /// Writes the buffer. The inner error is `Full`: no part of the buffer stays on disk. The outer error is fatal.
    fn write(&mut self) -> Result<Result<(), JournalError>, JournalError> {
        if self.buffer.is_empty() {
            return Ok(Ok(()));
        }
        if let Err((written, error)) = write_all_at(&*self.active.file, &self.buffer, self.end) {
            if !is_full(&error) {
                return Err(JournalError::dead("write", &error));
            }
            self.erase(written)?;
            return Ok(Err(JournalError::Full {
                needed: self.buffer.len() as u64,
                free: 0,
                reserved: 0,
            }));
        }
        self.end += self.buffer.len() as u64;
        self.active.end.store(self.end, Ordering::Release);
        self.shared
            .counters
            .written_bytes
            .fetch_add(self.buffer.len() as u64, Ordering::Relaxed);
        self.buffer.clear();
        self.written = self.sequence - 1;
        self.sync_due
            .get_or_insert_with(|| Instant::now() + LAZY_MAX);
        self.emptied += 1;
        Ok(Ok(()))
    }

    fn sync_written(&mut self) -> Result<(), JournalError> {
        if self.sync_due.take().is_some() {
            self.sync()?;
            self.synced = self.written;
            self.shared
                .counters
                .synced
                .store(self.synced, Ordering::Release);
        }
        Ok(())
    }

    /// Zeroes the bytes of a failed write. They could look valid later, because the same sequences are reused at this offset.
    fn erase(&self, written: usize) -> Result<(), JournalError> {
        if written == 0 {
            return Ok(());
        }
        let erased = write_all_at(&*self.active.file, &vec![0; written], self.end)
            .map_err(|(_, error)| error);
        erased.map_err(|error| JournalError::dead("erase a failed write", &error))?;
        self.sync()
    }

    fn sync(&self) -> Result<(), JournalError> {
        let begin = Instant::now();
        self.active
            .file
            .sync_data()
            .map_err(|error| JournalError::dead("fdatasync", &error))?;
        let ns = u64::try_from(begin.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let counters = &self.shared.counters;
        metrics::histogram!("flotte_fsync_seconds").record(ns as f64 / 1e9);
        counters.fsyncs.fetch_add(1, Ordering::Relaxed);
        counters.last_fsync_ns.store(ns, Ordering::Relaxed);
        counters.max_fsync_ns.fetch_max(ns, Ordering::Relaxed);
        counters.total_fsync_ns.fetch_add(ns, Ordering::Relaxed);
        Ok(())
    }

    fn refuse(&mut self, request: Request) {
        self.refused.insert(request.group);
        let result = self.full.clone().map_or(Err(JournalError::Closed), Err);
        self.finished.push(Finished {
            request,
            places: Vec::new(),
            result,
        });
    }

    /// Removes the records of a rejected append.
    fn retract(&mut self, group: GroupId, first: u64, before: &Before) -> Result<(), JournalError> {
        if self.active.number != before.segment {
            // Some of its records are in an earlier segment. The buffer holds only records of this request.
            self.rewind();
            return self.put_truncate(group, first).map_err(exhausted);
        }
        // Otherwise none of its records is on disk: they are in the buffer, or were dropped with the buffer.
        if self.emptied == before.emptied {
            self.buffer.truncate(before.len);
            self.sequence = before.sequence;
            self.started = before.started;
        }
        Ok(())
    }

    /// Empties the buffer as if nothing had been staged since the last flush.
    fn rewind(&mut self) {
        self.buffer.clear();
        self.emptied += 1;
        self.sequence = self.written + 1;
        self.started = self.end > SEGMENT_HEADER as u64;
    }

    /// Writes a seal after a sync if the queue is empty, so that recovery can distinguish damage to the last batch from a torn
    /// tail. The seal is not synced: it need not survive a power cut, and the next batch overwrites it.
    fn seal(&mut self) -> Result<(), JournalError> {
        let region = self.end + RECORD_HEADER as u64 <= self.active.len;
        let is_sealable = self.end > SEGMENT_HEADER as u64 && self.sync_due.is_none();
        if !is_sealable || !region || !self.shared.idle() {
            return Ok(());
        }
        let label = Label {
            kind: Kind::Seal,
            group: GroupId(0),
            index: 0,
            term: 0,
        };
        let mut bytes = Vec::with_capacity(RECORD_HEADER);
        format::encode(
            &mut bytes,
            self.active.seed,
            label,
            self.sequence,
            self.synced,
            &[],
        );
        match write_all_at(&*self.active.file, &bytes, self.end) {
            Err((_, error)) if !is_full(&error) => Err(JournalError::dead("write", &error)),
            _ => Ok(()),
        }
    }
}

/// Makes `Full` fatal when the reserve for votes, truncations and purges is used up, because they have already taken effect.
fn exhausted(error: JournalError) -> JournalError {
    match error {
        JournalError::Full { .. } => JournalError::Dead {
            cause: format!("no space even for votes, truncations and purges; {error}"),
        },
        other => other,
    }
}

/// Fails all queued requests if the writer panics.
struct DeadOnPanic(Arc<Shared>);

impl Drop for DeadOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let error = JournalError::Dead {
                cause: "the writer panicked".to_owned(),
            };
            self.0.die(&error, Vec::new());
        }
    }
}
