//! An ordered copy must not pass the waiting QoS 0 copies of its topic. Those become *urgent*, and move to the front of their queue.
//! So the QoS 1 and 2 copies never wait for the QoS 0 of other topics.

use std::collections::VecDeque;
use std::hash::BuildHasher as _;

use foldhash::quality::FixedState;
use hashbrown::HashSet;

use crate::session::message::Delivery;

#[derive(Debug, Default)]
pub(super) struct Urgent {
    /// The urgent copies are among this many at the front.
    len: usize,
    /// Has the hashes of the topics of all other copies, so that few ordered copies must search. The first of them builds it.
    topics: Option<HashSet<u64, FixedState>>,
}

impl Urgent {
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn handle_ordered(&mut self, ordered: &Delivery, qos0: &mut VecDeque<Delivery>) {
        let others = qos0.iter().skip(self.len).map(hash);
        if self
            .topics
            .get_or_insert_with(|| others.collect())
            .remove(&hash(ordered))
        {
            let (same, others): (Vec<_>, Vec<_>) = qos0
                .drain(self.len..)
                .partition(|copy| copy.message.topic == ordered.message.topic);
            self.len += same.len();
            qos0.extend(same.into_iter().chain(others));
        }
    }

    pub(super) fn handle_push(&mut self, copy: &Delivery) {
        if let Some(topics) = &mut self.topics {
            topics.insert(hash(copy));
        }
    }

    /// `popped` copies have left at the front, perhaps others too, and `left` remain.
    pub(super) fn handle_removal(&mut self, popped: usize, left: usize) {
        self.len = self.len.saturating_sub(popped).min(left);
        self.topics.take_if(|topics| topics.len() >= 2 * left);
    }
}

fn hash(copy: &Delivery) -> u64 {
    FixedState::default().hash_one(copy.message.topic.as_str())
}
