//! The one list of a node's problems, for `ctl status`, `/status` and `/overview`. Each sentence says what is the matter and what
//! to do. The list is polled, so nothing here visits sessions or waits for the disk or the network.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use flotte_api::nodes::Sample;
use flotte_api::troubles::ProblemDetail;
use flotte_cluster::backup;
use flotte_cluster::handle::Status;
use flotte_cluster::problem::{Kind, Problem};
use flotte_core::session::wall_ms;
use flotte_mqtt::session::DropReason;

use super::doctor;
use crate::checks::{access, replicas};
use crate::context::Context;
use crate::context::incidents::{self, Tense};
use crate::context::samples::{INTERVAL_MS, LINK_FULL};

/// A sink or bridge whose oldest message has waited longer is behind.
pub(crate) const LAG_MS_MAX: u64 = 300_000;
/// How long a drop is reported.
const DROPS_FOR_S: u64 = 30;
/// How long it is a recent problem, as for its alert.
const RECENT_DROPS_FOR_S: u64 = 300;
/// For this long after a change of users or roles, a denied message is a problem. Otherwise the rules may be meant to filter.
const CHANGE_IS_FRESH_MS: u64 = 60_000;

/// The drops that nobody has asked for, each with its cause and remedy. The other reasons follow from the protocol.
const DROPS: [(&str, &str); 4] = [
    (
        DropReason::QueueFull.label(),
        "the queues of slow or absent subscribers are full: find them with `flotte ctl top --sort drops`, then speed them up, purge \
         forgotten ones, or raise their limits in `[session]`",
    ),
    (
        LINK_FULL,
        "a link to another node is full: look for a slow node or network with `flotte ctl doctor`, or publish with QoS 1, which waits",
    ),
    (
        DropReason::TooLarge.label(),
        "they exceed the Maximum Packet Size of their subscribers: find those with `flotte ctl top --sort drops`, then raise their \
         limit, or publish smaller messages",
    ),
    (
        DropReason::Denied.label(),
        "the rules do not let their subscribers receive them: `flotte ctl sessions` and `flotte ctl shares` count them, and `flotte ctl why` names the \
         rule; mend that rule, or the subscription",
    ),
];

/// All problems that this node knows of, the most urgent first.
pub(crate) fn all(context: &Context, status: &Status) -> Vec<ProblemDetail> {
    let agreement = replicas::agreement(status).into_iter();
    let mut problems =
        Vec::from_iter(agreement.filter_map(|one| one.problem(Kind::ReplicasDiffer)));
    problems.extend(of_operation(context, status));
    problems.extend(access::ignored_users(&context.shared));
    let mut problems = details(problems);
    problems.extend_from_slice(&context.vitals.outlook.own().bulletin.details);
    for heard in context.vitals.lasting.heard() {
        if !problems.iter().any(|known| known.is_same(&heard)) {
            problems.push(heard);
        }
    }
    problems.extend(details(doctor::shortages(context, status)));
    problems
}

/// What is over, but has happened lately.
pub(crate) fn recent(context: &Context, status: &Status) -> Vec<ProblemDetail> {
    let mut problems = context.vitals.incidents.problems(Tense::Past);
    let samples = context
        .vitals
        .samples
        .after(wall_ms().saturating_sub(RECENT_DROPS_FOR_S * 1_000));
    let reasons = samples
        .iter()
        .flat_map(|sample| sample.dropped_per_s.keys().map(String::as_str));
    let reasons =
        BTreeSet::from_iter(reasons.filter(|reason| *reason != DropReason::SessionEnd.label()));
    if !reasons.is_empty() && present_drops(context).is_empty() {
        let has_letters = reasons.contains(DropReason::Undeliverable.label());
        let hint = if has_letters {
            "; dead letters that you have deleted count as undeliverable"
        } else {
            ""
        };
        let reasons = Vec::from_iter(reasons).join(", ");
        problems.push(Kind::MessagesDropped.says(format!(
            "this node has dropped messages in the last five minutes ({reasons}): find their clients with `flotte ctl top --sort drops`{hint}"
        )));
    }
    problems.extend(incidents::restarts(&status.starts_ms, wall_ms()));
    details(problems)
}

fn details(problems: Vec<Problem>) -> Vec<ProblemDetail> {
    problems.into_iter().map(ProblemDetail::from).collect()
}

