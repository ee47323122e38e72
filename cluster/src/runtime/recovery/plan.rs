//! Finds out what a recovery of this node would keep and lose, and whether it is allowed. It saves the order, and changes nothing
//! else.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotte_cluster_datadir::recovery::{self, OldData};
use flotte_cluster_process::clock::wall_ms;
use flotte_cluster_raft::Group;
use flotte_cluster_state::group::GroupMachine;
use flotte_cluster_state::meta::MetaMachine;
use flotte_cluster_steps::membership::{LogEnds, Survivor, rank};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::machine::Machine;
use flotte_cluster_types::replica::LogPosition;
use flotte_proto::probe_request::Ask;
use flotte_proto::{LogEnd, ProbeResponse};
use futures::future::BoxFuture;

use crate::runtime::members::catching_up::behind;
use crate::runtime::members::probes::{Membership, other};
use crate::runtime::members::replicas::log_ends;
use crate::runtime::node::Node;
use crate::runtime::status::problems::groups_named;

/// Why there is no plan, or no order.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The node never got the log of a cluster.
    #[error("this node has no data of a cluster: recover a node that was a member")]
    NoData,
    /// A replica cannot be read.
    #[error("the replica of group {0} cannot be read: {1}; try again, or recover another survivor")]
    Unreadable(GroupId, io::Error),
    /// The data directory cannot be used.
    #[error("the data directory cannot be used: {0}")]
    Disk(#[from] io::Error),
}

/// Why this node must not be recovered now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// No group has lost its majority.
    #[error(
        "every group has a majority, so there is nothing to recover: replace a lost node with an empty one of the same name, or \
         remove it with `flotte ctl leave --force NODE`"
    )]
    Works,
    /// The meta group works, but these session groups have lost their majority.
    #[error(
        "the cluster still serves clients; only {lost} cannot work. If the missing nodes are lost for good, recover the best \
         survivor ({best}): stop the other members ({others}) first, or use --force and restart them afterwards"
    )]
    OthersServe {
        /// The groups without a majority.
        lost: String,
        /// The names of the other members that answer.
        others: String,
        /// The name of the best survivor.
        best: String,
    },
    /// Other members answer, but they are no majority.
    #[error(
        "other members still answer ({others}), and a recovery gives up their data. Recover only one node, the best survivor \
         ({best}): stop the others first, or use --force, which stops them"
    )]
    OthersAnswer {
        /// Their names.
        others: String,
        /// The name of the best survivor.
        best: String,
    },
    /// The new data does not fit beside the old data.
    #[error(
        "the volume of the data directory has {} MiB free, and the recovery needs {} MiB: make room or enlarge the volume",
        free >> 20,
        needed >> 20
    )]
    NoSpace {
        free: u64,
        /// Estimated bytes of the new data.
        needed: u64,
    },
}

/// What a recovery of this node would do.
#[derive(Debug, Clone)]
pub struct RecoveryPlan {
    /// The names of the other members, which the recovery gives up.
    pub members: Vec<String>,
    /// The number of retained messages that are kept.
    pub retained: u64,
    /// Whether a restore was unfinished, so that only a part of its backup may be kept.
    pub is_restoring: bool,
    /// All groups, the meta group first.
    pub groups: Vec<GroupPlan>,
    /// This node and the other members that answer, the best first.
    pub survivors: Vec<Survivor>,
    /// What becomes of this node's old data.
    pub old_data: OldData,
    /// Set if the recovery is refused.
    pub obstacle: Option<Obstacle>,
}

/// What a recovery keeps of one group.
#[derive(Debug, Clone, Default)]
pub struct GroupPlan {
    pub id: GroupId,
    /// The last log index. `None` if this node has no replica, so the group starts empty.
    pub last_index: Option<u64>,
    /// The state time of the last entry, or 0 if there is none.
    pub time_ms: u64,
    pub sessions: u64,
    pub messages: u64,
    /// The voters: two sets during a change.
    voters: Vec<BTreeSet<NodeId>>,
    /// Approximate size of the snapshot.
    bytes: u64,
}

/// Whether a recovery may go on while other members answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Others {
    /// They are an obstacle.
    Respected,
    /// The operator gives them up.
    GivenUp,
}

