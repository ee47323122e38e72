//! The terms of the entries that a replica knows as committed. Pure.
//!
//! Raft never replaces a committed entry, unless a voter has forgotten it. Then a group has two histories: it has *forked*. The
//! library would overwrite one with the other, so each request is compared with the local history first.

use super::types::LogId;

/// How many terms are remembered.
const TERMS_MAX: usize = 64;

#[derive(Clone, Debug, Default)]
pub struct History {
    /// The first known entry of each term, the oldest first. The terms of earlier entries are unknown.
    starts: Vec<LogId>,
    last: Option<LogId>,
}

impl History {
    /// The history in the header of a snapshot.
    pub fn of_snapshot(starts: impl Iterator<Item = LogId>, last: Option<LogId>) -> Self {
        let mut history = Self::default();
        starts.chain(last).for_each(|id| history.handle_commit(id));
        history
    }

    pub fn last(&self) -> Option<LogId> {
        self.last
    }

    /// For the header of a snapshot that ends at `index`.
    pub fn starts_upto(&self, index: u64) -> impl Iterator<Item = &LogId> {
        self.starts.iter().filter(move |start| start.index <= index)
    }

    /// Adds the next committed entry. A known one changes nothing.
    pub fn handle_commit(&mut self, id: LogId) {
        if self.last.is_some_and(|last| id.index <= last.index) {
            return;
        }
        if self
            .last
            .replace(id)
            .is_none_or(|last| last.leader_id != id.leader_id)
        {
            if self.starts.len() == TERMS_MAX {
                self.starts.remove(0);
            }
            self.starts.push(id);
        }
    }

    pub fn handle_snapshot(&mut self, installed: &Self) {
        if installed.last > self.last {
            self.clone_from(installed);
        }
    }

    /// Tells whether a log with this entry cannot hold this history. Terms never fall along a log.
    pub fn excludes(&self, id: LogId) -> bool {
        let Some((first, last)) = self.starts.first().zip(self.last) else {
            return false;
        };
        if id.index > last.index {
            return id.leader_id < last.leader_id;
        }
        match self.starts.iter().rfind(|start| start.index <= id.index) {
            Some(start) => start.leader_id != id.leader_id,
            None => id.leader_id > first.leader_id,
        }
    }

    /// Tells whether neither history is the beginning of the other.
    pub fn contradicts(&self, other: &Self) -> bool {
        let excludes = |one: &Self, other: &Self| {
            other
                .starts
                .iter()
                .chain(&other.last)
                .any(|id| one.excludes(*id))
        };
        excludes(self, other) || excludes(other, self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::log_id;

    /// The history of a log with these terms, known from the index `from` on.
    fn known(terms: &[u64], from: usize) -> History {
        let ids = terms
            .iter()
            .zip(0..)
            .map(|(term, index)| log_id(*term, index));
        History::of_snapshot(ids.skip(from), None)
    }

    #[test]
    fn no_two_parts_of_one_log_contradict_each_other() {
        let terms = [0, 1, 1, 3, 4, 4, 4, 7];
        let ranges = (0..=terms.len()).flat_map(|end| (0..=end).map(move |from| (from, end)));
        let parts = Vec::from_iter(ranges.map(|(from, end)| known(&terms[..end], from)));
        for one in &parts {
            assert!(parts.iter().all(|other| !one.contradicts(other)), "{one:?}");
        }
    }

    #[test]
    fn another_term_at_a_committed_index_is_a_fork() {
        let ours = known(&[1, 1, 1, 3, 3], 2);
        for (theirs, from) in [
            (&[1, 2][..], 1),
            (&[1, 1, 1, 2], 3),
            (&[1; 9], 8),
            (&[1, 1, 1, 3, 4, 5, 5], 4),
        ] {
            assert!(ours.contradicts(&known(theirs, from)), "{theirs:?}");
        }
    }

    #[test]
    fn the_oldest_terms_are_forgotten() {
        let history = known(&Vec::from_iter(0..100), 0);
        assert_eq!(history.starts_upto(u64::MAX).count(), TERMS_MAX);
        assert!(!history.excludes(log_id(9, 10)) && history.excludes(log_id(89, 90)));
    }
}
