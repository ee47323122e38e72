//! The QoS 2 messages of shared subscriptions on their way into a durable session. Once there, no other member can get them. So a
//! client must have no more of them than fit into its window. Pure: the caller reads the session and reports the outcomes.
//!
//! ```text
//!   offered --> accepted --> moved --> seen in the session --> completed: its place at the shared queue is free
//!      +--> deferred, if the client has no room
//! ```

use std::collections::VecDeque;

use flotte_cluster::wire::Fate;

/// All lists are bounded by the windows of the session's memberships. `J` names a job.
#[derive(Debug)]
pub struct ShareJobs<J> {
    /// Offers that wait for room in the client's window, each with the time at which it came.
    offers: VecDeque<(J, u64)>,
    /// How many accepted jobs are not known to be in the session yet.
    accepted: usize,
    /// Jobs that have moved. The replica that this node reads may not show them yet.
    unseen: VecDeque<J>,
    /// Jobs that the session shows, and that the client may not have completed.
    seen: VecDeque<J>,
}

impl<J> Default for ShareJobs<J> {
    fn default() -> Self {
        Self {
            offers: VecDeque::new(),
            accepted: 0,
            unseen: VecDeque::new(),
            seen: VecDeque::new(),
        }
    }
}

impl<J> ShareJobs<J> {
    pub fn handle_offer(&mut self, job: J, now_ms: u64) {
        self.offers.push_back((job, now_ms));
    }

    /// Returns whether this is the only unseen job. The caller then catches up with the session until `handle_seen` ends that.
    pub fn handle_moved(&mut self, job: J) -> bool {
        self.unseen.push_back(job);
        self.unseen.len() == 1
    }

    pub fn unseen(&self) -> usize {
        self.unseen.len()
    }

    /// The session shows the first `count` unseen jobs. Returns how many are left.
    pub fn handle_seen(&mut self, count: usize) -> usize {
        self.seen.extend(self.unseen.drain(..count));
        self.accepted = self.accepted.saturating_sub(count);
        self.unseen.len()
    }

    /// A membership has begun or ended, so some accepted jobs may never be reported.
    pub fn handle_membership_changed(&mut self) {
        self.accepted = 0;
    }

    pub fn needs_review(&self) -> bool {
        !self.offers.is_empty() || !self.seen.is_empty()
    }

    /// The session holds `left` copies that the client has not completed, and the client has room for `free` more.
    pub fn review(&mut self, left: usize, free: usize, mut settle: impl FnMut(J, Fate)) {
        let completed = self.seen.len().saturating_sub(left);
        self.seen
            .drain(..completed)
            .for_each(|job| settle(job, Fate::Handed));
        let fitting = free.saturating_sub(self.accepted).min(self.offers.len());
        self.accepted += fitting;
        self.offers
            .drain(..fitting)
            .for_each(|(job, _)| settle(job, Fate::Accepted));
    }

    /// Keeps the offers for which `keep` says so. It gets each with the time at which it came.
    pub fn retain_offers(&mut self, mut keep: impl FnMut(&J, u64) -> bool) {
        self.offers.retain(|(job, came_ms)| keep(job, *came_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn review(jobs: &mut ShareJobs<u8>, left: usize, free: usize) -> Vec<(u8, Fate)> {
        let mut settled = Vec::new();
        jobs.review(left, free, |job, fate| settled.push((job, fate)));
        settled
    }

    #[test]
    fn a_moved_job_keeps_its_place_until_the_session_has_shown_and_completed_it() {
        let mut jobs = ShareJobs::default();
        assert!(jobs.handle_moved(1) && !jobs.handle_moved(2));
        assert_eq!(review(&mut jobs, 0, 9), [], "the session lags");
        assert_eq!(jobs.handle_seen(2), 0);
        assert_eq!(review(&mut jobs, 2, 9), []);
        assert_eq!(review(&mut jobs, 1, 9), [(1, Fate::Handed)]);
    }

    #[test]
    fn an_accepted_job_takes_room_before_it_arrives() {
        let mut jobs = ShareJobs::default();
        jobs.handle_offer(1, 0);
        jobs.handle_offer(2, 0);
        assert_eq!(review(&mut jobs, 0, 1), [(1, Fate::Accepted)]);
        assert_eq!(review(&mut jobs, 0, 1), []);
        jobs.handle_moved(1);
        jobs.handle_seen(1);
        assert_eq!(review(&mut jobs, 1, 0), []);
        assert_eq!(
            review(&mut jobs, 0, 1),
            [(1, Fate::Handed), (2, Fate::Accepted)]
        );
    }
}
