//! Changes the members of a group that this node leads, one step at a time. `membership` decides the next step.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_raft::{Group, MembershipError, NodeInfo, TransferError};
use flotte_cluster_steps::membership::{Goal, Next, next_step};
use flotte_cluster_types::id::NodeId;
use flotte_proto::Member;
use tracing::info;

use crate::runtime::node::{LogKey, Node};

/// A replica counts as caught up if it lags by at most this many entries.
pub const LAG_MAX: u64 = 1_000;

/// Why a step of a membership change failed. The step is retried.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum ChangeError {
    #[error(transparent)]
    Members(#[from] MembershipError),
    /// This node must give up its vote, but no other node took over as leader.
    #[error("leadership is not handed over: {0}")]
    HandOver(#[from] TransferError),
}

/// Takes one step towards `goal`, and logs why the change is stuck. Returns whether no step was left, or `None` if it is stuck.
pub async fn change_members(
    node: &Node,
    group: &Group,
    goal: &Goal,
    members: &BTreeMap<NodeId, Member>,
) -> Option<bool> {
    // Without a quorum, a commit would wait forever and block the other groups.
    let (limit, line) = (node.config.barrier_max(), LogKey::Unchanged(group.id()));
    let why = match tokio::time::timeout(limit, advance(group, node.id, goal, members)).await {
        Ok(Ok(is_done)) => {
            node.lines.lock().forget(&line);
            return Some(is_done);
        }
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no commit within {limit:?}"),
    };
    let times = node.is_due(line)?;
    info!(group = %group.id(), %why, times, "a membership change of a group is stuck");
    None
}

/// Takes the next step as the group's leader `me`. Returns true if no step was left. `members` are the cluster's members.
async fn advance(
    group: &Group,
    me: NodeId,
    goal: &Goal,
    members: &BTreeMap<NodeId, Member>,
) -> Result<bool, ChangeError> {
    match step(group, me, goal, members).await {
        // The new leader continues the change.
        Err(
            ChangeError::Members(MembershipError::NotLeader(_))
            | ChangeError::HandOver(TransferError::NotLeader),
        ) => Ok(false),
        result => result,
    }
}

async fn step(
    group: &Group,
    me: NodeId,
    goal: &Goal,
    members: &BTreeMap<NodeId, Member>,
) -> Result<bool, ChangeError> {
    let status = group.status();
    let next = next_step(me, &status, &group.caught_up(LAG_MAX), goal, members);
    let id = group.id();
    match next {
        Next::Done => return Ok(true),
        Next::Wait => {}
        Next::Add(new) => {
            let node = members.get(&new).map(NodeInfo::from).unwrap_or_default();
            let name = node.name.clone();
            group.add_learner(new, node).await?;
            info!(group = %id, node = name, "added a replica");
        }
        Next::Vote(voters) => {
            let names = names(&voters, group);
            group.change_voters(voters).await?;
            match status.joint {
                None => info!(group = %id, voters = names, "the voters changed"),
                Some(_) => {
                    info!(group = %id, voters = names, "finished an interrupted change of the voters")
                }
            }
        }
        Next::HandOver(successor) => {
            group.transfer_leader(successor).await?;
        }
        Next::Remove(learners) => {
            let names = names(&learners, group);
            group.remove_learners(learners).await?;
            info!(group = %id, nodes = names, "removed replicas from the group");
        }
    }
    Ok(false)
}

/// Takes the names from the group, because some nodes may no longer be cluster members.
fn names(ids: &BTreeSet<NodeId>, group: &Group) -> String {
    let names: Vec<String> = ids.iter().map(|id| group.name_of(*id)).collect();
    names.join(", ")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Instant;

    use flotte_cluster_raft::tests::nodes::{Cluster, LIMIT, quick, until};

    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    /// Runs steps on the current leader until the goal is reached.
    async fn settle(cluster: &Cluster, goal: &Goal) {
        let member = |id: &u64| {
            let member = Member {
                name: format!("n{id}"),
                up: true,
                ..Member::default()
            };
            (NodeId(*id), member)
        };
        let members = cluster.nodes.keys().map(member).collect();
        let start = Instant::now();
        loop {
            let leader = cluster.leader().await;
            let done = advance(&leader.group, leader.id, goal, &members).await;
            if done == Ok(true) {
                return;
            }
            assert!(start.elapsed() < LIMIT, "{done:?} {:?}", cluster.statuses());
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    }

    /// Starts to change the voters from node 1 to nodes 1-3, and stops between the two commits.
    async fn cut_change() -> Cluster {
        let cluster = Cluster::start(3, quick()).await;
        cluster.found(&[1]).await;
        let leader = cluster.leader().await;
        until(leader, "founded", |status| !status.is_changing).await;
        for id in [2, 3] {
            leader
                .group
                .add_learner(NodeId(id), cluster.info(id))
                .await
                .unwrap();
        }
        let mut change = Box::pin(leader.group.change_voters(ids(&[1, 2, 3])));
        // One poll requests the first commit. Dropping the future prevents the second.
        assert!(futures::poll!(&mut change).is_pending());
        drop(change);
        for node in cluster.nodes.values() {
            until(node, "joint", |status| status.joint.is_some()).await;
        }
        cluster
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_change_that_was_cut_between_its_commits_is_finished() {
        let goal = Goal {
            voters: ids(&[1, 2, 3]),
            learners: BTreeSet::new(),
        };
        let mut cluster = cut_change().await;
        settle(&cluster, &goal).await;
        // The group now survives the loss of any node. In the joint state it needed node 1.
        cluster.kill(1).await;
        cluster.propose("after").await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_new_leader_finishes_an_interrupted_change() {
        let goal = Goal {
            voters: ids(&[1, 2, 3]),
            learners: BTreeSet::new(),
        };
        let mut cluster = cut_change().await;
        let former = cluster.leader().await.id.0;
        cluster.kill(former).await;
        cluster.run(former).await;
        settle(&cluster, &goal).await;
        let statuses = cluster.statuses();
        assert!(
            statuses.iter().any(|status| status.joint.is_none()),
            "{statuses:?}"
        );
        cluster.kill(former).await;
        cluster.propose("after").await;
        cluster.stop().await;
    }
}
