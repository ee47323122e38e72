//! The sessions of a group by slot. A clone shares them with the original, until the original changes one.

use std::sync::Arc;

use super::Session;

/// Slots in a chunk. With the counters of its `Arc`, a chunk has 1 KiB.
const CHUNK: usize = 126;

type Chunk = [Option<Arc<Session>>; CHUNK];

/// A clone costs one pointer for each chunk. The first change of a session afterwards copies that session and the front of its queue.
#[derive(Debug, Clone, Default)]
pub(in crate::group) struct Slots {
    chunks: Vec<Arc<Chunk>>,
    end: usize,
    /// For each chunk, one bit for each session that may be busy. So a search for long queues skips idle sessions.
    bitmaps: Vec<u128>,
    /// The slot that was changed last. Its bits are corrected when another slot changes.
    changed: u32,
}

impl Slots {
    /// One past the highest slot that was ever used.
    pub(super) fn end(&self) -> usize {
        self.end
    }

    pub(super) fn get(&self, slot: u32) -> Option<&Session> {
        let slot = slot as usize;
        self.chunks.get(slot / CHUNK)?[slot % CHUNK].as_deref()
    }

    pub(super) fn get_mut(&mut self, slot: u32) -> Option<&mut Session> {
        self.slot_mut(slot)?.as_mut().map(Arc::make_mut)
    }

    /// Fills a free slot, or the slot at the end.
    pub(super) fn put(&mut self, slot: u32, session: Session) {
        self.end = self.end.max(slot as usize + 1);
        if self.end > self.chunks.len() * CHUNK {
            self.chunks.push(Arc::new([const { None }; CHUNK]));
            self.bitmaps.push(0);
        }
        *self.slot_mut(slot).expect("the slot is below the end") = Some(Arc::new(session));
    }

    pub(super) fn take(&mut self, slot: u32) -> Option<Arc<Session>> {
        self.slot_mut(slot)?.take()
    }

    /// The sessions that hold copies or unreleased packet ids, with their slots.
    pub(super) fn busy(&self) -> impl Iterator<Item = (u32, &Session)> {
        let sessions = self
            .marked()
            .filter_map(|slot| Some((slot, self.get(slot)?)));
        sessions.filter(|(_, session)| session.is_busy())
    }

    /// The slots that [`Slots::busy`] looks at: those of busy sessions, and one more at most.
    fn marked(&self) -> impl Iterator<Item = u32> {
        let chunks = self.bitmaps.iter().enumerate();
        let chunks = chunks.filter(|(_, bitmaps)| **bitmaps != 0);
        chunks.flat_map(|(number, bitmaps)| {
            let places = (0..CHUNK).filter(move |place| bitmaps >> place & 1 == 1);
            places.map(move |place| (number * CHUNK + place) as u32)
        })
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn iter(&self) -> impl Iterator<Item = &Session> + Clone {
        (0..self.end as u32).filter_map(|slot| self.get(slot))
    }

    /// Panics unless the bitmaps are right. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check_invariants(&self) {
        let busy = self.iter().filter(|session| session.is_busy()).count();
        assert_eq!(self.busy().count(), busy);
        assert!(self.marked().count() <= busy + 1);
    }

    fn slot_mut(&mut self, slot: u32) -> Option<&mut Option<Arc<Session>>> {
        let (number, place) = (slot as usize / CHUNK, slot as usize % CHUNK);
        self.chunks.get(number)?;
        let former = std::mem::replace(&mut self.changed, slot);
        if !self.get(former).is_some_and(Session::is_busy) {
            self.bitmaps[former as usize / CHUNK] &= !(1 << (former as usize % CHUNK));
        }
        self.bitmaps[number] |= 1 << place;
        Some(&mut Arc::make_mut(&mut self.chunks[number])[place])
    }
}

impl Session {
    fn is_busy(&self) -> bool {
        self.queue.len() > 0 || !self.begun.is_empty()
    }
}
