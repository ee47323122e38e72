//! Runs the [`Intake`] of a connection: reads the lanes into it, sends the jobs that it takes, and proposes its reports. All of that
//! happens under the lock of the output.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotte_auth::acl::Rules;
use flotte_cluster::handle::intake::{Allowance, Intake, Job, LaneTerms, Report, Way, Window};
use flotte_cluster::handle::{JoinRights, QueuedCopy};
use flotte_cluster::id::GroupId;
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::Fate;
use flotte_config::shared::Strategy;
use flotte_mqtt::QoS;
use flotte_mqtt::session::Delivery;
use tokio::sync::oneshot;

use super::consumer::{Assigned, ShareConsumer};
use super::membership::Member;
use super::rights::{Reader, Rights};
use crate::router::Router;
use crate::session::{Output, Session, now_ms};

/// The pause after a session group has not answered.
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The address of a consumer, and the group of a lane.
pub(super) type LaneKey = (usize, GroupId);

/// The memberships of one connection in shared queues, and their jobs.
#[derive(Debug, Default)]
pub(crate) struct Jobs {
    pub(super) intake: Intake<LaneKey, Assigned>,
    pub(super) members: Vec<Member>,
    allowance: Allowance,
    /// The jobs that have moved into the session. The replica that this node reads may not show them yet.
    unseen: VecDeque<Assigned>,
    /// The moved jobs that the session shows. With `least-inflight`, they count in their lanes until the client has completed them.
    seen: VecDeque<Assigned>,
    /// The connection is ending, and takes nothing more.
    pub(crate) is_closed: bool,
    /// The session is durable, and has had a shared subscription at QoS 2.
    has_moves: bool,
    has_ordered_moves: bool,
    /// While there are rules, the jobs on their way into the session. Their reservations bound them.
    moving: VecDeque<(LaneKey, QueuedCopy)>,
    /// For each moved job that may be unsent, the end of the session's queue when it showed, and its copy from `moving`.
    moved_ends: VecDeque<(u64, Option<QueuedCopy>)>,
    pub(super) is_under_review: bool,
    /// The jobs of the client at the last look, and whether it has completed one since the lanes last heard of that.
    pub(super) open: usize,
    pub(super) has_worked: bool,
    pub(super) work_reported_ms: u64,
}

/// What a member joins with.
#[derive(Debug, Default)]
pub(super) struct Added {
    pub credit: Option<u32>,
    pub rights: JoinRights,
}

impl Router {
    /// Call before each join.
    pub(super) fn add_member(
        &self,
        session: &Arc<Session>,
        consumer: &Arc<ShareConsumer>,
        terms: LaneTerms,
        reader: Reader,
    ) -> Option<Added> {
        let mut output = session.output().lock();
        (!session.is_ended()).then_some(())?;

        let mut jobs = output.detach_jobs().unwrap_or_default();
        jobs.has_moves |= session.is_durable() && terms.is_exact;
        let credit = terms.credit_for(jobs.window(session, &output).free.max(1));
        let jobs = output.attach_jobs(jobs);
        let rights = Rights::of(
            reader,
            &consumer.member.filter().filter,
            session,
            self.acl().rules().as_deref(),
        );
        let has_credit = self.has_credit(session, jobs);
        let at = jobs.place_of(address(consumer)).unwrap_or_else(|| {
            let mut member = Member::new(consumer, terms, credit, rights.clone());
            if has_credit {
                member.told_rights = rights.hash;
            }
            jobs.members.push(member);
            jobs.members.len() - 1
        });
        let member = &mut jobs.members[at];
        let rights_version = member.terms.rights_version;
        member.terms = LaneTerms {
            rights_version,
            is_paused: member.terms.is_paused,
            ..terms
        };
        member.set_rights(rights, &mut jobs.intake);
        let added = Added {
            credit: has_credit.then_some(member.credit),
            rights: JoinRights {
                hash: member.rights.hash,
                encoded: member.rights.encoded.clone(),
                version: member.terms.rights_version,
            },
        };
        if added.rights.version != rights_version {
            // The untaken jobs go back before the join.
            self.take_jobs(session, &mut output);
        }
        Some(added)
    }

