//! The buckets of the matching tree's hash table. They are stored in pages, so a large table never moves as a whole.

use std::ops::{Index, IndexMut};

use super::slab::release_spare;

/// Buckets in a page: 256 KiB.
const PAGE: usize = if cfg!(test) { 64 } else { 1 << 16 };

/// A list of node ids that grows and shrinks at its end.
#[derive(Debug, Clone, Default)]
pub(super) struct Buckets {
    /// No page is empty, and all but the last are full.
    pages: Vec<Vec<u32>>,
    len: usize,
}

impl Buckets {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn allocated_bytes(&self) -> usize {
        let slots: usize = self.pages.iter().map(Vec::capacity).sum();
        slots * size_of::<u32>() + self.pages.capacity() * size_of::<Vec<u32>>()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &u32> {
        self.pages.iter().flatten()
    }

    pub(super) fn push(&mut self, id: u32) {
        if self.len.is_multiple_of(PAGE) {
            self.pages.push(Vec::new());
        }
        self.pages[self.len / PAGE].push(id);
        self.len += 1;
    }

    pub(super) fn pop(&mut self) -> Option<u32> {
        let last = self.pages.last_mut()?;
        let id = last.pop();
        release_spare(last);
        self.pages.pop_if(|last| last.is_empty());
        release_spare(&mut self.pages);
        self.len -= 1;
        id
    }
}

impl FromIterator<u32> for Buckets {
    fn from_iter<I: IntoIterator<Item = u32>>(ids: I) -> Self {
        let mut buckets = Self::default();
        ids.into_iter().for_each(|id| buckets.push(id));
        buckets
    }
}

impl Index<usize> for Buckets {
    type Output = u32;

    #[inline]
    fn index(&self, at: usize) -> &u32 {
        &self.pages[at / PAGE][at % PAGE]
    }
}

impl IndexMut<usize> for Buckets {
    fn index_mut(&mut self, at: usize) -> &mut u32 {
        &mut self.pages[at / PAGE][at % PAGE]
    }
}
