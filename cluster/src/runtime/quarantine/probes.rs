//! What running nodes tell each other about bad disks. A node in quarantine has no streams, so all of it travels in probes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_datadir::quarantine::{Cause, Quarantine};
use flotte_cluster_net::DiskVerdict;
use flotte_cluster_steps::membership::needed_by;
use flotte_cluster_types::id::NodeId;
use flotte_proto::{DiskCopy, Hello, Member, ProbeRequest, ProbeResponse};
use parking_lot::Mutex;
use tracing::error;

use crate::runtime::node::{LogKey, Node};

/// How long the status shows what a probe has reported.
const REPORTED: Duration = Duration::from_secs(10);

/// The latest problem with the disk of each member. Under its own id, this node notes another process that has that id.
#[derive(Default)]
pub struct Reports(Mutex<BTreeMap<NodeId, (Instant, String)>>);

/// One sentence for each node in quarantine that this node knows of, itself included.
pub fn problems(node: &Node) -> Vec<String> {
    let own = node.fork().map(|fork| {
        format!(
            "this node is in quarantine, because {fork}; {}",
            fork.cause.advice()
        )
    });
    let reports = node.disk_reports.0.lock().clone();
    let current = reports.into_iter().filter(|(id, (at, _))| {
        at.elapsed() < REPORTED
            && !node.network.connected(*id)
            && node.meta.read().members().contains_key(id)
    });
    own.into_iter()
        .chain(current.map(|(_, (_, problem))| problem))
        .collect()
}

/// Tells whether a probe has lately met another process with the id of this node.
pub fn has_twin(node: &Node) -> bool {
    node.disk_reports
        .0
        .lock()
        .get(&node.id)
        .is_some_and(|(at, _)| at.elapsed() < REPORTED)
}

/// Completes the answer to a probe from this cluster, or from a node that knows no cluster.
pub async fn answer(
    node: &Node,
    request: &ProbeRequest,
    caller: &Hello,
    answer: &mut ProbeResponse,
) {
    if caller.node_id == node.id.0 {
        // Neither of two twins is a member of the other's cluster, so neither is outdated.
        answer.banned &= caller.process == node.identity.process();
        return note_twin(node, caller);
    }
    // A forked node knows another history, so it must not judge the nodes that serve.
    if node.fork().is_some() {
        answer.banned = false;
        return;
    }
    match node.network.disk_verdict(caller).await {
        DiskVerdict::Own => {}
        DiskVerdict::Pending(why) => return answer.refused = why,
        DiskVerdict::Copy(copy) => answer.disk_copy = Some(copy),
    }
    if request.quarantine.is_empty() {
        return;
    }
    // The name may have changed, or the id may be lost.
    let named = || {
        answer
            .members
            .iter()
            .find(|member| member.name == caller.name)
    };
    let member = answer
        .members
        .iter()
        .find(|member| member.node_id == caller.node_id)
        .or_else(named);
    let id = member.map(|member| NodeId(member.node_id));
    if let Some(id) = id.filter(|id| *id != node.id && !node.network.connected(*id)) {
        let (name, why) = (node.name_of(id), shown(&request.quarantine));
        report(
            node,
            id,
            format!(
                "node {name} is in quarantine, and reports {why:?}: see its log, and deploy/docs/guide/disks.md"
            ),
        );
    }
    if node.meta_group.is_leader() && node.lease.held() {
        let obstacle = match id {
            Some(id) => obstacle_to_replacing(node, id),
            None => (caller.cluster_id == 0)
                .then(|| "the cluster has no member of this name".to_owned()),
        };
        (answer.replaceable, answer.refused) = (obstacle.is_none(), obstacle.unwrap_or_default());
    }
}

/// Ends this process if a peer says that its disk is a copy. A process that has been Up stays, because a majority relies on it.
pub fn handle_answer(node: &Node, answer: &ProbeResponse) {
    if let Some(theirs) = answer
        .hello
        .as_ref()
        .filter(|hello| hello.node_id == node.id.0)
    {
        note_twin(node, theirs);
    }
    // A ban of a process whose node is still a member means the same. Older versions say no more.
    let is_other_process =
        |one: &Member| one.node_id == node.id.0 && one.process != node.identity.process();
    let is_behind = answer.banned && answer.members.iter().any(is_other_process);
    let behind = is_behind.then(|| DiskCopy {
        is_clone: false,
        why: "a later start of this node is known: its disk is an older copy".to_owned(),
    });
    if let Some(copy) = answer.disk_copy.as_ref().or(behind.as_ref())
        && *node.incarnations.borrow() == 0
    {
        node.die_in_quarantine(&quarantine_of(copy));
    }
}

pub fn quarantine_of(copy: &DiskCopy) -> Quarantine {
    let cause = if copy.is_clone {
        Cause::Cloned
    } else {
        Cause::Outdated
    };
    Quarantine {
        cause,
        why: shown(&copy.why),
    }
}

/// Stops serving and records the quarantine when a replica has found a fork. The node keeps its admin port, for a recovery.
pub async fn guard_fork(node: Arc<Node>) {
    node.network.isolated().await;
    if let Some(fork) = node.fork() {
        node.lease.retire();
        node.record(&fork);
        error!(
            "this node is in quarantine, because {fork}; {}",
            fork.cause.advice()
        );
    }
}

/// Says why the cluster cannot do without the data of a member.
fn obstacle_to_replacing(node: &Node, id: NodeId) -> Option<String> {
    let (status, meta) = (node.meta_group.status(), node.meta.read());
    if meta.members().get(&id).is_some_and(|member| member.up) {
        return Some("the member of this name is not declared down yet".to_owned());
    }
    if status.joint.is_some() {
        return Some("the voters of the meta group are changing".to_owned());
    }
    // After a start of all nodes, another one with a bad disk may still be listed as Up.
    let mut members = meta.members().clone();
    members.retain(|id, _| *id == node.id || node.network.connected(*id));
    needed_by(
        id,
        &members,
        &status.voters.iter().copied().collect(),
        meta.placement(),
    )
}

fn note_twin(node: &Node, theirs: &Hello) {
    if theirs.process != node.identity.process() {
        let (name, address) = (shown(&theirs.name), shown(&theirs.advertise));
        report(
            node,
            node.id,
            format!(
                "node {name:?} at {address:?} has the id of this node, so its data directory is a copy of the same one, and they form no \
             cluster: keep one of them, and start the others with empty data directories"
            ),
        );
    }
}

fn report(node: &Node, id: NodeId, problem: String) {
    if let Some(times) = node.is_due(LogKey::BadDisk(id)) {
        error!(times, "{problem}");
    }
    let mut reports = node.disk_reports.0.lock();
    reports.retain(|_, (at, _)| at.elapsed() < REPORTED);
    reports.insert(id, (Instant::now(), problem));
}

/// Limits a text that another node has chosen.
fn shown(text: &str) -> String {
    text.chars().take(500).collect()
}
