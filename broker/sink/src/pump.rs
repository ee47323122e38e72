//! Sends one lane to its target: claims messages, sends one batch at a time, and settles it.
//!
//! Each pump begins at the first unsettled message, and goes on only after a success. So first arrivals are in order, even while
//! the pump of a former leader still runs.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::handle::{Cluster, LaneView, QueueWatcher, Refused, SinkLane};
use flotte_cluster::sinks::Sink;
use flotte_cluster::wire::{AdvanceLane, SettledRun};
use futures::future::{BoxFuture, OptionFuture, try_join_all};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::batch::{Batch, Item};
use crate::outages::Outages;
use crate::pace::Pace;
use crate::plan::Plan;
use crate::record::Stamped;
use crate::targets::{Connection, Failure, within};

/// A claim covers this many batches, so that a busy lane does not wait for commits.
const CLAIMED_BATCHES: u64 = 4;
/// Outcomes wait this long for the next claim, to share its commit.
const SETTLE_WITHIN: Duration = Duration::from_millis(50);
/// After a stop, a batch in flight has this long to finish. It would otherwise be sent twice.
const GRACE: Duration = Duration::from_secs(2);
/// A connection of this age is replaced, to find new secrets, addresses and partitions.
const RECONNECT_AFTER: Duration = Duration::from_secs(300);
/// How often a lane looks whether the dead letters have room. It waits this long again for each MiB of its letter.
const ROOM_EVERY: Duration = Duration::from_secs(1);

/// What a pump is started with.
pub(crate) struct Assignment {
    pub cluster: Cluster,
    pub outages: Arc<Outages>,
    pub sink: Arc<Sink>,
    pub plan: Arc<Result<Plan, String>>,
    pub lane: SinkLane,
    pub stop: CancellationToken,
}

struct Pump<'a> {
    assignment: &'a Assignment,
    plan: &'a Plan,
    pace: Pace,
    /// Kept only after an answer of the target, with the time of its start.
    connection: Option<(Box<dyn Connection>, Instant)>,
    /// The number of the first message without an outcome.
    next: u64,
    /// The outcomes that are not proposed yet, and when they are due.
    settled: Vec<SettledRun>,
    settle_at: Option<Instant>,
}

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
        let now = self.cluster.sink(&self.sink.record.name);
        !self.stop.is_cancelled()
            && self.lane.is_led()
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
        let pace = Pace::new(plan.settings.batch_max_messages as usize);
        let mut pump = Pump {
            assignment: self,
            plan,
            pace,
            connection: None,
            next: 0,
            settled: Vec::new(),
            settle_at: None,
        };
        tokio::select! {
            _ = pump.run(&changes) => {}
            () = async { self.stop.cancelled().await; sleep(GRACE).await } => {}
        }
        if !pump.settled.is_empty() && self.cluster.sink(&self.sink.record.name).is_some() {
            // If this fails, the next pump repeats the batch.
            let _ = timeout(GRACE, pump.propose(0)).await;
        }
    }

    fn report(&self, error: String) {
        self.outages.begin(&self.sink, &self.lane.id, error);
    }

    /// Stores dead letters. The lane waits while they have no room, so no message is lost.
    async fn bury(&self, mut letters: Vec<Stamped>) -> Result<(), Refused> {
        let mut count = letters.len();
        while let Some(first) = letters.first() {
            self.outages.warn(
                &self.sink,
                "a sink has new dead letters: see `flotte ctl sinks dead`",
                &first.stamp.reason,
            );
            let dead = self.cluster.sink_lane(self.sink.dead_lane())?;
            let pause = ROOM_EVERY * (1 + (first.message.payload.len() >> 20) as u32);
            let added = letters
                .iter()
                .take(count)
                .map(|one| dead.add(&self.lane, one.message.clone(), one.stamp.to_bytes()));
            let added = try_join_all(Vec::from_iter(added)).await?;
            let mut results = added.iter();
            letters.retain(|_| results.next() != Some(&true));
            count = letters.len();
            if added.contains(&false) {
                self.report("there is no room for more dead letters: resend or drop them, or raise `queue_max_bytes`".into());
                // A refused letter goes through the log too, so try only one.
                count = 1;
                sleep(pause).await;
            }
        }
        Ok(())
    }
}

