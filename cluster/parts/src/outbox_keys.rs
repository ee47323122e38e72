//! Deduplicates outbox messages by key. A message arrives again with the same key if the node that published it failed before
//! recording the publication. Pure.

use std::collections::{BTreeMap, BTreeSet};

use flotte_proto::{OutboxKey, OutboxKeysRecord};

/// The keys of accepted messages, by session group. Every key carries a floor: keys below the floor are finished and are forgotten.
/// So the size is bounded by the number of pending messages in each group.
#[derive(Debug, Default)]
pub struct OutboxKeys {
    groups: BTreeMap<u32, Keys>,
}

#[derive(Debug, Default)]
struct Keys {
    floor: u64,
    taken: BTreeSet<u64>,
}

impl OutboxKeys {
    /// Records a key. Returns `false` if it is a duplicate.
    pub fn insert(&mut self, key: &OutboxKey) -> bool {
        let keys = self.groups.entry(key.group).or_default();
        keys.floor = keys.floor.max(key.floor);
        keys.taken = keys.taken.split_off(&keys.floor);
        key.key >= keys.floor && keys.taken.insert(key.key)
    }

    /// Whether a key was already accepted.
    pub fn contains(&self, key: &OutboxKey) -> bool {
        let keys = self.groups.get(&key.group);
        keys.is_some_and(|keys| key.key < keys.floor || keys.taken.contains(&key.key))
    }

    pub fn records(&self) -> impl Iterator<Item = OutboxKeysRecord> {
        self.groups.iter().map(|(group, keys)| OutboxKeysRecord {
            group: *group,
            floor: keys.floor,
            taken: keys.taken.iter().copied().collect(),
        })
    }

    /// Adds the keys of a record to those of `group`.
    pub fn merge(&mut self, group: u32, record: OutboxKeysRecord) {
        let keys = self.groups.entry(group).or_default();
        keys.floor = keys.floor.max(record.floor);
        keys.taken.extend(record.taken);
        keys.taken = keys.taken.split_off(&keys.floor);
    }

    pub fn restore(&mut self, record: OutboxKeysRecord) {
        let keys = Keys {
            floor: record.floor,
            taken: record.taken.into_iter().collect(),
        };
        self.groups.insert(record.group, keys);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_accepted_once_and_forgotten_below_the_floor() {
        let mut keys = OutboxKeys::default();
        let key = |key, floor| OutboxKey {
            group: 1,
            key,
            floor,
        };
        assert!(keys.insert(&key(3, 1)));
        assert!(!keys.insert(&key(3, 1)));
        assert!(keys.insert(&OutboxKey {
            group: 2,
            key: 3,
            floor: 1
        }));
        assert!(keys.insert(&key(5, 4)));
        assert!(!keys.insert(&key(3, 1)), "keys below the floor are done");
        assert_eq!(keys.groups[&1].taken.len(), 1);
    }
}
