//! The packet ids of a durable session's `Secondary` copies. A copy from the queue of a shared subscription brings its id, from
//! the block of that subscription. So it has the same id on every connection. The other copies use the ids below the blocks.

use super::Outbound;
use super::queue::Waiting;
use super::window::{IdRange, Window};
use crate::packet::{PacketId, QoS};
use crate::session::message::Delivery;

/// The first id of the `Secondary` range.
const FIRST: u16 = 32_768;
/// The number of ids for copies that bring none.
const PLAIN_IDS: u64 = 4_095;
/// The blocks use the rest of the range: first the wide block, then the others.
const FIRST_IN_BLOCKS: u16 = FIRST + PLAIN_IDS as u16;
/// The ids of the wide block. It is for a queue with lanes, which divide their block.
const WIDE_IDS: u64 = 4_096;
/// The number of the other blocks, and the place of the wide block.
const BLOCKS: u64 = 24;
/// Four times the largest window of a member, so new messages do not get the ids that the previous connections left open.
const BLOCK_IDS: u64 = 1_024;

/// The packet ids of one shared subscription in a durable session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdBlock {
    place: u64,
    /// Keeps the ids of two subscriptions apart, most of the time, if they use the same block.
    shift: u64,
    /// The first id, counted from [`FIRST_IN_BLOCKS`].
    offset: u64,
    ids: u64,
}

impl IdBlock {
    /// How many ids a block has, unless it is wide. Messages whose numbers differ by a multiple of it have the same id.
    pub const IDS: u64 = BLOCK_IDS;

    /// Chooses the block of a new subscription with this hash: one that the fewest of the session's `others` use.
    pub fn choose(hash: u64, others: impl Iterator<Item = Self>) -> Self {
        let mut users = [0usize; BLOCKS as usize];
        for other in others.filter(|other| other.place < BLOCKS) {
            let covered = other.place..other.place + other.ids / BLOCK_IDS;
            covered.for_each(|place| users[place as usize] += 1);
        }
        let places = (0..BLOCKS).map(|step| (hash % BLOCKS + step) % BLOCKS);
        let place = places.min_by_key(|place| users[*place as usize]);
        Self::at(hash, place.unwrap_or_default())
    }

    /// Like `choose`, but takes the wide block if it is free.
    pub fn choose_wide(hash: u64, others: impl Iterator<Item = Self> + Clone) -> Self {
        if others.clone().any(|other| other.place == BLOCKS) {
            return Self::choose(hash, others);
        }
        Self::at(hash, BLOCKS)
    }

    /// Chooses further ids for a subscription whose queue has got lanes: the wide block, or else the longest run of free blocks up
    /// to that size. The result is not stored, and has no number of its own. It shares the wide block if nothing is free.
    pub fn choose_added(hash: u64, taken: &[Self]) -> Self {
        let wide = Self::at(hash, BLOCKS);
        let lengths = (1..=WIDE_IDS / BLOCK_IDS).rev();
        let runs = lengths.flat_map(|blocks| {
            (0..=BLOCKS - blocks).map(move |place| Self {
                ids: blocks * BLOCK_IDS,
                ..Self::at(hash, place)
            })
        });
        let is_free = |one: &Self| !taken.iter().any(|other| other.overlaps(*one));
        std::iter::once(wide)
            .chain(runs)
            .find(is_free)
            .unwrap_or(wide)
    }

    fn overlaps(self, other: Self) -> bool {
        self.offset < other.offset + other.ids && other.offset < self.offset + self.ids
    }

    /// The block that was stored as `number`, or `None` if that names no block.
    pub fn stored(hash: u64, number: u32) -> Option<Self> {
        let place = u64::from(number).checked_sub(1)?;
        (place <= BLOCKS).then(|| Self::at(hash, place))
    }

    /// The number to store with the subscription. It is never 0.
    pub fn number(self) -> u32 {
        self.place as u32 + 1
    }

    fn at(hash: u64, place: u64) -> Self {
        let shift = hash / BLOCKS % BLOCK_IDS;
        let (offset, ids) = match place {
            BLOCKS => (0, WIDE_IDS),
            _ => (WIDE_IDS + place * BLOCK_IDS, BLOCK_IDS),
        };
        Self {
            place,
            shift,
            offset,
            ids,
        }
    }

