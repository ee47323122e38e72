//! Gives up the replicas that have outgrown this node, if the other voters can hold them. The group then goes on as if this node were
//! dead, and the planner looks for another one. This node keeps its clients, and reads their queues from the other replicas.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotte_cluster_process::tick;
use flotte_cluster_state::group::BacklogSum;
use flotte_cluster_steps::clients::outgrown::{has_less_memory, to_give_up};
use flotte_cluster_steps::membership::Move;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::envelope::Body;
use flotte_proto::meta_command::Command;
use flotte_proto::{LoadRequest, Measure, SizeAsked};
use futures::future::join_all;
use tracing::warn;

use super::catching_up::{LAG_REPORTED_AFTER, behind};
use super::unfit_groups::{self, note_outgrown};
use crate::runtime::devices;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::{LogKey, Node};

const MEASURES: [Measure; 2] = [Measure::Resident, Measure::Whole];
/// How often the other voters are asked for their sizes: from a quarter of a limit on, and otherwise.
const ASK_OFTEN: Duration = Duration::from_secs(1);
const ASK_SELDOM: Duration = Duration::from_secs(60);
/// After this time, the leases name a node that has come Up and still catches up.
const LAG_KNOWN_AFTER_MS: u64 = LAG_REPORTED_AFTER.as_millis() as u64 + 1_000;

/// Keeps the sizes of the other voters up to date, and checks the replicas that are behind. Runs until the process ends.
pub async fn ask_sizes(node: Arc<Node>) {
    let (mut look, mut asked_all) = (tick::interval(ASK_OFTEN), Instant::now());
    loop {
        look.tick().await;
        let uses = MEASURES.map(|measure| node.backlogs.budget().resource(node.backlog(), measure));
        let asks_all =
            uses.iter().any(|(used, limit)| *used > limit / 4) || asked_all.elapsed() > ASK_SELDOM;
        let mut peers = BTreeSet::new();
        for group in node.session_groups() {
            peers.extend(group.status().voters.iter().filter(|id| **id != node.id));
        }
        if asks_all {
            asked_all = Instant::now();
            let members = node.meta.read().members().clone();
            node.backlogs
                .sizes
                .lock()
                .0
                .retain(|id, _| members.contains_key(id));
        } else {
            peers.retain(|id| !node.backlogs.sizes.lock().0.contains_key(id));
        }
        update_sizes(&node, peers).await;
        if let Some(incarnation) = node.incarnation() {
            give_up_lagging(&node, &incarnation).await;
        }
    }
}

/// Gives up replicas that are behind, if the disk cannot hold what they lack. Their local size says nothing about that.
async fn give_up_lagging(node: &Node, incarnation: &Incarnation) {
    let mut lagging = BTreeSet::from_iter(behind(node, incarnation));
    lagging.extend(
        node.lagging
            .lock()
            .iter()
            .filter(|one| one.node_id == node.id.0)
            .map(|one| GroupId(one.group)),
    );
    if lagging.is_empty() || incarnation.began.elapsed() < LAG_REPORTED_AFTER {
        return;
    }
    let placement = node.meta.read().placement().clone();
    let (mut used, mut candidates) = (node.backlog().disk_bytes, Vec::new());
    for id in &lagging & &outvoted_groups(node, Measure::Whole) {
        if let Some(set) = placement.get(&id).filter(|set| !set.moving)
            && let Some(size) = unfit_groups::ask_size(node, id, set, SizeAsked::default()).await
            && let Some(here) = node.replica(id)
        {
            let queued = here.machine.backlog().disk_bytes;
            // The limit already leaves space for the other data of this replica.
            let other = here
                .group
                .live_bytes()
                .saturating_sub(here.machine.backlog().snapshot_bytes());
            // A snapshot may still hold queues that have drained since. It needs less than half of the space of a live queue.
            let bytes = size
                .backlog_bytes
                .max(size.snapshot_bytes.saturating_sub(other) / 2);
            used += bytes.saturating_sub(queued);
            candidates.push((id, bytes));
        }
    }
    let limit = node.backlogs.budget().disk_bytes;
    for group in to_give_up(candidates, used, limit) {
        give_up(node, incarnation, group, "disk", used, limit);
    }
}

/// Asks the other nodes among `ids` for their sizes.
pub async fn update_sizes(node: &Node, ids: impl IntoIterator<Item = NodeId>) {
    let mut calls = Vec::new();
    for id in ids {
        calls.extend((id != node.id).then(|| ask_size(node, id)));
    }
    join_all(calls).await;
}

