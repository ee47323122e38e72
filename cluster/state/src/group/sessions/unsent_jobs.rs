//! The QoS 2 jobs that go back from the sessions of this group to their shared queues.
//!
//! A job moves into the session of a member before it is sent. If the session cannot send it, and no connection has sent it, it
//! waits here. The leader enqueues it under a key, and commits the outcome. So the job is in one place, as during its move.
//!
//! Only a connection knows what it has sent, and the client's next Open may overtake its Close. So a job lists its *unheard*
//! connections: those that may have sent it, and have not reported yet. If one of them reports that it has sent the job, the job
//! can never go back [MQTT-4.8.2-5]. A job goes back only when its list is empty.

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_proto::{Enqueue, Fate, JobSource, MovedCopy, OutboxKey, Publication, SettledRun};

use super::counts::Dropped;
use super::entry::{QueueEntry, Rare};
use super::{Counts, Queue, Session, SessionNo, Sessions};

/// This bit in a key's group id marks the keys of jobs that go back.
pub const GOES_BACK: u32 = 1 << 29;
/// A job with more unheard connections counts as sent.
const UNHEARD_MAX: usize = 16;

/// The connection that reports outcomes.
#[derive(Debug, Clone, Copy)]
pub struct Reporter {
    pub epoch: u64,
    /// The connection has not ended. So no later connection can have read the queue.
    pub is_current: bool,
}

fn is_refusal(fate: Fate) -> bool {
    matches!(
        fate,
        Fate::Denied | Fate::TooLarge | Fate::Unmounted | Fate::Withheld
    )
}

/// A copy of `source` with the connection `epoch` removed from its unheard list. `None` if that connection is not listed.
fn without(source: &JobSource, epoch: u64) -> Option<JobSource> {
    let at = source.unheard.iter().position(|one| *one == epoch)?;
    let mut source = source.clone();
    source.unheard.remove(at);
    Some(source)
}

/// The jobs of a queue that list a connection, each with its sequence number and its source without that connection.
fn listing(queue: &Queue, end: u64, epoch: u64) -> Vec<(u64, JobSource)> {
    let jobs = queue.jobs_before(end).into_iter();
    let listed = jobs.filter_map(|at| Some((at, without(queue.copy(at)?.job()?, epoch)?)));
    listed.collect()
}

/// How a job counts if it cannot go back.
fn loss_of(source: &JobSource) -> Fate {
    match source.session_ended || source.unheard.is_empty() {
        true => Fate::Abandoned,
        false => Fate::Denied,
    }
}

impl Session {
    /// Settles a run of copies, and returns the jobs among them that leave the session.
    pub(super) fn settle(
        &mut self,
        run: &SettledRun,
        from: Reporter,
        counts: &mut Counts,
    ) -> Vec<QueueEntry> {
        let (queue, fate, mut jobs) = (&mut self.queue, run.fate(), Vec::new());
        let is_release = matches!(fate, Fate::Received | Fate::Withheld);
        let end = run.first.saturating_add(run.count.into());
        // The copies from here on are not settled yet. They need no special rule.
        let mut plain = run.first;
        for sequence in run.first.max(queue.first())..end.min(queue.head_end()) {
            let is_special = |copy: &&QueueEntry| {
                copy.is_left_by_job() || is_refusal(fate) && copy.job().is_some()
            };
            let Some(copy) = queue.copy(sequence).filter(is_special).cloned() else {
                continue;
            };
            queue.settle(plain, (sequence - plain) as u32, fate, counts);
            plain = sequence + 1;
            match copy.job() {
                None if is_release => {}
                None => queue.settle(sequence, 1, Fate::Handed, counts),
                // A later connection may have sent the job, so this refusal only removes the reporter from the job's list.
                Some(source) if !from.is_current => {
                    let struck = without(source, from.epoch);
                    queue.set_source(sequence, struck.or_else(|| Some(source.clone())));
                }
                // The client may hold the packet id. So the job leaves, and an empty copy keeps that id until it is released.
                Some(_) if is_release => {
                    queue.settle(sequence, 1, fate, counts);
                    queue.set_source(sequence, Some(JobSource::default()));
                    counts.accepted += 1;
                    jobs.push(copy);
                }
                Some(_) => {
                    queue.settle(sequence, 1, Fate::Returned, counts);
                    jobs.push(copy);
                }
            }
        }
        queue.settle(plain, (end - plain) as u32, fate, counts);
        jobs
    }
}

impl Sessions {
    /// Adds the present connection of a session to the unheard list of each job that it may have sent.
    pub(in crate::group) fn await_report(&mut self, number: SessionNo, epoch: u64) {
        let Some(session) = self.get_mut(number).filter(|one| one.is_connected) else {
            return;
        };
        let queue = &mut session.queue;
        for sequence in queue.jobs_before(queue.sendable_end(&session.limits)) {
            let source = queue.copy(sequence).and_then(QueueEntry::job);
            let source = source.filter(|source| source.unheard.len() < UNHEARD_MAX);
            let listed = source.map(|source| JobSource {
                unheard: [&source.unheard[..], &[epoch]].concat(),
                sequence,
                ..source.clone()
            });
            queue.set_source(sequence, listed);
        }
    }

