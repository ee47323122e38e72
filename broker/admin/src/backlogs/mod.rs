//! Watches the queues that the cluster stores, and warns before one is full. It adds no work to a message: a task compares the
//! queues with its previous look, and leaves out the groups that have not changed. The leader of a group reports its queues.

pub(crate) mod ages;
mod group;
mod growth;
mod lines;
mod watcher;
mod words;

use std::time::{Duration, Instant};

use flotte_api::backlogs::Backlog;
use flotte_core::state::Shared;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::context::outlook::Bulletin;
use crate::erased;
use crate::queries::paging::fitting;
use crate::queries::{self, Query};
pub(crate) use group::described;
use watcher::Watcher;

/// The pause after a look is this many times its CPU time, within the bounds below.
const PAUSE_FACTOR: u32 = 200;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long to wait for another node.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Keeps the node's outlook up to date, and tells the other nodes. Runs until the runtime stops.
pub(crate) async fn keep_watching(context: &Context) {
    let (shared, outlook) = (&context.shared, &context.vitals.outlook);
    let mut watcher = Watcher::default();
    loop {
        if watcher.rests(shared.cluster(), Instant::now()) {
            tokio::time::sleep(PAUSE_MIN).await;
            continue;
        }
        let (cluster, heard) = (shared.cluster().clone(), outlook.heard());
        let look = erased::spawn_blocking(move || {
            let began = thread_time();
            let findings = watcher.look(&cluster, &heard, Instant::now());
            (watcher, findings, thread_time().saturating_sub(began))
        });
        let Ok((returned, findings, took)) = look.await else {
            return;
        };
        watcher = returned;
        let bulletin = findings.bulletin.clone();
        // The first empty bulletin withdraws the previous one.
        let has_updates = [&bulletin, &outlook.own().bulletin].iter().any(|one| {
            !one.problems.is_empty() || one.pressure.is_some() || one.first_limit.is_some()
        });
        outlook.set_own(findings);
        if has_updates {
            queries::ask_all_within(shared, &bulletin, ANSWER_MAX).await;
        }
        tokio::time::sleep((PAUSE_FACTOR * took).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

impl Query for Bulletin {
    const NAME: &'static str = "backlog_notice";
    type Answer = ();

    async fn answer(self, context: Context) {
        if self.node != context.shared.cluster().nodes().node_name() {
            context.vitals.outlook.hear(self);
        }
    }
}

/// The queues of the cluster that grow or have just overflowed.
pub(crate) struct Estimates(Vec<Backlog>);

impl Estimates {
    pub(crate) async fn gather(shared: &Shared) -> Self {
        let answers = queries::ask_all_within(shared, &FindUrgent {}, ANSWER_MAX).await;
        Self(answers.given.into_iter().flat_map(|(_, all)| all).collect())
    }

    /// The seconds until the queue of this client is full.
    pub(crate) fn of_client(&self, id: &str) -> Option<u64> {
        self.0
            .iter()
            .find(|one| !one.shared && one.name == id)?
            .full_in_s
    }

    /// The seconds until the queue of this shared subscription is full, or the first of its lanes.
    pub(crate) fn of_share(&self, filter: &str) -> Option<u64> {
        let lanes = self.0.iter().filter(|one| one.shared && one.name == filter);
        lanes.filter_map(|one| one.full_in_s).min()
    }
}

/// Asks a node for the most urgent queues of the groups that it leads.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindUrgent {}

impl Query for FindUrgent {
    const NAME: &'static str = "urgent_backlogs";
    type Answer = Vec<Backlog>;

    async fn answer(self, context: Context) -> Vec<Backlog> {
        fitting(context.vitals.outlook.own().urgent.iter().cloned()).0
    }
}