    /// Stops taking jobs for a member. The result closes when those that it has taken are sent, or their lane hangs.
    pub(super) fn stop_taking(
        &self,
        session: &Arc<Session>,
        consumer: &ShareConsumer,
    ) -> Option<oneshot::Receiver<()>> {
        let mut output = session.output().lock();
        let jobs = output.jobs()?;
        let (at, (leaving, sent)) = (jobs.place_of(address(consumer))?, oneshot::channel());
        let member = &mut jobs.members[at];
        (member.leaving, member.terms.is_leaving) = (Some(leaving), true);
        member.update(&mut jobs.intake);
        self.take_jobs(session, &mut output);
        Some(sent)
    }

    /// Call before the member leaves.
    pub(super) fn remove_member(&self, session: &Session, consumer: &ShareConsumer) {
        if let Some(jobs) = session.output().lock().jobs() {
            jobs.members
                .retain(|one| address(&one.consumer) != address(consumer));
            jobs.intake
                .handle_leave(|(member, _)| member == address(consumer));
            jobs.moving
                .retain(|((member, _), _)| *member != address(consumer));
        }
    }

    /// Reads what the lanes of a member have assigned, and sends what fits.
    pub(super) fn read_jobs(
        &self,
        session: &Arc<Session>,
        consumer: &ShareConsumer,
        output: &mut Output,
    ) {
        let at = output
            .jobs()
            .and_then(|jobs| jobs.place_of(address(consumer)));
        let Some((at, mut jobs)) = at.and_then(|at| Some((at, output.detach_jobs()?))) else {
            return;
        };
        let (member, had_unseen) = (&mut jobs.members[at], !jobs.unseen.is_empty());
        let checked_bytes_min = member
            .rights
            .checked_bytes_min
            .filter(|_| jobs.intake.has_credit);
        let rules = checked_bytes_min.and_then(|_| self.acl().rules());
        let exact = session.stored().map_or(Way::Committed, |_| Way::Moved);
        loop {
            member.terms.is_paused = !self.fetched.may_read(&consumer.holding);
            let page = (!member.terms.is_paused).then(|| consumer.member.next());
            member.update(&mut jobs.intake);
            let Some((lane, page)) = page.flatten() else {
                break;
            };
            let now_ms = now_ms();
            for copy in page {
                let (number, way) = (copy.sequence, Way::of(&copy, exact));
                let copy = Assigned::new(&member.consumer, lane, copy, member.rights.reader.qos);
                let checks = checked_bytes_min.is_some_and(|min| copy.bytes >= min as usize);
                // Below feature level 5, a job moves without an offer. It then keeps its place in the lane until there is capacity.
                if copy.copy.message.is_none()
                    && (jobs.intake.has_credit || consumer.member.may_refuse())
                {
                    jobs.unseen.push_back(copy);
                    continue;
                }
                let (key, intake) = (key_of(&copy), &mut jobs.intake);
                if checks {
                    let refusal = copy.refusal(session, rules.as_deref(), output);
                    member.review_rights(session, rules.as_deref(), intake);
                    if let Some(fate) = refusal.filter(|_| intake.knows_rights(key)) {
                        copy.settle(fate);
                        continue;
                    }
                }
                intake.handle_job(key, Job { number, way, copy }, now_ms);
            }
        }
        if !had_unseen && !jobs.unseen.is_empty() {
            let session = Arc::downgrade(session);
            self.spawn(|router| catch_up(router, session));
        }
        output.attach_jobs(jobs);
        self.take_jobs(session, output);
    }

    /// Sends the jobs that fit, and tells the lanes what has changed. Call it whenever the client may have more capacity.
    #[inline]
    pub fn take_jobs(&self, session: &Arc<Session>, output: &mut Output) {
        if let Some(mut jobs) = output.detach_jobs().filter(|_| !session.is_ended()) {
            if output.version().is_some() && !jobs.is_closed {
                self.send_jobs(session, &mut jobs, output);
                self.report(session, &mut jobs);
            }
            output.attach_jobs(jobs);
        }
    }

