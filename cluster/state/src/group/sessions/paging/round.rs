//! The paging after one entry. It pauses for each read and write, so that the state is never locked while the disk works.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_chunks::{ChunkFile, ChunkStore};
use flotte_cluster_types::id::GroupId;
use flotte_proto::{ChunkCopy, SpillRule};

use super::QueueName;
use super::packing::Packing;
use crate::group::sessions::queue::{Chunk, Demand, Queue, Room, Size, Step};
use crate::group::sessions::shares::{Apply, ParkingStep, Shares};
use crate::group::sessions::{Counts, PayloadFiles, Sessions, Sums, Updates};

/// The effort of a step that reads or writes a chunk. Any other step counts 1.
const IO_EFFORT: u32 = 64;
/// The most effort for one queue, and for all. Loads go on beyond the second limit, because readers wait for them.
const QUEUE_EFFORT_MAX: u32 = 8 * IO_EFFORT;
const ROUND_EFFORT_MAX: u32 = 24 * IO_EFFORT;
/// The most effort for parking in one queue. The rest of the queue's effort is enough for a load and a spill.
const PARKING_EFFORT_MAX: u32 = QUEUE_EFFORT_MAX - 2 * IO_EFFORT;

#[derive(Debug)]
pub struct Round {
    store: ChunkStore,
    pub(super) rule: SpillRule,
    group: GroupId,
    index: u64,
    pub(super) now_ms: u64,
    /// The queues that are left to serve. The last one is being served.
    queues: Vec<QueueName>,
    /// What "drop-old" has still to apply to that queue.
    limit: Option<Size>,
    queue_effort: u32,
    effort: u32,
    /// How much the queues may load, as of the current step.
    room: Room,
    /// See [`Sessions::room`].
    reader_bytes: Option<u64>,
    /// Packing runs after all queues are served. It also runs between two queues if their loads have taken too much memory.
    pub(super) packing: Packing,
    is_interrupted: bool,
    interruption_bytes: u64,
    pub(super) created: u32,
    pub(super) io: Option<Io>,
    /// The result of the last read.
    pub(super) content: Option<Vec<ChunkCopy>>,
}

#[derive(Debug)]
pub(super) enum Io {
    Write(Vec<ChunkFile>),
    /// The chunk to read, and the chunks that will be read next. The disk reads those ahead in the background.
    Read(Arc<Chunk>, Vec<Arc<Chunk>>),
}

/// What a step has done with the current queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    GoesOn,
    Done,
    Postponed,
}

impl Sessions {
    /// Returns `None` if the entry has changed no long queue, and no packing is due.
    pub(in crate::group) fn begin_round(
        &mut self,
        group: GroupId,
        index: u64,
        now_ms: u64,
    ) -> Option<Round> {
        let is_noted = !self.paging.noted.is_empty() || !self.shares.noted.is_empty();
        if !is_noted && !self.needs_packing() && self.paging.burst.failure.is_none() {
            return None;
        }
        let mut slots = std::mem::take(&mut self.paging.noted);
        slots.sort_unstable();
        slots.dedup();
        let sessions = slots.into_iter().filter_map(|slot| {
            Some(QueueName::Session(
                Arc::clone(&self.all.get(slot)?.client),
                slot,
            ))
        });
        let mut queues =
            Vec::from_iter(sessions.chain(self.shares.noted.drain(..).map(QueueName::Share)));
        queues.sort_unstable();
        queues.dedup();
        Some(Round {
            store: self.paging.store.clone(),
            rule: self.paging.rule,
            group,
            index,
            now_ms,
            queues,
            limit: None,
            queue_effort: 0,
            effort: 0,
            room: Room::ANY,
            reader_bytes: None,
            packing: Packing::default(),
            is_interrupted: false,
            interruption_bytes: self.interruption_bytes(),
            created: self.paging.burst.created,
            io: None,
            content: None,
        })
    }

