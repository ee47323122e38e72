//! Checks the sessions of a group against their sums and counts. For tests.

use super::{Sessions, Sums};

impl Sessions {
    /// Panics if an invariant is broken.
    pub(in crate::group) fn check_invariants(&self) {
        self.all.check_invariants();
        let sessions = self.all.iter();
        let mut sums = Sums::default();
        for session in sessions.clone() {
            session.queue.check_invariants();
            sums.add(Sums::of(session));
        }
        assert_eq!(sums, self.sums);
        self.check_backlog();
        let queued = sessions
            .clone()
            .map(|session| u64::from(session.queue.len()));
        let shared = self.shares.check_invariants();
        let going_back = u64::from(self.unsent_jobs.len());
        assert_eq!(
            queued.sum::<u64>() + shared + going_back,
            self.counts.queued()
        );
        let subscriptions = sessions.map(|session| session.subscriptions.len());
        assert_eq!(subscriptions.sum::<usize>(), self.subscriptions);
    }
}
