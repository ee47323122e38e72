//! The cluster's routes, replicated on every node. The routes are the matching tree itself; there is no second copy. Pure state.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_cluster_types::lanes::Lanes;
use flotte_mqtt::ByteStr;
use flotte_mqtt::topic::{FrozenTree, ShareName, SubscriptionFilter, TopicFilter, TopicTree};
use flotte_proto::{GroupRouteRecord, GroupWants, NodeRouteRecord, RouteRecord, Wants};
use smallvec::SmallVec;

use super::filter_routes::{FilterRoutes, GroupRoute, NodeRoute, RouteLists};
use super::node_counts::NodeCounts;
use super::node_wants::NodeWants;
use super::shares::{QueueRoute, ShareMembers, ShareTarget, Shares};

/// The destinations of a message on a topic.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Destinations {
    /// Nodes with non-shared subscriptions, sorted and without duplicates.
    pub nodes: SmallVec<[NodeRef; 2]>,
    /// Additional nodes that want only QoS 0.
    pub qos0_nodes: SmallVec<[NodeRef; 2]>,
    /// Session groups with non-shared subscriptions, sorted and without duplicates. `true` means the group also wants QoS 0.
    pub groups: SmallVec<[(GroupId, bool); 2]>,
    /// Shared subscriptions, each of which hands the message to one member.
    pub shares: Vec<ShareTarget>,
}

/// The routes of all filters.
#[derive(Debug, Default)]
pub struct Routes {
    tree: TopicTree<FilterRoutes>,
    to_nodes: NodeCounts,
    /// Total numbers of routes to session groups and to shared subscriptions.
    count_group: usize,
    count_share: usize,
    /// The filters that have shared subscriptions, so that nobody searches the tree for them.
    shared: BTreeSet<TopicFilter>,
    /// The position in the tree at which the sweep goes on.
    swept: usize,
}

/// A point-in-time copy of the routes. It shares them with the original.
pub(super) struct FrozenRoutes {
    tree: FrozenTree<FilterRoutes>,
    to_nodes: NodeCounts,
}

impl Routes {
    /// Sets or withdraws the route of a node that is Up.
    pub fn set_node(&mut self, filter: &TopicFilter, node: NodeRef, index: u64, wants: NodeWants) {
        let new = (wants != NodeWants::Nothing).then(|| NodeRoute {
            node,
            qos0_only: wants == NodeWants::Qos0,
            index,
            generation: self.to_nodes.add(node.node),
        });
        let former = self.change(filter, |RouteLists { nodes, .. }| {
            let at = nodes.iter().position(|route| route.node.node == node.node);
            let former = at.map(|at| nodes.remove(at));
            nodes.extend(new);
            former
        });
        if let Some(former) = former {
            self.to_nodes.remove(&former);
        }
    }

    /// Sets or withdraws a session group's route, unless the change is outdated. Returns `true` if the route changed.
    pub fn set_group(
        &mut self,
        filter: &TopicFilter,
        group: GroupId,
        wants: Wants,
        version: u64,
        index: u64,
    ) -> bool {
        if wants == Wants::Nothing {
            let removed = self.change(filter, |RouteLists { groups, .. }| {
                let before = groups.len();
                groups.retain(|route| route.group != group || route.version > version);
                before - groups.len()
            });
            self.count_group -= removed;
            return removed > 0;
        }
        let new = GroupRoute {
            group,
            wants,
            version,
            index,
        };
        let mut added = 0;
        let is_changed = self.change(filter, |RouteLists { groups, .. }| {
            match groups.iter_mut().find(|route| route.group == group) {
                // Several sessions may subscribe in one entry and share a version, so the higher `wants` wins a tie.
                Some(known) if (known.version, known.wants as i32) >= (version, wants as i32) => {
                    return false;
                }
                Some(known) => *known = new,
                None => {
                    groups.push(new);
                    added = 1;
                }
            }
            true
        });
        self.count_group += added;
        is_changed
    }

    /// Returns a session group's route for a filter: (wants, version, meta index that set the route).
    pub fn group_route(&self, filter: &TopicFilter, group: GroupId) -> Option<(Wants, u64, u64)> {
        let groups = self.tree.get(filter)?.groups();
        let route = groups.iter().find(|route| route.group == group)?;
        Some((route.wants, route.version, route.index))
    }

