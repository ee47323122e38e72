//! States that are normal for a while, and a problem if they last. Each has an alert with the same condition, and becomes a problem
//! before that alert fires.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use flotte_api::troubles::ProblemDetail;
use flotte_cluster::handle::Status;
use flotte_cluster::problem::{Kind, Problem};
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;
use flotte_core::sys::Census;
use parking_lot::Mutex;

use super::Context;
use crate::checks::machine::SYNC_SLOW_MS;
use crate::checks::survival::Losses;
use crate::erased;

pub(crate) const LOOK_EVERY: Duration = Duration::from_secs(15);
const HEARD_FOR: Duration = Duration::from_secs(20);
const SYNCS_OF_MS: u64 = 5 * 60_000;
const JOURNAL_BYTES_FREE: u64 = 256 << 20;
const PRESENCE_LAG_MS_MAX: u64 = 30_000;

/// A state that the last look has found, and the minutes after which it is a problem.
type Found = (Problem, u64);

#[derive(Default)]
pub(crate) struct Lasting {
    /// What the last look has found, each with the time from which it is a problem.
    found: Mutex<Vec<(Problem, Instant)>>,
    /// What other nodes have found, and when they said so. They repeat it at each look.
    heard: Mutex<Vec<(ProblemDetail, Instant)>>,
}

impl Lasting {
    pub(crate) fn hear(&self, problems: Vec<ProblemDetail>) {
        let mut heard = self.heard.lock();
        heard.retain(|(known, at)| {
            at.elapsed() < HEARD_FOR && !problems.iter().any(|one| one.is_same(known))
        });
        heard.extend(problems.into_iter().map(|one| (one, Instant::now())));
    }

    pub(crate) fn heard(&self) -> Vec<ProblemDetail> {
        let heard = self.heard.lock();
        let current = heard.iter().filter(|(_, at)| at.elapsed() < HEARD_FOR);
        current.map(|(problem, _)| problem.clone()).collect()
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.due(Instant::now())
    }

    fn due(&self, now: Instant) -> Vec<Problem> {
        let all = self.found.lock();
        let due = all.iter().filter(|(_, from)| *from <= now);
        due.map(|(problem, _)| problem.clone()).collect()
    }

    fn handle_look(&self, found: Vec<Found>, now: Instant) {
        let mut known = self.found.lock();
        let dated = found.into_iter().map(|(problem, minutes)| {
            let before = known
                .iter()
                .find(|(one, _)| (one.kind, &one.about) == (problem.kind, &problem.about));
            let from = before.map_or(now + Duration::from_secs(60 * minutes), |(_, from)| *from);
            (problem, from)
        });
        *known = dated.collect();
    }
}

/// Also dates the incidents. Never returns.
pub(crate) async fn keep_looking(context: &Context) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        context.vitals.incidents.look();
        let cloned = context.clone();
        if let Ok(found) = erased::spawn_blocking(move || look(&cloned)).await {
            context.vitals.lasting.handle_look(found, Instant::now());
        }
    }
}

/// Takes time linear in the connected clients.
fn look(context: &Context) -> Vec<Found> {
    let (shared, vitals) = (&context.shared, &context.vitals);
    let status = shared.cluster().status();
    let mut found = weaknesses(&status);
    for sink in shared
        .cluster()
        .sinks()
        .all()
        .iter()
        .filter(|sink| sink.record.paused)
    {
        let name = &sink.record.name;
        let text = format!(
            "the sink {name} is paused, so its messages wait until its queue is full: run `flotte ctl sinks resume {name}`"
        );
        found.push((Kind::SinkBehind.says_of(name, text), 5));
    }
    let mut note = |kind: Kind, minutes, text: &str| found.push((kind.says(text), minutes));
    if !vitals.unspread.all().is_empty() {
        note(
            Kind::WorkUnspread,
            15,
            "some work does not spread over the nodes: run the command that `flotte ctl status` gives for it",
        );
    }
    let samples = vitals.samples.after(wall_ms().saturating_sub(SYNCS_OF_MS));
    let syncs_ms = Vec::from_iter(samples.iter().filter_map(|sample| sample.fsync_p99_ms));
    // Each figure is the slowest of about a hundred syncs, so one stall is no slow disk.
    if syncs_ms.iter().filter(|ms| **ms > SYNC_SLOW_MS).count() * 4 > syncs_ms.len() {
        note(
            Kind::DiskSlow,
            5,
            "syncs of this node often take more than 100 ms, and clients wait for them: put `node.data_dir` on a faster disk",
        );
    }
    if status.disk.journal > JOURNAL_BYTES_FREE + 4 * status.disk.snapshots {
        note(
            Kind::JournalLong,
            5,
            "the journal of this node does not get shorter: look for a group without a quorum, or a disk without room for a snapshot",
        );
    }
    if shared
        .cluster()
        .led_sessions()
        .iter()
        .any(|group| group.presence_lag_ms > PRESENCE_LAG_MS_MAX)
    {
        note(
            Kind::PresenceBehind,
            1,
            "presence events are more than 30 s late: find the slow group with `flotte ctl groups`",
        );
    }
    if let count @ 1.. = nearly_full_queues(shared, &Census::take(shared)) {
        note(
            Kind::QueuesNearlyFull,
            1,
            &format!(
                "queues are above 80% of their limits ({count}), and drop messages when they are full: find them with `flotte ctl top --sort backlog`"
            ),
        );
    }
    found
}

/// Smaller clusters are not meant to survive these losses.
fn weaknesses(status: &Status) -> Vec<Found> {
    let Some(survival) = Losses::of(status).map(|losses| losses.model()) else {
        return Vec::new();
    };
    let weak = [
        (
            survival.nodes == Some(0) && status.nodes.len() >= 3,
            Kind::NoNodeToSpare,
            "one more node",
        ),
        (
            !survival.any_zone && survival.zones.len() >= 3,
            Kind::ZoneAtRisk,
            "a zone",
        ),
    ];
    let weak = weak.into_iter().filter(|(is_weak, ..)| *is_weak);
    let text = |lost| {
        format!(
            "the cluster may not survive the loss of {lost}: `flotte ctl doctor` says which, and what to do"
        )
    };
    weak.map(|(_, kind, lost)| (kind.says(text(lost)), 10))
        .collect()
}

/// The queues above 80 % of their limits: those of this node's clients, and those in the groups that it leads.
pub(crate) fn nearly_full_queues(shared: &Shared, census: &Census) -> u64 {
    let led = shared.cluster().led_sessions();
    let shares = shared.cluster().shares().all().into_iter();
    let full = shares.filter(|(group, queue, _)| {
        queue.is_nearly_full && led.iter().any(|one| one.group == *group)
    });
    census.nearly_full + BTreeSet::from_iter(full.map(|(_, queue, _)| queue.share)).len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_a_problem_only_after_it_has_lasted_without_a_break() {
        let (lasting, began) = (Lasting::default(), Instant::now());
        for (second, is_found, is_problem) in [
            (0, true, false),
            (45, false, false),
            (60, true, false),
            (119, true, false),
            (120, true, true),
            (135, false, false),
        ] {
            let now = began + Duration::from_secs(second);
            let found = is_found.then(|| (Kind::DiskSlow.says(format!("at {second} s")), 1));
            lasting.handle_look(Vec::from_iter(found), now);
            assert_eq!(
                lasting.due(now).len(),
                usize::from(is_problem),
                "at {second} s"
            );
        }
    }
}
