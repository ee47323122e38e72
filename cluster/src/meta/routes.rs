//! The cluster's routes, replicated on every node. The routes are the matching tree itself; there is no second copy. Pure state.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_mqtt::ByteStr;
use flotte_mqtt::topic::{ShareName, SubscriptionFilter, TopicFilter, TopicTree};
use flotte_proto::{GroupRouteRecord, GroupWants, NodeRouteRecord, RouteRecord, Wants};
use smallvec::SmallVec;

use super::node_wants::NodeWants;
use super::shares::{ShareMembers, ShareTarget, Shares};
use crate::id::{GroupId, NodeId, NodeRef};

/// All routes of one filter.
#[derive(Debug, Default, Clone)]
pub struct FilterRoutes {
    /// Nodes with subscriptions.
    nodes: SmallVec<[NodeRoute; 1]>,
    /// Boxed, because most filters have no shared subscription.
    shares: Option<Box<Shares>>,
    /// Session groups with subscribed durable sessions. Takes only one pointer if there are none.
    groups: GroupRoutes,
}

/// Routes to session groups.
type GroupRoutes = Option<Box<SmallVec<[GroupRoute; 1]>>>;

/// A route to a session group whose durable sessions have subscribed to a filter.
#[derive(Debug, Clone, Copy)]
struct GroupRoute {
    group: GroupId,
    wants: Wants,
    /// The group's log index at which `wants` changed.
    version: u64,
    /// The meta index that set the route.
    index: u64,
}

#[derive(Debug, Clone, Copy)]
struct NodeRoute {
    node: NodeRef,
    /// The node's subscribers get QoS 1 and 2 from session groups.
    qos0_only: bool,
    /// The meta index that set the route.
    index: u64,
}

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
    /// Total numbers of routes to nodes, to session groups and to shared subscriptions.
    count_node: usize,
    count_group: usize,
    count_share: usize,
    /// The number of routes to each node.
    per_node: BTreeMap<NodeId, usize>,
}

impl Routes {
    /// Sets or withdraws a node's route for a filter.
    pub fn set_node(&mut self, filter: &TopicFilter, node: NodeRef, index: u64, wants: NodeWants) {
        if wants != NodeWants::Nothing {
            let routes = self
                .tree
                .entry_or_insert_with(filter, FilterRoutes::default);
            let before = routes.nodes.len();
            routes.nodes.retain(|route| route.node.node != node.node);
            routes.nodes.push(NodeRoute {
                node,
                qos0_only: wants == NodeWants::Qos0,
                index,
            });
            let added = routes.nodes.len() - before;
            self.count_node += added;
            *self.per_node.entry(node.node).or_default() += added;
        } else if let Some(routes) = self.tree.get_mut(filter) {
            let before = routes.nodes.len();
            routes.nodes.retain(|route| route.node != node);
            let removed = before - routes.nodes.len();
            self.count_node -= removed;
            if let Some(count) = self.per_node.get_mut(&node.node) {
                *count -= removed;
            }
            self.prune(filter);
        }
    }

    /// Sets or withdraws a session group's route, unless the change is outdated. Returns `true` if the route changed.
    pub fn set_group(
        &mut self,
        filter: &TopicFilter,
        group: GroupId,
        (wants, version): (Wants, u64),
        index: u64,
    ) -> bool {
        if wants == Wants::Nothing {
            let Some(routes) = self.tree.get_mut(filter) else {
                return false;
            };
            let removed = routes.remove_group(group, version);
            self.count_group -= usize::from(removed);
            self.prune(filter);
            return removed;
        }
        let routes = self
            .tree
            .entry_or_insert_with(filter, FilterRoutes::default);
        let groups = routes.groups.get_or_insert_default();
        let new = GroupRoute {
            group,
            wants,
            version,
            index,
        };
        match groups.iter_mut().find(|route| route.group == group) {
            // Several sessions may subscribe in one entry and share a version, so the higher `wants` wins a tie.
            Some(known) if (known.version, known.wants as i32) >= (version, wants as i32) => {
                return false;
            }
            Some(known) => *known = new,
            None => {
                groups.push(new);
                self.count_group += 1;
            }
        }
        true
    }