    /// Returns the meta index of the group's route if it satisfies `wanted`, or `None` if the route has to be set.
    pub fn index_serving(
        &self,
        filter: &TopicFilter,
        group: GroupId,
        wanted: &GroupWants,
    ) -> Option<u64> {
        let (wants, version, index) = self.group_route(filter, group)?;
        let serves = version >= wanted.version && wants as i32 >= wanted.wants;
        serves.then_some(index)
    }

    /// Visits filters with a route to a session group, in steps: see `TopicTree::for_some`.
    pub fn for_some_of_group(
        &self,
        group: GroupId,
        from: usize,
        count: usize,
        mut visit: impl FnMut(&str, Wants),
    ) -> Option<usize> {
        self.tree.for_some(from, count, |filter, routes| {
            if let Some(route) = routes.groups().iter().find(|route| route.group == group) {
                visit(filter, route.wants);
            }
        })
    }

    /// The filters with a route to a group, among about `count` places that are spread over the tree.
    pub fn sample_durable(&self, count: usize) -> Vec<String> {
        // Runs of neighbours, because the filters of one client lie side by side.
        const RUN: usize = 64;
        let (mut found, mut from) = (Vec::new(), Some(0));
        let gap = self.tree.len() * RUN / count.max(1);
        while let Some(at) = from.filter(|_| found.len() < 2 * count) {
            let next = self.tree.for_some(at, RUN, |filter, routes| {
                found.extend((!routes.groups().is_empty()).then(|| filter.to_owned()));
            });
            from = next.map(|next| next + gap);
        }
        found
    }

    /// Sets a node's members of a shared subscription. A count of 0 withdraws the route.
    pub fn set_share(
        &mut self,
        group: &ShareName,
        filter: &TopicFilter,
        node: NodeRef,
        members: ShareMembers,
        index: u64,
    ) {
        if members.count > 0 {
            let is_new = self.change_shares(filter, |all| all.set(group, node, members, index));
            self.count_share += usize::from(is_new);
        } else {
            let existed = self.change_shares(filter, |all| all.remove(group, node.node));
            self.count_share -= usize::from(existed);
        }
    }

    /// Sets or withdraws the route to a shared subscription's queue, unless that is outdated. Returns `true` if the route
    /// changed.
    pub fn set_queue_route(
        &mut self,
        name: &ShareName,
        filter: &TopicFilter,
        queue_route: QueueRoute,
    ) -> bool {
        let change = self.change_shares(filter, |all| all.set_queue_route(name, queue_route));
        self.count_group = self.count_group.saturating_add_signed(change.unwrap_or(0));
        change.is_some()
    }

    /// Returns the route to a shared subscription's queue.
    pub fn queue_route(&self, name: &ShareName, filter: &TopicFilter) -> Option<QueueRoute> {
        self.tree.get(filter)?.shares()?.queue_route(name)
    }

    /// Visits all shared subscriptions that have a queue in a session group.
    pub fn for_each_durable_share(&self, mut visit: impl FnMut(&ShareName, &str, Lanes)) {
        let filters = self.shared.iter();
        for shares in filters.filter_map(|filter| self.tree.get(filter)?.shares()) {
            shares
                .durable()
                .for_each(|(name, lanes)| visit(name, shares.filter.as_str(), lanes));
        }
    }

    /// Removes every route of a node. Only its shared subscriptions leave the tree now; [`Routes::sweep`] frees the rest.
    pub fn remove_node(&mut self, node: NodeId) {
        self.to_nodes.retire(node);
        if self.count_share > 0 {
            for filter in Vec::from_iter(self.shared.iter().cloned()) {
                self.count_share -= self.change_shares(&filter, |all| all.remove_of(node));
            }
        }
    }

    /// Tells whether the tree still holds routes that were removed.
    pub fn has_stale(&self) -> bool {
        self.to_nodes.has_stale()
    }

    /// Frees the removed routes among the next `count` nodes of the tree. No query can tell the difference.
    pub fn sweep(&mut self, count: usize) {
        let (counts, mut freed) = (&self.to_nodes, Vec::new());
        let is_stale = |route: &NodeRoute| !counts.is_live(route);
        let mut free = |RouteLists { nodes, .. }: &mut RouteLists| {
            freed.extend(nodes.iter().copied().filter(is_stale));
            nodes.retain(|route| !is_stale(route));
        };
        let next = self.tree.update_some(
            self.swept,
            count,
            |routes| routes.nodes().iter().any(is_stale),
            |routes| FilterRoutes::change(routes, &mut free),
        );
        self.swept = next.unwrap_or(0);
        freed.iter().for_each(|route| self.to_nodes.remove(route));
    }

