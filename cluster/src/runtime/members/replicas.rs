//! Starts and stops the local replicas of session groups according to the placement. If this node leads a group, it also changes
//! the group's members to match the placement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_net::Priority;
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_process::task::spawn_until;
use flotte_cluster_raft::{Group, GroupConfig, InitializeError, NodeInfo, Replicas};
use flotte_cluster_state::group::{GroupMachine, PayloadDir};
use flotte_cluster_state::meta::{MetaState, ReplicaSet};
use flotte_cluster_steps::membership::{Goal, LogEnds, starts_replica, stops_replica, taken_back};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Member, Settled, meta_command};
use tracing::{info, warn};

use super::draining::{Successors, hand_over};
use super::unfit_groups::may_start;
use super::voter_change::change_members;
use crate::leader::Leader;
use crate::runtime::node::{LogKey, Node, Replica};
use crate::runtime::status::comparisons::Comparer;
use crate::runtime::time_sync::sync_time;

/// How often the members of groups are compared with the placement. Every membership change in meta also triggers a check.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The check interval while a group that this node leads is moving.
const LOOK_SOON: Duration = Duration::from_millis(20);
/// The check interval while this node is Up but has no lease.
const LOOK_UNLEASED: Duration = Duration::from_millis(100);
/// How long a node keeps leading groups without a lease.
const UNLEASED_MAX: Duration = Duration::from_millis(250);
/// The maximum number of handover attempts. The other nodes may have no lease either, and hand the groups back.
const GIVEN_UP_MAX: u32 = 3;

/// Tracks how long an Up node has had no lease, and its handover attempts.
#[derive(Debug, Default)]
struct Unleased {
    since: Option<Instant>,
    given_up: u32,
    /// The time of the last attempt to hand over the meta group.
    meta_given_up: Option<Instant>,
}

impl Unleased {
    /// Tells whether this node should hand over its session groups now.
    fn handle_look(&mut self, is_leased: bool, now: Instant) -> bool {
        if is_leased {
            *self = Self::default();
            return false;
        }
        let since = *self.since.get_or_insert(now);
        let is_due = now.duration_since(since) >= UNLEASED_MAX && self.given_up < GIVEN_UP_MAX;
        self.given_up += u32::from(is_due);
        is_due
    }

    /// Tells whether this node should hand over the meta group now. Returns true once per `patience` without a lease.
    fn handle_meta_look(&mut self, patience: Duration, now: Instant) -> bool {
        let Some(since) = self.meta_given_up.or(self.since) else {
            return false;
        };
        let is_due = now.duration_since(since) >= patience;
        if is_due {
            self.meta_given_up = Some(now);
        }
        is_due
    }
}

/// Keeps the local replicas, and the members of the groups that this node leads, in line with the placement.
pub async fn run_groups(node: Arc<Node>, payloads: PayloadDir) {
    let mut membership = node.meta.membership();
    let mut unleased = Unleased::default();
    loop {
        membership.borrow_and_update();
        let (members, level) = {
            let meta = node.meta.read();
            (meta.members().clone(), meta.feature_level())
        };
        node.identity.set_cluster_level(level);
        if members.keys().any(|id| *id != node.id) || !node.network.peers().is_empty() {
            node.take_addresses(members.values());
        }
        if members.is_empty() {
            call_first_voters(&node);
        }
        let placement = node.meta.read().placement().clone();
        for (group, assigned) in &placement {
            let result = hold(&node, *group, assigned, &payloads).await;
            if let Err(why) = result {
                return node.die(FatalError::State(format!("{group}: {why}")));
            }
        }
        clear_leftovers(&node, &placement).await;
        let is_leased = node.incarnation().is_none() || node.lease.held();
        // After a cut link or a lost lease, some Up node cannot reach this node. Its clients would wait for this leader, and
        // it would not learn when they are taken over. So other nodes must lead.
        let is_cut = members.get(&node.id).is_some_and(|me| me.cut && !me.up);
        let is_lost = unleased.handle_look(is_leased, Instant::now());
        if node.is_draining() {
            hand_over(&node, node.all_groups(), Successors::Staying).await;
        } else if is_lost || is_cut {
            hand_over(&node, node.session_groups(), Successors::Staying).await;
        }
        if unleased.handle_meta_look(node.config.node_down_after / 2, Instant::now()) {
            give_up_meta(&node).await;
        }
        let mut pause = if is_leased { LOOK_EVERY } else { LOOK_UNLEASED };
        for (group, assigned) in &placement {
            if follow(&node, *group, assigned, &members).await {
                pause = LOOK_SOON;
            }
        }
        let wait = async {
            tokio::select! {
                changed = membership.changed() => changed.is_ok(),
                () = flotte_cluster_process::tick::pause(pause) => true,
            }
        };
        if node.shutdown.run_until_cancelled(wait).await != Some(true) {
            return;
        }
    }
}

/// Until the founding is committed, only the meta group knows all addresses. A node that is elected then must reach the founder.
fn call_first_voters(node: &Node) {
    for id in node.meta_group.status().voters.iter() {
        if let Some(info) = node.meta_group.info_of(*id) {
            node.network.set_peer(*id, &info.advertise, 0);
        }
    }
}

