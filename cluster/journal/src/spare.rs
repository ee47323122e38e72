//! Prepares the next segment ahead of time, and recycles or removes old segments, on a separate thread. Never touches a segment
//! that holds live records.
//!
//! A file gets its segment name only when it is complete and durable. The order is: allocate, write the header, rename, sync the
//! directory. So a named segment with a bad header is corrupt, not merely new.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use super::bounds::Bounds;
use super::disk::{Disk, DiskFile, write_all_at};
use super::error::is_full;
use super::format::{RECORD_HEADER, SEGMENT_HEADER, SegmentHeader};
use super::queue::Segment;
use super::{JournalConfig, JournalError};

/// A file that is being filled with zeroes; worthless after a crash.
pub(super) const FRESH: &str = "fresh.tmp";
/// A dropped segment whose file waits to be reused.
pub(super) const RECYCLED: &str = "recycled.tmp";

/// When the disk is full at open, a segment may be smaller by this factor.
const SMALLER: u64 = 256;
/// Tasks that may wait for the thread.
const TASKS: usize = 8;

/// Bytes reserved at the end of a segment for votes, truncations and purges.
pub(super) fn reserve(segment_len: u64) -> u64 {
    (segment_len / 16).max(1024)
}

/// Maximum length of an entry's data.
pub(super) fn entry_max(segment_len: u64) -> usize {
    let taken = (SEGMENT_HEADER + 2 * RECORD_HEADER) as u64 + reserve(segment_len);
    (segment_len.saturating_sub(taken) & !7) as usize
}

/// Maximum length of a vote.
pub(super) fn vote_max(segment_len: u64) -> usize {
    (reserve(segment_len) / 4).min(4096) as usize
}

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}.seg")
}