    /// Returns a session group's route for a filter: (wants, version, meta index that set the route).
    pub fn group_route(&self, filter: &TopicFilter, group: GroupId) -> Option<(Wants, u64, u64)> {
        let groups = self.tree.get(filter)?.groups.as_ref()?;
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
        (from, count): (usize, usize),
        mut visit: impl FnMut(&str, Wants),
    ) -> Option<usize> {
        self.tree.for_some(from, count, |filter, routes| {
            let groups = routes.groups.iter().flat_map(|groups| groups.iter());
            let mut of_group = groups.filter(|route| route.group == group);
            if let Some(route) = of_group.next() {
                visit(filter, route.wants);
            }
        })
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
            let shares = self.shares_of(filter);
            let is_new = shares.set(group, node, members, index);
            self.count_share += usize::from(is_new);
        } else if let Some(routes) = self.tree.get_mut(filter) {
            self.count_share -=
                usize::from(routes.change_shares(|shares| shares.remove(group, node.node)));
            self.prune(filter);
        }
    }

    fn shares_of(&mut self, filter: &TopicFilter) -> &mut Shares {
        let routes = self
            .tree
            .entry_or_insert_with(filter, FilterRoutes::default);
        routes
            .shares
            .get_or_insert_with(|| Box::new(Shares::new(filter)))
    }

    /// Sets or withdraws the route to a shared subscription's queue, unless that is outdated. Returns `true` if the route
    /// changed.
    pub fn set_keeper(
        &mut self,
        (name, filter): (&ShareName, &TopicFilter),
        group: GroupId,
        what: (Wants, u64),
        index: u64,
    ) -> bool {
        let shares = self.shares_of(filter);
        let change = shares.set_keeper(name, group, what, index);
        if shares.is_empty()
            && let Some(routes) = self.tree.get_mut(filter)
        {
            routes.shares = None;
            self.prune(filter);
        }
        self.count_group = self.count_group.saturating_add_signed(change.unwrap_or(0));
        change.is_some()
    }

    /// Returns the route to a shared subscription's queue: (session group, wants, version, meta index that set the route).
    pub fn keeper(
        &self,
        name: &ShareName,
        filter: &TopicFilter,
    ) -> Option<(GroupId, Wants, u64, u64)> {
        self.tree.get(filter)?.shares.as_ref()?.keeper(name)
    }

    /// Visits all shared subscriptions that have a queue in a session group.
    pub fn for_each_kept_share(&self, mut visit: impl FnMut(&ShareName, &str, GroupId)) {
        for shares in self
            .tree
            .values()
            .filter_map(|routes| routes.shares.as_ref())
        {
            shares
                .kept()
                .for_each(|(name, group)| visit(name, shares.filter.as_str(), group));
        }
    }

    /// Removes every route of a node up to and including an incarnation.
    pub fn remove_node(&mut self, node: NodeRef) {
        // Skip the walk if possible: every Up calls this, and walking a million filters stalls the node.
        if self.count_share == 0
            && self
                .per_node
                .get(&node.node)
                .is_none_or(|count| *count == 0)
        {
            return;
        }
        let (mut nodes, mut shares) = (0, 0);
        self.tree.retain(|_, routes| {
            let before = routes.nodes.len();
            routes.nodes.retain(|route| {
                route.node.node != node.node || route.node.incarnation > node.incarnation
            });
            nodes += before - routes.nodes.len();
            shares += routes.change_shares(|shares| shares.remove_of(node));
            !routes.is_empty()
        });
        self.count_node -= nodes;
        if let Some(count) = self.per_node.get_mut(&node.node) {
            *count -= nodes;
        }
        self.count_share -= shares;
    }

    /// Returns a node's route as bits (its wants, or its members of a share; 0 for no route), and the meta index that set it.
    pub fn route_of(&self, filter: &SubscriptionFilter, node: NodeRef) -> (u32, u64) {
        let route = || {
            let routes = self.tree.get(&filter.filter)?;
            match &filter.share {
                None => {
                    let route = routes.nodes.iter().find(|route| route.node == node)?;
                    let wants = match route.qos0_only {
                        true => NodeWants::Qos0,
                        false => NodeWants::All,
                    };
                    Some((wants.to_bits(), route.index))
                }
                Some(group) => {
                    let (members, index) = routes.shares.as_ref()?.of_node(group, node)?;
                    Some((members.to_bits(), index))
                }
            }
        };
        route().unwrap_or_default()
    }

    /// Tells whether any route leads to another node, a session group or a share. If not, matching the routes can be skipped.
    pub fn lead_beyond(&self, me: NodeId) -> bool {
        let mine = self.per_node.get(&me).copied().unwrap_or(0);
        self.count_share > 0 || self.count_group > 0 || self.count_node > mine
    }

    /// All destinations of a topic, in one walk.
    pub fn destinations(&self, topic: &str) -> Destinations {
        let mut found = Destinations::default();
        self.tree
            .for_each_match(topic, |routes| routes.add_to(&mut found));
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
        let shares = self
            .tree
            .get(filter)
            .and_then(|routes| routes.shares.as_ref());
        shares
            .map(|shares| shares.members(group))
            .unwrap_or_default()
    }

    /// Number of (filter, node) routes and of (group, filter, node) routes.
    pub fn counts(&self) -> (usize, usize) {
        (self.count_node, self.count_share)
    }

    /// Number of (filter, session group) routes.
    pub fn count_group(&self) -> usize {
        self.count_group
    }

    /// One record per filter, for a snapshot.
    pub fn for_each_record(&self, mut take: impl FnMut(RouteRecord)) {
        self.tree
            .for_each(|filter, routes| take(routes.record(filter)));
    }

    /// Restores one snapshot record.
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
            let (group, what) = (GroupId(route.group), (route.wants(), route.version));
            match route.share {
                None => self.set_group(&filter, group, what, route.index),
                Some(name) => {
                    let name = parse_share_name(name)?;
                    self.set_keeper((&name, &filter), group, what, route.index)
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

    fn prune(&mut self, filter: &TopicFilter) {
        if self.tree.get(filter).is_some_and(FilterRoutes::is_empty) {
            self.tree.remove(filter);
        }
    }
}

impl FilterRoutes {
    fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.shares.is_none() && self.groups.is_none()
    }

    /// Removes a group's route unless it is newer than `version`. Returns `true` if it was removed.
    fn remove_group(&mut self, group: GroupId, version: u64) -> bool {
        let Some(groups) = &mut self.groups else {
            return false;
        };
        let before = groups.len();
        groups.retain(|route| route.group != group || route.version > version);
        let removed = groups.len() < before;
        if groups.is_empty() {
            self.groups = None;
        }
        removed
    }

    /// Changes the shared subscriptions, if there are any.
    fn change_shares<R: Default>(&mut self, change: impl FnOnce(&mut Shares) -> R) -> R {
        let Some(shares) = &mut self.shares else {
            return R::default();
        };
        let result = change(shares);
        if shares.is_empty() {
            self.shares = None;
        }
        result
    }

    fn add_to(&self, found: &mut Destinations) {
        for route in &self.nodes {
            match route.qos0_only {
                true => found.qos0_nodes.push(route.node),
                false => found.nodes.push(route.node),
            }
        }
        for route in self.groups.iter().flat_map(|groups| groups.iter()) {
            let wants_all = route.wants == Wants::All;
            found.groups.push((route.group, wants_all));
        }
        let shares = self.shares.iter().flat_map(|shares| shares.targets());
        found.shares.extend(shares);
    }

    fn record(&self, filter: &str) -> RouteRecord {
        let nodes = self.nodes.iter().map(|route| NodeRouteRecord {
            node_id: route.node.node.0,
            incarnation: route.node.incarnation,
            index: route.index,
            qos0_only: route.qos0_only,
        });
        let groups = self.groups.iter().flat_map(|groups| groups.iter());
        let groups = groups.map(|route| GroupRouteRecord {
            group: route.group.0,
            share: None,
            wants: route.wants.into(),
            version: route.version,
            index: route.index,
        });
        let keepers = self
            .shares
            .iter()
            .flat_map(|shares| shares.keeper_records());
        let shares = self.shares.iter().flat_map(|shares| shares.node_records());
        RouteRecord {
            filter: Bytes::copy_from_slice(filter.as_bytes()),
            nodes: nodes.collect(),
            shares: shares.collect(),
            groups: groups.chain(keepers).collect(),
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
