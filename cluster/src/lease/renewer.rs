//! A node's side of its lease: decides when the answer to a renewal takes effect. Pure: times are arguments.

use std::collections::VecDeque;

/// Maximum number of answered renewals that wait for their index to be applied.
const PENDING_MAX: usize = 64;

/// Turns answers to renewals into the deadline until which the node may serve.
///
/// The lease starts when the renewal was *sent*, and takes effect once the node has applied the answer's index. Before each
/// extension, `is_up` must confirm that this incarnation is still Up: the replica may have applied its Down in the meantime.
#[derive(Debug)]
pub struct Renewer {
    lease_ns: u64,
    /// Answered, not yet applied: (read index, deadline), oldest first.
    waiting: VecDeque<(u64, u64)>,
    applied: u64,
}

impl Renewer {
    /// `down_after_ns` is T; the lease is 0.75 T.
    pub fn new(down_after_ns: u64) -> Self {
        Renewer {
            lease_ns: down_after_ns / 4 * 3,
            waiting: VecDeque::new(),
            applied: 0,
        }
    }

    /// Handles the answer to the renewal sent at `sent_ns`. Returns the new deadline if the answer takes effect at once.
    pub fn handle_answer(
        &mut self,
        sent_ns: u64,
        read_index: u64,
        is_up: impl FnOnce() -> bool,
    ) -> Option<u64> {
        let deadline = sent_ns + self.lease_ns;
        if read_index <= self.applied {
            return is_up().then_some(deadline);
        }
        if self.waiting.len() >= PENDING_MAX {
            self.waiting.pop_front();
        }
        self.waiting.push_back((read_index, deadline));
        None
    }

    /// Records that this node has applied up to `index`. Returns the latest deadline that now takes effect.
    pub fn handle_applied(&mut self, index: u64, is_up: impl FnOnce() -> bool) -> Option<u64> {
        self.applied = self.applied.max(index);
        let applied = self.applied;
        let ready = self
            .waiting
            .iter()
            .filter(|(read, _)| *read <= applied)
            .map(|(_, deadline)| *deadline)
            .max();
        self.waiting.retain(|(read, _)| *read > applied);
        ready.filter(|_| is_up())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lease_counts_from_the_sending() {
        let mut renewer = Renewer::new(2_000);
        renewer.handle_applied(10, || true);
        assert_eq!(renewer.handle_answer(100, 10, || true), Some(1_600));
    }

    #[test]
    fn an_answer_counts_once_its_index_is_applied() {
        let mut renewer = Renewer::new(2_000);
        assert_eq!(renewer.handle_answer(100, 10, || true), None);
        assert_eq!(renewer.handle_answer(200, 12, || true), None);
        assert_eq!(renewer.handle_applied(9, || true), None);
        assert_eq!(renewer.handle_applied(11, || true), Some(1_600));
        assert_eq!(renewer.handle_applied(12, || true), Some(1_700));
        assert_eq!(renewer.handle_applied(13, || true), None);
    }

    #[test]
    fn nothing_counts_for_a_start_that_is_down_here() {
        let mut renewer = Renewer::new(2_000);
        assert_eq!(renewer.handle_answer(100, 10, || true), None);
        assert_eq!(renewer.handle_applied(11, || false), None);
        assert_eq!(renewer.handle_answer(200, 11, || false), None);
    }
}
