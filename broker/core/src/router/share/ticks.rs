//! One tick for all connections of this node that have waiting jobs or reduced credit. So their reports share commits. An idle node
//! has no tick.

use std::sync::{Arc, Weak};
use std::time::Duration;

use flotte_cluster::handle::intake::TICK_MS;

use super::jobs::Jobs;
use super::membership::Member;
use crate::router::Router;
use crate::session::{Session, now_ms};

/// How often a member with its own topics tells its lanes that it works.
const REPORT_EVERY_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(in crate::router) struct Ticks {
    /// The sessions for the next tick. Each is here once.
    sessions: Vec<Weak<Session>>,
    has_task: bool,
}

impl Router {
    /// Adds a connection to the next tick, if it needs one.
    pub(super) fn keep_ticking(&self, session: &Arc<Session>, jobs: &mut Jobs) {
        report_work(jobs);
        if jobs.is_ticking || !jobs.intake.needs_tick() {
            return;
        }
        jobs.is_ticking = true;
        let mut ticks = self.ticks.lock();
        ticks.sessions.push(Arc::downgrade(session));
        if !std::mem::replace(&mut ticks.has_task, true) {
            self.spawn(Router::run_ticks);
        }
    }

    async fn run_ticks(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
            let sessions = std::mem::take(&mut self.ticks.lock().sessions);
            for session in sessions.iter().filter_map(Weak::upgrade) {
                self.tick(&session);
                tokio::task::consume_budget().await;
            }
            let mut ticks = self.ticks.lock();
            ticks.has_task = !ticks.sessions.is_empty();
            if !ticks.has_task {
                return;
            }
        }
    }

    fn tick(&self, session: &Arc<Session>) {
        let mut output = session.output().lock();
        let Some(jobs) = output.jobs() else { return };
        for member in &mut jobs.members {
            member.terms.is_alone = member.consumer.member.is_alone();
            member.update(&mut jobs.intake);
        }
        jobs.is_ticking = false;
        jobs.intake.handle_tick(now_ms());
        self.take_jobs(session, &mut output);
    }
}

/// A lane whose jobs wait behind those of other lanes would give the topics of a working member to others.
fn report_work(jobs: &mut Jobs) {
    if std::mem::take(&mut jobs.has_worked) && now_ms() >= jobs.work_reported_ms + REPORT_EVERY_MS {
        jobs.work_reported_ms = now_ms();
        let is_busy = jobs.open > 0 || jobs.intake.needs_tick();
        let is_told = |one: &&Member| is_busy && one.terms.is_bound;
        jobs.members
            .iter()
            .filter(is_told)
            .for_each(|one| one.consumer.member.report_work());
    }
}