    /// Returns a node's route as bits (its wants, or its members of a share; 0 for no route), and the meta index that set it.
    pub fn route_of(&self, filter: &SubscriptionFilter, node: NodeRef) -> (u32, u64) {
        let route = || {
            let routes = self.tree.get(&filter.filter)?;
            match &filter.share {
                None => {
                    let mut live = routes.live_nodes(&self.to_nodes);
                    let route = live.find(|route| route.node == node)?;
                    let wants = match route.qos0_only {
                        true => NodeWants::Qos0,
                        false => NodeWants::All,
                    };
                    Some((wants.to_bits(), route.index))
                }
                Some(group) => {
                    let (members, index) = routes.shares()?.of_node(group, node)?;
                    Some((members.to_bits(), index))
                }
            }
        };
        route().unwrap_or_default()
    }

    /// Tells whether any route leads to another node, a session group or a share. If not, matching the routes can be skipped.
    pub fn lead_beyond(&self, me: NodeId) -> bool {
        let to_others = self.to_nodes.live() - self.to_nodes.live_of(me);
        self.count_share > 0 || self.count_group > 0 || to_others > 0
    }

    /// All destinations of a topic, in one walk.
    pub fn destinations(&self, topic: &str) -> Destinations {
        let mut found = Destinations::default();
        self.tree
            .for_each_match(topic, |routes| routes.add_to(&mut found, &self.to_nodes));
        found.nodes.sort_unstable();
        found.nodes.dedup();
        found.qos0_nodes.sort_unstable();
        found.qos0_nodes.dedup();
        let nodes = &found.nodes;
        found.qos0_nodes.retain(|node| !nodes.contains(node));
        // Sort the entry that also wants QoS 0 first, so that deduplication keeps it.
        found
            .groups
            .sort_unstable_by_key(|(group, all)| (*group, !*all));
        found.groups.dedup_by_key(|(group, _)| *group);
        found
    }

    /// The nodes with members of one shared subscription, sorted.
    pub fn share_members(
        &self,
        group: &ShareName,
        filter: &TopicFilter,
    ) -> SmallVec<[(NodeRef, ShareMembers); 2]> {
        let shares = self.tree.get(filter).and_then(FilterRoutes::shares);
        shares
            .map(|shares| shares.members(group))
            .unwrap_or_default()
    }

    /// Number of (filter, node) routes and of (group, filter, node) routes.
    pub fn counts(&self) -> (usize, usize) {
        (self.to_nodes.live(), self.count_share)
    }

    /// Number of (filter, session group) routes.
    pub fn count_group(&self) -> usize {
        self.count_group
    }

    pub(super) fn freeze(&self) -> FrozenRoutes {
        FrozenRoutes {
            tree: self.tree.freeze(),
            to_nodes: self.to_nodes.clone(),
        }
    }

    pub fn restore(&mut self, record: RouteRecord) -> Result<(), String> {
        let filter = parse_filter(record.filter)?;
        for route in record.nodes {
            let node = NodeRef::new(route.node_id, route.incarnation);
            let wants = match route.qos0_only {
                true => NodeWants::Qos0,
                false => NodeWants::All,
            };
            self.set_node(&filter, node, route.index, wants);
        }
        for route in record.groups {
            let (group, wants) = (GroupId(route.group), route.wants());
            match route.share {
                None => self.set_group(&filter, group, wants, route.version, route.index),
                Some(name) => {
                    let name = parse_share_name(name)?;
                    let lanes = Lanes {
                        home: group,
                        count: route.lanes,
                    };
                    let (version, index) = (route.version, route.index);
                    self.set_queue_route(
                        &name,
                        &filter,
                        QueueRoute {
                            lanes,
                            wants,
                            version,
                            index,
                            added_ms: route.added_ms,
                        },
                    )
                }
            };
        }
        for share in record.shares {
            let group = parse_share_name(share.group)?;
            let node = NodeRef::new(share.node_id, share.incarnation);
            let members = ShareMembers {
                count: share.members,
                away: share.away,
            };
            self.set_share(&group, &filter, node, members, share.index);
        }
        Ok(())
    }

