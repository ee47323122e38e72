//! The meta leader relays kicks in lease answers between nodes that cannot reach each other. The state reflects only each node's
//! last renewal, so kicks that are no longer requested are forgotten. A change of leader loses the state. That is safe, because
//! the requesting node repeats its kicks.

use std::collections::BTreeMap;

use flotte_cluster_types::id::NodeId;
use flotte_proto::{Kick, RenewRequest};

/// The maximum number of pending kicks per node.
const EACH_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Relay {
    /// Kicks by requesting node. A kick's `node_id` names the node that must execute it.
    wanted: BTreeMap<NodeId, Vec<Kick>>,
    /// Executed kicks that some node still requests. They are reported to all nodes.
    kicked: Vec<Kick>,
}

impl Relay {
    /// Takes the requested kicks and the executed kicks from a renewal.
    pub fn take(&mut self, request: &mut RenewRequest) {
        let node = NodeId(request.node_id);
        let mut wanted = std::mem::take(&mut request.kicks);
        wanted.truncate(EACH_MAX);
        if wanted.is_empty() && self.wanted.is_empty() {
            request.kicked.clear();
            return;
        }
        match wanted.is_empty() {
            true => drop(self.wanted.remove(&node)),
            false => drop(self.wanted.insert(node, wanted)),
        }
        for kick in request.kicked.drain(..) {
            if !self.kicked.contains(&kick) {
                self.kicked.push(kick);
            }
        }
        self.forget();
    }

    /// Forgets the requests of nodes that are no longer Up.
    pub fn keep(&mut self, is_up: impl Fn(NodeId) -> bool) {
        self.wanted.retain(|node, _| is_up(*node));
        self.forget();
    }

    /// The kicks that `node` must execute.
    pub fn for_node(&self, node: NodeId) -> Vec<Kick> {
        let mut kicks: Vec<Kick> = Vec::new();
        for kick in self.wanted.values().flatten() {
            let is_open = kick.node_id == node.0 && !self.kicked.contains(kick);
            if is_open && !kicks.contains(kick) && kicks.len() < EACH_MAX {
                kicks.push(kick.clone());
            }
        }
        kicks
    }

    /// The executed kicks. All nodes get them, because several nodes may wait for the same kick.
    pub fn kicked(&self) -> Vec<Kick> {
        self.kicked.clone()
    }

    fn forget(&mut self) {
        let wanted = &self.wanted;
        let is_wanted = |kick: &Kick| wanted.values().flatten().any(|wanted| wanted == kick);
        self.kicked.retain(is_wanted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKER: NodeId = NodeId(1);
    const HOME: NodeId = NodeId(2);

    fn kick(epoch: u64) -> Kick {
        Kick {
            client: "c".into(),
            epoch,
            node_id: HOME.0,
            ..Kick::default()
        }
    }

    fn renewal(node: NodeId, kicks: Vec<Kick>, kicked: Vec<Kick>) -> RenewRequest {
        RenewRequest {
            node_id: node.0,
            kicks,
            kicked,
            ..RenewRequest::default()
        }
    }

    #[test]
    fn a_kick_reaches_its_target_and_the_confirmation_returns() {
        let mut relay = Relay::default();
        relay.take(&mut renewal(ASKER, vec![kick(5)], vec![]));
        assert_eq!(relay.for_node(HOME), [kick(5)]);
        assert!(relay.for_node(ASKER).is_empty() && relay.kicked().is_empty());
        relay.take(&mut renewal(HOME, vec![], vec![kick(5)]));
        assert!(relay.for_node(HOME).is_empty(), "it is done");
        assert_eq!(relay.kicked(), [kick(5)]);
        relay.take(&mut renewal(ASKER, vec![], vec![]));
        assert!(relay.kicked().is_empty(), "it has heard of it");
    }

    #[test]
    fn any_number_of_kicks_is_confirmed_one_after_the_other() {
        let mut relay = Relay::default();
        for epoch in 1..=3 * EACH_MAX as u64 {
            relay.take(&mut renewal(ASKER, vec![kick(epoch)], vec![]));
            assert_eq!(relay.for_node(HOME), [kick(epoch)]);
            relay.take(&mut renewal(HOME, vec![], vec![kick(epoch)]));
            assert_eq!(relay.kicked(), [kick(epoch)]);
        }
    }

    #[test]
    fn kicks_that_are_no_longer_requested_are_forgotten() {
        let mut relay = Relay::default();
        relay.take(&mut renewal(ASKER, vec![kick(5), kick(6)], vec![]));
        relay.take(&mut renewal(ASKER, vec![kick(6)], vec![]));
        assert_eq!(relay.for_node(HOME), [kick(6)]);
        relay.take(&mut renewal(HOME, vec![], vec![kick(5), kick(6)]));
        assert_eq!(relay.kicked(), [kick(6)]);
        relay.keep(|node| node != ASKER);
        assert!(relay.for_node(HOME).is_empty() && relay.kicked().is_empty());
    }

    #[test]
    fn pending_kicks_are_limited_per_node() {
        let mut relay = Relay::default();
        let many = (0..1_000).map(kick).collect();
        relay.take(&mut renewal(ASKER, many, vec![]));
        assert_eq!(relay.for_node(HOME).len(), EACH_MAX);
    }
}
