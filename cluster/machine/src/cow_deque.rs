//! A queue whose copies share their memory, so that a snapshot can be written while the original changes.

use std::collections::VecDeque;
use std::iter;
use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;

/// Items in a chunk. A change after a clone copies this many.
const CHUNK: usize = if cfg!(test) { 4 } else { 256 };
const SPARE: usize = 8;

/// A copy-on-write queue for items that are added at the back and change near the front.
///
/// A short queue is a plain `VecDeque`. A long one keeps the rest in chunks, and a clone costs one pointer for each of them. A change
/// moves the chunks up to its place to the front, so its cost grows with its distance from the front.
#[derive(Debug, Clone)]
pub struct CowDeque<T> {
    front: VecDeque<T>,
    /// Behind a pointer, because few queues need it.
    back: Option<Box<Chunks<T>>>,
}

/// There is at least one chunk. None is empty, and all but the last are full.
#[derive(Debug, Clone)]
struct Chunks<T>(VecDeque<Arc<Vec<T>>>);

impl<T> CowDeque<T> {
    pub fn len(&self) -> usize {
        let behind = |Chunks(all): &Chunks<T>| {
            all.back()
                .map_or(0, |last| (all.len() - 1) * CHUNK + last.len())
        };
        self.front.len() + self.back.as_deref().map_or(0, behind)
    }

    pub fn is_empty(&self) -> bool {
        self.front.is_empty() && self.back.is_none()
    }

    pub fn get(&self, at: usize) -> Option<&T> {
        let Some(at) = at.checked_sub(self.front.len()) else {
            return self.front.get(at);
        };
        self.back.as_ref()?.0.get(at / CHUNK)?.get(at % CHUNK)
    }

    pub fn front(&self) -> Option<&T> {
        self.get(0)
    }

    pub fn back(&self) -> Option<&T> {
        self.get(self.len().checked_sub(1)?)
    }

    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &T> + Clone {
        let chunks = self.back.iter().flat_map(|chunks| &chunks.0);
        self.front
            .iter()
            .chain(chunks.flat_map(|chunk| chunk.iter()))
    }

    /// The items from the place `at` on.
    pub fn iter_from(&self, at: usize) -> impl Iterator<Item = &T> + Clone {
        (at..self.len()).map(|at| &self[at])
    }

    pub fn push_front(&mut self, item: T) {
        self.front.push_front(item);
    }

    /// Returns slots that are no longer needed. An empty queue keeps up to `idle` of them, and any other up to `busy`.
    pub fn shrink(&mut self, idle: usize, busy: usize) {
        let (len, capacity) = (self.front.len(), self.front.capacity());
        if self.is_empty() && capacity > idle {
            self.front = VecDeque::new();
        } else if len < capacity / 3 && capacity > busy {
            self.front.shrink_to(len + len / 2);
        }
    }

    /// Returns nearly all unused slots at the front. A few stay, so that dropping one item and adding another allocates nothing.
    pub fn tighten(&mut self) {
        let len = self.front.len();
        if self.front.capacity() > len + len / 4 + SPARE {
            self.front.shrink_to(len + SPARE);
        }
    }
}

impl<T: Clone> CowDeque<T> {
    pub fn push_back(&mut self, item: T) {
        if self.back.is_none() && self.front.len() < CHUNK {
            return self.front.push_back(item);
        }
        let empty = || Box::new(Chunks(VecDeque::new()));
        let Chunks(chunks) = &mut **self.back.get_or_insert_with(empty);
        match chunks.back_mut().filter(|last| last.len() < CHUNK) {
            Some(last) => Arc::make_mut(last).push(item),
            None => chunks.push_back(Arc::new(vec![item])),
        }
    }

    pub fn pop_front(&mut self) -> Option<T> {
        self.own(1);
        self.front.pop_front()
    }

    /// Removes the items in these places, which must exist.
    pub fn drain(&mut self, places: Range<usize>) -> impl Iterator<Item = T> {
        self.own(places.end);
        self.front.drain(places)
    }

