//! QoS 2 messages that move from a shared subscription into the chosen member's session, possibly in another group. The leader
//! moves each message under a key and commits the outcome. So the message ends up in one session or goes to another member.

use std::collections::BTreeMap;
use std::sync::Arc;

/// A pending move of one message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Move {
    pub share: Arc<str>,
    /// The version of the share. A newer share may have the same name by now.
    pub version: u64,
    /// The sequence number in the share's queue.
    pub sequence: u64,
    pub client: Arc<[u8]>,
    /// The epoch of the connection that the message was assigned to.
    pub epoch: u64,
    /// The number among the member's assigned messages.
    pub number: u64,
    /// The member's subscription identifier, or 0 if there is none.
    pub id: u32,
    /// The RETAIN flag to send.
    pub retain: bool,
}

/// The pending moves of a group, by key. Keys increase and are never reused. Bounded by the members' windows.
#[derive(Debug, Default)]
pub(super) struct Moves {
    all: BTreeMap<u64, Move>,
    pub last_key: u64,
}

impl Moves {
    pub fn insert(&mut self, one: Move) -> u64 {
        self.last_key += 1;
        self.all.insert(self.last_key, one);
        self.last_key
    }

    pub fn restore(&mut self, key: u64, one: Move) {
        self.all.insert(key, one);
    }

    pub fn remove(&mut self, key: u64) -> Option<Move> {
        self.all.remove(&key)
    }

    pub fn get(&self, key: u64) -> Option<&Move> {
        self.all.get(&key)
    }

    pub fn iter(&self) -> impl Iterator<Item = (u64, &Move)> {
        self.all.iter().map(|(key, one)| (*key, one))
    }

    /// All moves with a key below the floor are done.
    pub fn floor(&self) -> u64 {
        let first = self.all.first_key_value();
        first.map_or(self.last_key + 1, |(key, _)| *key)
    }

    /// Replaces the sequences in the moves of a share.
    pub fn renumber(&mut self, share: &str, new: impl Fn(u64) -> Option<u64>) {
        for one in self.all.values_mut().filter(|one| *one.share == *share) {
            one.sequence = new(one.sequence).unwrap_or(one.sequence);
        }
    }

    /// Drops the moves of a share that has ended.
    pub fn forget(&mut self, share: &str) {
        self.all.retain(|_, one| *one.share != *share);
    }
}