impl Pump<'_> {
    async fn run(&mut self, changes: &Changes) -> Result<(), Refused> {
        let Assignment {
            sink,
            lane,
            stop,
            outages,
            ..
        } = self.assignment;
        let (limits, is_active) = (self.plan.limits(&lane.id), !sink.record.paused);
        // One lane connects without a message, so that the state of a new sink shows a wrong password.
        let mut must_connect = is_active && lane.id == sink.lanes()[0];
        while self.assignment.is_valid()
            && let Some(view) = lane.view()
        {
            self.next = self.next.max(view.first);
            let claim_in = self.claim_in(&view).filter(|_| is_active && self.claims());
            if view.limits != limits {
                lane.advance(AdvanceLane {
                    limits: Some(limits),
                    ..AdvanceLane::default()
                })
                .await?;
            } else if must_connect {
                let connected = self.send(&[]).await;
                must_connect = connected.is_err();
                OptionFuture::from(connected.err().map(|failure| self.back_off(failure, 0))).await;
            } else if is_active && self.next < view.claimed_end {
                self.deliver(view.claimed_end).await?;
                tokio::task::yield_now().await;
            } else if claim_in == Some(Duration::ZERO) {
                self.propose(CLAIMED_BATCHES).await?;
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

    /// Only an operator claims dead letters.
    fn claims(&self) -> bool {
        self.assignment.lane.id != self.assignment.sink.dead_lane()
    }

    /// How long the unclaimed messages wait for more. They must not fill a small queue meanwhile.
    fn claim_in(&self, view: &LaneView) -> Option<Duration> {
        let (settings, count) = (&self.plan.settings, view.end - view.claimed_end);
        let is_full = count
            >= settings
                .batch_max_messages
                .min(view.limits.messages / 4)
                .into()
            || view.bytes >= u64::from(settings.batch_max_bytes).min(view.limits.bytes / 4);
        let left_ms = u64::from(settings.batch_wait_ms).saturating_sub(view.unclaimed_lag_ms);
        (count > 0).then(|| Duration::from_millis(if is_full { 0 } else { left_ms }))
    }

    /// Makes one attempt with the next claimed messages.
    async fn deliver(&mut self, claimed_end: u64) -> Result<(), Refused> {
        let Assignment {
            cluster,
            lane,
            outages,
            ..
        } = self.assignment;
        let mut copies = lane.page(
            self.next,
            self.pace.size(),
            self.plan.settings.batch_max_bytes.into(),
        );
        copies.retain(|copy| copy.sequence < claimed_end);
        let mut batch = match Batch::new(self.plan, &copies, cluster.state_time_ms(lane.group)) {
            Ok(batch) => batch,
            Err(error) => {
                self.back_off(
                    Failure::temporary(format!("cannot read the queue: {error}")),
                    0,
                )
                .await;
                return Ok(());
            }
        };
        let count = batch.fates.len();
        match self.send(&batch.items).await {
            Ok(()) => self.pace.handle_delivered(count),
            Err(failure) if failure.is_refusal => {
                self.pace.handle_refused(count);
                if count > 1 {
                    return Ok(());
                }
                batch.refuse(failure.why);
            }
            Err(failure) => {
                drop((batch, copies));
                self.back_off(failure, count).await;
                return Ok(());
            }
        }
        self.assignment.bury(batch.dead).await?;
        outages.end(&lane.id);
        for (number, fate) in batch.fates {
            SettledRun::append(&mut self.settled, number, fate);
            self.next = number + 1;
        }
        self.settle_at = Some(Instant::now() + SETTLE_WITHIN);
        if lane.view().is_some_and(|view| self.next < view.claimed_end) {
            drop(self.propose(CLAIMED_BATCHES * u64::from(self.claims())));
        }
        Ok(())
    }

    /// Without items, this only connects.
    async fn send(&mut self, items: &[Item]) -> Result<(), Failure> {
        within(self.plan.timeout(), async {
            let (mut connection, since) = match self.connection.take() {
                Some((known, since)) if known.is_open() && since.elapsed() < RECONNECT_AFTER => {
                    (known, since)
                }
                _ => (self.plan.connect().await?, Instant::now()),
            };
            let result = if items.is_empty() {
                Ok(())
            } else {
                connection.send(items).await
            };
            if result
                .as_ref()
                .err()
                .is_none_or(|failure| failure.is_refusal)
            {
                self.connection = Some((connection, since));
            }
            result
        })
        .await
    }

    async fn back_off(&mut self, failure: Failure, count: usize) {
        self.assignment.report(failure.why);
        let pause = self
            .pace
            .handle_failed(count)
            .mul_f64(rand::random_range(0.75..1.0));
        self.assignment
            .stop
            .run_until_cancelled(sleep(pause.max(failure.retry_after)))
            .await;
    }

    /// Proposes the outcomes, and a claim of this many batches.
    fn propose(&mut self, batches: u64) -> BoxFuture<'static, Result<(), Refused>> {
        self.settle_at = None;
        self.assignment.lane.advance(AdvanceLane {
            settled: std::mem::take(&mut self.settled),
            claim_messages: batches * u64::from(self.plan.settings.batch_max_messages),
            claim_bytes: batches * u64::from(self.plan.settings.batch_max_bytes),
            ..AdvanceLane::default()
        })
    }
}
