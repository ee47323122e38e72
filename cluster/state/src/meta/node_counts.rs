//! Counts the routes to each node, and tells them from stale routes. When a node goes Down, all its routes become stale at once,
//! and a sweep frees them later. Replicas sweep at their own pace, so nothing that they reply or write may show a stale route.

use std::collections::BTreeMap;

use flotte_cluster_types::id::NodeId;

use super::filter_routes::NodeRoute;

#[derive(Debug, Clone, Default)]
pub(super) struct NodeCounts {
    nodes: BTreeMap<NodeId, Current>,
    live: usize,
    stale: usize,
}

/// The live routes to a node.
#[derive(Debug, Clone, Copy, Default)]
struct Current {
    /// Rises whenever the node loses all its routes. It may differ between replicas.
    generation: u32,
    count: usize,
}

impl NodeCounts {
    pub fn live(&self) -> usize {
        self.live
    }

    pub fn live_of(&self, node: NodeId) -> usize {
        self.nodes.get(&node).map_or(0, |current| current.count)
    }

    pub fn has_stale(&self) -> bool {
        self.stale > 0
    }

    #[inline]
    pub fn is_live(&self, route: &NodeRoute) -> bool {
        let current = || self.nodes.get(&route.node.node).map(|one| one.generation);
        self.stale == 0 || current() == Some(route.generation)
    }

    /// Counts a new route, and returns its generation.
    pub fn add(&mut self, node: NodeId) -> u32 {
        let current = self.nodes.entry(node).or_default();
        current.count += 1;
        self.live += 1;
        current.generation
    }

    /// Notes that a route has left the tree.
    pub fn remove(&mut self, route: &NodeRoute) {
        match self.nodes.get_mut(&route.node.node) {
            Some(current) if current.generation == route.generation => {
                current.count -= 1;
                self.live -= 1;
            }
            _ => self.stale -= 1,
        }
    }

    /// Makes all routes to a node stale.
    pub fn retire(&mut self, node: NodeId) {
        if let Some(current) = self.nodes.get_mut(&node) {
            let count = std::mem::take(&mut current.count);
            current.generation = current.generation.wrapping_add(1);
            self.live -= count;
            self.stale += count;
        }
    }
}
