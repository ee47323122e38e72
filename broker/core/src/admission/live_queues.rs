//! Cuts the longest queues of connected clients when memory runs short, before any client is refused. QoS 0 goes first. Other
//! messages were acknowledged, so a live session loses them before the durable queues do only if it holds more than those.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster::clients::budget::Memory;
use flotte_mqtt::session::SHORT_QUEUE_BYTES;

use crate::notices::Cause;
use crate::session::{Session, now_ms};
use crate::state::Shared;

/// When queues are cut, in sixteenths of the high-water mark: before the durable queues, which stop at 14, or after them.
const FIRST: u64 = 13;
const LAST: u64 = 15;
/// The time that the allocator gets to return the memory of a cut.
const SETTLE: Duration = Duration::from_secs(2);
/// A search of all sessions takes at most one part in this many of the time.
const SEARCH_SHARE: u32 = 50;

/// The limits of the QoS 0 copies of all sessions, and of all copies of live sessions.
#[derive(Debug, Default)]
pub(super) struct Caps {
    both: [Cap; 2],
    /// No search begins before this time.
    next_search: Option<Instant>,
}

impl Caps {
    /// Checks the queues if that is due, and cuts those that are too long.
    pub(super) async fn enforce(&mut self, shared: &Arc<Shared>, memory: Option<Memory>) {
        let (began, shortage) = (
            Instant::now(),
            Arc::clone(&shared.limits.read().outbound.shortage),
        );
        let Some(memory) = memory else {
            *self = Self::default();
            return shortage.set_limits(None, None);
        };
        let are_due = self.both.each_ref().map(|cap| cap.is_due(memory, began));
        if are_due == [false; 2] || self.next_search.is_some_and(|next| began < next) {
            return;
        }
        let searching = Arc::clone(shared);
        let long = tokio::task::spawn_blocking(move || long_queues(&searching));
        let long = long.await.unwrap_or_default();
        self.next_search = Some(began + began.elapsed() * SEARCH_SHARE);
        let rivals = [0, shared.cluster().queues().backlog_budget().memory_bytes];
        for kind in (0..2).filter(|kind| are_due[*kind]) {
            let sizes = long.iter().map(|(bytes, _)| bytes[kind]);
            let sizes: Vec<usize> = sizes.filter(|bytes| *bytes > SHORT_QUEUE_BYTES).collect();
            self.both[kind].handle_sizes(&sizes, rivals[kind], memory, began);
        }
        let caps = self.both.each_ref().map(|cap| cap.bytes);
        shortage.set_limits(caps[0], caps[1]);
        for (bytes, session) in &long {
            if (0..2).any(|kind| caps[kind].is_some_and(|cap| bytes[kind] > cap / 8 * 7)) {
                session.output().lock().shrink(now_ms());
                let held = || format!("{} KiB", bytes[0].max(bytes[1]) >> 10);
                shared
                    .notices
                    .log(Cause::LongQueue, session.client.as_str(), held);
            }
        }
    }
}

/// The size to which queues are cut. Pure: `now` is an argument.
#[derive(Debug, Default)]
struct Cap {
    bytes: Option<usize>,
    /// The time of the last change, and the memory in use then.
    changed: Option<(Instant, u64)>,
}

impl Cap {
    fn is_due(&self, memory: Memory, now: Instant) -> bool {
        let is_short = memory.used >= line(memory, FIRST);
        let has_updates = self.changed.is_none_or(|(at, used)| {
            now >= at + SETTLE || is_short && memory.used > used + memory.high_water / 64
        });
        has_updates && (is_short || self.bytes.is_some())
    }