pub(super) fn segment_number(name: &str) -> Option<u64> {
    let digits = name
        .strip_suffix(".seg")
        .filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// The numbers of the last segments whose files are durably made and discarded.
#[derive(Default)]
pub(super) struct FileRange {
    pub(super) made: AtomicU64,
    pub(super) discarded: AtomicU64,
}

/// Creates, recycles and removes segment files.
pub(super) struct SegmentAllocator {
    disk: Arc<dyn Disk>,
    segment_bytes: u64,
    min_free_bytes: u64,
    /// `RECYCLED` exists and has the length of a segment.
    recycled: bool,
    bounds: Bounds,
    /// An error from discarding a segment. The next `make` returns it.
    failed: Option<JournalError>,
    /// A suspect file was removed instead of recycled. The next one may take its space, however little is free.
    has_credit: bool,
    /// The writer needs the next segment now or soon.
    is_awaited: Arc<AtomicBool>,
    pub(super) files: Arc<FileRange>,
}

impl SegmentAllocator {
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        config: &JournalConfig,
        recycled: bool,
        bounds: Bounds,
    ) -> Self {
        Self {
            disk,
            segment_bytes: config.segment_bytes,
            min_free_bytes: config.min_free_bytes,
            recycled,
            bounds,
            failed: None,
            has_credit: false,
            is_awaited: Arc::new(true.into()),
            files: Arc::default(),
        }
    }

    /// Creates the first segment after open. It ignores `min_free_bytes` and falls back to a smaller segment on a full disk, so
    /// that the journal can at least be purged.
    pub(super) fn make_first(&mut self, number: u64) -> Result<Segment, JournalError> {
        let smallest = (self.segment_bytes / SMALLER).max(1024);
        let mut len = self.segment_bytes;
        loop {
            // Except at the smallest size, leave space for the other files that a node writes at startup.
            let reserved = if len > smallest { len / 4 } else { 0 };
            match self.make_sized(number, len, reserved) {
                Err(JournalError::Full { .. }) if len / 2 >= smallest => len /= 2,
                other => return other,
            }
        }
    }

    fn make(&mut self, number: u64) -> Result<Segment, JournalError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        let reserved = if self.has_credit {
            0
        } else {
            self.min_free_bytes
        };
        self.make_sized(number, self.segment_bytes, reserved)
    }

    fn make_sized(
        &mut self,
        number: u64,
        len: u64,
        reserved: u64,
    ) -> Result<Segment, JournalError> {
        let recycled = std::mem::take(&mut self.recycled);
        let (temporary, file) = if recycled {
            let file = self.disk.open(RECYCLED);
            (
                RECYCLED,
                file.map_err(|error| JournalError::dead("open a segment to recycle", &error))?,
            )
        } else {
            (FRESH, self.allocate(len, reserved)?)
        };
        let header = SegmentHeader {
            segment: number,
            salt: rand::random(),
            zeroed: !recycled,
        };
        self.publish(temporary, &*file, &header)
            .map_err(|error| JournalError::dead("prepare a segment", &error))?;
        self.has_credit = false;
        self.files.made.store(number, Ordering::Release);
        Ok(Segment {
            number,
            seed: header.seed(),
            len: if recycled { self.segment_bytes } else { len },
            end: (SEGMENT_HEADER as u64).into(),
            is_suspect: false.into(),
            file,
        })
    }

    fn publish(
        &self,
        temporary: &str,
        file: &dyn DiskFile,
        header: &SegmentHeader,
    ) -> std::io::Result<()> {
        write_all_at(file, &header.encode(), 0).map_err(|(_, error)| error)?;
        file.sync_data()?;
        self.disk.rename(temporary, &segment_name(header.segment))?;
        self.disk.sync_dir()
    }

    fn allocate(&self, len: u64, reserved: u64) -> Result<Arc<dyn DiskFile>, JournalError> {
        let dead = |error| JournalError::dead("allocate a segment", &error);
        let free = self.disk.free_bytes().map_err(dead)?;
        let full = JournalError::Full {
            needed: len,
            free,
            reserved,
        };
        if free < len.saturating_add(reserved) {
            return Err(full);
        }
        let file = match self.disk.create(FRESH) {
            Err(error) if is_full(&error) => return Err(full),
            other => other.map_err(dead)?,
        };
        match file.allocate(len, &self.is_awaited) {
            Ok(()) => Ok(file),
            Err(error) if is_full(&error) => {
                drop(file);
                self.disk.remove(FRESH).map_err(dead)?;
                Err(full)
            }
            Err(error) => Err(dead(error)),
        }
    }

    /// Raises the floor to the durable sequence `floor`, then discards the unused segments.
    fn discard_all(&mut self, segments: Vec<Arc<Segment>>, floor: u64) {
        if let Some(last) = segments.iter().map(|one| one.number).max()
            && let Err(error) = self.bounds.raise(&*self.disk, floor, last + 1)
        {
            self.failed = Some(JournalError::dead("raise the floor", &error));
        }
        for segment in segments {
            let number = segment.number;
            self.discard(segment);
            if self.failed.is_none() {
                self.files.discarded.store(number, Ordering::Release);
            }
        }
    }

    /// Recycles the file of an unused segment. Removes the file instead if another file already waits to be reused, if it has a
    /// different length, if it is suspect, or if a reader still holds it.
    pub(super) fn discard(&mut self, segment: Arc<Segment>) {
        if self.failed.is_some() {
            return;
        }
        let name = segment_name(segment.number);
        let is_suspect = segment.is_suspect.load(Ordering::Relaxed);
        let alone = Arc::try_unwrap(segment).ok().filter(|_| !is_suspect);
        let recycle =
            !self.recycled && alone.is_some_and(|segment| segment.len == self.segment_bytes);
        let discarded = if recycle {
            self.disk.rename(&name, RECYCLED)
        } else {
            self.disk.remove(&name)
        };
        self.recycled |= recycle && discarded.is_ok();
        self.has_credit |= is_suspect;
        let discarded = match discarded {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            other => other,
        };
        // Sync after each segment, so that a crash cannot leave a gap between segments.
        if let Err(error) = discarded.and_then(|()| self.disk.sync_dir()) {
            self.failed = Some(JournalError::dead("discard a segment", &error));
        }
    }
}

enum Task {
    Make(u64),
    Discard {
        segments: Vec<Arc<Segment>>,
        floor: u64,
    },
}

/// The thread on which the `SegmentAllocator` runs.
enum AllocatorThread {
    /// The writer's own thread, until `spawn` is called.
    Here(SegmentAllocator),
    Thread {
        tasks: SyncSender<Task>,
        made: Receiver<Result<Segment, JournalError>>,
        handle: JoinHandle<()>,
    },
    /// The `SegmentAllocator` has stopped.
    Closed,
}

/// The writer's handle to the `SegmentAllocator`. Keeps one spare segment ready.
pub(super) struct Spares {
    worker: AllocatorThread,
    /// A segment was requested but not fetched yet.
    asked: bool,
    is_awaited: Arc<AtomicBool>,
    ready: Option<Segment>,
    /// A fatal error: no more segments can be prepared.
    failed: Option<JournalError>,
}

