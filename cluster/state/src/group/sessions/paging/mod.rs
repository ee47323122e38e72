//! Moves the copies of long queues between memory and chunks. Commands only note the queues that they change. A [`Round`] then
//! serves those, as the last part of applying the entry.

mod burst;
mod lending;
mod packing;
mod round;
mod sum;

use std::collections::BTreeSet;
use std::sync::Arc;

use burst::Burst;
use bytes::Bytes;
use flotte_cluster_chunks::ChunkStore;
use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{DropExpired, Overflow, SpillRule};
use lending::Loans;
pub use round::Round;
pub use sum::ChunkSum;

use super::counts::is_nearly_full;
use super::queue::{Demand, Room, Size};
use super::{Session, Sessions};

/// The head of a connected client holds its whole window, as far as the disk limit has room. It may always hold this many bytes.
const WINDOW_BYTES_MIN: u64 = 8 << 20;
/// A sink's lane, or a shared queue with a connected member, loads no more once its head has this many unsent bytes.
pub(super) const AHEAD_BYTES_MAX: u64 = 2 << 20;
/// The head of a session may always take this much memory.
const HEAD_MEMORY_MIN: u64 = 512 << 10;
/// If the disk limit leaves less than this, expired copies are also removed from the chunks of connected clients.
const FREE_MIB_MIN: u32 = 64;
/// The most unfinished queues that one command names.
const NAMED_MAX: usize = 16;

#[derive(Debug, Default)]
pub(in crate::group) struct Paging {
    pub store: ChunkStore,
    /// The rule of the latest entry.
    pub(super) rule: SpillRule,
    /// The slots of the long queues that the current entry has changed.
    noted: Vec<u32>,
    /// The queues for which a round has left work undone. The set only makes the leader's next `DropExpired` name them sooner, so
    /// it may differ between replicas.
    unfinished: BTreeSet<QueueName>,
    /// The resident bytes that the last eviction could not free, without the parts of readers, or 0 if it has freed enough.
    /// Only this node's own proposals depend on it, so it may differ between replicas.
    pub(super) pinned_bytes: u64,
    /// The bytes of broadcasts that the last eviction could have evicted, but left in memory. It may differ between replicas too.
    pub(super) deferred_bytes: u64,
    burst: Burst,
    loans: Loans,
}

/// Names a queue. Queues are ordered by name, because the slots of sessions differ between replicas.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum QueueName {
    Session(Arc<[u8]>, u32),
    Share(Arc<str>),
}

impl Paging {
    /// Call it after a change of a session's queue, or of its reader.
    #[inline]
    pub(super) fn note(&mut self, slot: u32, session: &Session) {
        if session.queue.is_long(self.rule) && self.noted.last() != Some(&slot) {
            self.noted.push(slot);
        }
    }

    /// Call it when a session ends. A new session may reuse the slot at some replicas only, so nothing that is noted for the slot
    /// may stay.
    pub(super) fn forget(&mut self, slot: u32) {
        self.noted.retain(|noted| *noted != slot);
        self.loans.slots.remove(&slot);
    }

    /// Call it for each `DropExpired`, so that queues which have ended do not stay in the list.
    pub fn handle_sweep(&mut self) {
        self.unfinished.clear();
    }
}

impl Sessions {
    /// The command that continues the paging which the last rounds have left undone. `None` if there is no such work.
    pub fn unfinished(&self) -> Option<DropExpired> {
        (!self.paging.unfinished.is_empty() || self.has_sparse_packs()).then_some(())?;
        let mut command = DropExpired::default();
        for name in self.paging.unfinished.iter().take(NAMED_MAX) {
            match name {
                QueueName::Session(client, _) => {
                    command.clients.push(Bytes::copy_from_slice(client))
                }
                QueueName::Share(text) => {
                    command.shares.push(Bytes::copy_from_slice(text.as_bytes()))
                }
            }
        }
        Some(command)
    }

    /// Call it at the start of each entry.
    pub(in crate::group) fn set_spill_rule(&mut self, mut rule: SpillRule) {
        rule.packs
            .take_if(|_| self.level < FeatureLevel::PACKS || rule.chunk_copies == 0);
        (self.paging.rule, self.shares.spill_rule) = (rule, rule);
        (self.paging.burst, self.paging.loans) = Default::default();
    }
}

impl Session {
    /// Tells whether a round would change the queue.
    pub(super) fn needs_round(&self, rule: SpillRule, room: Room, now_ms: u64) -> bool {
        let demand = || self.queue.within(self.demand(rule), room);
        self.queue.has_step(demand, rule, now_ms)
    }

    fn demand(&self, rule: SpillRule) -> Demand {
        let (first, reserve) = (self.queue.first(), Demand::reserve(rule));
        let mut protected_end = self.protected_end().max(first);
        let open = protected_end - first;
        let (from, size) = if self.is_connected {
            (
                first,
                Size {
                    copies: open + reserve.copies,
                    bytes: WINDOW_BYTES_MIN + (u64::from(rule.free_mib) << 20),
                },
            )
        } else if self.has_reader() {
            (
                protected_end,
                Size {
                    copies: open / 2 + reserve.copies,
                    bytes: AHEAD_BYTES_MAX,
                },
            )
        } else {
            (protected_end, reserve)
        };
        // Older versions list and resend only the dead letters in the head.
        if LaneId::is_dead(&self.client) && rule.packs.is_none() {
            protected_end = u64::MAX;
        }
        // Removing expired copies renumbers the later ones, and a connection remembers sequence numbers. So for a connected
        // client, that happens only if its queue or the disk needs room.
        let may_expire = !self.is_connected
            || is_nearly_full(&self.queue, &self.limits)
            || rule.free_mib < FREE_MIB_MIN;
        Demand {
            from,
            size,
            protected_end,
            pins_protected: LaneId::fits(&self.client),
            has_reader: self.has_reader(),
            may_load: self.queue.head_resident_bytes()
                < HEAD_MEMORY_MIN.max(u64::from(rule.head_kib) << 10),
            may_expire,
            drops_old: self.limits.overflow() == Overflow::DropOld,
        }
    }
}