/// What this node has on its disk.
struct Local {
    members: Vec<(NodeId, String)>,
    retained: u64,
    is_restoring: bool,
    groups: Vec<GroupPlan>,
    ends: LogEnds,
}

impl Membership {
    /// Reads this node's replicas and asks the other members. Works without a quorum, and on a node that never came Up.
    pub fn plan_recovery(
        &self,
        policy: Others,
    ) -> BoxFuture<'_, Result<RecoveryPlan, RecoveryError>> {
        Box::pin(async move {
            let node = Arc::clone(&self.node);
            let turn = Arc::clone(&node.recovery.planning).lock_owned().await;
            let local = tokio::task::spawn_blocking(move || {
                let _turn = turn;
                read_local(&node)
            });
            let local = local.await.map_err(io::Error::other)??;
            let node = &self.node;
            let answers = self.probe_all(Ask::Nothing).await;
            let (alive, mut survivors) = who_runs(node, &local, &answers);
            let others: Vec<&str> = survivors.iter().map(|(name, _)| name.as_str()).collect();
            let others = others.join(", ");
            survivors.insert(0, (node.config.node_name.clone(), local.ends));
            let survivors = rank(&survivors);
            let best = survivors[0].name.clone();

            let is_majority =
                |set: &BTreeSet<NodeId>| set.intersection(&alive).count() * 2 > set.len();
            let lost = local.groups.iter();
            let lost = lost.filter(|group| !group.voters.iter().all(is_majority));
            let lost: Vec<GroupId> = lost.map(|group| group.id).collect();
            let (free, _) = node.store.space()?;
            let (limits, bytes) = (&node.config.disk, local.groups.iter().map(|one| one.bytes));
            // The sizes are estimates. The new journal has an active and a spare segment.
            let journal = 2 * limits.journal.segment_bytes + limits.journal.min_free_bytes;
            let needed = bytes.sum::<u64>() / 2 * 3 + journal;
            let obstacle = if lost.is_empty() {
                Some(Obstacle::Works)
            } else if free < needed {
                Some(Obstacle::NoSpace { free, needed })
            } else if others.is_empty() || policy == Others::GivenUp {
                None
            } else if lost.contains(&GroupId::META) {
                Some(Obstacle::OthersAnswer { others, best })
            } else {
                let lost = groups_named(&lost);
                Some(Obstacle::OthersServe { lost, others, best })
            };
            let members = local.members.into_iter().filter(|(id, _)| *id != node.id);
            let mut members: Vec<String> = members.map(|(_, name)| name).collect();
            members.sort_unstable();
            Ok(RecoveryPlan {
                members,
                retained: local.retained,
                is_restoring: local.is_restoring,
                groups: local.groups,
                survivors,
                old_data: match free >= needed + limits.enough(&node.disk.usage()) {
                    true => OldData::Kept,
                    false => OldData::Deleted,
                },
                obstacle,
            })
        })
    }

    /// Saves the order, so that the next start recovers. Returns the name of the subdirectory for the old data.
    pub fn order_recovery(&self, plan: &RecoveryPlan) -> Result<String, RecoveryError> {
        // The recovery reads the files, and its restart would lose the whole state in memory.
        if self.node.disk.is_damaged.load(Ordering::Relaxed) {
            return Err(io::Error::other("a damaged file is not replaced yet").into());
        }
        let dir = self.node.store.dir();
        Ok(recovery::order(dir, plan.old_data, wall_ms() / 1_000)?)
    }
}