    /// The number of ids.
    pub fn ids(self) -> u32 {
        self.ids as u32
    }

    /// The ids of one of `count` lanes, counted from 1. Different lanes share no id. A queue without lanes has the whole block.
    #[must_use]
    pub fn of_lane(self, lane: u32, count: u32) -> Self {
        let count = u64::from(count).clamp(1, self.ids);
        let ids = self.ids / count;
        let offset = self.offset + u64::from(lane.saturating_sub(1)) % count * ids;
        Self {
            offset,
            ids,
            ..self
        }
    }

    /// The id of the member's message with this number.
    pub fn packet_id(self, number: u64) -> PacketId {
        let offset = self.offset + (number % self.ids + self.shift) % self.ids;
        PacketId::new(FIRST_IN_BLOCKS + offset as u16).expect("blocks start above 0")
    }
}

impl Outbound {
    /// Whether this copy can get an id that no copy in flight has [MQTT-2.2.1-4].
    pub(super) fn is_id_free(&self, waiting: &Waiting) -> bool {
        if self.stores(waiting.range) {
            return self.flight.has_id_for(waiting.sequence);
        }
        let window = self.flight.secondary();
        let Some(window) = window.filter(|_| self.has_blocks(waiting.range)) else {
            return true;
        };
        match brought_id(&waiting.delivery) {
            Some(id) => window.holder_of(id).is_none(),
            None => (window.len() as u64) < PLAIN_IDS,
        }
    }

    /// Returns the sequence of a copy that is sent for the first time, and the packet id that the client sees. Ids that are still
    /// in use are left out, so a copy that is never acknowledged stops no other.
    pub(super) fn assign_id(&mut self, waiting: &Waiting) -> (u64, PacketId) {
        if waiting.range == IdRange::Ordinary {
            let mut sequence = waiting.sequence;
            while self.flight.is_id_taken(sequence) {
                sequence += 1;
                self.queue.raise_sequences();
            }
            return (sequence, self.flight.packet_id(sequence));
        }
        if !self.has_blocks(waiting.range) {
            return self.flight.next_secondary(|_| false);
        }
        if let Some(id) = brought_id(&waiting.delivery) {
            return (self.flight.next_secondary(|_| false).0, id);
        }
        let (sequence, _) = self.flight.next_secondary(|window| {
            let has_wrapped = window
                .first_undone()
                .is_some_and(|first| window.end() - first >= PLAIN_IDS);
            has_wrapped && plain_holder_of(window, plain_id(window.end())).is_some()
        });
        (sequence, plain_id(sequence))
    }

    /// The window and sequence of the copy in flight that the client knows by this id.
    pub(super) fn locate(&mut self, id: PacketId) -> Option<(&mut Window, u64)> {
        if self.stored.is_none() || id.value() < FIRST {
            return self.flight.locate(id);
        }
        let window = self.flight.secondary()?;
        let sequence = match id.value() < FIRST_IN_BLOCKS {
            true => plain_holder_of(window, id)?,
            false => window.holder_of(id)?,
        };
        let in_window = window.packet_id(sequence);
        self.flight.locate(in_window)
    }

    fn has_blocks(&self, range: IdRange) -> bool {
        self.stored.is_some() && range == IdRange::Secondary
    }
}

/// Only QoS 1 brings an id. Such a copy is held until its id is free.
pub(super) fn brought_id(copy: &Delivery) -> Option<PacketId> {
    let share = copy.share.as_ref().filter(|_| copy.qos == QoS::AtLeastOnce);
    share?.packet_id()
}

/// The id of a copy that brings none.
fn plain_id(sequence: u64) -> PacketId {
    PacketId::new(FIRST + (sequence % PLAIN_IDS) as u16).expect("the range starts above 0")
}

