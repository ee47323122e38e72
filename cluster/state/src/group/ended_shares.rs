//! What a group remembers of the shared queues and lanes that ended last, from feature level 9 on. Publishers ask for it, so that a
//! message reaches exactly one member although its queue has ended.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use flotte_proto::{EndedShareRecord, LaneProgress, OutboxKey};

/// Room for a few thousand queues, or 250,000 keys.
const BYTES_MAX: usize = 2 << 20;

/// The records, oldest first.
#[derive(Debug, Default)]
pub(super) struct EndedShares {
    all: VecDeque<EndedShareRecord>,
    bytes: usize,
}

impl EndedShares {
    /// Adds a queue that ends at `index`, without the keys that it has inherited from earlier queues. One stuck will can keep
    /// thousands of keys alive, and a copy of them for each queue would soon displace the older records.
    pub fn add(&mut self, mut record: EndedShareRecord, index: u64) {
        for keys in record.keys.iter_mut().filter(|keys| !keys.taken.is_empty()) {
            let earlier = self.all.iter().filter(|one| one.ended < record.began);
            let earlier = earlier.flat_map(|one| &one.keys);
            let inherited = earlier.filter(|one| one.group == keys.group);
            let mut own = BTreeSet::from_iter(keys.taken.iter().copied());
            for key in inherited.flat_map(|one| &one.taken) {
                own.remove(key);
            }
            keys.taken = own.into_iter().collect();
        }
        record.ended = index;
        self.push(record);
    }

    /// Adds a record, unless it answers no question. Forgets the oldest ones.
    pub fn push(&mut self, record: EndedShareRecord) {
        if record.lane.is_none() && record.keys.is_empty() {
            return;
        }
        while self.bytes + bytes_of(&record) > BYTES_MAX
            && let Some(oldest) = self.all.pop_front()
        {
            self.bytes -= bytes_of(&oldest);
        }
        self.bytes += bytes_of(&record);
        // A copy does not keep a piece of a snapshot in memory.
        let share = Bytes::copy_from_slice(&record.share);
        self.all.push_back(EndedShareRecord { share, ..record });
    }

    /// Tells whether an ended queue of this share had accepted a key.
    pub fn has_key(&self, share: &[u8], key: &OutboxKey) -> bool {
        let keys = self.of(share).flat_map(|one| &one.keys);
        keys.filter(|keys| keys.group == key.group)
            .any(|keys| key.key < keys.floor || keys.taken.contains(&key.key))
    }

    /// Tells whether a lane has ended without assigning a message after `progress`.
    pub fn has_ended_at(&self, share: &[u8], progress: LaneProgress) -> bool {
        self.of(share).any(|one| one.lane == Some(progress))
    }

    pub fn records(&self) -> impl Iterator<Item = EndedShareRecord> {
        self.all.iter().cloned()
    }

    fn of(&self, share: &[u8]) -> impl Iterator<Item = &EndedShareRecord> {
        self.all.iter().filter(move |one| one.share == share)
    }
}

/// About the memory of a record. It must not depend on the CPU, because all replicas must forget the same records.
fn bytes_of(record: &EndedShareRecord) -> usize {
    let keys = record.keys.iter().map(|keys| 40 + 8 * keys.taken.len());
    112 + record.share.len() + keys.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_records_are_forgotten() {
        let (mut ended, share) = (EndedShares::default(), Bytes::from(vec![b'a'; 1 << 10]));
        let progress = |version| LaneProgress {
            version,
            ..LaneProgress::default()
        };
        for version in 0..2_048 {
            ended.push(EndedShareRecord {
                share: share.clone(),
                lane: Some(progress(version)),
                ..EndedShareRecord::default()
            });
        }
        let known = [0, 1_000, 2_047].map(|version| ended.has_ended_at(&share, progress(version)));
        assert_eq!(known, [false, true, true]);
    }
}
