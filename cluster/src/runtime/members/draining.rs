//! Drains a node: announces the drain, hands over leaderships, and finds other nodes for the clients.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster_raft::Group;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::{Draining, LoadRequest, Member, envelope, meta_command};
use futures::future::join_all;

use super::voter_change::LAG_MAX;
use crate::local::{Load, Shed};
use crate::runtime::node::Node;

/// The timeout for announcing a drain. Without a quorum the commit never comes, but the clients must still leave.
const ANNOUNCE_MAX: Duration = Duration::from_secs(1);
/// The timeout for a load request.
const LOAD_MAX: Duration = Duration::from_secs(2);

/// Which nodes may take over a leadership from this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Successors {
    /// Nodes that are neither draining nor leaving.
    Staying,
    /// Staying nodes whose log has nearly caught up.
    Near,
    /// Any Up node, if no node stays. Used when this node shuts down.
    Any,
}

/// Starts a drain: until it is cancelled, no clients are redirected to this node, and the node hands over every leadership
/// that it can. Resolves once the commit and the handovers have finished or timed out.
pub async fn drain(node: &Node) {
    node.draining.store(true, Ordering::Release);
    announce_drain(node).await;
    hand_over(node, node.all_groups(), Successors::Staying).await;
}

/// Cancels a drain. Resolves after the commit or a timeout.
pub async fn undrain(node: &Node) {
    node.draining.store(false, Ordering::Release);
    announce_drain(node).await;
}

/// Announces whether this node is draining, either on an operator's request or because its disk is full.
pub async fn announce_drain(node: &Node) {
    if let Some(incarnation) = node.incarnation() {
        let draining = node.is_draining();
        let command = meta_command::Command::Draining(Draining { draining });
        // The proposer keeps retrying after the timeout.
        let _ = tokio::time::timeout(ANNOUNCE_MAX, incarnation.proposers.meta(command)).await;
    }
}

/// Corrects the replicated drain flag. An Up that was in flight may have committed an outdated value.
pub async fn correct_draining(node: &Node) {
    let said = {
        let meta = node.meta.read();
        let member = meta.members().get(&node.id).filter(|member| member.up);
        member.map(|member| member.draining)
    };
    let wanted = node.is_draining();
    if said.is_some_and(|said| said != wanted) && node.lease.held() {
        announce_drain(node).await;
    }
}

/// The ids and names of the members that are Up and neither draining nor leaving, sorted by id.
pub fn serving(node: &Node) -> Vec<(NodeId, String)> {
    let meta = node.meta.read();
    let serving = meta.members().iter().filter(|(_, member)| stays(member));
    serving
        .map(|(id, member)| (*id, member.name.clone()))
        .collect()
}

/// The other Up members that are draining or leaving.
pub fn others_leaving(node: &Node) -> Vec<NodeId> {
    let meta = node.meta.read();
    let others = meta.members().iter().filter(|(id, _)| **id != node.id);
    let leaving = others.filter(|(_, member)| member.up && !stays(member));
    leaving.map(|(id, _)| *id).collect()
}

/// All other Up members, unless there are several others and all of them stay. The whole cluster may be stopping.
pub fn others_maybe_leaving(node: &Node) -> Vec<NodeId> {
    let meta = node.meta.read();
    let others = || meta.members().iter().filter(|(id, _)| **id != node.id);
    let all_stay = others().count() > 1 && others().all(|(_, member)| stays(member));
    let up = others().filter(|(_, member)| member.up && !all_stay);
    up.map(|(id, _)| *id).collect()
}

/// Returns the load of any node, or `None` if it does not answer. With `shed`, the node starts to disconnect clients.
pub async fn load(node: &Node, peer: NodeId, shed: Option<Shed>) -> Option<Load> {
    if peer == node.id {
        return Some(node.local.load(shed));
    }
    let shed = shed.map(|shed| flotte_proto::Shed {
        keep: shed.keep,
        to: shed.to.iter().map(|id| id.0).collect(),
    });
    let request = envelope::Body::LoadRequest(LoadRequest { shed });
    match node.network.call(peer, request, LOAD_MAX).await {
        Ok(envelope::Body::LoadResponse(load)) => Some(Load {
            clients: load.clients,
            closing: load.closing,
            sheds: load.sheds,
        }),
        _ => None,
    }
}

