//! A checksum of a replica's state, with one sum for each part of it. The order of the items within a part does not matter.

use std::collections::BTreeMap;

use flotte_proto::DigestPart;
use prost::Message;
use twox_hash::XxHash3_64;

/// A digest while it is computed.
#[derive(Debug, Default)]
pub struct Digest {
    sums: BTreeMap<&'static str, u64>,
    /// Reused for each record.
    buffer: Vec<u8>,
}

impl Digest {
    /// Adds an item that has one record. `part` is a name for operators, such as "routes".
    pub fn add(&mut self, part: &'static str, record: &impl Message) {
        let hash = self.chain(0, record);
        self.add_hash(part, hash);
    }

    /// Continues the hash of an item that has several records in a fixed order. The first record follows 0.
    pub fn chain(&mut self, hash: u64, record: &impl Message) -> u64 {
        self.buffer.clear();
        record.encode_raw(&mut self.buffer);
        // Not the checksum of the journal: this one must find the damage that the journal has missed.
        XxHash3_64::oneshot_with_seed(hash, &self.buffer)
    }

    /// Adds an item by the last result of [`Digest::chain`].
    pub fn add_hash(&mut self, part: &'static str, hash: u64) {
        let sum = self.sums.entry(part).or_default();
        *sum = sum.wrapping_add(hash);
    }

    /// The parts that have items, sorted by name.
    pub fn finish(self) -> Vec<DigestPart> {
        let part = |(name, sum): (&str, u64)| DigestPart {
            name: name.to_owned(),
            sum,
        };
        self.sums.into_iter().map(part).collect()
    }
}