impl Spares {
    pub(super) fn new(allocator: SegmentAllocator) -> Self {
        Self {
            is_awaited: Arc::clone(&allocator.is_awaited),
            worker: AllocatorThread::Here(allocator),
            asked: false,
            ready: None,
            failed: None,
        }
    }

    /// Moves the work to a thread of its own.
    pub(super) fn spawn(&mut self) -> std::io::Result<()> {
        let AllocatorThread::Here(mut allocator) =
            std::mem::replace(&mut self.worker, AllocatorThread::Closed)
        else {
            return Ok(());
        };
        let (tasks, inbox) = sync_channel(TASKS);
        let (outbox, made) = sync_channel(1);
        let work = move || {
            while let Ok(task) = inbox.recv() {
                match task {
                    Task::Discard { segments, floor } => allocator.discard_all(segments, floor),
                    Task::Make(number) => {
                        if outbox.send(allocator.make(number)).is_err() {
                            return;
                        }
                    }
                }
            }
        };
        let handle = std::thread::Builder::new()
            .name("journal-spare".to_owned())
            .spawn(work)?;
        self.worker = AllocatorThread::Thread {
            tasks,
            made,
            handle,
        };
        Ok(())
    }

    /// Asks for a segment ahead of its use.
    pub(super) fn prepare(&mut self, number: u64) {
        if self.ready.is_none()
            && !self.asked
            && let AllocatorThread::Thread { tasks, .. } = &self.worker
        {
            self.is_awaited.store(false, Ordering::Relaxed);
            self.asked = tasks.send(Task::Make(number)).is_ok();
        }
    }

    /// Lets the requested segment take the whole disk.
    pub(super) fn hurry(&self) {
        self.is_awaited.store(true, Ordering::Relaxed);
    }

    /// Waits until the segment with this number is ready to be taken.
    pub(super) fn ensure(&mut self, number: u64) -> Result<(), JournalError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        if self.ready.is_some() {
            return Ok(());
        }
        let earlier = self.asked;
        let mut made = self.fetch(number);
        if earlier && matches!(made, Err(JournalError::Full { .. })) {
            // The result of the earlier request may be stale, so retry.
            made = self.fetch(number);
        }
        self.ready = Some(made?);
        Ok(())
    }

    fn fetch(&mut self, number: u64) -> Result<Segment, JournalError> {
        self.prepare(number);
        self.asked = false;
        self.hurry();
        match &mut self.worker {
            AllocatorThread::Here(allocator) => allocator.make(number),
            AllocatorThread::Thread { made, .. } => made.recv().unwrap_or_else(|_| Err(closed())),
            AllocatorThread::Closed => Err(closed()),
        }
    }

    /// Length of the spare segment in bytes, or 0 if it is not ready. Never waits.
    pub(super) fn prepared(&mut self) -> u64 {
        if self.asked
            && let AllocatorThread::Thread { made, .. } = &self.worker
            && let Ok(segment) = made.try_recv()
        {
            self.asked = false;
            match segment {
                Ok(segment) => self.ready = Some(segment),
                // The segment is requested again when it is needed.
                Err(JournalError::Full { .. }) => {}
                Err(error) => self.failed = Some(error),
            }
        }
        self.ready.as_ref().map_or(0, |segment| segment.len)
    }

    pub(super) fn take(&mut self) -> Option<Segment> {
        self.ready.take()
    }

    /// Discards unused segments. All records up to `floor` must be durable.
    pub(super) fn discard(&mut self, segments: Vec<Arc<Segment>>, floor: u64) {
        match &mut self.worker {
            AllocatorThread::Here(allocator) => allocator.discard_all(segments, floor),
            // If the thread has exited, the next `ensure` reports the error.
            AllocatorThread::Thread { tasks, .. } => {
                drop(tasks.send(Task::Discard { segments, floor }))
            }
            AllocatorThread::Closed => {}
        }
    }
}

impl Drop for Spares {
    fn drop(&mut self) {
        if let AllocatorThread::Thread {
            tasks,
            made,
            handle,
        } = std::mem::replace(&mut self.worker, AllocatorThread::Closed)
        {
            self.hurry();
            drop(tasks);
            drop(made);
            if handle.join().is_err() {
                tracing::error!("the thread that prepares segments panicked");
            }
        }
    }
}

fn closed() -> JournalError {
    JournalError::Dead {
        cause: "the thread that prepares segments has stopped".to_owned(),
    }
}
