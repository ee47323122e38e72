//! A set of hash slots.

use crate::group::sessions::queue::{ParkedChunk, Queue};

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

/// The slot for all messages of a publisher. It is never 0, and must be the same in all versions.
pub fn slot_of_publisher(client: &[u8]) -> u32 {
    1 + crc32fast::hash(client) % (SLOTS - 1)
}

pub(super) fn slot_of(queue: &Queue, sequence: u64) -> u32 {
    let message = queue.copy(sequence).and_then(|copy| copy.message.as_ref());
    match message.map_or(0, |message| message.slot()) {
        0 => topic_hash(queue, sequence) % SLOTS,
        slot => slot,
    }
}

pub(super) fn topic_hash(queue: &Queue, sequence: u64) -> u32 {
    let message = queue.copy(sequence).and_then(|copy| copy.message.as_ref());
    message.map_or(0, |message| crc32fast::hash(message.topic()))
}

/// Rendezvous hash of a topic and a member, so few topics move when members change. It must be the same in all versions.
pub(super) fn score(topic: u32, client_hash: u32) -> u64 {
    // The finalizer of SplitMix64.
    let value = u64::from(topic) << 32 | u64::from(client_hash);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
