//! Access to the QoS 2 jobs in the queue of a session. The rules are in `unsent_jobs`.

use flotte_proto::JobSource;

use super::Queue;

impl Queue {
    /// Returns the sequence numbers of the jobs in the head that are before `end`.
    pub fn jobs_before(&self, end: u64) -> Vec<u64> {
        let end = if self.unreceived == 0 { 0 } else { end };
        let copies = (self.first..end).zip(self.copies.iter());
        let jobs = copies.filter(|(_, copy)| copy.job().is_some());
        jobs.map(|(sequence, _)| sequence).collect()
    }

    /// Replaces the source of a copy in the head.
    pub fn set_source(&mut self, sequence: u64, source: Option<JobSource>) {
        if self.copy(sequence).is_some() {
            self.copies[(sequence - self.first) as usize].set_source(source);
        }
    }
}