/// Returns one host:port for redirects from each other node that is Up and stays. The protocol must match, and a listener
/// with the same name is preferred.
pub fn elsewhere(node: &Node, listener: &str, protocol: &str, only: &[NodeId]) -> Vec<String> {
    let address = |member: &Member| {
        let endpoints = member.endpoints.iter();
        let alike = endpoints.filter(|endpoint| endpoint.protocol == protocol);
        let best = alike.min_by_key(|endpoint| endpoint.listener != listener);
        best.map(|endpoint| endpoint.address.clone())
    };
    let meta = node.meta.read();
    let others = meta.members().iter().filter(|(id, _)| **id != node.id);
    let asked = others.filter(|(id, _)| only.is_empty() || only.contains(id));
    let stay = asked.filter(|(_, member)| stays(member));
    stay.filter_map(|(_, member)| address(member)).collect()
}

/// Transfers this node's leaderships to eligible nodes, if there are any. The transfers run concurrently.
pub async fn hand_over(node: &Node, groups: Vec<Group>, successors: Successors) {
    let led = groups.into_iter().filter(Group::is_leader);
    let handed = led.filter_map(|group| {
        let successor = successor(node, &group, successors);
        // Failures are ignored. Callers that need the transfer check again later.
        (successor.is_some() || successors == Successors::Any)
            .then_some(async move { drop(group.transfer_leader(successor).await) })
    });
    join_all(handed).await;
}

/// Chooses the next leader of a group: a voter that is connected and Up, preferably with a nearly complete log.
fn successor(node: &Node, group: &Group, successors: Successors) -> Option<NodeId> {
    let (near, status) = (group.caught_up(LAG_MAX), group.status());
    let meta = node.meta.read();
    let member = |id: &NodeId| meta.members().get(id).filter(|member| member.up);
    let is_able = |id: &NodeId| *id != node.id && node.network.connected(*id);
    let able = status.voters.iter().copied().filter(is_able);
    let able: Vec<NodeId> = able.filter(|id| member(id).is_some()).collect();
    // A voter that a move removes would hand the group back, and a draining node would pass it on again without end.
    let assigned = meta.placement().get(&group.id());
    let assigned = assigned.filter(|_| node.is_draining());
    let is_placed = |id: &NodeId| assigned.is_none_or(|one| one.members.contains(id));
    let is_staying = |id: &NodeId| member(id).is_some_and(stays) && is_placed(id);
    let staying: Vec<NodeId> = able.iter().copied().filter(is_staying).collect();
    let best: Vec<NodeId> = staying
        .iter()
        .copied()
        .filter(|id| near.contains(id))
        .collect();
    let choices = [best, staying, able];
    let count = match successors {
        Successors::Near => 1,
        Successors::Staying => 2,
        Successors::Any => 3,
    };
    let mut choices = choices.iter().take(count);
    pick(choices.find(|choice| !choice.is_empty())?, group.id())
}

fn stays(member: &Member) -> bool {
    member.up && !member.draining && !member.leaving
}

/// Picks by group id, to spread one node's leaderships over the other nodes.
fn pick(successors: &[NodeId], group: GroupId) -> Option<NodeId> {
    let turn = usize::try_from(group.0).unwrap_or(0);
    successors.get(turn % successors.len().max(1)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaderships_are_spread_over_the_successors() {
        let successors = [NodeId(7), NodeId(9)];
        let picked: Vec<_> = (1..=4)
            .map(|group| pick(&successors, GroupId(group)))
            .collect();
        assert_eq!(
            picked,
            [9, 7, 9, 7].map(|id| Some(NodeId(id))),
            "each takes every other group"
        );
        assert_eq!(pick(&[], GroupId(3)), None);
    }
}
