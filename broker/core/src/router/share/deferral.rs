//! Keeps the messages of a durable shared queue from waiting at a busy member. A queue assigns as many as fit into the member's
//! window, but the client's other subscriptions use that window too. The member therefore *defers* what it cannot be sent, and the
//! queue then prefers an idle member.
//!
//! Each lane assigns a window, so its messages regularly wait behind those of other lanes. Deferring some of them would change
//! their order. So the member does it only if it hangs, or if each lane assigns a single message.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotte_cluster::wire::Fate;
use flotte_config::shared::Strategy;
use flotte_mqtt::session::{DropReason, Tally};
use flotte_otlp::{Outcome, Span};

use super::consumer::ShareConsumer;
use crate::metrics;
use crate::router::Router;
use crate::session::{Job, Session, now_ms};

/// How long a message may wait at a member.
const WAIT_MS: u64 = 100;
/// A member of a queue with lanes hangs if it has completed nothing for this long.
const HANGS_AFTER_MS: u64 = 10_000;
/// How often a member with its own topics tells its lanes that it works.
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// While all members are busy, a deferred message comes back. The pause before the next attempt doubles up to this.
const PAUSE_MAX: Duration = Duration::from_millis(800);
/// The pause after a session group has not answered.
const RETRY_AFTER: Duration = Duration::from_millis(200);

impl ShareConsumer {
    /// Call with the output locked, when a message may have to wait for room in the client's window.
    pub(super) fn watch_unsent(self: &Arc<Self>) {
        let is_bound = self.is_bound();
        let has_no_task = is_bound && self.member.lane_count() == 0;
        if has_no_task || self.is_watched.swap(true, Ordering::AcqRel) {
            return;
        }
        let me = Arc::downgrade(self);
        if is_bound {
            return self.router.spawn(|_| report_work(me));
        }
        self.router.spawn(|_| async move {
            let mut pause = Duration::from_millis(WAIT_MS);
            loop {
                tokio::time::sleep(pause).await;
                if !me.upgrade().is_some_and(|me| me.defer_unsent()) {
                    return;
                }
                pause = PAUSE_MAX.min(2 * pause);
            }
        });
    }

    /// These strategies want a message to wait for its member.
    pub(super) fn is_bound(&self) -> bool {
        matches!(
            self.router.strategy,
            Strategy::HashClient | Strategy::HashTopic | Strategy::Sticky
        )
    }

    fn idle_ms(&self) -> u64 {
        now_ms().saturating_sub(self.worked_ms.load(Ordering::Relaxed))
    }

    /// Defers the messages that have waited too long. Returns whether any had to wait.
    fn defer_unsent(&self) -> bool {
        let Some(session) = self.session.upgrade().filter(|one| !one.is_ended()) else {
            return false;
        };
        let filter = self.member.filter();
        let keeps_order = self.member.lane_count() == 0 || self.member.lane_window() == 1;
        let may_defer = self.member.may_defer()
            && self.router.has_several_members(filter)
            && (keeps_order || self.idle_ms() >= HANGS_AFTER_MS);
        let came_before_ms = if may_defer { now_ms() + 1 - WAIT_MS } else { 0 };
        let mut output = session.output().lock();
        let (mut had_any, mut deferred) = (output.has_unsent_shared(filter), Vec::new());
        if had_any && may_defer && output.is_at_receive_maximum() {
            deferred = output.take_unsent_shared_if(filter, |copy| copy.defer(came_before_ms));
        }
        self.retain_offers(&session, |job, came_ms| {
            had_any = true;
            let is_due = came_ms < came_before_ms;
            if is_due {
                job.settle(Fate::Deferred);
            }
            !is_due
        });
        self.is_watched.store(had_any, Ordering::Release);
        metrics::count(&Tally::of_dropped(DropReason::ShareMoved, deferred.len()));
        // Dropping a copy reports it. That must happen under the lock, before an UNSUBSCRIBE counts it as sent.
        for copy in deferred {
            Span::of(&copy.message).end(Outcome::Moved);
        }
        had_any
    }

    /// Call when the member leaves. The queue takes its offers back.
    pub(super) fn forget_offers(&self, session: &Session) {
        self.retain_offers(session, |_, _| false);
        if let Some(stored) = session.stored() {
            stored.with_jobs(|jobs| jobs.handle_membership_changed());
        }
    }

    /// Asks `keep` about each offer of this member.
    fn retain_offers(&self, session: &Session, mut keep: impl FnMut(&Job, u64) -> bool) {
        let is_own = |job: &Job| job.member.as_ptr() == Arc::as_ptr(&self.member);
        if let Some(stored) = session.stored() {
            stored.with_jobs(|jobs| {
                jobs.retain_offers(|job, came_ms| !is_own(job) || keep(job, came_ms))
            });
        }
    }
}

impl Router {
    /// Notes a QoS 2 message that has moved into a session. It keeps its place at the shared queue until the client has it.
    pub(super) fn handle_moved(&self, session: &Arc<Session>, job: Job) {
        let stored = session.stored();
        if stored.is_some_and(|stored| stored.with_jobs(|jobs| jobs.handle_moved(job))) {
            let session = Arc::downgrade(session);
            self.spawn(|router| catch_up(router, session));
        }
    }
}

/// Keeps the lanes from giving the topics of a working member to others. Runs while the member holds messages.
async fn report_work(consumer: Weak<ShareConsumer>) {
    let mut reported_ms = 0;
    loop {
        tokio::time::sleep(REPORT_EVERY).await;
        let Some(me) = consumer.upgrade() else { return };
        let Some(session) = me.session.upgrade().filter(|one| !one.is_ended()) else {
            return;
        };
        let output = session.output().lock();
        if output.counts().0 == 0 {
            return me.is_watched.store(false, Ordering::Release);
        }
        drop(output);
        let worked_ms = me.worked_ms.load(Ordering::Relaxed);
        if std::mem::replace(&mut reported_ms, worked_ms) != worked_ms {
            me.member.report_work();
        }
    }
}

/// Waits until the session shows the moved messages. It is in another group than the queue, so its replica may lag.
async fn catch_up(router: Arc<Router>, session: Weak<Session>) {
    while let Some(session) = session.upgrade().filter(|one| !one.is_ended()) {
        let Some(stored) = session.stored() else {
            return;
        };
        let count = stored.with_jobs(|jobs| jobs.unseen());
        if stored.catch_up_now().await.is_err() {
            drop(session);
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        }
        let left = stored.with_jobs(|jobs| jobs.handle_seen(count));
        router.feed(&session);
        if left == 0 {
            return;
        }
    }
}
