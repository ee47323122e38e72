//! The API endpoint for the status.

use axum::Json;
use axum::extract::State;
use flotte_api::backlogs::{BacklogRoom, FirstLimit};
use flotte_api::status::{Group, Memory, Node, ThisNode, VoterChange};
use flotte_api::troubles::{ProblemDetail, sentences};
use flotte_cluster::handle::{NodeStatus, Role, State as NodeState, Status};
use flotte_cluster::id::NodeId;

use super::troubles;
use crate::checks::survival::Losses;
use crate::context::Context;
use crate::time::rfc3339;

pub(crate) async fn status(State(context): State<Context>) -> Json<flotte_api::status::Status> {
    let status = context.shared.cluster().status();
    let mut problems = troubles::all(&context, &status);
    let outlook = &context.vitals.outlook;
    for bulletin in outlook.heard() {
        for problem in ProblemDetail::received(&bulletin.details, &bulletin.problems) {
            // The leader of each lane reports the same queue.
            if !problems.iter().any(|known| known.is_same(&problem)) {
                problems.push(problem);
            }
        }
    }
    let clients = context.shared.registry.connected();
    let memory = Memory {
        used_bytes: flotte_core::metrics::resident_bytes().unwrap_or(0),
        limit_bytes: flotte_config::memory::total(),
        high_water_bytes: context.shared.admission.config().high_water(),
    };
    let mut model = status_model(
        &status,
        clients as u64,
        context.shared.departures.reason().is_some(),
        context.shared.config.mqtt.max_packet_size.value(),
        memory,
        outlook.budget(&context.shared),
        outlook.first_limit(),
    );
    model.problems = sentences(&problems);
    model.problem_details = problems;
    model.recent_problems = troubles::recent(&context, &status);
    model.unspread = context.vitals.unspread.all();
    Json(model)
}

fn status_model(
    status: &Status,
    clients: u64,
    draining: bool,
    max_packet_size: u64,
    memory: Memory,
    budget: BacklogRoom,
    first_limit: Option<FirstLimit>,
) -> flotte_api::status::Status {
    let state = match status.state {
        NodeState::Left => "left",
        _ if draining => "draining",
        NodeState::Up => "up",
        NodeState::Joining => "joining",
        NodeState::NoQuorum => "no_quorum",
    };
    flotte_api::status::Status {
        cluster_id: format!("{:016x}", status.cluster_id),
        node: ThisNode {
            name: status.node_name.clone(),
            id: status.node_id.to_string(),
            incarnation: status.incarnation,
            version: env!("CARGO_PKG_VERSION").into(),
            uptime_s: status.uptime.as_secs(),
            max_packet_size: Some(max_packet_size),
            memory: Some(memory),
            backlog_room: Some(budget),
        },
        state: state.into(),
        lease_ms_left: Some(u64::try_from(status.lease_left.as_millis()).unwrap_or(u64::MAX))
            .filter(|left| *left > 0),
        nodes: status.nodes.iter().map(node_model).collect(),
        groups: status
            .groups
            .iter()
            .map(|group| group_model(status, group))
            .collect(),
        clients,
        feature_level: status.feature_level.number(),
        may_be_old: status.state != NodeState::Up,
        problems: Vec::new(),
        problem_details: Vec::new(),
        recent_problems: Vec::new(),
        survives: Losses::of(status).map(|losses| losses.model()),
        first_limit,
        moving_groups: status.moving.iter().map(|id| id.0).collect(),
        unspread: Vec::new(),
    }
}

fn group_model(status: &Status, group: &flotte_cluster::handle::GroupStatus) -> Group {
    let role = match group.role {
        Role::Learner => "learner",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
        Role::Stopped => "stopped",
    };
    let names = |ids: &mut dyn Iterator<Item = &NodeId>| {
        let mut names: Vec<String> = ids.map(|id| name_of(&status.nodes, *id)).collect();
        names.sort_unstable();
        names
    };
    let is_reached = |id: &&NodeId| {
        let mut nodes = status.nodes.iter();
        nodes.any(|node| node.id == **id && node.connected)
    };
    Group {
        id: u64::from(group.id.0),
        role: role.into(),
        term: group.term,
        leader: group.leader.map(|leader| name_of(&status.nodes, leader)),
        applied: group.applied,
        committed: group.committed,
        voters: names(&mut group.voters.iter()),
        missing: names(&mut group.voters.iter().filter(|id| !is_reached(id))),
        change: group.joint.as_ref().map(|joint| VoterChange {
            from: names(&mut joint.old.iter()),
            to: names(&mut joint.new.iter()),
        }),
    }
}

fn name_of(nodes: &[NodeStatus], id: NodeId) -> String {
    nodes
        .iter()
        .find(|node| node.id == id)
        .map_or_else(|| id.to_string(), |node| node.name.clone())
}

pub(crate) fn node_model(node: &NodeStatus) -> Node {
    Node {
        name: node.name.clone(),
        id: node.id.to_string(),
        state: if node.up { "up" } else { "down" }.into(),
        incarnation: node.incarnation,
        address: node.address.clone(),
        zone: node.zone.clone(),
        leader: node.leader,
        voter: node.voter,
        leaving: node.leaving,
        draining: node.draining,
        reached: node.connected,
        feature_level: node.feature_level.number(),
        down_after_ms: node.down_after_ms,
        since: (node.since_ms > 0).then(|| rfc3339(node.since_ms)),
    }
}