/// Returns the members that count for a majority, and the other members that answer, with their logs. A member counts if it
/// answers, or if a member with a lease reports it as Up: this node may be the one that is cut off.
fn who_runs(
    node: &Node,
    local: &Local,
    answers: &[(String, ProbeResponse)],
) -> (BTreeSet<NodeId>, Vec<(String, LogEnds)>) {
    let (mut alive, mut seen, mut others) =
        (BTreeSet::from([node.id]), BTreeSet::new(), Vec::new());
    for (_, answer) in answers {
        let Some(hello) = other(&answer.hello, node.id) else {
            continue;
        };
        let id = NodeId(hello.node_id);
        // An empty node that waits to join has the id of the cluster, but it is no member.
        let is_member = answer.serves || local.members.iter().any(|(member, _)| *member == id);
        if hello.cluster_id != node.identity.cluster_id() || !is_member || !seen.insert(id) {
            continue;
        }
        let up = answer.members.iter().filter(|one| answer.serves && one.up);
        alive.extend(up.map(|member| NodeId(member.node_id)).chain([id]));
        let ends = answer.logs.iter();
        let ends = ends
            .map(|&LogEnd { group, index, term }| (GroupId(group), LogPosition { index, term }));
        others.push((hello.name.clone(), ends.collect()));
    }
    others.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    (alive, others)
}

/// Reads all replicas, one at a time. Blocks.
fn read_local(node: &Node) -> Result<Local, RecoveryError> {
    let running = (node.meta_group.clone(), Arc::clone(&node.meta));
    let (meta, voters) = newest(node, GroupId::META, Some(running), MetaMachine::default)?;
    let bytes = meta.live_bytes();
    let state = meta.read();
    if state.cluster_id() == 0 {
        return Err(RecoveryError::NoData);
    }
    let ends = log_ends(&node.host.replicas(), &state, node.id);
    let members = state.members().iter();
    let mut local = Local {
        members: members.map(|(id, one)| (*id, one.name.clone())).collect(),
        retained: state.retained().len() as u64,
        is_restoring: state.is_restoring(),
        groups: vec![GroupPlan {
            last_index: ends.get(&GroupId::META).map(|end| end.index),
            time_ms: state.time_ms(),
            voters,
            bytes,
            ..GroupPlan::default()
        }],
        ends,
    };
    let placement = state.placement().clone();
    drop(state);
    drop(meta);
    for (id, assigned) in placement {
        let mut plan = GroupPlan {
            id,
            last_index: local.ends.get(&id).map(|end| end.index),
            voters: vec![assigned.members.into_iter().collect()],
            ..GroupPlan::default()
        };
        if plan.last_index.is_some() {
            let running = node.replica(id).map(|one| (one.group, one.machine));
            let payloads = Some(node.recovery.payloads.of_one(local.ends.len()));
            let empty = || {
                GroupMachine::watched(id, Arc::default(), payloads)
                    .with_chunks(&node.host.snapshots.chunks().view())
            };
            let (machine, voters) = newest(node, id, running, empty)?;
            let state = machine.read();
            local.is_restoring |= state.is_restoring();
            local.retained += state.retained().len() as u64;
            plan.sessions = state.sessions().len() as u64;
            plan.messages = state.sessions().counts().queued();
            (plan.time_ms, plan.bytes, plan.voters) = (state.time_ms(), state.bytes(), voters);
        }
        local.groups.push(plan);
    }
    Ok(local)
}

/// The newest state of a group on this node, and its voters. Without a leader, the running replica applies no entries that came
/// after its snapshot or its last commit. So a copy is built from the disk, unless the running replica is current.
fn newest<M: Machine>(
    node: &Node,
    id: GroupId,
    running: Option<(Group, Arc<M>)>,
    empty: impl FnOnce() -> M,
) -> Result<(Arc<M>, Vec<BTreeSet<NodeId>>), RecoveryError> {
    let replicas = node.host.replicas();
    if let Some((group, machine)) = running {
        let incarnation = node.incarnation().filter(|_| node.lease.held());
        let follows =
            incarnation.is_some_and(|incarnation| !behind(node, &incarnation).contains(&id));
        let end = replicas.log_end(id);
        if follows || end.is_some_and(|end| end.index > 0 && end.index == group.applied()) {
            let status = group.status();
            let voters = match status.joint {
                Some(joint) => vec![joint.old.clone(), joint.new.clone()],
                None => vec![status.voters.iter().copied().collect()],
            };
            return Ok((machine, voters));
        }
    }
    let machine = empty();
    match replicas.replay(id, &machine) {
        Ok(voters) => Ok((Arc::new(machine), voters)),
        Err(error) => Err(RecoveryError::Unreadable(id, error)),
    }
}
