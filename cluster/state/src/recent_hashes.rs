//! A bounded set of hashes for the replicated state.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use flotte_proto::HashesRecord;

/// Holds at most `MAX` hashes. The oldest is forgotten first.
#[derive(Debug, Default)]
pub struct RecentHashes<const MAX: usize> {
    sorted: BTreeSet<u64>,
    by_age: VecDeque<u64>,
}

impl<const MAX: usize> RecentHashes<MAX> {
    pub fn is_empty(&self) -> bool {
        self.by_age.is_empty()
    }

    pub fn contains(&self, hash: u64) -> bool {
        self.sorted.contains(&hash)
    }

    pub fn range(&self, range: RangeInclusive<u64>) -> impl Iterator<Item = u64> {
        self.sorted.range(range).copied()
    }

    pub fn insert(&mut self, hash: u64) {
        if !self.sorted.insert(hash) {
            return;
        }
        if self.by_age.len() == MAX
            && let Some(oldest) = self.by_age.pop_front()
        {
            self.sorted.remove(&oldest);
        }
        self.by_age.push_back(hash);
    }

    pub fn remove_range(&mut self, range: RangeInclusive<u64>) -> Vec<u64> {
        let removed = Vec::from_iter(self.range(range.clone()));
        for hash in &removed {
            self.sorted.remove(hash);
        }
        if !removed.is_empty() {
            self.by_age.retain(|hash| !range.contains(hash));
        }
        removed
    }

    pub fn record(&self) -> Option<HashesRecord> {
        let entries = Vec::from(self.by_age.clone());
        (!entries.is_empty()).then_some(HashesRecord { entries })
    }

    pub fn restore(&mut self, record: &HashesRecord) {
        record.entries.iter().for_each(|hash| self.insert(*hash));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_is_forgotten_also_after_a_snapshot() {
        let (mut first, mut second) = <(RecentHashes<2>, RecentHashes<2>)>::default();
        for hash in [7, 3, 7] {
            first.insert(hash);
        }
        second.restore(&first.record().unwrap());
        second.insert(5);
        assert_eq!(Vec::from_iter(second.range(0..=9)), [3, 5]);
    }
}
