//! A set of hash slots.

use crate::group::sessions::queue::ParkedChunk;

/// `WaitByTopic` assigns this many hash slots to the members, instead of single topics. It must be the same in all versions.
pub(super) const SLOTS: u32 = 4_096;
const WORDS: usize = SLOTS as usize / 64;

#[derive(Debug, Clone)]
pub(super) struct Slots([u64; WORDS]);

impl Default for Slots {
    fn default() -> Self {
        Self([0; WORDS])
    }
}

impl Slots {
    /// The slots that a chunk may hold.
    pub fn of(parked: &ParkedChunk) -> Self {
        Self(
            parked.chunk.summary.slots[..]
                .try_into()
                .unwrap_or([u64::MAX; WORDS]),
        )
    }

    pub fn words(&self) -> &[u64] {
        &self.0
    }

    pub fn contains(&self, slot: u32) -> bool {
        self.0[slot as usize / 64] & (1 << (slot % 64)) != 0
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.0
            .iter()
            .zip(other.0)
            .any(|(own, other)| own & other != 0)
    }

    pub fn iter(&self) -> impl Iterator<Item = u32> {
        (0..).zip(self.0).flat_map(|(place, word): (u32, u64)| {
            // Each step clears the lowest bit.
            let rests = std::iter::successors(Some(word), |rest| Some(rest & rest.wrapping_sub(1)));
            rests
                .take_while(|rest| *rest != 0)
                .map(move |rest| place * 64 + rest.trailing_zeros())
        })
    }

    pub fn insert(&mut self, slot: u32) {
        self.0[slot as usize / 64] |= 1 << (slot % 64);
    }

    /// Returns whether a slot was new.
    pub fn merge(&mut self, other: &Self) -> bool {
        let before = self.0;
        self.0
            .iter_mut()
            .zip(other.0)
            .for_each(|(own, other)| *own |= other);
        self.0 != before
    }
}
