//! Reports the groups that move to this node but do not fit on its disk. Their leaders then take the moves back, and the planner
//! chooses other nodes. It never refuses log entries, because a change of voters that has begun may need them.

use std::time::{Duration, Instant};

use flotte_cluster_base::id::GroupId;
use flotte_cluster_raft::Group;
use flotte_proto::meta_command::Command;
use flotte_proto::raft_request::Request;
use flotte_proto::{RaftRequest, SetUnfitGroups};
use tracing::warn;

use crate::runtime::node::Node;

/// After this time a group may try again, even if the disk has no more room. The group may have shrunk.
const RETRY_AFTER: Duration = Duration::from_secs(600);
/// How long the disk check waits for the commit of a report.
const REPORT_MAX: Duration = Duration::from_secs(1);

/// What this node knows of a group that did not fit.
#[derive(Debug, Clone, Copy)]
pub struct Unfit {
    /// The estimated size of the group.
    bytes: u64,
    since: Instant,
}

/// Tells whether `request` begins the snapshot of a new replica that does not fit, and notes that. A replica that has data may
/// be needed for a majority, so it may use the reserve.
pub fn refuses_snapshot(node: &Node, group: &Group, request: &RaftRequest) -> bool {
    let Some(Request::Snapshot(chunk)) = &request.request else {
        return false;
    };
    let is_new = chunk.offset == 0 && group.applied() == 0 && is_arriving(node, group);
    let is_refused = is_new && lacking(node, chunk.size) > 0;
    if is_refused {
        note(node, group.id(), chunk.size);
    }
    is_refused
}

/// Updates the unfit groups after a disk check, and commits them if they have changed.
pub async fn report_unfit_groups(node: &Node) {
    let usage = node.disk.usage();
    // A group also arrives as log entries, and it may grow on its way.
    if usage.reservable() < node.config.disk.enough(&usage) {
        for group in node.session_groups() {
            if is_arriving(node, &group) {
                note(node, group.id(), group.live_bytes().max(usage.journal));
            }
        }
    }
    let noted = node.disk.unfit.lock().clone();
    for (id, unfit) in noted {
        if !is_still_unfit(node, id, unfit) {
            node.disk.unfit.lock().remove(&id);
        }
    }
    // Below feature level 9 no replica counts as arriving, so there is never anything to report.
    let groups: Vec<u32> = node.disk.unfit.lock().keys().map(|id| id.0).collect();
    let is_news = {
        let meta = node.meta.read();
        let member = meta.members().get(&node.id);
        member.is_some_and(|member| member.unfit_groups != groups)
    };
    if let Some(life) = node.life().filter(|_| is_news && node.lease.held()) {
        let command = Command::SetUnfitGroups(SetUnfitGroups { groups });
        // The proposer keeps retrying after the timeout.
        let _ = tokio::time::timeout(REPORT_MAX, life.proposers.meta(command)).await;
    }
}

fn is_still_unfit(node: &Node, id: GroupId, unfit: Unfit) -> bool {
    match node.replica(id) {
        // Wait until the move is taken back. If it has ended instead, the replica stays.
        Some(replica) => !replica.group.status().voters.contains(&node.id),
        None => unfit.since.elapsed() < RETRY_AFTER && lacking(node, unfit.bytes) > 0,
    }
}

/// Tells whether a move brings the group to this node, which does not vote in it yet.
fn is_arriving(node: &Node, group: &Group) -> bool {
    let is_voter = group.status().voters.contains(&node.id);
    let meta = node.meta.read();
    let assigned = meta.placement().get(&group.id());
    !is_voter && assigned.is_some_and(|one| one.incoming().any(|id| id == node.id))
}

fn lacking(node: &Node, bytes: u64) -> u64 {
    node.config.disk.lacking_for(bytes, &node.disk.usage())
}

fn note(node: &Node, group: GroupId, bytes: u64) {
    let since = Instant::now();
    let former = node.disk.unfit.lock().insert(group, Unfit { bytes, since });
    if former.is_none() {
        let lacking_bytes = lacking(node, bytes);
        warn!(%group, bytes, lacking_bytes, "a replica does not fit on the disk of this node: its move is taken back");
    }
}