    fn send_jobs(&self, session: &Session, jobs: &mut Jobs, output: &mut Output) {
        let (leased, rules, now) = (self.cluster().lease().held(), self.acl().rules(), now_ms());
        // The client's own messages come first.
        let is_behind = session
            .stored()
            .is_some_and(|stored| stored.has_unread(output));
        let kept = match self.strategy {
            Strategy::LeastInflight if is_behind => usize::MAX,
            Strategy::LeastInflight => output.held_stored(),
            _ => 0,
        };
        let completed = jobs.seen.len().saturating_sub(kept);
        jobs.seen
            .drain(..completed)
            .for_each(|job| job.settle(Fate::Handed));
        let mut is_flushed = false;
        loop {
            let mut window = jobs.window(session, output);
            window.free *= usize::from(!is_behind);
            if let Some(allowance) = jobs
                .allowance(session, output, now)
                .filter(|allowance| allowance.free > window.free)
            {
                window = allowance;
            }
            jobs.has_worked |= window.jobs < std::mem::replace(&mut jobs.open, window.jobs);
            if let Some((key, Job { copy, .. })) = jobs.intake.poll_job(window, now) {
                jobs.allowance.handle_take();
                self.raise_fence(&copy.copy);
                let is_ordered = copy
                    .copy
                    .message
                    .as_ref()
                    .is_some_and(|one| one.is_ordered() || one.retain_index() != 0);
                match copy.send(session, rules.as_deref(), output) {
                    Some((job, Fate::Accepted)) => {
                        job.settle(Fate::Accepted);
                        jobs.moving
                            .extend(rules.is_some().then(|| (key, job.copy.clone())));
                        jobs.has_ordered_moves |= is_ordered;
                        jobs.intake.handle_accepted(key, is_ordered, now);
                    }
                    Some((job, fate @ (Fate::Refused | Fate::TooLarge))) => {
                        jobs.refuse(&job, fate, session, rules.as_deref())
                    }
                    Some((job, fate)) => job.settle(fate),
                    None => {}
                }
                // A full buffer is no lack of capacity, unless the socket is full too.
                is_flushed = output.capacity() == 0;
                if is_flushed {
                    output.flush(now_ms(), leased);
                }
            } else if std::mem::replace(&mut is_flushed, true) {
                return;
            } else {
                output.flush(now_ms(), leased);
            }
        }
    }

    fn report(&self, session: &Arc<Session>, jobs: &mut Jobs) {
        let now = now_ms();
        if !self.has_credit(session, jobs)
            && self.cluster().feature_level() >= FeatureLevel::FLOWING_QUEUES
        {
            while let Some(job) = jobs.intake.poll_deferred(now) {
                job.copy.settle(Fate::Deferred);
            }
        }
        while let Some(((member, group), report)) = jobs.intake.poll_report(now) {
            let Some(at) = jobs.place_of(member) else {
                continue;
            };
            let consumer = &jobs.members[at].consumer;
            let confirm = report.is_awaited.then(|| {
                let consumer = Arc::downgrade(consumer);
                Box::new(move |index, is_member| {
                    if let Some(consumer) = consumer.upgrade() {
                        consumer.handle_committed(group, report, index, is_member);
                    }
                }) as _
            });
            consumer.member.report(group, report, confirm);
        }
        for Member {
            consumer, leaving, ..
        } in &mut jobs.members
        {
            consumer.member.flush();
            leaving.take_if(|_| {
                !jobs
                    .intake
                    .has_reserved(|(member, _)| member == address(consumer), now)
            });
        }
        self.keep_reviewing(session, jobs);
    }

    /// The feature level may rise while a client is connected. The first report then gives a lane its credit, and a new join
    /// tells it the member's rights.
    fn has_credit(&self, session: &Arc<Session>, jobs: &mut Jobs) -> bool {
        if !jobs.intake.has_credit && self.cluster().feature_level() >= FeatureLevel::TAKEN_JOBS {
            jobs.intake.has_credit = true;
            if jobs.members.iter().any(|one| one.rights.hash != 0) {
                let session = Arc::clone(session);
                self.spawn(|router| async move { router.join_shares(&session, &session.shares()) });
            }
        }
        jobs.intake.has_credit
    }
}

impl ShareConsumer {
    fn handle_committed(&self, group: GroupId, report: Report, index: u64, is_member: bool) {
        let Some(session) = self.session.upgrade() else {
            return;
        };
        let mut output = session.output().lock();
        let Some(jobs) = output.jobs() else { return };
        jobs.intake
            .handle_committed((address(self), group), report, is_member, now_ms());
        if report.gives_back {
            self.member.handle_given_back(group, index);
        }
        self.router.read_jobs(&session, self, &mut output);
    }
}