async fn ask_size(node: &Node, peer: NodeId) {
    let request = Body::LoadRequest(LoadRequest::default());
    // A node that is starting has not measured itself yet.
    if let Ok(Body::LoadResponse(load)) = node.network.call(peer, request, ASK_OFTEN).await
        && load.size.is_none_or(|size| size.memory_bytes > 0)
    {
        node.backlogs.sizes.lock().0.insert(peer, load.size);
    }
}

/// The local groups in which this node must not cut for a resource.
pub fn outvoted_groups(node: &Node, measure: Measure) -> BTreeSet<GroupId> {
    let groups = node.session_groups().into_iter();
    groups
        .filter(|group| node.is_outvoted(group, measure))
        .map(|group| group.id())
        .collect()
}

/// Gives up replicas while the `held` backlogs or the retained messages exceed what this node has for them.
pub fn give_up_outgrown(node: &Node, incarnation: &Incarnation, held: BacklogSum) {
    let (budget, mut lacks_memory) = (node.backlogs.budget(), false);
    for measure in MEASURES {
        let (used, limit) = budget.resource(held, measure);
        if used <= limit {
            continue;
        }
        let size = |id: GroupId| {
            Some((
                id,
                budget
                    .resource(node.machine_of(id)?.backlog().evicted(), measure)
                    .0,
            ))
        };
        let candidates = outvoted_groups(node, measure).into_iter().filter_map(size);
        for group in to_give_up(candidates.collect(), used, limit) {
            node.backlogs.keep(measure, used);
            lacks_memory |= measure == Measure::Resident;
            let resource = if measure == Measure::Resident {
                "memory"
            } else {
                "disk"
            };
            give_up(node, incarnation, group, resource, used, limit);
        }
    }
    node.backlogs
        .lacks_memory
        .store(lacks_memory, Ordering::Relaxed);
    give_up_device_topics(node, incarnation);
}

/// The memory of all retained messages from which on a smaller node gives up device topics. The budget may be all its memory.
pub fn device_topics_limit(node: &Node) -> u64 {
    node.retained_budget
        .load(Ordering::Relaxed)
        .min(node.size().memory_bytes / 4 * 3)
}

fn give_up_device_topics(node: &Node, incarnation: &Incarnation) {
    let mut used = node.meta.read().retained().memory();
    let (limit, mut candidates) = (device_topics_limit(node), Vec::new());
    if used + devices::usage(node).1 <= limit {
        return;
    }
    for machine in node.machines() {
        let (group, bytes) = (machine.group(), machine.read().retained_usage().memory);
        let meta = node.meta.read();
        // A replica that is already moving away does not count.
        if let Some(set) = meta
            .placement()
            .get(&group)
            .filter(|set| set.members.contains(&node.id))
        {
            used += bytes;
            candidates
                .extend(has_less_memory(&meta, node.id, &set.members).then_some((group, bytes)));
        }
    }
    for group in to_give_up(candidates, used, limit) {
        give_up(node, incarnation, group, "retained budget", used, limit);
    }
}

fn give_up(
    node: &Node,
    incarnation: &Incarnation,
    group: GroupId,
    resource: &str,
    used: u64,
    limit: u64,
) {
    let moved = move_away(node, group).filter(|_| node.lease.held());
    if node
        .is_due(LogKey::Outgrown(group, moved.is_some()))
        .is_some()
    {
        let next = if moved.is_some() {
            "gives up its replica"
        } else {
            "keeps its replica until the others can do without it"
        };
        warn!(%group, used, limit, "a group has outgrown the {resource} of this node, so it {next}");
    }
    if let Some(moved) = moved {
        note_outgrown(node, group);
        // A repeated proposal has no effect.
        drop(incarnation.proposers.meta(Command::Place(moved.into())));
    }
}

/// The move that takes this node out of a group. A majority of the other voters must be there, and have caught up.
pub fn move_away(node: &Node, group: GroupId) -> Option<Move> {
    let (lagging, now_ms) = (node.lagging.lock().clone(), node.meta.time().now_ms());
    let meta = node.meta.read();
    let assigned = meta
        .placement()
        .get(&group)
        .filter(|one| !one.moving && one.names(node.id))?;
    let others = Vec::from_iter(assigned.members.iter().copied().filter(|id| *id != node.id));
    let stays = |id: &NodeId| {
        meta.members().get(id).is_some_and(|one| {
            one.up && !one.draining && one.since_ms + LAG_KNOWN_AFTER_MS <= now_ms
        }) && !lagging
            .iter()
            .any(|one| (one.node_id, one.group) == (id.0, group.0))
            && node.network.connected(*id)
            && node.backlogs.sizes.lock().0.contains_key(id)
    };
    let may_move = meta.feature_level() >= FeatureLevel::ZONES
        && others.len() > 1
        && others.iter().filter(|id| stays(id)).count() * 2 > others.len();
    may_move.then(|| Move::numbered(group, assigned, others))
}