    /// A connection reports how far it has sent its queue. `number` is the present session of its client.
    pub(in crate::group) fn heard(
        &mut self,
        number: Option<SessionNo>,
        epoch: u64,
        sent_end: Option<u64>,
    ) {
        let Some(sent_end) = sent_end else { return };
        if let Some(session) = number.and_then(|number| self.get_mut(number)) {
            let end = session.queue.window_end(&session.limits);
            for (sequence, source) in listing(&session.queue, end, epoch) {
                let unsent = Some(source).filter(|_| sequence >= sent_end);
                session.queue.set_source(sequence, unsent);
            }
        }
        for (at, source) in listing(&self.unsent_jobs, u64::MAX, epoch) {
            match source.sequence < sent_end {
                true => self.settle_unsent(at, None),
                false => self.heard_unsent(at, source),
            }
        }
    }

    /// Applies the refusals of an ended connection to the jobs that have left their sessions since. Without this, its Close would
    /// count the refused jobs as sent.
    pub(in crate::group) fn heard_refusals(&mut self, epoch: u64, runs: &[SettledRun]) {
        let refusals = || runs.iter().filter(|run| is_refusal(run.fate()));
        if !self.has_jobs_going_back() || refusals().next().is_none() {
            return;
        }
        for (at, source) in listing(&self.unsent_jobs, u64::MAX, epoch) {
            let place = |run: &SettledRun| source.sequence.checked_sub(run.first);
            if refusals().any(|run| place(run).is_some_and(|place| place < run.count.into())) {
                self.heard_unsent(at, source);
            }
        }
    }

    /// Stores the shortened unheard list of a waiting job. If the list is now empty, the job goes back.
    fn heard_unsent(&mut self, at: u64, source: JobSource) {
        let is_sure = source.unheard.is_empty();
        self.unsent_jobs.set_source(at, Some(source));
        if let Some(job) = self.unsent_jobs.copy(at).filter(|_| is_sure).cloned() {
            // The job gets a new key, because keys must be used in ascending order.
            self.settle_unsent(at, Some(Fate::Returned));
            self.send_back(job);
        }
    }

    /// Drops the messages of a session that ends, except its jobs.
    pub(super) fn end_queue(&mut self, session: &Session) {
        let queue = &session.queue;
        let jobs = queue.resident().filter(|copy| copy.job().is_some());
        let jobs = Vec::from_iter(jobs.cloned());
        let left = queue.resident().filter(|one| one.is_left_by_job()).count();
        self.counts.drop(Dropped::ShareMoved, left as u64);
        queue.end_all_but((jobs.len() + left) as u32, &mut self.counts);
        for mut job in jobs {
            if let Some(Rare::Source(source)) = job.rare.as_deref_mut() {
                source.session_ended = true;
            }
            self.send_back(job);
        }
    }

    /// Queues a job for its way back, under a new key. The key comes from the counter of the moves, which a recovery raises.
    pub(super) fn send_back(&mut self, mut job: QueueEntry) {
        if let Some(Rare::Source(source)) = job.rare.as_deref_mut() {
            source.key = self.shares.take_key();
        }
        self.unsent_jobs.append(job, &mut self.counts);
    }

    /// Ends the wait of a job. Without a `fate`, the job is lost.
    fn settle_unsent(&mut self, at: u64, fate: Option<Fate>) {
        let source = self.unsent_jobs.copy(at).and_then(QueueEntry::job);
        if let Some(fate) = fate.or(source.map(loss_of)) {
            self.unsent_jobs.settle(at, 1, fate, &mut self.counts);
        }
    }

    pub(in crate::group) fn drop_unsent_jobs(&mut self) {
        std::mem::take(&mut self.unsent_jobs).end_all_but(0, &mut self.counts);
    }

    /// The jobs that have left their sessions, in the order of their keys.
    fn left_jobs(&self) -> impl Iterator<Item = &JobSource> {
        self.unsent_jobs.resident().filter_map(QueueEntry::job)
    }

    /// The keys of the jobs that wait for a report, in ascending order.
    pub fn unheard_jobs(&self) -> impl Iterator<Item = u64> {
        let waiting = self.left_jobs().filter(|job| !job.unheard.is_empty());
        waiting.map(|job| job.key)
    }

    /// The keys of the jobs that are on their way back, in ascending order.
    pub fn keys_going_back(&self) -> impl Iterator<Item = u64> {
        let unsent = self.left_jobs().filter(|job| job.unheard.is_empty());
        unsent.map(|job| job.key)
    }

    /// The jobs that go back, starting at key `from`. Each item is a key, a group, and the command that the leader has to propose there.
    pub fn going_back(
        &self,
        group: GroupId,
        from: u64,
        now_ms: u64,
    ) -> impl Iterator<Item = (u64, GroupId, Enqueue)> {
        let jobs = self.unsent_jobs.resident();
        let jobs = jobs.filter_map(|job| job.source().zip(job.message.as_ref()));
        let jobs = jobs.filter(|(source, _)| source.unheard.is_empty());
        let floor = self.keys_going_back().next().unwrap_or(0);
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
        let has_key = |copy: &QueueEntry| copy.job().is_some_and(|job| job.key == outcome.key);
        let place = self.unsent_jobs.resident().position(has_key);
        if let Some(place) = place {
            let at = self.unsent_jobs.first() + place as u64;
            self.settle_unsent(at, outcome.taken.then_some(Fate::Handed));
        }
    }

    /// Tells whether jobs are on their way back, or wait for a report.
    pub fn has_jobs_going_back(&self) -> bool {
        self.unsent_jobs.len() > 0
    }
}
