//! Deduplicates outbox messages by key. A message arrives again with the same key if the node that published it failed before
//! recording the publication. Pure.

use std::collections::BTreeMap;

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
    /// Each key with the log index at which it came, or 0.
    taken: BTreeMap<u64, u64>,
}

impl OutboxKeys {
    /// Records a key. Returns `false` if it is a duplicate.
    pub fn insert(&mut self, key: &OutboxKey) -> bool {
        self.insert_at(key, 0)
    }

    /// Like `insert`, and keeps the log index of a new key.
    pub fn insert_at(&mut self, key: &OutboxKey, index: u64) -> bool {
        let keys = self.groups.entry(key.group).or_default();
        if key.floor > keys.floor {
            keys.floor = key.floor;
            keys.taken = keys.taken.split_off(&keys.floor);
        }
        let is_new = key.key >= keys.floor && !keys.taken.contains_key(&key.key);
        keys.taken.extend(is_new.then_some((key.key, index)));
        is_new
    }

    /// The index from [`OutboxKeys::insert_at`], while the key is not finished.
    pub fn index_of(&self, key: &OutboxKey) -> Option<u64> {
        let index = *self.groups.get(&key.group)?.taken.get(&key.key)?;
        (index > 0).then_some(index)
    }

    /// Whether a key was already accepted.
    pub fn contains(&self, key: &OutboxKey) -> bool {
        let keys = self.groups.get(&key.group);
        keys.is_some_and(|keys| key.key < keys.floor || keys.taken.contains_key(&key.key))
    }

    /// Whether a later key has shown that this one has left its outbox.
    pub fn is_finished(&self, key: &OutboxKey) -> bool {
        self.groups
            .get(&key.group)
            .is_some_and(|keys| key.key < keys.floor)
    }

    pub fn records(&self) -> impl Iterator<Item = OutboxKeysRecord> {
        self.groups.iter().map(|(group, keys)| OutboxKeysRecord {
            group: *group,
            floor: keys.floor,
            taken: keys.taken.keys().copied().collect(),
            indexes: if keys.taken.values().any(|index| *index > 0) {
                keys.taken.values().copied().collect()
            } else {
                Vec::new()
            },
        })
    }

    /// Adds the keys of a record to those of `group`.
    pub fn merge(&mut self, group: u32, record: OutboxKeysRecord) {
        let keys = self.groups.entry(group).or_default();
        keys.floor = keys.floor.max(record.floor);
        keys.taken.extend(taken_of(record));
        keys.taken = keys.taken.split_off(&keys.floor);
    }

    pub fn restore(&mut self, record: OutboxKeysRecord) {
        let group = record.group;
        let keys = Keys {
            floor: record.floor,
            taken: taken_of(record).collect(),
        };
        self.groups.insert(group, keys);
    }
}

fn taken_of(record: OutboxKeysRecord) -> impl Iterator<Item = (u64, u64)> {
    let indexes = record.indexes.into_iter().chain(std::iter::repeat(0));
    record.taken.into_iter().zip(indexes)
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