    /// Takes steps until the round ends, or returns `true` because it needs [`Round::run_io`]. Fails on a disk error.
    pub(in crate::group) fn advance_round(
        &mut self,
        round: &mut Round,
        updates: &mut Updates,
    ) -> io::Result<bool> {
        self.paging.burst.failure.take().map_or(Ok(()), Err)?;
        while round.io.is_none()
            && let Some(name) = round.queues.last().cloned()
        {
            if round.is_interrupted {
                self.advance_packing(round, updates)?;
                if round.io.is_some() {
                    return Ok(true);
                }
                (round.packing, round.is_interrupted) = (Packing::default(), false);
                round.interruption_bytes = self.interruption_bytes();
            }
            round.room = self.room(&mut round.reader_bytes);
            let progress = match &name {
                QueueName::Session(..) => self
                    .page_queue(
                        &name,
                        round.now_ms,
                        updates,
                        |queue, demand, files, counts| round.step(queue, demand, files, counts),
                    )
                    .unwrap_or(Ok(Progress::Done))?,
                QueueName::Share(text) => {
                    self.page_shares(round.now_ms, updates, |shares, apply| {
                        round.step_share(shares, text, apply)
                    })?
                }
            };
            if progress == Progress::Postponed {
                self.paging.unfinished.insert(name);
            }
            if progress != Progress::GoesOn {
                round.queues.pop();
                (round.limit, round.queue_effort) = (None, 0);
                round.is_interrupted = self.resident_bytes() > round.interruption_bytes;
            }
        }
        self.advance_packing(round, updates)?;
        self.shares.noted.clear();
        Ok(round.io.is_some())
    }

    /// Changes a queue, and tells its readers about new copies in its head. Returns `None` if the queue does not exist.
    pub(super) fn page_queue<R>(
        &mut self,
        name: &QueueName,
        now_ms: u64,
        updates: &mut Updates,
        change: impl FnOnce(&mut Queue, Demand, &mut PayloadFiles, &mut Counts) -> R,
    ) -> Option<R> {
        let session = match name {
            QueueName::Session(_, slot) => self.all.get_mut(*slot)?,
            QueueName::Share(text) => {
                return self.page_shares(now_ms, updates, |shares, apply| {
                    shares.page_queue(text, apply, change)
                });
            }
        };
        self.sums.subtract(Sums::of(session));
        let (demand, head_end) = (session.demand(self.paging.rule), session.queue.head_end());
        let result = change(
            &mut session.queue,
            demand,
            &mut self.files,
            &mut self.counts,
        );
        self.sums.add(Sums::of(session));
        if session.queue.head_end() > head_end && session.has_reader() {
            updates.members.push(Arc::clone(&session.client));
        }
        Some(result)
    }

    fn page_shares<R>(
        &mut self,
        now_ms: u64,
        updates: &mut Updates,
        change: impl FnOnce(&mut Shares, &mut Apply<'_>) -> R,
    ) -> R {
        let (shares, mut apply) = self.apply_to_shares(now_ms);
        let result = change(shares, &mut apply);
        updates.members.append(&mut apply.updates.members);
        updates.moves |= apply.updates.moves;
        result
    }
}

impl Round {
    /// Runs the pending read or writes, and blocks meanwhile. After an error, the replica cannot go on.
    pub fn run_io(&mut self) -> io::Result<()> {
        match self.io.take() {
            // A failed write is ignored here: the chunk stays in memory, and no snapshot succeeds until it is written.
            Some(Io::Write(files)) => files.iter().for_each(|file| drop(file.flush())),
            Some(Io::Read(chunk, next)) => {
                next.iter().for_each(|next| next.read_ahead());
                self.content = Some(chunk.load()?);
            }
            None => {}
        }
        Ok(())
    }

