//! How much of a chunk comes back into memory. When that is short, all readers get equal parts of it, however many they are.

use flotte_proto::ChunkCopy;

use super::{Demand, Queue, Size};
use crate::group::sessions::{BacklogSum, Counts, PayloadFiles, Stored};

/// A reader may always have this many messages in its head, so that one unacknowledged message does not block the others.
const READER_COPIES_MIN: u64 = 8;

/// What the memory of a group allows, in resident bytes.
#[derive(Debug, Clone, Copy)]
pub struct Room {
    /// Any queue may load this much.
    pub free_bytes: u64,
    /// Each reader's equal part of the memory. A reader may load that much even if other queues must be evicted for it.
    pub reader_bytes: u64,
}

impl Room {
    pub const ANY: Self = Self {
        free_bytes: u64::MAX,
        reader_bytes: 0,
    };
}

impl Queue {
    /// Tells whether this queue is long enough that its reader counts when the memory is divided among the readers.
    pub fn needs_part(&self) -> bool {
        u64::from(self.undone) > READER_COPIES_MIN
    }

    /// Returns `demand`, without loads if the memory allows none.
    pub fn within(&self, mut demand: Demand, room: Room) -> Demand {
        demand.may_load = demand.may_load && self.load_size(demand, room).is_some();
        demand
    }

    /// The size of the next load: it takes copies until it has reached both the number and the resident bytes. `None` if the load
    /// must wait for memory.
    pub fn load_size(&self, demand: Demand, room: Room) -> Option<Size> {
        let (copies, bytes) = (READER_COPIES_MIN / 2, room.reader_bytes / 2);
        if let copies @ 1.. = self.awaited() {
            Some(Size { copies, bytes: 0 })
        } else if !demand.has_reader {
            (room.free_bytes > 0).then_some(Size::one(u64::MAX))
        } else if room.free_bytes > bytes {
            Some(Size::one(room.free_bytes))
        } else {
            // Load half of the reader's part, and only when less than half is left. The head then stays within the part, so an
            // eviction does not undo the load.
            let half = Size { copies, bytes };
            self.end_of(half, demand).is_none().then_some(half)
        }
    }

    /// The place behind a reader's part of the head. `None` if the head is shorter.
    pub(super) fn part_end(&self, demand: Demand, reader_bytes: u64) -> Option<usize> {
        let part = Size {
            copies: READER_COPIES_MIN,
            bytes: reader_bytes,
        };
        self.end_of(part, demand)
    }

    fn end_of(&self, size: Size, demand: Demand) -> Option<usize> {
        let (from, mut sum) = (self.place_of(demand.from), Size::default());
        let last = self.copies.iter_from(from).position(|copy| {
            if let Some(message) = &copy.message {
                sum = sum + Size::one(message.resident_bytes() + BacklogSum::COPY_MEMORY_BYTES);
            }
            sum.covers(size)
        })?;
        Some(from + last + 1)
    }

    /// Brings the front of the first chunk into the head. See [`Queue::load_size`] and [`Queue::load`].
    pub fn load_front(
        &mut self,
        mut copies: Vec<ChunkCopy>,
        size: Size,
        now_ms: Option<u64>,
        files: &mut PayloadFiles,
        counts: &mut Counts,
    ) {
        let mut sum = Size::default();
        let last = copies.iter().position(|copy| {
            let bytes = copy.message.as_ref().map_or(0, Stored::resident_bytes_of);
            sum = sum + Size::one(bytes + BacklogSum::COPY_MEMORY_BYTES);
            sum.covers(size)
        });
        if let Some(end) = last.map(|last| last + 1).filter(|end| *end < copies.len()) {
            self.keep_rest_of_first(&copies[end..], counts);
            copies.truncate(end);
        }
        self.load(0, copies, now_ms, files, counts);
    }
}