    /// Removes the items from the place `at` on, which must not lie behind the end.
    pub fn split_off(&mut self, at: usize) -> impl Iterator<Item = T> + use<T> {
        let mut rest = self.split(at);
        iter::from_fn(move || rest.pop_front())
    }

    /// Like [`Self::split_off`], without visiting the items.
    pub fn split(&mut self, at: usize) -> Self {
        self.own(at);
        Self {
            front: self.front.split_off(at),
            back: self.back.take(),
        }
    }

    /// Makes sure that the first `count` items are in `front`.
    fn own(&mut self, count: usize) {
        while self.front.len() < count
            && let Some(Chunks(chunks)) = self.back.as_deref_mut()
            && let Some(chunk) = chunks.pop_front()
        {
            self.front.extend(Arc::unwrap_or_clone(chunk));
            self.back.take_if(|chunks| chunks.0.is_empty());
        }
    }
}

impl<T> Default for CowDeque<T> {
    fn default() -> Self {
        Self {
            front: VecDeque::new(),
            back: None,
        }
    }
}

impl<T: Clone> FromIterator<T> for CowDeque<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut all = Self::default();
        items.into_iter().for_each(|item| all.push_back(item));
        all
    }
}

impl<T> Index<usize> for CowDeque<T> {
    type Output = T;

    fn index(&self, at: usize) -> &T {
        self.get(at).expect("the place exists")
    }
}

impl<T: Clone> IndexMut<usize> for CowDeque<T> {
    fn index_mut(&mut self, at: usize) -> &mut T {
        self.own(at + 1);
        &mut self.front[at]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_queue_and_all_its_clones_agree_with_a_model(steps in prop::collection::vec((0..20_u8, any::<usize>()), 0..200)) {
            let (mut queue, mut model, mut clones) = (CowDeque::default(), VecDeque::new(), Vec::new());
            for (number, (step, at)) in steps.into_iter().enumerate() {
                let at = at % (model.len() + 1);
                match step {
                    0 | 1 => assert_eq!(queue.pop_front(), model.pop_front()),
                    2 => assert!(queue.drain(at / 2..at).eq(model.drain(at / 2..at))),
                    3 => assert!(queue.split_off(at).eq(model.split_off(at))),
                    4 => _ = (queue.push_front(number), model.push_front(number)),
                    5 if at < model.len() => (queue[at], model[at]) = (number, number),
                    6 => clones.push((queue.clone(), model.clone())),
                    7 => queue.shrink(0, 0),
                    8 => queue.tighten(),
                    _ => _ = (queue.push_back(number), model.push_back(number)),
                }
                assert_eq!((queue.len(), queue.is_empty()), (model.len(), model.is_empty()));
                assert_eq!((queue.front(), queue.get(at), queue.back()), (model.front(), model.get(at), model.back()));
                assert!(queue.iter().eq(&model) && queue.iter_from(at).eq(model.iter().skip(at)));
            }
            assert!(clones.iter().all(|(clone, model)| clone.iter().eq(model)));
        }
    }

    #[test]
    fn a_clone_and_changes_at_both_ends_copy_three_chunks_at_most() {
        let item = Arc::new(());
        let mut queue = CowDeque::from_iter(iter::repeat_n(Arc::clone(&item), 100 * CHUNK + 1));
        let (before, _clone) = (Arc::strong_count(&item), queue.clone());
        queue.push_back(Arc::default());
        queue[CHUNK] = Arc::default();
        assert!(Arc::strong_count(&item) - before <= 3 * CHUNK);
    }

    #[test]
    fn a_tight_queue_keeps_only_a_few_spare_slots() {
        let mut queue = CowDeque::from_iter(0..400);
        queue.drain(200..400).for_each(drop);
        queue.tighten();
        assert_eq!(queue.front.capacity(), 200 + SPARE);
    }
}