    /// `sizes` are those of the queues above `SHORT_QUEUE_BYTES`. If they hold less than `rival_bytes`, the rival loses messages first.
    fn handle_sizes(&mut self, sizes: &[usize], rival_bytes: u64, memory: Memory, now: Instant) {
        // Queues that are this small together are not the cause of a shortage.
        let least = usize::try_from(memory.high_water / 16).unwrap_or(usize::MAX);
        let total = sizes
            .iter()
            .fold(0, |sum: usize, one| sum.saturating_add(*one));
        // A queue may be above the cap, because its copies are in flight.
        let largest = sizes.iter().copied().max().unwrap_or(0);
        let largest = largest.min(self.bytes.unwrap_or(usize::MAX));
        let turn = if total as u64 >= rival_bytes {
            FIRST
        } else {
            LAST
        };
        if memory.used >= line(memory, turn) && total > least {
            let cap = (largest / 4 * 3).max(least / sizes.len());
            self.bytes = Some(cap.min(largest).max(SHORT_QUEUE_BYTES));
        } else if memory.used < line(memory, turn - 1) || total < least / 2 {
            // Lift the cap in steps while a queue is near it.
            let is_near = |cap: &usize| largest > cap / 2;
            self.bytes = self.bytes.filter(is_near).map(|cap| cap + cap / 4);
        }
        self.changed = self.bytes.map(|_| (now, memory.used));
    }
}

fn line(memory: Memory, sixteenths: u64) -> u64 {
    memory.high_water.min(memory.obtainable / 10 * 9) / 16 * sixteenths
}

fn long_queues(shared: &Shared) -> Vec<([usize; 2], Arc<Session>)> {
    let mut long = Vec::new();
    shared.registry.visit("", &mut |session| {
        let bytes = session.output().lock().shortage_bytes();
        if bytes.iter().any(|bytes| *bytes > SHORT_QUEUE_BYTES) {
            long.push((bytes, Arc::clone(session)));
        }
        ControlFlow::Continue(())
    });
    long
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose high-water mark is 160 MiB, and whose durable queues hold 11 MiB. Returns the cap in MiB.
    fn check(cap: &mut Cap, at: Instant, used: u64, sizes: &[usize]) -> Option<usize> {
        let memory = Memory {
            used: used << 20,
            high_water: 160 << 20,
            obtainable: 1 << 30,
        };
        if cap.is_due(memory, at) {
            let sizes: Vec<usize> = sizes.iter().map(|mib| mib << 20).collect();
            cap.handle_sizes(&sizes, 11 << 20, memory, at);
        }
        cap.bytes.map(|bytes| bytes >> 20)
    }

    #[test]
    fn the_longest_queues_are_cut_in_steps_while_memory_is_short() {
        let (mut cap, began) = (Cap::default(), Instant::now());
        let mut at =
            |s, used, sizes: &[usize]| check(&mut cap, began + Duration::from_secs(s), used, sizes);
        assert_eq!(at(0, 129, &[64, 32]), None);
        assert_eq!(at(1, 130, &[64, 32]), Some(48));
        assert_eq!(
            at(2, 130, &[48, 32]),
            Some(48),
            "the memory is not back yet"
        );
        assert_eq!(at(2, 140, &[48, 48]), Some(36));
        assert_eq!(at(4, 125, &[36, 36]), Some(36));
        assert_eq!(at(6, 100, &[36]), Some(45));
        assert_eq!(at(8, 100, &[]), None);
    }

    #[test]
    fn short_queues_do_not_pay_for_other_users_of_the_memory() {
        let (mut cap, now) = (Cap::default(), Instant::now());
        assert_eq!(check(&mut cap, now, 150, &[6, 4]), None);
        assert_eq!(check(&mut cap, now, 150, &[11]), Some(10));
    }

    #[test]
    fn a_larger_rival_loses_first() {
        let (mut cap, now) = (Cap::default(), Instant::now());
        let mut with = |used: u64| {
            let memory = Memory {
                used: used << 20,
                high_water: 160 << 20,
                obtainable: 1 << 30,
            };
            cap.handle_sizes(&[40 << 20], 80 << 20, memory, now);
            cap.bytes.map(|bytes| bytes >> 20)
        };
        assert_eq!((with(149), with(150)), (None, Some(30)));
        assert_eq!(
            with(150),
            Some(22),
            "a queue that cannot shrink protects no other"
        );
    }
}