/// Hands over the meta group if this leader has a quorum but no lease, which means that its own replica lags. The meta leader
/// never declares itself Down, so every SUBACK would wait for it.
async fn give_up_meta(node: &Node) {
    if !node.meta_group.is_leader() {
        return;
    }
    let read = node.meta_group.read_index(Priority::Now);
    if let Ok(Ok(_)) = tokio::time::timeout(UNLEASED_MAX, read).await {
        if let Some(times) = node.is_due(LogKey::MetaGivenUp) {
            warn!(
                times,
                "this node leads the meta group and has no lease: handing it over"
            );
        }
        hand_over(node, vec![node.meta_group.clone()], Successors::Near).await;
    }
}

/// Starts the replica of a group, or stops it, as the placement says.
async fn hold(
    node: &Arc<Node>,
    id: GroupId,
    assigned: &ReplicaSet,
    payloads: &PayloadDir,
) -> Result<(), String> {
    let has_log = || node.host.replicas().log_end(id).is_some();
    match node.replica(id) {
        None if starts_replica(node.id, assigned, has_log) && may_start(node, id, assigned) => {
            start_replica(node, id, assigned, payloads).await
        }
        Some(replica) if stops_replica(node.id, assigned) => {
            info!(group = %id, "stopping the local replica");
            node.groups.write().remove(&id);
            replica.machine.retire();
            if let Some(incarnation) = node.incarnation() {
                incarnation
                    .caught_up
                    .send_if_modified(|all| all.remove(&id));
            }
            replica.stop.cancel();
            replica.group.shutdown().await;
            Ok(())
        }
        None | Some(_) => Ok(()),
    }
}

async fn start_replica(
    node: &Arc<Node>,
    id: GroupId,
    assigned: &ReplicaSet,
    payloads: &PayloadDir,
) -> Result<(), String> {
    let groups = node.meta.read().placement().len();
    let payloads = Some(payloads.of_one(groups));
    let machine = GroupMachine::watched(id, node.remote.watchers(id), payloads);
    let machine = Arc::new(machine.with_chunks(node.host.snapshots.chunks()));
    let group = Group::start(id, GroupConfig::sessions(), machine.clone(), &node.host);
    let group = group.await.map_err(|e| e.to_string())?;
    let is_first = assigned.first.contains(&node.id);
    if is_first && !group.is_initialized().await.map_err(|e| e.to_string())? {
        // All initial members use exactly the same list. A node that lost its disk has a new id, so it is not listed.
        match group.initialize(infos(node, &assigned.first)).await {
            // `NotEmpty` means that another member was faster and has already contacted this replica.
            Ok(()) | Err(InitializeError::NotEmpty) => {}
            Err(e) => return Err(e.to_string()),
        }
    }
    let stop = node.shutdown.child_token();
    let time = Arc::clone(machine.time());
    let weak = Arc::downgrade(node);
    let leader = Leader::start(
        group.clone(),
        Arc::clone(&time),
        Arc::clone(&node.meta),
        Box::new(move || {
            weak.upgrade().map_or((0, None), |node| {
                (node.copies_max(id), Some(node.spill_rule_of(id)))
            })
        }),
        stop.clone(),
    );
    sync_time(node, group.clone(), time, &stop);
    let comparer = Comparer {
        node: Arc::clone(node),
        group: group.clone(),
        leader: leader.clone(),
        comparisons: Arc::clone(machine.comparisons()),
    };
    spawn_until(&stop, comparer.run());
    let replica = Replica {
        group,
        machine,
        leader,
        stop,
        token: rand::random(),
    };
    node.groups.write().insert(id, replica);
    // Wake the tasks that watch for new replicas.
    node.meta.touch_membership();
    Ok(())
}

fn infos(node: &Node, ids: &[NodeId]) -> BTreeMap<NodeId, NodeInfo> {
    let meta = node.meta.read();
    let info = |id: &NodeId| {
        let info = meta.members().get(id).map(NodeInfo::from);
        (*id, info.unwrap_or_default())
    };
    ids.iter().map(info).collect()
}

/// The last log entry of each replica of node `me`. The snapshot of a group that has moved away is stale, and does not count.
pub fn log_ends(replicas: &Replicas, meta: &MetaState, me: NodeId) -> LogEnds {
    let is_here = |id: &GroupId| {
        let assigned = meta.placement().get(id);
        assigned.is_none_or(|assigned| assigned.members.contains(&me))
            || replicas.journal.first_index(*id).is_some()
    };
    let here = replicas.journal.groups().into_iter().filter(is_here);
    here.filter_map(|id| Some((id, replicas.log_end(id)?)))
        .collect()
}

