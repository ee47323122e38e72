//! The messages of QoS 1 and 2 that a flow has still to send, in the order in which they came.

use std::collections::{BTreeSet, VecDeque};

use flotte_mqtt::packet::Publish;
use flotte_mqtt::{PacketId, QoS};
use hashbrown::HashSet;

/// A message that the target has not taken yet.
#[derive(Debug, Clone)]
pub struct Pending {
    pub id: PacketId,
    /// The message as the target gets it.
    pub message: Publish,
    /// The QoS that the source used.
    pub qos: QoS,
    /// Its place among the messages that came from the source.
    pub place: u64,
    /// What it costs in memory.
    pub bytes: usize,
    /// How often the target has refused it.
    pub refusals: u32,
}

/// The window of the source bounds it.
#[derive(Debug, Default)]
pub struct Waiting {
    all: VecDeque<Pending>,
    ids: HashSet<PacketId, foldhash::fast::RandomState>,
    bytes: usize,
}

impl Waiting {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn contains(&self, id: PacketId) -> bool {
        self.ids.contains(&id)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Pending> {
        self.all.iter()
    }

    /// The position of the message that was refused least, apart from the oldest. One that overtakes none of its topic comes first.
    pub fn witness(&self) -> Option<usize> {
        let mut topics = BTreeSet::from([&self.all.front()?.message.topic]);
        let others = self.all.iter().enumerate().skip(1);
        let ranks = others.map(|(at, one)| (one.refusals, !topics.insert(&one.message.topic), at));
        ranks.min().map(|(.., at)| at)
    }

    /// A refused message gets its former place back.
    pub fn insert(&mut self, one: Pending) {
        self.ids.insert(one.id);
        self.bytes += one.bytes;
        let at = self.all.partition_point(|other| other.place < one.place);
        self.all.insert(at, one);
    }

    pub fn remove(&mut self, at: usize) -> Option<Pending> {
        let one = self.all.remove(at)?;
        self.ids.remove(&one.id);
        self.bytes -= one.bytes;
        Some(one)
    }
}