/// The sequence of the copy in flight that has this id from below the blocks. Takes time linear in the window.
fn plain_holder_of(window: &Window, id: PacketId) -> Option<u64> {
    let mut slots = window.slots();
    let (sequence, _) =
        slots.find(|(sequence, slot)| plain_id(*sequence) == id && slot.brought_id().is_none())?;
    Some(*sequence)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use bytes::BytesMut;

    use super::*;
    use crate::Version;
    use crate::reason::ReasonCode;
    use crate::session::{AckOutcome, InflightGuard, OutboundConfig, Outcome, Peer, SharedCopy};
    use crate::topic::SubscriptionFilter;

    #[derive(Debug)]
    struct Job(SubscriptionFilter, PacketId);

    impl SharedCopy for Job {
        fn filter(&self) -> &SubscriptionFilter {
            &self.0
        }

        fn guard(&self) -> Option<InflightGuard> {
            None
        }

        fn packet_id(&self) -> Option<PacketId> {
            Some(self.1)
        }

        fn is_stored(&self) -> bool {
            true
        }
    }

    #[test]
    fn subscriptions_that_want_the_same_block_get_different_ids() {
        let mut blocks = Vec::new();
        for hash in (0..=BLOCKS).map(|one| one * BLOCKS + 5) {
            let block = IdBlock::choose_wide(hash, blocks.iter().copied());
            assert_eq!(IdBlock::stored(hash, block.number()), Some(block));
            blocks.push(block);
        }
        let blocks = blocks.into_iter();
        let ids = blocks.flat_map(|block| (0..block.ids).map(move |one| block.packet_id(one)));
        let ids: BTreeSet<u16> = ids.map(PacketId::value).collect();
        assert!(ids.into_iter().eq(FIRST_IN_BLOCKS..=65_534));
    }

    #[test]
    fn the_lanes_of_a_subscription_divide_its_block() {
        let ids_of = |block: IdBlock| (0..WIDE_IDS).map(move |one| block.packet_id(one));
        let none = std::iter::empty;
        for block in [
            IdBlock::choose(77, none()),
            IdBlock::choose_wide(77, none()),
        ] {
            let whole: BTreeSet<_> = ids_of(block).collect();
            assert_eq!(block.of_lane(5, 0), block);
            for count in [2, 7, 8, 64] {
                let lanes = (1..=count).map(|lane| block.of_lane(lane, count));
                let used: BTreeSet<_> = lanes.flat_map(ids_of).collect();
                assert_eq!(used.len() as u32, block.ids() / count * count);
                assert!(used.is_subset(&whole));
            }
        }
    }

    #[test]
    fn a_brought_id_has_one_holder_and_no_other_id_settles_it() {
        let mut outbound = Outbound::stored(Arc::new(OutboundConfig::default()), 0);
        let mut dst = BytesMut::new();
        let _ = outbound.connect(Peer::unlimited(Version::V5), 0, &mut dst);
        let id = IdBlock::choose(7, std::iter::empty()).packet_id(0);
        let job = Delivery {
            qos: QoS::AtLeastOnce,
            share: Some(Arc::new(Job("$share/g/t".try_into().unwrap(), id))),
            ..Delivery::of_nothing()
        };
        for outcome in [Outcome::Sent, Outcome::Queued] {
            assert_eq!(outbound.enqueue(job.clone(), 0, &mut dst).outcome, outcome);
        }
        let mut completes = |id| {
            let acked = outbound.handle_puback(id, ReasonCode::Success, 0, &mut dst);
            acked.unwrap().outcome == AckOutcome::Completed
        };
        assert!(!completes(PacketId::new(FIRST).unwrap()));
        assert_eq!([id; 3].map(completes), [true, true, false]);
    }

    #[test]
    fn a_full_session_drops_no_copy_from_the_queue_of_a_share() {
        let config = OutboundConfig {
            queue_max_bytes: 200,
            overflow: crate::session::Overflow::DropOld,
            ..OutboundConfig::default()
        };
        let (mut outbound, mut dst) = (Outbound::new(Arc::new(config)), BytesMut::new());
        let plain = Delivery::of_nothing();
        let job = Job("$share/g/t".try_into().unwrap(), PacketId::new(1).unwrap());
        let job = Delivery {
            share: Some(Arc::new(job)),
            ..plain.clone()
        };
        for copy in [job.clone(), job, plain] {
            let _ = outbound.enqueue(copy, 0, &mut dst);
        }
        assert_eq!(outbound.take_undelivered_shared(|_| true).len(), 2);
    }
}