    fn change<R>(&mut self, filter: &TopicFilter, change: impl FnOnce(&mut RouteLists) -> R) -> R {
        self.tree
            .update(filter, |routes| FilterRoutes::change(routes, change))
    }

    fn change_shares<R>(
        &mut self,
        filter: &TopicFilter,
        change: impl FnOnce(&mut Shares) -> R,
    ) -> R {
        let empty = || Box::new(Shares::new(filter));
        let (result, is_empty) = self.change(filter, |routes| {
            let shares = routes.shares.get_or_insert_with(empty);
            (change(shares), shares.is_empty())
        });
        if is_empty {
            self.shared.remove(filter);
        } else {
            self.shared.insert(filter.clone());
        }
        result
    }
}

impl FrozenRoutes {
    /// Passes one record for each filter to `put`.
    pub fn emit<E>(self, mut put: impl FnMut(RouteRecord) -> Result<(), E>) -> Result<(), E> {
        self.tree.try_for_each(|filter, routes| {
            let record = routes.record(filter, &self.to_nodes);
            let is_stale =
                record.nodes.is_empty() && record.groups.is_empty() && record.shares.is_empty();
            if is_stale { Ok(()) } else { put(record) }
        })
    }
}

impl FilterRoutes {
    fn live_nodes(&self, counts: &NodeCounts) -> impl Iterator<Item = &NodeRoute> {
        self.nodes().iter().filter(|route| counts.is_live(route))
    }

    fn add_to(&self, found: &mut Destinations, counts: &NodeCounts) {
        for route in self.live_nodes(counts) {
            match route.qos0_only {
                true => found.qos0_nodes.push(route.node),
                false => found.nodes.push(route.node),
            }
        }
        for route in self.groups() {
            let wants_all = route.wants == Wants::All;
            found.groups.push((route.group, wants_all));
        }
        if let Some(shares) = self.shares() {
            found.shares.extend(shares.targets());
        }
    }

    fn record(&self, filter: &str, counts: &NodeCounts) -> RouteRecord {
        let nodes = self.live_nodes(counts).map(|route| NodeRouteRecord {
            node_id: route.node.node.0,
            incarnation: route.node.incarnation,
            index: route.index,
            qos0_only: route.qos0_only,
        });
        let groups = self.groups().iter().map(|route| GroupRouteRecord {
            group: route.group.0,
            share: None,
            lanes: 0,
            added_ms: 0,
            wants: route.wants.into(),
            version: route.version,
            index: route.index,
        });
        let queue_routes = self
            .shares()
            .into_iter()
            .flat_map(Shares::queue_route_records);
        let shares = self.shares().into_iter().flat_map(Shares::node_records);
        RouteRecord {
            filter: Bytes::copy_from_slice(filter.as_bytes()),
            nodes: nodes.collect(),
            shares: shares.collect(),
            groups: groups.chain(queue_routes).collect(),
        }
    }
}

/// Parses a filter from a command or record.
pub(super) fn parse_filter(bytes: Bytes) -> Result<TopicFilter, String> {
    let text = ByteStr::try_from(bytes).map_err(|e| format!("topic filter: {e}"))?;
    TopicFilter::parse(text).map_err(|e| format!("topic filter: {e}"))
}

/// Parses the name of a shared subscription from a command or record.
pub(super) fn parse_share_name(bytes: Bytes) -> Result<ShareName, String> {
    let text = ByteStr::try_from(bytes).map_err(|e| format!("share name: {e}"))?;
    ShareName::parse(text).map_err(|e| format!("share name: {e}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_route_of_a_short_filter_takes_less_than_100_bytes() {
        const FILTERS: usize = 5_000;
        let (mut routes, node) = (Routes::default(), NodeRef::new(1, 1));
        for number in 0..FILTERS {
            let filter = TopicFilter::try_from(&*format!("site/{number}/+/state")).unwrap();
            routes.set_node(&filter, node, 1, NodeWants::All);
        }
        let full = routes.tree.allocated_bytes();
        assert!(full / FILTERS < 100, "{full}");
        routes.remove_node(node.node);
        // The removal has not walked the tree.
        assert_eq!((routes.counts(), routes.tree.len()), ((0, 0), FILTERS));
        (0..100).for_each(|_| routes.sweep(100));
        assert_eq!((routes.has_stale(), routes.tree.len()), (false, 0));
        assert!(routes.tree.allocated_bytes() < full / 20);
    }
}
