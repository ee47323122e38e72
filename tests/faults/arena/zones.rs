//! Faults of whole zones. The nodes take turns in three zones, and the guest is in the first.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::{Arena, name};

/// How long replicas may take to be made anew, on a busy machine.
const LIMIT: Duration = Duration::from_secs(120);
const LOOK_AGAIN: Duration = Duration::from_millis(150);

pub fn zone_of(node: u8) -> &'static str {
    ["a", "b", "c"][usize::from(node - 1) % 3]
}

impl Arena {
    /// The nodes in the zone of this node.
    pub fn zone_with(&self, node: u8) -> Vec<u8> {
        let all = self.numbers().into_iter();
        all.filter(|other| zone_of(*other) == zone_of(node))
            .collect()
    }

    pub fn all_but(&self, nodes: &[u8]) -> Vec<u8> {
        let all = self.numbers().into_iter();
        all.filter(|other| !nodes.contains(other)).collect()
    }

    /// Cuts these nodes off from the others. They still reach each other.
    pub fn cut_off(&self, nodes: &[u8]) {
        let others = self.all_but(nodes);
        for node in nodes {
            self.netns().cut_from(*node, &others);
        }
    }

    pub fn reconnect(&self, nodes: &[u8]) {
        nodes.iter().for_each(|node| self.heal(*node));
    }

    /// Waits until these nodes are Down, and no other.
    pub fn wait_down(&self, nodes: &[u8]) {
        self.wait_others_say("only these are down", nodes, |status| {
            has_down(status, nodes)
        });
    }

    /// Waits until the cluster says that it would survive the loss of any zone, with these nodes Down.
    pub fn wait_any_zone_may_fail(&self, down: &[u8]) {
        self.wait_others_say("any zone may fail", down, |status| {
            has_down(status, down) && status["survives"]["any_zone"] == true
        });
    }

    fn wait_others_say(&self, what: &str, absent: &[u8], holds: impl Fn(&Value) -> bool) {
        let (begin, others) = (Instant::now(), self.all_but(absent));
        let statuses = || others.iter().map(|node| self.status(*node));
        while let Some(status) = statuses().find(|status| !holds(status)) {
            assert!(
                begin.elapsed() < LIMIT,
                "without {absent:?}, it is not true that {what}: {status}\n{}",
                self.logs()
            );
            std::thread::sleep(LOOK_AGAIN);
        }
    }
}

fn has_down(status: &Value, down: &[u8]) -> bool {
    let is_right = |member: &Value| {
        let is_meant = down.iter().any(|node| member["name"] == name(*node));
        is_meant == (member["state"] == "down")
    };
    status["nodes"]
        .as_array()
        .is_some_and(|all| all.iter().all(is_right))
}
