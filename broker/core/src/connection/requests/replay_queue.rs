//! A connection's queue of retained-message replays, in request order. One packet can request thousands of replays, so the queue
//! must not be scanned for each of them.

use std::collections::BTreeMap;

use flotte_mqtt::topic::TopicFilter;
use foldhash::fast::RandomState;
use hashbrown::HashMap;

use crate::router::Replay;

/// A queue shorter than this is not searched for cancelled replays.
const SWEEP_MIN: usize = 64;

/// Replays that have not started, one per filter. Bounded by twice the number of the session's subscriptions.
#[derive(Default)]
pub(super) struct Replays {
    waiting: BTreeMap<u64, Replay>,
    numbers: HashMap<TopicFilter, u64, RandomState>,
    number: u64,
    /// The queue length at which cancelled replays are removed.
    sweep_at: usize,
}

impl Replays {
    /// Adds a replay. It replaces a waiting replay of the same filter.
    pub(in crate::connection) fn push(&mut self, replay: Replay) {
        if let Some(number) = self.numbers.get(&replay.filter) {
            self.waiting.insert(*number, replay);
            return;
        }
        if self.waiting.len() >= self.sweep_at.max(SWEEP_MIN) {
            self.waiting.retain(|_, replay| replay.is_current());
            let waiting = &self.waiting;
            self.numbers
                .retain(|_, number| waiting.contains_key(number));
            self.sweep_at = 2 * self.waiting.len();
        }
        self.numbers.insert(replay.filter.clone(), self.number);
        self.waiting.insert(self.number, replay);
        self.number += 1;
    }

    pub(super) fn pop(&mut self) -> Option<Replay> {
        let (_, replay) = self.waiting.pop_first()?;
        self.numbers.remove(&replay.filter);
        Some(replay)
    }
}