impl Jobs {
    /// Tells whether a copy of the session's queue is a job that this connection has taken under earlier rules. It counts as sent,
    /// because no other member can get it any more.
    pub(in crate::router) fn has_taken(&self, copy: &Delivery) -> bool {
        let moved = self.moved_ends.iter().filter_map(|(_, job)| job.as_ref());
        let jobs = moved.chain(self.moving.iter().map(|(_, job)| job));
        jobs.filter_map(|job| job.message.as_ref())
            .filter(|job| job.payload_bytes() == copy.message.payload.len())
            .filter_map(|job| job.publication().ok())
            .any(|job| {
                job.topic == copy.message.topic.as_str() && job.payload == copy.message.payload
            })
    }

    fn place_of(&self, member: usize) -> Option<usize> {
        self.members
            .iter()
            .position(|one| address(&one.consumer) == member)
    }

    /// A lane would keep a refusal under the rights that it knows. If those are outdated, the job only goes back.
    fn refuse(&mut self, job: &Assigned, fate: Fate, session: &Session, rules: Option<&Rules>) {
        if let Some(at) = self.place_of(address(&job.consumer)) {
            self.members[at].review_rights(session, rules, &mut self.intake);
        }
        job.settle(if self.intake.knows_rights(key_of(job)) {
            fate
        } else {
            Fate::Deferred
        });
    }

    /// The window of a client that is behind on its own messages.
    fn allowance(&mut self, session: &Session, output: &Output, now_ms: u64) -> Option<Window> {
        while self
            .moved_ends
            .pop_front_if(|(end, _)| *end <= output.stored_sent_end())
            .is_some()
        {}
        let is_moved = |copy: &Delivery| {
            let mut shares = self.members.iter().map(|one| one.consumer.member.filter());
            self.has_moves
                && copy.qos == QoS::ExactlyOnce
                && shares.any(|share| share.filter.matches(&copy.message.topic))
        };
        let Some(progress) = output.own_progress(is_moved) else {
            self.allowance = Allowance::default();
            return None;
        };
        let unsent = output.job_place() + self.moved_ends.len();
        let jobs = unsent + output.secondary_inflight();
        let free = self
            .allowance
            .poll(progress, unsent, now_ms)
            .min(usize::from(output.window()?).saturating_sub(jobs));
        // A job must not pass an ordered one in the session. Those of earlier connections may be such.
        let keeps_order = self.has_ordered_moves || self.has_moves && self.moved_ends.is_empty();
        let must_wait = free == 0 || keeps_order && session.stored()?.has_unsent(output);
        (!must_wait).then_some(Window { free, jobs })
    }

    fn window(&self, session: &Session, output: &Output) -> Window {
        let (mut free, mut jobs) = (output.capacity(), output.secondary_inflight());
        if let Some(stored) = session.stored().filter(|_| self.has_moves) {
            let held = output.held_stored();
            free = free.min((stored.session().window() as usize).saturating_sub(held));
            jobs += held;
        }
        Window { free, jobs }
    }
}

/// Waits until the session shows the moved jobs. It is in another group than the queue, so its replica may lag.
async fn catch_up(router: Arc<Router>, session: Weak<Session>) {
    while let Some(session) = session.upgrade().filter(|one| !one.is_ended()) {
        let count = session.output().lock().jobs().map(|jobs| jobs.unseen.len());
        let Some((stored, count)) = session.stored().zip(count) else {
            return;
        };
        if stored.catch_up_now().await.is_err() {
            drop(session);
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        }
        let mut output = session.output().lock();
        let Some(jobs) = output.jobs() else { return };
        for job in jobs.unseen.drain(..count.min(jobs.unseen.len())) {
            jobs.intake.handle_arrived(key_of(&job), now_ms());
            let at = jobs.moving.iter().position(|(key, _)| *key == key_of(&job));
            let copy = at
                .and_then(|at| jobs.moving.remove(at))
                .map(|(_, copy)| copy);
            jobs.seen.push_back(job);
            jobs.moved_ends.push_back((stored.known_end(), copy));
        }
        let is_done = jobs.unseen.is_empty();
        drop(output);
        router.feed(&session);
        if is_done {
            return;
        }
    }
}

fn key_of(job: &Assigned) -> LaneKey {
    (address(&job.consumer), job.lane.group)
}

/// It is unique while a [`Member`] or a job holds the consumer.
pub(super) fn address(consumer: &ShareConsumer) -> usize {
    std::ptr::from_ref(consumer).addr()
}