    /// Parking comes first, because it frees the memory that a load takes.
    fn step_share(
        &mut self,
        shares: &mut Shares,
        text: &str,
        apply: &mut Apply<'_>,
    ) -> io::Result<Progress> {
        match shares.parking_step(text, self.now_ms) {
            Some(step) if self.queue_effort < PARKING_EFFORT_MAX => {
                if let (ParkingStep::Unpark(_, chunk), None) = (&step, &self.content) {
                    self.io = Some(Io::Read(Arc::clone(chunk), Vec::new()));
                } else {
                    let (content, created) =
                        (self.content.take().unwrap_or_default(), self.created);
                    shares.run_parking(text, &step, content, apply, |data| self.create(data))?;
                    let effort = IO_EFFORT * (self.created - created).max(1);
                    self.effort += effort;
                    self.queue_effort = (self.queue_effort + effort).min(PARKING_EFFORT_MAX);
                }
                Ok(Progress::GoesOn)
            }
            parking => {
                let progress = shares.page_queue(text, apply, |queue, demand, files, counts| {
                    self.step(queue, demand, files, counts)
                });
                Ok(match progress.transpose()? {
                    Some(Progress::Done) if parking.is_some() => Progress::Postponed,
                    progress => progress.unwrap_or(Progress::Done),
                })
            }
        }
    }

    /// Takes one step on a queue. A step that needs a chunk's content only asks for the read, and changes nothing. So the next
    /// call finds the same step, now with the content.
    fn step(
        &mut self,
        queue: &mut Queue,
        demand: Demand,
        files: &mut PayloadFiles,
        counts: &mut Counts,
    ) -> io::Result<Progress> {
        let head_end = queue.head_end();
        self.limit = self.limit.or(queue.take_limit());
        if let Some(limit) = self.limit {
            queue.drop_beyond(limit, demand.protected_end, counts);
            if queue.head_end() > head_end {
                // A shared queue now assigns these copies, which changes its demand.
                return Ok(Progress::GoesOn);
            }
        }
        let wanted = queue.next_step(queue.within(demand, self.room), self.rule, self.now_ms);
        let is_due = |step: &Step| {
            queue.awaited() > 0
                || self.queue_effort < QUEUE_EFFORT_MAX
                    && (*step == Step::Load || self.effort < ROUND_EFFORT_MAX)
        };
        let Some(step) = wanted.clone().filter(is_due) else {
            queue.end_steps(self.now_ms);
            return Ok(wanted.map_or(Progress::Done, |_| Progress::Postponed));
        };
        let effort = if matches!(step, Step::Keep(_) | Step::Expire(_)) {
            1
        } else {
            IO_EFFORT
        };
        match (step, self.content.take()) {
            (Step::Load, None) => return Ok(self.ask(queue, 0)),
            (Step::Rewrite(number), None) => return Ok(self.ask(queue, number)),
            (Step::Load, Some(copies)) => {
                let size = queue.load_size(demand, self.room).unwrap_or_default();
                let now_ms = demand.may_expire.then_some(self.now_ms);
                queue.load_front(copies, size, now_ms, files, counts);
            }
            (Step::Rewrite(number), Some(copies)) => {
                let end = queue.unpack(number, copies, self.now_ms, files, counts);
                if let Some(places) = queue.to_repack(number, end, demand, self.rule) {
                    queue.pack(number, places, counts, |data| self.create(data))?;
                }
            }
            (Step::Spill(places), _) => queue.spill(places, counts, |data| self.create(data))?,
            (Step::Keep(end), _) => queue.keep(end),
            (Step::Expire(number), _) => queue.expire(number, counts),
        }
        (self.effort, self.queue_effort) = (self.effort + effort, self.queue_effort + effort);
        Ok(Progress::GoesOn)
    }

    fn ask(&mut self, queue: &Queue, number: usize) -> Progress {
        let next = queue.chunk(number + 1).filter(|next| next.packed.is_none());
        self.io = (queue.chunk(number)).map(|chunk| Io::Read(chunk, Vec::from_iter(next)));
        Progress::GoesOn
    }

    pub(super) fn create(&mut self, data: Bytes) -> ChunkFile {
        let file = self
            .store
            .create(self.group, self.index, self.created, data);
        self.created += 1;
        match &mut self.io {
            Some(Io::Write(files)) => files.push(file.clone()),
            io => *io = Some(Io::Write(vec![file.clone()])),
        }
        file
    }
}