/// The problems that the doctor reports as they are.
pub(crate) fn of_operation(context: &Context, status: &Status) -> Vec<Problem> {
    let shared = &context.shared;
    let of = |kind: Kind| move |text: String| kind.says(text);
    let mut problems = status.problems.clone();
    problems.extend(
        context
            .reloader
            .problems()
            .into_iter()
            .map(of(Kind::ReloadFailed)),
    );
    problems.extend(
        shared
            .auth
            .outages()
            .into_iter()
            .map(of(Kind::LoginServiceDown)),
    );
    problems.extend(super::bridges::problems(shared));
    problems.extend(crate::endpoints::sinks::state::problems(context));
    problems.extend(shared.router.tracer().outage().map(of(Kind::TracingDown)));
    if shared.cluster().backups().is_restoring() {
        problems.push(Kind::RestoreUnfinished.says(backup::Error::Unfinished.to_string()));
    }
    if shared.admission.is_short_of_memory() {
        problems.push(Kind::MemoryShort.says(
            "the memory of this node is above `limits.memory_high_water`, so it refuses new clients and subscriptions, and slows \
             publishers down: find long queues with `flotte ctl top --sort backlog`, add a node, or raise the limit",
        ));
    } else if shared.admission.is_high_water_eased() {
        problems.push(Kind::MemoryShort.says(
            "the memory of this node stays near the default of `limits.memory_high_water`, so the node has raised that mark to \
             90% of its memory: give it more memory, or add a node",
        ));
    }
    let limits = context.vitals.near_limits.problems(shared, status);
    problems.extend(limits.into_iter().map(of(Kind::LimitNear)));
    problems.extend(present_drops(context));
    problems.extend(context.vitals.incidents.problems(Tense::Present));
    problems.extend(context.vitals.lasting.problems());
    problems
}

fn present_drops(context: &Context) -> Vec<Problem> {
    let (vitals, now_ms) = (&context.vitals, wall_ms());
    let mut samples = vitals
        .samples
        .after(now_ms.saturating_sub(DROPS_FOR_S * 1_000));
    let fresh_until_ms = vitals.users_changed_ms.load(Ordering::Relaxed) + CHANGE_IS_FRESH_MS;
    for sample in samples
        .iter_mut()
        .filter(|sample| sample.at_ms > fresh_until_ms)
    {
        sample.dropped_per_s.remove(DropReason::Denied.label());
    }
    drops(&samples)
        .map(|text| Kind::MessagesDropped.says(text))
        .collect()
}

fn drops(samples: &[Sample]) -> impl Iterator<Item = String> {
    DROPS.into_iter().filter_map(|(reason, why)| {
        let rates = samples.iter().filter_map(|one| one.dropped_per_s.get(reason));
        let copies = rates.copied().reduce(|sum, rate| sum + rate)? * INTERVAL_MS as f64 / 1e3;
        Some(format!(
            "this node drops messages (about {copies:.0} in the last {DROPS_FOR_S} s), because {why}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rows of the table of kinds in the manual: the kind, and its alerts.
    fn documented() -> Vec<(&'static str, &'static str)> {
        let page = include_str!("../../../../../deploy/docs/reference/problems.md");
        let rows = page
            .lines()
            .skip_while(|line| !line.starts_with("| kind |"))
            .skip(2);
        let cells = rows.map(|row| Vec::from_iter(row.split('|').map(str::trim)));
        cells
            .map(|cells| (cells[1].trim_matches('`'), cells[3]))
            .collect()
    }

    #[test]
    fn each_shipped_alert_has_a_kind_of_problem() {
        let (kinds, alerts): (Vec<_>, Vec<_>) = documented().into_iter().unzip();
        assert_eq!(
            kinds,
            Vec::from_iter(Kind::ALL.iter().map(|kind| kind.label()))
        );
        let mut alerts =
            BTreeSet::from_iter(alerts.iter().flat_map(|cell| cell.split_terminator(", ")));
        // No node is left to report it.
        alerts.insert("FlotteClusterUnreachable");
        let rules = include_str!("../../../../../deploy/prometheus/flotte.rules.yaml");
        let shipped = rules
            .lines()
            .filter_map(|line| line.trim().strip_prefix("- alert: "));
        assert_eq!(alerts, shipped.collect());
    }

    #[test]
    fn only_drops_that_nobody_asked_for_are_a_problem() {
        let sample = |reason: &str, rate| Sample {
            dropped_per_s: [(reason.to_owned(), rate)].into(),
            ..Sample::default()
        };
        let samples = [
            sample("queue_full", 10.0),
            sample("session_end", 99.0),
            sample("share_moved", 99.0),
            sample("queue_full", 0.5),
        ];
        let said: Vec<String> = drops(&samples).collect();
        let words = "this node drops messages (about 21 in the last 30 s), because the queues";
        assert!(said.len() == 1 && said[0].starts_with(words), "{said:?}");
    }
}
