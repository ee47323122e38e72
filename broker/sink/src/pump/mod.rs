//! Sends one lane to its target: claims messages, sends one batch at a time, and settles it.
//!
//! Each pump begins at the first unsettled message, and goes on only after a success. So first arrivals are in order, even while
//! the pump of a former leader still runs. Its [`Course`] decides what follows a failure.

mod burial;
mod patience;
mod republishing;
mod witness;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::handle::{
    Cluster, LaneView, QueueWatcher, QueuedCopy, Refused, SinkLane, Tenure,
};
use flotte_cluster::sinks::Sink;
use flotte_cluster::wire::{AdvanceLane, Fate, SettledRun};
use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::{Notify, RwLockReadGuard, RwLockWriteGuard};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::batch::{Batch, Item, Progress};
use crate::course::{Answer, Attempt, Course, Next, with_jitter};
use crate::outages::{Outages, Suspect};
use crate::plan::{FILES_EVERY, Plan};
use crate::pool::Loan;
use crate::record::Stamped;
use crate::skips::Skips;
use crate::stand_ins::{LEASE, StandIns};
use crate::targets::{Failure, shortened};

/// A claim covers this many batches, so that a busy lane does not wait for commits.
const CLAIMED_BATCHES: u64 = 4;
/// The longest wait for the attempts of other lanes.
const OTHER_LANES_WITHIN: Duration = Duration::from_secs(2);
/// Outcomes wait this long for the next claim, to share its commit.
const SETTLE_WITHIN: Duration = Duration::from_millis(50);
/// After a stop, a batch in flight has this long to finish. It would otherwise be sent twice.
const GRACE: Duration = Duration::from_secs(2);
/// An attempt with several requests begins none after this time, so that its outcomes are settled, and other lanes get their turn.
const REQUESTS_WITHIN: Duration = Duration::from_secs(1);
/// A longer pause for a quota shows in the state of the sink.
const QUIET_PAUSE_MAX: Duration = Duration::from_secs(5);

/// What a pump is started with.
pub(crate) struct Assignment {
    pub cluster: Cluster,
    pub outages: Arc<Outages>,
    pub stand_ins: Arc<StandIns>,
    pub skips: Arc<Skips>,
    pub sink: Arc<Sink>,
    pub plan: Arc<Result<Plan, String>>,
    pub lane: SinkLane,
    pub stop: CancellationToken,
}

struct Pump<'a> {
    assignment: &'a Assignment,
    plan: &'a Plan,
    course: Course,
    /// With the time of its start. Only a pump that publishes into the cluster has one.
    tenure: Option<(Tenure, Instant)>,
    patience: patience::Patience,
    /// Unset at the start, and after a connect has failed.
    has_files: bool,
    /// The number of the first message without an outcome.
    next: u64,
    /// The outcomes behind a message without one. They wait, because a lane is settled from its front.
    ahead: BTreeMap<u64, Fate>,
    /// The publisher of each witness among them that the target has stored.
    witnesses: BTreeMap<u64, String>,
    /// The number of probes so far.
    probes: u64,
    /// Why the first message has last failed.
    why: String,
    /// See [`Failure::is_of_place`].
    is_of_place: bool,
    /// The places that the last attempt has found closed for good.
    closed_places: BTreeSet<String>,
    suspect: Option<Suspect>,
    /// The end of the run that an operator has skipped, or 0.
    skipped_end: u64,
    /// The outcomes that are not proposed yet, and when they are due.
    settled: Vec<SettledRun>,
    settle_at: Option<Instant>,
}

type Turn<'a> = (
    Option<RwLockReadGuard<'a, ()>>,
    Option<RwLockWriteGuard<'a, ()>>,
);

#[derive(Default)]
struct Changes(Notify);

impl QueueWatcher for Changes {
    fn wake(&self) {
        self.0.notify_one();
    }

    fn received(&self, _: &[u64]) {}
}

impl Assignment {
    /// Tells whether this node must still send the lane with these settings.
    pub fn is_valid(&self) -> bool {
        let now = self.cluster.sinks().get(&self.sink.record.name);
        !self.stop.is_cancelled()
            && self.stand_ins.must_send(&self.lane)
            && now.is_some_and(|now| Arc::ptr_eq(&now, &self.sink))
    }

