//! Groups the members that are Down by their cause: a whole zone, or a single node. Pure.

use std::fmt;

use super::model::NodeStatus;

/// A zone or a node that is down. It shows as the start of a sentence.
#[derive(Debug)]
pub struct Absence<'a> {
    /// Set if these are all nodes of a zone.
    pub zone: Option<&'a str>,
    /// Never empty.
    pub nodes: Vec<&'a NodeStatus>,
}

impl<'a> Absence<'a> {
    /// A member that is Down counts only if it `is_silent`.
    pub fn all(members: &'a [NodeStatus], is_silent: impl Fn(&NodeStatus) -> bool) -> Vec<Self> {
        let is_absent = |node: &NodeStatus| !node.up && is_silent(node);
        let mut all: Vec<Self> = Vec::new();
        for node in members.iter().filter(|node| is_absent(node)) {
            let is_whole = members
                .iter()
                .all(|other| other.zone != node.zone || is_absent(other));
            let zone = node.zone.as_deref().filter(|_| is_whole);
            match all
                .iter_mut()
                .find(|known| zone.is_some() && known.zone == zone)
            {
                Some(known) => known.nodes.push(node),
                None => all.push(Absence {
                    zone,
                    nodes: vec![node],
                }),
            }
        }
        all
    }

    /// The node that went Down last.
    pub fn latest(&self) -> &'a NodeStatus {
        self.nodes
            .iter()
            .max_by_key(|node| node.since_ms)
            .expect("an absence has a node")
    }

    /// The name of the zone or of the node.
    pub fn name(&self) -> &'a str {
        self.zone.unwrap_or(&self.latest().name)
    }

    pub fn advice(&self, now_ms: u64) -> String {
        let offer = self.latest().offer_of_removal(now_ms);
        let names = Vec::from_iter(self.nodes.iter().map(|node| &*node.name)).join(", ");
        match (self.zone, self.nodes.len()) {
            (None, _) => format!("start it again, or check the network if it runs{offer}"),
            (_, 1) => format!(
                "its only node is {names}; start it again, or check the network if it runs{offer}"
            ),
            _ if offer.is_empty() => {
                format!("start {names} again, or check the network if they run")
            }
            _ => format!(
                "start {names} again; if they are gone for good, remove each with `flotte ctl leave --force NAME`"
            ),
        }
    }
}

impl fmt::Display for Absence<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NodeStatus { name, address, .. } = self.latest();
        match self.zone {
            Some(zone) => write!(out, "zone {zone} is down"),
            None => write!(out, "node {name} ({address}) is down"),
        }
    }
}
