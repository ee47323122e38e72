//! A sorted map whose copies share their memory, so that a snapshot can be written while the original changes.

use std::borrow::Borrow;
use std::ops::Bound;
use std::sync::Arc;
use std::{mem, slice};

/// The most entries in a leaf. The first change after a clone copies this many.
const LEAF: usize = if cfg!(test) { 8 } else { 128 };
/// A leaf grows by this many slots, so few of them stay unused.
const GROWTH: usize = LEAF / 8;

type Leaf<K, V> = Arc<Vec<(K, V)>>;

/// A copy-on-write map, sorted by key. A clone costs one pointer for about a hundred entries. Keys and values should be cheap to
/// clone.
#[derive(Debug, Clone)]
pub struct CowMap<K, V> {
    /// In the order of their keys. No leaf is empty.
    leaves: Vec<Leaf<K, V>>,
    len: usize,
}

/// The entries of a [`CowMap`] from some key on, in order.
#[derive(Debug)]
pub struct Iter<'a, K, V> {
    entries: slice::Iter<'a, (K, V)>,
    leaves: slice::Iter<'a, Leaf<K, V>>,
}

impl<K, V> CowMap<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter {
            entries: [].iter(),
            leaves: self.leaves.iter(),
        }
    }

    /// The entries from `start` on.
    pub fn iter_from<Q: Ord + ?Sized>(&self, start: Bound<&Q>) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let (Bound::Included(key) | Bound::Excluded(key)) = start else {
            return self.iter();
        };
        let (leaf, place) = self.search(key);
        let at = match (place, start) {
            (Ok(at), Bound::Excluded(_)) => at + 1,
            (Ok(at) | Err(at), _) => at,
        };
        let mut leaves = self.leaves[leaf..].iter();
        let entries = leaves.next().map_or(&[][..], |leaf| &leaf[at..]).iter();
        Iter { entries, leaves }
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (leaf, place) = self.search(key);
        let at = place.ok()?;
        let (key, value) = &self.leaves[leaf][at];
        Some((key, value))
    }

    /// Returns the leaf to which a key belongs, and the result of a binary search in it.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let Some((_, others)) = self.leaves.split_first() else {
            return (0, Err(0));
        };
        let leaf = others.partition_point(|leaf| leaf[0].0.borrow() <= key);
        let place = self.leaves[leaf].binary_search_by(|(known, _)| known.borrow().cmp(key));
        (leaf, place)
    }
}

impl<K: Ord + Clone, V: Clone> CowMap<K, V> {
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (leaf, place) = self.search(key);
        let at = place.ok()?;
        Some(&mut Arc::make_mut(&mut self.leaves[leaf])[at].1)
    }

    /// Inserts an entry. Returns the entry with an equal key that it replaces.
    pub fn insert(&mut self, key: K, value: V) -> Option<(K, V)> {
        let (mut leaf, mut at) = match self.search(&key) {
            (leaf, Ok(at)) => {
                let entries = Arc::make_mut(&mut self.leaves[leaf]);
                return Some(mem::replace(&mut entries[at], (key, value)));
            }
            (leaf, Err(at)) => (leaf, at),
        };
        if self.leaves.is_empty() {
            self.leaves.push(Arc::default());
        } else if self.leaves[leaf].len() == LEAF {
            // Keys that come in ascending order leave full leaves behind.
            let is_highest = at == LEAF && leaf + 1 == self.leaves.len();
            let kept = if is_highest { LEAF } else { LEAF / 2 };
            let lower = Arc::make_mut(&mut self.leaves[leaf]);
            let upper = lower.split_off(kept);
            *lower = fitted(lower);
            self.leaves.insert(leaf + 1, Arc::new(upper));
            if at >= kept {
                (leaf, at) = (leaf + 1, at - kept);
            }
        }
        let entries = Arc::make_mut(&mut self.leaves[leaf]);
        if entries.len() == entries.capacity() {
            entries.reserve_exact(GROWTH);
        }
        entries.insert(at, (key, value));
        self.len += 1;
        None
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let (leaf, place) = self.search(key);
        let at = place.ok()?;
        let entries = Arc::make_mut(&mut self.leaves[leaf]);
        let removed = entries.remove(at);
        self.len -= 1;
        if entries.is_empty() {
            self.leaves.remove(leaf);
        } else if entries.len() + 2 * GROWTH < entries.capacity() / 2 {
            *entries = fitted(entries);
        }
        self.merge_if_small(leaf);
        self.merge_if_small(leaf.saturating_sub(1));
        Some(removed)
    }

    /// Merges a leaf with the next one if they fill half a leaf at most.
    fn merge_if_small(&mut self, leaf: usize) {
        if let Some([lower, upper]) = self.leaves.get(leaf..leaf + 2)
            && lower.len() + upper.len() <= LEAF / 2
        {
            let upper = Arc::unwrap_or_clone(self.leaves.remove(leaf + 1));
            Arc::make_mut(&mut self.leaves[leaf]).extend(upper);
        }
    }
}

/// Moves entries into an allocation of their size. An allocator may keep the old block for `shrink_to_fit`.
fn fitted<T>(entries: &mut Vec<T>) -> Vec<T> {
    let mut fitted = Vec::with_capacity(entries.len());
    fitted.append(entries);
    fitted
}

impl<K, V> Default for CowMap<K, V> {
    fn default() -> Self {
        Self {
            leaves: Vec::new(),
            len: 0,
        }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.entries.len() == 0 {
            self.entries = self.leaves.next()?.iter();
        }
        self.entries.next().map(|(key, value)| (key, value))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_map_and_all_its_clones_agree_with_a_model(steps in prop::collection::vec((0..12_u8, 0..80_u8), 0..600)) {
            let (mut map, mut model, mut clones) = (CowMap::default(), BTreeMap::new(), Vec::new());
            for (number, (step, key)) in steps.into_iter().enumerate() {
                // The map grows and drains in turn.
                let inserts = if number / 150 % 2 == 0 { 8 } else { 1 };
                match step {
                    _ if step < inserts => assert_eq!(map.insert(key, number).map(|old| old.1), model.insert(key, number)),
                    10 => assert_eq!(map.get_mut(&key).map(mem::take), model.get_mut(&key).map(mem::take)),
                    11 => clones.push((map.clone(), model.clone())),
                    _ => assert_eq!(map.remove(&key), model.remove_entry(&key)),
                }
                assert_eq!((map.len(), map.get(&key)), (model.len(), model.get(&key)));
                for start in [Bound::Included(&key), Bound::Excluded(&key), Bound::Unbounded] {
                    assert!(map.iter_from(start).eq(model.range((start, Bound::Unbounded))));
                }
                assert!(map.leaves.iter().all(|leaf| (1..=LEAF).contains(&leaf.len())));
            }
            assert!(clones.iter().all(|(clone, model)| clone.iter().eq(model)));
        }
    }

    #[test]
    fn a_change_copies_one_leaf() {
        let mut map = CowMap::default();
        (0..100 * LEAF).for_each(|key| assert!(map.insert(key, 0).is_none()));
        let clone = map.clone();
        map.insert(LEAF, 1);
        let pairs = map.leaves.iter().zip(&clone.leaves);
        assert_eq!(pairs.filter(|(a, b)| Arc::ptr_eq(a, b)).count(), 99);
    }
}