    /// Runs a pump until the assignment is no longer valid.
    pub async fn run(&self) {
        let plan = match &*self.plan {
            Ok(plan) => plan,
            Err(why) => {
                self.report(why.clone());
                return self.stop.cancelled().await;
            }
        };
        let changes = Arc::<Changes>::default();
        self.lane.watch(Arc::<Changes>::downgrade(&changes));
        let mut course = Course::new(plan.settings.batch_max_messages as usize, plan.timeout());
        if plan.settings.http.is_some() {
            course = course.for_service();
        }
        if self.holds_dead_letters() {
            course = course.for_dead_letters();
        }
        let mut pump = Pump {
            assignment: self,
            plan,
            course,
            tenure: None,
            patience: Default::default(),
            has_files: false,
            next: 0,
            ahead: BTreeMap::new(),
            witnesses: BTreeMap::new(),
            probes: 0,
            why: String::new(),
            is_of_place: false,
            closed_places: BTreeSet::new(),
            suspect: None,
            skipped_end: 0,
            settled: Vec::new(),
            settle_at: None,
        };
        tokio::select! {
            _ = pump.run(&changes) => {}
            () = async { self.stop.cancelled().await; sleep(GRACE).await } => {}
        }
        if !pump.settled.is_empty() && self.cluster.sinks().get(&self.sink.record.name).is_some() {
            // If this fails, the next pump repeats the batch.
            let _ = timeout(GRACE, pump.propose(0)).await;
        }
    }

    fn holds_dead_letters(&self) -> bool {
        self.lane.id == self.sink.dead_lane()
    }

    fn report(&self, error: String) {
        self.outages.begin(&self.sink, &self.lane.id, error, None);
    }
}

