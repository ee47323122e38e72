//! The costs of the commands that take a node or replicas away. An unknown node has none: the command itself reports it.

use flotte_api::operations::{Drain, Reshape, Shape};
use flotte_api::status::{Node, Status};
use flotte_cluster_types::problem::Kind;

use super::{Costs, counted, data, unknown};
use crate::ctl::http::Api;

pub fn of_drain(api: &Api, drain: &Drain) -> Costs {
    let status: Status = api.get("/status", &[])?;
    let name = drain.node.as_ref().unwrap_or(&status.node.name);
    let Some(node) = status
        .nodes
        .iter()
        .find(|node| node.name == *name && is_present(node))
    else {
        return Ok(Vec::new());
    };
    let is_critical = match &status.survives {
        Some(survives) => survives.critical_nodes.contains(name),
        // An older node does not say.
        None => status.groups.iter().any(|group| {
            group.voters.contains(name) && 2 * (group.missing.len() + 1) >= group.voters.len()
        }),
    };
    let mut costs = Vec::new();
    if drain.stop && is_critical {
        let voters = || status.nodes.iter().filter(|node| node.voter);
        let left = voters()
            .filter(|other| other.id != node.id && is_present(other))
            .count();
        let effect = if 2 * left <= voters().count() {
            "the cluster has no majority: it stops, and disconnects all clients"
        } else {
            "some session groups have no majority: their clients cannot connect, and messages for them are not acknowledged"
        };
        costs.push(format!("without node {name}, {effect}{}", absent(&status)));
    } else if others(&status, name).all(|other| other.draining) {
        costs.push(format!(
            "no node but {name} accepts clients{}",
            absent(&status)
        ));
    }
    if drain.stop {
        let problems = status.all_problems().into_iter();
        let warnings = problems.filter(|one| Kind::FORBID_STOPS.iter().any(|kind| one.is(*kind)));
        costs.extend(warnings.map(|one| one.text));
    }
    costs.extend(data::of_disconnecting(api, ("node", name), |_| true).unwrap_or_else(unknown));
    Ok(costs)
}

/// The cluster itself refuses a leave that would take a majority at once.
pub fn of_leave(status: &Status, name: &str) -> Vec<String> {
    let Some(node) = status.nodes.iter().find(|node| node.name == name) else {
        return Vec::new();
    };
    let (left, mut costs) = (others(status, name).count() as u64, Vec::new());
    if (1..3).contains(&left) {
        costs.push(format!(
            "with {} left, the loss of any node stops the cluster",
            counted(left, "node")
        ));
    }
    let has_three_zones = status
        .survives
        .as_ref()
        .is_some_and(|survives| survives.zones.len() == 3);
    if let Some(zone) = &node.zone
        && has_three_zones
        && others(status, name).all(|other| other.zone != node.zone)
    {
        costs.push(format!("{name} is the last node of zone {zone}, and with two zones the loss of one can stop the cluster"));
    }
    costs
}

pub fn of_removal(status: &Status, name: &str) -> Vec<String> {
    let mut costs = of_leave(status, name);
    if status.nodes.iter().any(|node| node.name == name) {
        costs.push(format!(
            "node {name} can never return with its data, and its groups lack a replica until other nodes have made a new one"
        ));
    }
    costs
}

pub fn of_reshape(now: &Shape, asked: &Reshape) -> Vec<String> {
    let most = now
        .groups
        .iter()
        .map(|group| group.nodes.len())
        .max()
        .unwrap_or(0);
    let changes = [
        (
            "the meta group",
            "voter",
            now.meta_voters.len(),
            asked.voters,
        ),
        (
            "each session group",
            "replica",
            most,
            asked.replication_factor,
        ),
    ];
    let lower = changes
        .into_iter()
        .filter_map(|(group, thing, now, asked)| {
            let asked = asked.filter(|asked| (1..now).contains(&(*asked as usize)))?;
            let effect = match asked {
                1 => "a lost disk loses its sessions and messages".to_owned(),
                _ => format!(
                    "the loss of {} costs its majority",
                    counted(asked.div_ceil(2).into(), "node")
                ),
            };
            Some(format!(
                "{group} keeps {} instead of {now}, so {effect}",
                counted(asked.into(), thing)
            ))
        });
    lower.collect()
}

fn is_present(node: &Node) -> bool {
    node.state == "up" && node.reached
}

/// The members that are present and stay, apart from one.
fn others<'a>(status: &'a Status, name: &'a str) -> impl Iterator<Item = &'a Node> {
    status
        .nodes
        .iter()
        .filter(move |node| node.name != name && !node.leaving && is_present(node))
}

/// The end of a sentence that names the members that are missing already.
fn absent(status: &Status) -> String {
    let names = Vec::from_iter(
        status
            .nodes
            .iter()
            .filter(|node| !is_present(node))
            .map(|node| &*node.name),
    );
    if names.is_empty() {
        return String::new();
    }
    format!(" (down or not reached: {})", names.join(", "))
}
