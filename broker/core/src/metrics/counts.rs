//! Sharded counters for hot paths. Each thread writes to its own cache lines, and a reader sums the shards.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use flotte_mqtt::QoS;
use flotte_mqtt::packet::PacketType;
use flotte_mqtt::session::DropReason;

/// The first threads that count have a shard each. A single writer needs no atomic addition, which would cost 3 % of a message.
const OWNED: usize = 64;
/// All later threads share this many.
const SHARED: usize = 8;
const SHARDS: usize = OWNED + SHARED;
const REASONS: usize = DropReason::ALL.len();
const TYPES: usize = 16;

/// One counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Count(usize);

impl Count {
    pub const ACCEPTED: Count = Count(0);
    pub const DELIVERED: Count = Count(1);
    pub const EXPIRED: Count = Count(2);
    /// Messages that matched no subscription.
    pub const UNMATCHED: Count = Count(3);
    /// QoS 0 messages that a full link dropped.
    pub const LINK_DROPPED: Count = Count(4);
    pub const BYTES_IN: Count = Count(5);
    pub const BYTES_OUT: Count = Count(6);
    /// Payload bytes of PUBLISHes from clients.
    pub const PAYLOAD_IN: Count = Count(7);
    /// Payload bytes of PUBLISHes to clients.
    pub const PAYLOAD_OUT: Count = Count(8);
    /// Publishes after which reading paused because the client exceeded its rate limit.
    pub const HELD_BY_RATE: Count = Count(9);
    /// Publishes after which reading paused because memory was short.
    pub const HELD_BY_MEMORY: Count = Count(10);
    /// Sockets that were accepted and given to a worker.
    pub const SOCKETS: Count = Count(11);
    /// Sessions that ended while their clients were not connected.
    pub const SESSIONS_EXPIRED: Count = Count(12);
    /// Publishes that were acknowledged before a majority had them.
    pub const ACKED_EARLY: Count = Count(13);
    /// Copies that full queues have dropped in session groups, while this node led them.
    pub const OVERFLOWED: Count = Count(14);
    const RECEIVED: usize = 15;
    const SENT: usize = Self::RECEIVED + 3;
    const DROPPED: usize = Self::SENT + 3;
    const PACKETS_IN: usize = Self::DROPPED + REASONS;
    const PACKETS_OUT: usize = Self::PACKETS_IN + TYPES;
    const ALL: usize = Self::PACKETS_OUT + TYPES;

    /// PUBLISHes from clients.
    pub const fn received(qos: QoS) -> Count {
        Count(Self::RECEIVED + qos as usize)
    }

    /// PUBLISHes to clients, including retransmissions.
    pub const fn sent(qos: QoS) -> Count {
        Count(Self::SENT + qos as usize)
    }

    pub const fn dropped(reason: DropReason) -> Count {
        Count(Self::DROPPED + reason as usize)
    }

    /// Packets from clients, except PUBLISH, which is counted by QoS.
    pub const fn packets_in(kind: PacketType) -> Count {
        Count(Self::PACKETS_IN + kind as usize)
    }

    /// Packets to clients, except PUBLISH.
    pub const fn packets_out(kind: PacketType) -> Count {
        Count(Self::PACKETS_OUT + kind as usize)
    }

    pub fn add(self, more: u64) {
        let shard = SHARD.with(|shard| *shard);
        let counter = &COUNTS[shard].0[self.0];
        if shard < OWNED {
            let sum = counter.load(Ordering::Relaxed).wrapping_add(more);
            counter.store(sum, Ordering::Relaxed);
        } else {
            counter.fetch_add(more, Ordering::Relaxed);
        }
    }

    /// The sum over all threads.
    pub fn total(self) -> u64 {
        let shards = COUNTS.iter().take(NEXT.load(Ordering::Relaxed));
        shards
            .map(|shard| shard.0[self.0].load(Ordering::Relaxed))
            .sum()
    }
}

/// The counters of some threads, on cache lines of their own.
#[repr(align(128))]
struct Shard([AtomicU64; Count::ALL]);

static COUNTS: [Shard; SHARDS] =
    [const { Shard([const { AtomicU64::new(0) }; Count::ALL]) }; SHARDS];
static NEXT: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static SHARD: usize = match NEXT.fetch_add(1, Ordering::Relaxed) {
        owned @ ..OWNED => owned,
        later => OWNED + later % SHARED,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_add_up() {
        // No other test counts packets of this type.
        let count = Count::packets_in(PacketType::Auth);
        std::thread::scope(|scope| {
            for _ in 0..100 {
                scope.spawn(|| (0..10_000).for_each(|_| count.add(3)));
            }
        });
        assert_eq!(count.total(), 3_000_000);
    }

    #[test]
    fn counters_have_distinct_indices() {
        let mut all: Vec<usize> = (0..=Count::OVERFLOWED.0).collect();
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce] {
            all.extend([Count::received(qos).0, Count::sent(qos).0]);
        }
        all.extend(DropReason::ALL.map(|reason| Count::dropped(reason).0));
        for kind in PacketType::ALL {
            all.extend([Count::packets_in(*kind).0, Count::packets_out(*kind).0]);
        }
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), count);
        assert!(all.iter().all(|one| *one < Count::ALL));
    }
}
