//! The QoS 2 jobs that go back from the sessions of this group to their shared queues.
//!
//! A job moves into the session of a member before it is sent. If the session cannot send it, and no connection may have sent it,
//! it waits here. The leader enqueues it under a key, and commits the outcome. So the job is in one place, as during its move.

use bytes::Bytes;
use flotte_cluster_base::id::GroupId;
use flotte_proto::{Enqueue, Fate, MovedCopy, OutboxKey, Publication, SettledRun};

use super::entry::{QueueEntry, Rare};
use super::{Counts, Session, Sessions};

/// This bit in a key's group id marks the keys of jobs that go back.
pub const GOES_BACK: u32 = 1 << 29;

/// Tells whether a copy is a job that knows its queue, and that the client has not received.
fn is_job(copy: &QueueEntry) -> bool {
    copy.source().is_some() && copy.message.is_some()
}

/// The key of a job that goes back, unless its outcome is recorded.
fn key_of(job: &QueueEntry) -> Option<u64> {
    job.source().map(|source| source.key)
}

impl Session {
    /// Settles a run of copies, and returns the jobs among them that must go back.
    pub(super) fn settle(&mut self, run: &SettledRun, counts: &mut Counts) -> Vec<QueueEntry> {
        let (queue, fate, mut jobs) = (&mut self.queue, run.fate(), Vec::new());
        if !matches!(fate, Fate::Denied | Fate::TooLarge | Fate::Unmounted) {
            queue.settle(run.first, run.count, fate, counts);
            return jobs;
        }
        let end = run.first.saturating_add(run.count.into());
        for sequence in run.first.max(queue.first())..end.min(queue.head_end()) {
            match queue.copy(sequence).filter(|copy| is_job(copy)) {
                None => queue.settle(sequence, 1, fate, counts),
                // A connection releases a repeated job before it refuses it. So this report is late, and the next connection decides.
                Some(_) if sequence < queue.sent_end() => {}
                Some(job) => {
                    jobs.push(job.clone());
                    queue.settle(sequence, 1, Fate::Returned, counts);
                }
            }
        }
        jobs
    }
}

impl Sessions {
    /// Drops the messages of a session that ends, except its unsent jobs.
    pub(super) fn end_queue(&mut self, session: &Session) {
        let queue = &session.queue;
        let sent_end = match session.is_connected {
            true => queue.sendable_end(&session.limits),
            false => queue.sent_end(),
        };
        let sent = sent_end.saturating_sub(queue.first()) as usize;
        let jobs = Vec::from_iter(queue.resident().skip(sent).filter(|copy| is_job(copy)));
        queue.end_all_but(jobs.len() as u32, &mut self.counts);
        jobs.into_iter().for_each(|job| self.send_back(job.clone()));
    }

    /// The key comes from the counter of the moves, which a recovery raises.
    pub(super) fn send_back(&mut self, mut job: QueueEntry) {
        if let Some(Rare::Source(source)) = job.rare.as_deref_mut() {
            source.key = self.shares.take_key();
        }
        self.unsent_jobs.append(job, &mut self.counts);
    }

    fn keys_going_back(&self) -> impl Iterator<Item = u64> {
        self.unsent_jobs.resident().filter_map(key_of)
    }

    /// The jobs that go back, starting at key `from`. Each item is a key, a group, and the command that the leader has to propose there.
    pub fn going_back(
        &self,
        group: GroupId,
        from: u64,
        now_ms: u64,
    ) -> impl Iterator<Item = (u64, GroupId, Enqueue)> {
        let floor = self.keys_going_back().next().unwrap_or(0);
        let jobs = self.unsent_jobs.resident();
        let jobs = jobs.filter_map(|job| job.source().zip(job.message.as_ref()));
        let new = jobs.skip_while(move |(source, _)| source.key < from);
        new.map_while(move |(source, stored)| {
            // A read error stops the node.
            let message = Publication {
                retain: source.retain,
                ..stored.publication_at(now_ms).ok()?
            };
            let (group, key) = (group.0 | GOES_BACK, source.key);
            let command = Enqueue {
                message: Some(message),
                key: Some(OutboxKey { group, key, floor }),
                share: Bytes::clone(&source.share),
                ..Enqueue::default()
            };
            Some((key, GroupId(source.group), command))
        })
    }

    /// Records the outcome that the leader reports for a job that went back.
    pub(in crate::group) fn went_back(&mut self, outcome: &MovedCopy) {
        let fate = match outcome.taken {
            true => Fate::Handed,
            false => Fate::Abandoned,
        };
        let jobs = &mut self.unsent_jobs;
        let place = jobs
            .resident()
            .position(|job| key_of(job) == Some(outcome.key));
        if let Some(place) = place {
            jobs.settle(jobs.first() + place as u64, 1, fate, &mut self.counts);
        }
    }

    /// Tells whether jobs are on their way back.
    pub fn has_jobs_going_back(&self) -> bool {
        self.unsent_jobs.len() > 0
    }
}
