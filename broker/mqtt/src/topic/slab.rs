//! Stores items under 32-bit ids. The slab grows and shrinks by small chunks, so it never moves its items. A clone
//! shares the chunks, and a change copies a shared chunk first.

use std::collections::BTreeSet;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

/// Slots in a chunk. One less than a power of two leaves room for the counters of the `Arc` in the allocator's block.
const CHUNK: usize = u128::BITS as usize - 1;
/// The bits of a full chunk.
const FULL: u128 = u128::MAX >> 1;

type Chunk<T> = Arc<[Option<T>; CHUNK]>;

/// A new item gets the lowest free id. So the last chunks drain when items come and go.
#[derive(Debug, Clone)]
pub(super) struct Slab<T> {
    /// `None` for a chunk without items.
    chunks: Vec<Option<Chunk<T>>>,
    /// One bit for each used slot. Lookups do not read it, so it is not part of `chunks`.
    used: Vec<u128>,
    /// The chunks that have a free slot.
    not_full: BTreeSet<usize>,
    len: usize,
    /// The number of slots in allocated chunks.
    capacity: usize,
}

impl<T> Slab<T> {
    pub(super) const fn new() -> Self {
        Self {
            chunks: Vec::new(),
            used: Vec::new(),
            not_full: BTreeSet::new(),
            len: 0,
            capacity: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// All ids are below this number.
    pub(super) fn end(&self) -> usize {
        self.chunks.len() * CHUNK
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        self.capacity * size_of::<Option<T>>()
            + self.chunks.capacity() * size_of::<Option<Chunk<T>>>()
            + self.used.capacity() * size_of::<u128>()
    }

    pub(super) fn get(&self, id: u32) -> Option<&T> {
        let chunk = self.chunks.get(id as usize / CHUNK)?.as_ref()?;
        chunk[id as usize % CHUNK].as_ref()
    }

    /// The ids in use, in ascending order.
    pub(super) fn ids(&self) -> impl Iterator<Item = u32> {
        self.ids_from(0)
    }

    /// The ids in use from `first` on, in ascending order.
    pub(super) fn ids_from(&self, first: usize) -> impl Iterator<Item = u32> {
        let chunks = self.used.iter().enumerate().skip(first / CHUNK);
        let ids = chunks
            .filter(|(_, used)| **used != 0)
            .flat_map(|(number, used)| {
                let slots = (0..CHUNK).filter(move |slot| used >> slot & 1 == 1);
                slots.map(move |slot| (number * CHUNK + slot) as u32)
            });
        ids.skip_while(move |id| (*id as usize) < first)
    }
}

impl<T: Clone> Slab<T> {
    pub(super) fn get_mut(&mut self, id: u32) -> Option<&mut T> {
        let chunk = self.chunks.get_mut(id as usize / CHUNK)?.as_mut()?;
        Arc::make_mut(chunk)[id as usize % CHUNK].as_mut()
    }

    /// Returns the id of the item. It is never `u32::MAX`.
    pub(super) fn insert(&mut self, item: T) -> u32 {
        let number = self.not_full.first().copied().unwrap_or_else(|| {
            assert!(self.end() + CHUNK < u32::MAX as usize, "ids are 32 bits");
            self.not_full.insert(self.chunks.len());
            self.chunks.push(None);
            self.used.push(0);
            self.chunks.len() - 1
        });
        let chunk = self.chunks[number].get_or_insert_with(|| {
            self.capacity += CHUNK;
            Arc::new([const { None }; CHUNK])
        });
        let slot = self.used[number].trailing_ones() as usize;
        Arc::make_mut(chunk)[slot] = Some(item);
        self.used[number] |= 1 << slot;
        if self.used[number] == FULL {
            self.not_full.remove(&number);
        }
        self.len += 1;
        (number * CHUNK + slot) as u32
    }

    /// Removes an item, which must exist. Frees its chunk if that becomes empty.
    pub(super) fn remove(&mut self, id: u32) -> T {
        let (number, slot) = (id as usize / CHUNK, id as usize % CHUNK);
        let chunk = self.chunks[number].as_mut();
        let item = chunk.and_then(|chunk| Arc::make_mut(chunk)[slot].take());
        if self.used[number] == FULL {
            self.not_full.insert(number);
        }
        self.used[number] &= !(1 << slot);
        self.len -= 1;
        if self.used[number] == 0 {
            self.chunks[number] = None;
            self.capacity -= CHUNK;
            while self.used.pop_if(|used| *used == 0).is_some() {
                self.chunks.pop();
                self.not_full.remove(&self.chunks.len());
            }
            release_spare(&mut self.chunks);
            release_spare(&mut self.used);
        }
        item.expect("the id is in use")
    }
}

impl<T> Index<u32> for Slab<T> {
    type Output = T;

    fn index(&self, id: u32) -> &T {
        self.get(id).expect("the id is in use")
    }
}

impl<T: Clone> IndexMut<u32> for Slab<T> {
    fn index_mut(&mut self, id: u32) -> &mut T {
        self.get_mut(id).expect("the id is in use")
    }
}

/// Shrinks a list that uses less than a quarter of its capacity.
pub(super) fn release_spare<T>(list: &mut Vec<T>) {
    if list.len() < list.capacity() / 4 {
        list.shrink_to(2 * list.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_chunks_are_freed_and_the_lowest_id_is_reused() {
        let (mut slab, chunk) = (Slab::new(), CHUNK as u32);
        for item in 0..3 * chunk {
            assert_eq!(slab.insert(item), item);
        }
        for id in (chunk..2 * chunk).chain([5]) {
            assert_eq!(slab.remove(id), id);
        }
        assert_eq!((slab.capacity(), slab.end()), (2 * CHUNK, 3 * CHUNK));
        assert_eq!((slab.get(5), slab.get(chunk)), (None, None));
        assert!(slab.ids().all(|id| slab[id] == id) && slab.ids().count() == slab.len());
        assert_eq!([slab.insert(0), slab.insert(0)], [5, chunk]);
        for id in (2 * chunk..3 * chunk).chain([chunk]) {
            slab.remove(id);
        }
        assert_eq!((slab.capacity(), slab.end()), (CHUNK, CHUNK));
        assert_eq!(slab.insert(0), chunk);
    }
}