impl<'a> Pump<'a> {
    async fn run(&mut self, changes: &Changes) -> Result<(), Refused> {
        let Assignment {
            cluster,
            sink,
            lane,
            stop,
            outages,
            ..
        } = self.assignment;
        let is_active = !sink.record.paused;
        // One lane connects without a message, so that the state of a new sink shows a wrong password.
        let mut must_connect =
            is_active && lane.id == sink.lanes()[0] && self.plan.outlet().is_none();
        stop.run_until_cancelled(self.begin()).await.transpose()?;
        while self.assignment.is_valid()
            && self
                .tenure
                .is_none_or(|(tenure, _)| lane.led_term() == Some(tenure.term))
            && let Some(view) = lane.view()
        {
            if view.first > self.next {
                self.next = view.first;
                (self.ahead, self.witnesses) = Default::default();
            }
            let limits = self.plan.limits(&lane.id, cluster.feature_level());
            let claim_in = self.claim_in(&view).filter(|_| is_active);
            if view.limits != limits {
                lane.advance(AdvanceLane {
                    limits: Some(limits),
                    ..AdvanceLane::default()
                })
                .await?;
            } else if is_active && !self.has_files {
                self.check_files().await;
            } else if is_active && self.next < view.claimed_end {
                self.deliver(view.claimed_end).await?;
                tokio::task::yield_now().await;
            } else if claim_in == Some(Duration::ZERO) {
                self.propose(CLAIMED_BATCHES).await?;
            } else if must_connect {
                // This comes last, because skipped messages need no target.
                if self.settle_at.is_some() {
                    drop(self.propose(0));
                }
                match self.borrow().await {
                    Ok(loan) => {
                        loan.give_back();
                        must_connect = false;
                    }
                    Err(failure) => self.back_off(failure.why).await,
                }
            } else {
                outages.end(&lane.id);
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = changes.0.notified() => {}
                    Some(()) = OptionFuture::from(claim_in.map(sleep)) => {}
                    Some(()) = OptionFuture::from(self.settle_at.map(sleep_until)) => drop(self.propose(0)),
                }
            }
        }
        Ok(())
    }

    /// After a start or an election, the replica may still show messages that are settled. A first commit ends that.
    async fn begin(&mut self) -> Result<(), Refused> {
        let lane = &self.assignment.lane;
        if self.plan.outlet().is_none() {
            return lane.advance(AdvanceLane::default()).await;
        }
        let tenure = lane.begin_tenure().await?.ok_or(Refused::Overtaken)?;
        self.tenure = Some((tenure, Instant::now()));
        Ok(())
    }

    /// Another node sends the lane while this one lacks a file.
    async fn check_files(&mut self) {
        let Assignment {
            sink,
            lane,
            outages,
            stop,
            ..
        } = self.assignment;
        let pause = match self.plan.check_files().await {
            Ok(()) => {
                self.has_files = true;
                let lacked = outages.lacking_files(sink).contains(&lane.id);
                if !lacked || !outages.end(&lane.id) {
                    return;
                }
                LEASE
            }
            Err(why) => {
                outages.lack_files(sink, &lane.id, why);
                FILES_EVERY
            }
        };
        let _ = timeout(pause, stop.cancelled()).await;
    }

    /// Before feature level 11, a claim would also take the dead letters that no operator has resent.
    fn claims(&self, view: &LaneView) -> bool {
        !self.assignment.holds_dead_letters() || view.claimed_end < view.claimable_end
    }

    /// How long the unclaimed messages wait for more. They must not fill a small queue meanwhile.
    fn claim_in(&self, view: &LaneView) -> Option<Duration> {
        let (settings, count) = (&self.plan.settings, view.claimable_end - view.claimed_end);
        let is_full = count
            >= settings
                .batch_max_messages
                .min(view.limits.messages / 4)
                .into()
            || view.bytes >= u64::from(settings.batch_max_bytes).min(view.limits.bytes / 4);
        let left_ms = u64::from(settings.batch_wait_ms).saturating_sub(view.unclaimed_lag_ms);
        let rest = (self.course.rests_until()).map(|at| Instant::from_std(at) - Instant::now());
        let wait = Duration::from_millis(left_ms).max(rest.unwrap_or_default());
        (count > 0).then_some(if is_full { Duration::ZERO } else { wait })
    }

    /// Makes one attempt with the next claimed messages, and does what follows from its answer.
    async fn deliver(&mut self, claimed_end: u64) -> Result<(), Refused> {
        if self.take_skip() {
            return self.bury_first().await;
        }
        let bytes_max = self.plan.settings.batch_max_bytes.into();
        let end = self.next_witness().unwrap_or(claimed_end);
        let mut next = self
            .attempt(self.waiting(self.course.size(), bytes_max, end))
            .await?;
        while next == Next::Witness {
            next = match self.find_witness().await? {
                Some(witness) => self.attempt(vec![witness]).await?,
                None => self.go_on_without_witness().await,
            };
        }
        match next {
            Next::Pause(pause) => {
                self.wait(pause).await;
                // Another publisher may wait behind a long run of bad messages, or behind those for a closed place.
                if self.course.is_stuck() || self.is_of_place {
                    self.claim_witnesses().await?;
                }
            }
            Next::Bury => self.bury_first().await?,
            Next::Batch | Next::Witness => {}
        }
        Ok(())
    }

    /// The first messages without an outcome, below `end`. Only these count against the limits.
    fn waiting(&self, count: usize, bytes: u64, end: u64) -> Vec<QueuedCopy> {
        let (mut copies, mut from, mut taken) = (Vec::new(), self.next, 0);
        for stop in self
            .ahead
            .keys()
            .copied()
            .take_while(|at| *at < end)
            .chain([end])
        {
            let gap = stop.saturating_sub(from) as usize;
            if gap > 0 {
                let lane = &self.assignment.lane;
                let page = lane.page(from, gap.min(count - copies.len()), bytes - taken);
                let messages = page.iter().filter_map(|copy| copy.message.as_ref());
                taken += messages.map(|message| message.held_bytes()).sum::<u64>();
                let is_whole = page.len() == gap;
                copies.extend(page);
                if !is_whole || copies.len() == count || taken >= bytes {
                    break;
                }
            }
            from = stop + 1;
        }
        copies
    }

    /// Sends as many of these messages as fit into a batch.
    async fn attempt(&mut self, copies: Vec<QueuedCopy>) -> Result<Next, Refused> {
        let Some(mut batch) = self.batch_of(&copies) else {
            return Ok(Next::Pause(self.course.pause()));
        };
        drop(copies);
        if let Some((outlet, tenure)) = self.plan.outlet().zip(self.tenure) {
            return self.republish(outlet, tenure, batch).await;
        }
        let all = Vec::from_iter(batch.fates.iter().map(|(number, _)| *number));
        if batch.items.is_empty() {
            let now = Instant::now();
            let next = self.tell(&all, 0..=0, now..now, Answer::Empty);
            return self.finish(batch).await.map(|()| next);
        }
        let (began, result) = self.send(&mut batch.items).await;
        let ended = Instant::now();
        self.keep_order(&batch.items, all[0] > self.next);
        let is_for_good = result.as_ref().is_err_and(Failure::is_for_good);
        let closed = batch
            .items
            .iter()
            .filter(|item| is_for_good && item.progress == Progress::Sent);
        self.closed_places = closed.map(|item| item.place.clone()).collect();
        let (failed, count) = (batch.numbers(Progress::Sent), batch.items.len());
        if let Err(failure) = &result
            && batch.numbers(Progress::Waiting).len().max(failed.len()) == count
        {
            let mut answer = failure.answer;
            if all[0] == self.next {
                (self.why, self.is_of_place) = (failure.why.clone(), failure.is_of_place);
            } else if failure.is_of_place {
                // A witness for a closed place gives no evidence, so the next one must get its turn.
                answer = Answer::Unsendable;
            }
            return Ok(self.tell(&all, batch.times_ms(|_| true), began..ended, answer));
        }
        // The attempt has had several requests, or none has failed. Only the items of the one that has failed are under suspicion.
        let has_first = batch.items[0].progress == Progress::Stored;
        let [stored_ms, failed_ms] = [Progress::Stored, Progress::Sent]
            .map(|progress| batch.times_ms(|item| item.progress == progress));
        batch.keep_stored();
        let done = Vec::from_iter(batch.fates.iter().map(|(number, _)| *number));
        let mut next = Next::Batch;
        if has_first {
            next = self.tell(&done, stored_ms, began..ended, Answer::Taken);
        }
        self.finish(batch).await?;
        if let Err(failure) = result {
            (self.why, self.is_of_place) = (failure.why, failure.is_of_place);
            next = match failed[..] {
                [] => Next::Pause(self.course.pause()),
                _ => self.tell(&failed, failed_ms, began..ended, failure.answer),
            };
        }
        Ok(next)
    }

    /// Gives the course the answer for these messages.
    fn tell(
        &mut self,
        numbers: &[u64],
        times_ms: RangeInclusive<u64>,
        time: Range<Instant>,
        answer: Answer,
    ) -> Next {
        let (Some(first), Some(last)) = (numbers.first(), numbers.last()) else {
            return Next::Batch;
        };
        if *first == self.next && self.needs_no_evidence(numbers.len(), answer) {
            return Next::Bury;
        }
        let view = (answer == Answer::Refused).then(|| self.assignment.lane.view());
        let attempt = Attempt {
            is_lane_full: view.flatten().is_some_and(|view| is_nearly_full(&view)),
            numbers: *first..=*last,
            count: numbers.len(),
            times_ms,
            began: time.start.into_std(),
            ended: time.end.into_std(),
            answer,
        };
        self.course.handle(&attempt, &mut self.plan.health.lock())
    }

    /// Waits for the other lanes, but not for one that hangs.
    fn turn(&self) -> impl Future<Output = Turn<'a>> + use<'a> {
        let (turns, is_alone) = (&self.plan.turns, self.course.needs_target_alone());
        let wait = async move {
            match is_alone {
                true => (None, Some(turns.write().await)),
                false => (Some(turns.read().await), None),
            }
        };
        async { timeout(OTHER_LANES_WITHIN, wait).await.unwrap_or_default() }
    }

    /// Returns `None` after a disk error.
    fn batch_of(&mut self, copies: &[QueuedCopy]) -> Option<Batch> {
        let Assignment { cluster, lane, .. } = self.assignment;
        let batch = Batch::new(
            self.plan,
            copies,
            cluster.queues().state_time_ms(lane.group),
        );
        batch
            .map_err(|error| self.why = format!("cannot read the queue: {error}"))
            .ok()
    }

    /// Stores the dead letters of a batch, and settles it.
    async fn finish(&mut self, batch: Batch) -> Result<(), Refused> {
        let Assignment { lane, outages, .. } = self.assignment;
        self.assignment.bury(batch.dead).await?;
        (self.assignment.skips).add(&self.assignment.sink, batch.skipped);
        let before = self.next;
        for (number, fate) in batch.fates {
            self.ahead.insert(number, fate);
            while let Some(fate) = self.ahead.remove(&self.next) {
                SettledRun::append(&mut self.settled, self.next, fate);
                self.next += 1;
            }
        }
        if self.next > before {
            outages.end(&lane.id);
            self.settle_at = Some(Instant::now() + SETTLE_WITHIN);
            if let Some(view) = lane.view().filter(|view| self.next < view.claimed_end) {
                drop(self.propose(CLAIMED_BATCHES * u64::from(self.claims(&view))));
            }
        }
        Ok(())
    }

    /// Also returns when the first request began.
    async fn send(&mut self, items: &mut [Item]) -> (Instant, Result<(), Failure>) {
        let mut loan = match self.borrow().await {
            Ok(loan) => loan,
            Err(failure) => return (Instant::now(), Err(failure)),
        };
        let _turn = self.turn().await;
        let (began, limit) = (Instant::now(), self.plan.timeout());
        self.course
            .begin(&self.plan.health.lock(), began.into_std());
        let until = began + REQUESTS_WITHIN.min(limit / 8);
        let Ok(result) = timeout(limit, loan.connection().send(items, until)).await else {
            let has_sent = items.iter().any(|item| item.progress == Progress::Sent);
            let answer = if has_sent {
                Answer::TimedOut
            } else {
                Answer::Away
            };
            return (began, Err(Failure::timeout(answer, limit)));
        };
        loan.give_back();
        (began, result)
    }

    /// Waits for a connection, and for the end of a pause that the target has asked for.
    async fn borrow(&mut self) -> Result<Loan, Failure> {
        let (assignment, plan) = (self.assignment, self.plan);
        let wait = async {
            let loan = plan.borrow().await?;
            while let Some(at) = plan.paused_until() {
                if at > Instant::now() + QUIET_PAUSE_MAX {
                    assignment.report("the target throttles this sink: raise its quota".into());
                }
                sleep_until(at).await;
            }
            Ok(loan)
        };
        let loan = assignment.stop.run_until_cancelled(wait).await;
        let loan = loan.unwrap_or_else(|| Err(Failure::away("the lane stops")));
        self.has_files &= loan.is_ok();
        loan
    }

    async fn back_off(&mut self, why: String) {
        self.why = why;
        let pause = self.course.pause();
        self.wait(pause).await;
    }

    /// Reports the last failure, and pauses.
    async fn wait(&mut self, pause: Duration) {
        let Assignment {
            sink,
            lane,
            outages,
            stop,
            ..
        } = self.assignment;
        if stop.is_cancelled() {
            return;
        }
        let mut error = self.why.clone();
        if let Some(first) = self.course.is_stuck().then(|| self.first()).flatten() {
            let (id, number) = (first.id(), self.next);
            let (client, name) = (shortened(&first.stamp.client), &sink.record.name);
            error += &format!(
                "; the messages wait. The first is the record {id} of the client {client}, which has failed alone. If only that record is \
                 at fault, `flotte ctl sinks skip {name}` makes it a dead letter. Add `--run` if the next ones are bad too"
            );
            self.suspect.get_or_insert(Suspect {
                number,
                id,
                ..Suspect::default()
            });
        }
        outages.begin(sink, &lane.id, error, self.suspect.clone());
        let skip = self.suspect.as_ref().map(|one| one.skip.cancelled());
        tokio::select! {
            () = stop.cancelled() => {}
            Some(()) = OptionFuture::from(skip) => {}
            () = sleep(with_jitter(pause, rand::random())) => {}
        }
    }

    fn first(&self) -> Option<Stamped> {
        let copy = self.waiting(1, 0, self.next + 1).pop()?;
        Stamped::head_of(copy.message.as_ref()?).ok()
    }

    /// Proposes the outcomes, and a claim of this many batches.
    fn propose(&mut self, batches: u64) -> BoxFuture<'static, Result<(), Refused>> {
        self.assignment.lane.advance(self.advance(batches))
    }

    fn advance(&mut self, batches: u64) -> AdvanceLane {
        self.settle_at = None;
        AdvanceLane {
            settled: std::mem::take(&mut self.settled),
            term: self.tenure.map_or(0, |(tenure, _)| tenure.term),
            claim_messages: batches * u64::from(self.plan.settings.batch_max_messages),
            claim_bytes: batches * u64::from(self.plan.settings.batch_max_bytes),
            ..AdvanceLane::default()
        }
    }
}

fn is_nearly_full(view: &LaneView) -> bool {
    let is_near = |size: u64, limit: u64| size >= limit - limit / 8;
    is_near(view.end - view.first, view.limits.messages.into())
        || is_near(view.bytes, view.limits.bytes)
}
