//! One timer for all connections of this node that have waiting jobs or reduced credit. It reviews their intakes together, so their
//! reports share commits. An idle node has no such timer.

use std::sync::{Arc, Weak};
use std::time::Duration;

use flotte_cluster::handle::intake::REVIEW_MS;

use super::jobs::Jobs;
use super::membership::Member;
use crate::router::Router;
use crate::session::{Session, now_ms};

/// How often a member with its own topics tells its lanes that it works.
const REPORT_EVERY_MS: u64 = 2_000;

#[derive(Debug, Default)]
pub(in crate::router) struct Reviews {
    /// The sessions for the next review. Each is here once.
    sessions: Vec<Weak<Session>>,
    has_task: bool,
}

impl Router {
    /// Adds a connection to the next review, if it needs one.
    pub(super) fn keep_reviewing(&self, session: &Arc<Session>, jobs: &mut Jobs) {
        report_work(jobs);
        if jobs.is_under_review || !jobs.intake.needs_review() {
            return;
        }
        jobs.is_under_review = true;
        let mut reviews = self.reviews.lock();
        reviews.sessions.push(Arc::downgrade(session));
        if !std::mem::replace(&mut reviews.has_task, true) {
            self.spawn(Router::run_reviews);
        }
    }

    async fn run_reviews(self: Arc<Self>) {
        loop {
            tokio::time::sleep(Duration::from_millis(REVIEW_MS)).await;
            let sessions = std::mem::take(&mut self.reviews.lock().sessions);
            for session in sessions.iter().filter_map(Weak::upgrade) {
                self.review(&session);
                tokio::task::consume_budget().await;
            }
            let mut reviews = self.reviews.lock();
            reviews.has_task = !reviews.sessions.is_empty();
            if !reviews.has_task {
                return;
            }
        }
    }

    fn review(&self, session: &Arc<Session>) {
        let mut output = session.output().lock();
        let Some(jobs) = output.jobs() else { return };
        for member in &mut jobs.members {
            member.terms.is_alone = member.consumer.member.is_alone();
            member.update(&mut jobs.intake);
        }
        jobs.is_under_review = false;
        jobs.intake.handle_review(now_ms());
        self.take_jobs(session, &mut output);
    }
}

/// A lane whose jobs wait behind those of other lanes would give the topics of a working member to others.
fn report_work(jobs: &mut Jobs) {
    if std::mem::take(&mut jobs.has_worked) && now_ms() >= jobs.work_reported_ms + REPORT_EVERY_MS {
        jobs.work_reported_ms = now_ms();
        let is_busy = jobs.open > 0 || jobs.intake.needs_review();
        let is_told = |one: &&Member| is_busy && one.terms.is_bound;
        jobs.members
            .iter()
            .filter(is_told)
            .for_each(|one| one.consumer.member.report_work());
    }
}
