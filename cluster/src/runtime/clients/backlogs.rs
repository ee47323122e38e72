//! Carries this node's limits into the session groups: the rules for single queues, and the limit of all backlogs together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_process::task::step_over;
use flotte_cluster_process::tick;
use flotte_cluster_state::group::{BacklogSum, QueueSizes};
use flotte_cluster_steps::clients::cuts::Shortage;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command;
use flotte_proto::{ApplyQueueRules, GiveWay, Measure};
use futures::FutureExt;
use futures::future::join_all;

use crate::proposer::Proposed;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::members::outgrown_groups::{give_up_outgrown, outvoted_groups};
use crate::runtime::node::Node;

/// How often the backlogs are compared with their limits.
const LOOK_EVERY: Duration = tick::SLOW;
/// How often an unchanged stop is repeated. A group ends a stop that is not repeated within five seconds.
const REPEAT_EVERY: Duration = Duration::from_secs(1);

/// The latest command to one group.
struct Asked {
    what: GiveWay,
    at: Instant,
    /// `None` once the command is committed.
    reply: Option<Proposed>,
}

/// Applies the node's rules to the queues of all groups: after its start, and after each change.
pub async fn spread_rules(node: Arc<Node>, incarnation: Arc<Incarnation>) {
    let (mut rules, mut membership) = (node.backlogs.watch_rules(), node.meta.membership());
    while node.meta.read().feature_level() < FeatureLevel::EXACT_QUEUES {
        if membership.changed().await.is_err() {
            return;
        }
    }
    loop {
        let (version, wanted) = rules.borrow_and_update().clone();
        let spread = async {
            if *node.backlogs.spread.borrow() < version {
                let command = Command::ApplyQueueRules(ApplyQueueRules { rules: wanted });
                let replies = incarnation
                    .groups()
                    .map(|id| incarnation.proposers.session(id, command.clone()));
                if join_all(replies).await.iter().all(Result::is_ok) {
                    node.backlogs.spread.send_replace(version);
                }
            }
            std::future::pending().await
        };
        // New rules end the wait for the replies. Otherwise one group without a quorum would keep them from all other groups.
        tokio::select! {
            () = spread => {}
            changed = rules.changed() => if changed.is_err() { return },
        }
    }
}

/// Keeps the node's backlogs within their limits. Queues go to the disk while the memory is short. The largest ones drop messages if
/// that does not help.
pub async fn enforce_budget(node: Arc<Node>, incarnation: Arc<Incarnation>) {
    let mut look = tick::interval(LOOK_EVERY);
    let mut asked: BTreeMap<GroupId, Asked> = BTreeMap::new();
    let (mut accepted, mut measure) = ((0, Instant::now()), Measure::Whole);
    node.backlogs.unsettle();
    let mut caught_up = incarnation.caught_up.subscribe();
    loop {
        // Also measure as soon as a replica has caught up. Until it is measured as settled, its new messages count as loaded, and
        // raise the limits.
        tokio::select! {
            _ = look.tick() => {}
            Ok(()) = caught_up.changed() => {}
        }
        let caught_up = caught_up.borrow_and_update().clone();
        let held = node.measure_backlogs(&caught_up);
        give_up_outgrown(&node, &incarnation, held);
        let (limits, level) = (node.backlogs.limits(), node.meta.read().feature_level());
        if level < FeatureLevel::EXACT_QUEUES {
            continue;
        }
        let has_stop = asked.values().any(|last| last.what.stop_bytes.is_some());
        let mut wanted =
            if limits.is_exceeded(held) || has_stop && has_traffic(&node, &mut accepted) {
                measure = limits.measure(held, measure);
                let (held, sizes) = survey(&node, measure);
                let groups = node.meta.read().placement().len();
                Shortage {
                    limits,
                    held,
                    measure,
                    level,
                    groups,
                }
                .cuts(sizes)
            } else {
                BTreeMap::new()
            };
        if level >= FeatureLevel::PACKS && node.backlogs.spill_rule().chunk_copies > 0 {
            for group in caught_up
                .into_iter()
                .filter(|id| node.backlogs.is_settled(*id))
            {
                wanted.entry(group).or_default().resident_bytes =
                    node.backlogs.memory_of(group).asked_bytes();
            }
        }
        for group in asked.keys() {
            wanted.entry(*group).or_default();
        }
        for (group, what) in wanted {
            ask(&incarnation, &mut asked, group, what);
        }
    }
}

/// Tells whether a local replica has got a message lately. `last` is the count of accepted copies, and when it last changed.
fn has_traffic(node: &Node, last: &mut (u64, Instant)) -> bool {
    let machines = node.machines().into_iter();
    let accepted = machines
        .map(|one| one.read().sessions().counts().accepted)
        .sum();
    if last.0 != accepted {
        *last = (accepted, Instant::now());
    }
    last.1.elapsed() < REPEAT_EVERY
}

/// Collects the backlog and the queue sizes from which cuts are computed. Both are read under one lock for each group. Otherwise
/// a backlog from before a cut could meet the sizes from after it, and the queues would be cut twice.
///
/// A replica that is still loading is left out, because its state is outdated. So is a group in which this node is outvoted.
fn survey(node: &Node, measure: Measure) -> (BacklogSum, BTreeMap<GroupId, QueueSizes>) {
    let (mut held, mut sizes) = (Vec::new(), BTreeMap::new());
    let outvoted = outvoted_groups(node, measure);
    for machine in node.machines() {
        if node.backlogs.is_settled(machine.group()) && !outvoted.contains(&machine.group()) {
            let state = machine.read();
            held.push(state.backlog().evicted());
            let sessions = state.sessions();
            sizes.insert(
                machine.group(),
                step_over(sessions.len(), || sessions.sizes(measure)),
            );
        }
    }
    (held.into_iter().sum(), sizes)
}

/// Proposes `what` to a group, unless its previous command is still unanswered. An unchanged command without a cut is repeated
/// only after `REPEAT_EVERY`.
fn ask(
    incarnation: &Incarnation,
    asked: &mut BTreeMap<GroupId, Asked>,
    group: GroupId,
    what: GiveWay,
) {
    let is_nothing =
        what.trim_bytes.is_none() && what.stop_bytes.is_none() && what.resident_bytes.is_none();
    let cuts = what.trim_bytes.is_some() || what.lanes.iter().any(|lane| lane.trim_bytes.is_some());
    if let Some(last) = asked.get_mut(&group) {
        last.reply.take_if(|reply| reply.now_or_never().is_some());
        let is_same = last.what == what && !cuts;
        if last.reply.is_some() || is_same && last.at.elapsed() < REPEAT_EVERY {
            return;
        }
    } else if is_nothing {
        return;
    }
    let reply = Some(
        incarnation
            .proposers
            .session(group, Command::GiveWay(what.clone())),
    );
    if is_nothing {
        asked.remove(&group);
    } else {
        let at = Instant::now();
        asked.insert(group, Asked { what, at, reply });
    }
}