/// Deletes the logs and snapshots of replicas that have moved away. Nothing else would ever purge them.
pub async fn clear_leftovers(node: &Node, placement: &BTreeMap<GroupId, ReplicaSet>) {
    // Without a lease, the check of the placement would probably wait in vain.
    if !node.lease.held() {
        return;
    }
    let erases = node.meta.read().feature_level() >= FeatureLevel::ERASED_REPLICAS;
    for (id, assigned) in placement {
        let has_log = node.host.journal.first_index(*id).is_some();
        let has_files = has_log || erases && node.host.snapshots.has(*id);
        let is_here = assigned.moving
            || assigned.members.contains(&node.id)
            || node.groups.read().contains_key(id);
        if is_here || !has_files {
            continue;
        }
        // The group may have come back, and this log may hold entries that the replica has acknowledged since.
        if !is_still_assigned(node, *id, assigned, LOOK_EVERY).await {
            return;
        }
        let removed = if erases {
            node.host.erase(*id).await
        } else {
            node.host.clear(*id).await
        };
        match removed {
            Ok(()) => info!(group = %id, "removed the log of a moved replica"),
            Err(error) => warn!(group = %id, %error, "cannot remove the log of a moved replica"),
        }
    }
}

/// Takes one step to match a led group's members to its placement. New members first get the log, then become voters; then
/// the old members are removed. Each step is a commit of the group. Returns true if the caller should call again soon.
async fn follow(
    node: &Node,
    id: GroupId,
    assigned: &ReplicaSet,
    members: &BTreeMap<NodeId, Member>,
) -> bool {
    let Some(replica) = node.replica(id) else {
        return false;
    };
    let status = replica.group.status();
    let leads = status.leader == Some(node.id);
    let Some(goal) = Goal::of_sessions(assigned, &status).filter(|_| leads) else {
        return false;
    };
    if !is_still_assigned(node, id, assigned, node.config.barrier_max()).await {
        return false;
    }
    let status = replica.group.status();
    let back = taken_back(id, &node.meta.read(), &status);
    if let Some(back) = back {
        let (from, to) = (node.names_of(&back.from), node.names_of(&back.to));
        let place = meta_command::Command::Place(back.into());
        let is_reported = report(node, &replica.group, status.term, place).await;
        if is_reported {
            info!(group = %id, from, to, "a move cannot be completed, and is taken back");
        }
        return is_reported;
    }
    let is_done = change_members(node, &replica.group, &goal, members).await;
    if is_done == Some(true) && assigned.moving {
        let settled = meta_command::Command::Settled(Settled {
            group: id.0,
            members: assigned.members.iter().map(|id| id.0).collect(),
            number: assigned.number,
        });
        report(node, &replica.group, status.term, settled).await;
    }
    is_done.is_some()
}

/// Checks with a ReadIndex that `assigned` is still the group's committed placement. After a restart, the local placement may be
/// very old, also when this node is Up.
async fn is_still_assigned(
    node: &Node,
    id: GroupId,
    assigned: &ReplicaSet,
    limit: Duration,
) -> bool {
    let checked = async {
        let index = node.incarnation()?.reads.read_index().await.ok()?;
        node.meta_applied(index).await;
        Some(node.meta.read().placement().get(&id) == Some(assigned))
    };
    tokio::time::timeout(limit, checked).await == Ok(Some(true))
}

/// Commits to the meta group what this node knows as the leader of a group in `term`. It first confirms that it still leads,
/// because a deposed leader does not know the voters. Returns whether the command is applied here.
async fn report(node: &Node, group: &Group, term: u64, command: meta_command::Command) -> bool {
    let reported = async {
        let incarnation = node.incarnation()?;
        group.read_index(Priority::Now).await.ok()?;
        (group.status().term == term).then_some(())?;
        let (index, _) = incarnation.proposers.meta(command).await.ok()?;
        // Wait for the local replica, so that the next check does not propose this again.
        node.meta_applied(index).await;
        Some(())
    };
    tokio::time::timeout(node.config.barrier_max(), reported).await == Ok(Some(()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaderships_are_given_up_a_while_after_the_lease_and_not_for_ever() {
        let begin = Instant::now();
        let mut unleased = Unleased::default();
        let mut look =
            |ms: u64, is_leased| unleased.handle_look(is_leased, begin + Duration::from_millis(ms));
        assert!(!look(0, true));
        assert!(!look(100, false) && !look(200, false));
        assert!(!look(300, true), "it was renewed");
        assert!(!look(400, false) && !look(600, false));
        let given_up = (0..10).filter(|n| look(650 + n * 100, false)).count();
        assert_eq!(given_up, 3, "others may have no lease either");
        assert!(!look(2_000, true) && !look(2_100, false) && look(2_400, false));
    }

    #[test]
    fn meta_is_given_up_later_and_again_and_again() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let patience = Duration::from_millis(1_000);
        let mut unleased = Unleased::default();
        assert!(
            !unleased.handle_meta_look(patience, at(9_000)),
            "it has a lease"
        );
        unleased.handle_look(false, at(9_000));
        assert!(!unleased.handle_meta_look(patience, at(9_900)));
        assert!(unleased.handle_meta_look(patience, at(10_000)));
        assert!(!unleased.handle_meta_look(patience, at(10_900)));
        assert!(unleased.handle_meta_look(patience, at(11_000)));
        unleased.handle_look(true, at(11_100));
        assert!(!unleased.handle_meta_look(patience, at(13_000)));
    }
}
