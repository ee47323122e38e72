//! Who wants what, in the whole cluster: the routes that every node holds a replica of. The replicated route state is
//! the matching tree; there is no second copy. Pure state.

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
    /// Boxed: most filters have none.
    shares: Option<Box<Shares>>,
    /// Session groups that keep sessions with subscriptions; one pointer where there are none.
    groups: GroupRoutes,
}

/// Routes to session groups.
type GroupRoutes = Option<Box<SmallVec<[GroupRoute; 1]>>>;

/// A session group keeps sessions that have subscribed to a filter.
#[derive(Debug, Clone, Copy)]
struct GroupRoute {
    group: GroupId,
    wants: Wants,
    /// Index of the group at which that changed.
    version: u64,
    /// Meta index that set it.
    index: u64,
}

#[derive(Debug, Clone, Copy)]
struct NodeRoute {
    node: NodeRef,
    /// Its subscribers get the rest from session groups.
    qos0_only: bool,
    /// Meta index that set it.
    index: u64,
}

/// Where a topic goes.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Destinations {
    /// Nodes with ordinary subscriptions, sorted, each once.
    pub nodes: SmallVec<[NodeRef; 2]>,
    /// Further ones, which want QoS 0 alone.
    pub qos0_nodes: SmallVec<[NodeRef; 2]>,
    /// Session groups that keep sessions with ordinary subscriptions, sorted, each once; true = they want QoS 0, too.
    pub groups: SmallVec<[(GroupId, bool); 2]>,
    /// Shared subscriptions, each of which hands the message to one member.
    pub shares: Vec<ShareTarget>,
}

/// The routes of all filters.
#[derive(Debug, Default)]
pub struct Routes {
    tree: TopicTree<FilterRoutes>,
    /// Routes of nodes, of session groups, and of shared subscriptions, in all.
    count_node: usize,
    count_group: usize,
    count_share: usize,
    /// Routes of each node.
    per_node: BTreeMap<NodeId, usize>,
}

impl Routes {
    /// Sets or withdraws the route of a node to its subscriptions of a filter.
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

    /// Sets or withdraws the route of a session group, where that is newer than what is known. Says whether it was.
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
            // Several sessions may subscribe in one entry: all of them are to be served.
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

    /// What a session group wants for a filter, in which version, and the meta index that set it.
    pub fn group_route(&self, filter: &TopicFilter, group: GroupId) -> Option<(Wants, u64, u64)> {
        let groups = self.tree.get(filter)?.groups.as_ref()?;
        let route = groups.iter().find(|route| route.group == group)?;
        Some((route.wants, route.version, route.index))
    }

    /// The meta index of the route that serves what a session group wants for a filter. None = it has to be set.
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

    /// Sets which members a node has of a shared subscription; none withdraws.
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

    /// Sets or withdraws which session group keeps the queue of a shared subscription, where that is newer than what is known. Says
    /// whether it was.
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

    /// Which session group keeps the queue of a shared subscription, what for, in which version, and the meta index that said so.
    pub fn keeper(
        &self,
        name: &ShareName,
        filter: &TopicFilter,
    ) -> Option<(GroupId, Wants, u64, u64)> {
        self.tree.get(filter)?.shares.as_ref()?.keeper(name)
    }

    /// Visits all shared subscriptions whose queue a session group keeps.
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
        // A walk over a million filters holds up the node, and each Up asks for one.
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

    /// What a node has of a filter or share - what it wants, or its members, as bits; 0 is nothing - and the meta index that set it.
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

    /// Whether anything leads to another node than this one, to a session group, or to a share: else a walk finds nothing new.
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
        // Those that want more first.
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

    /// Takes a record back from a snapshot.
    pub fn restore(&mut self, record: RouteRecord) -> Result<(), String> {
        let filter = parse_filter(record.filter)?;
        for route in record.nodes {
            let node = NodeRef {
                node: NodeId(route.node_id),
                incarnation: route.incarnation,
            };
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
            let node = NodeRef {
                node: NodeId(share.node_id),
                incarnation: share.incarnation,
            };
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

    /// Says whether there was one that is no newer.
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

/// A filter as a command or record carries it.
pub(super) fn parse_filter(bytes: Bytes) -> Result<TopicFilter, String> {
    let text = ByteStr::try_from(bytes).map_err(|e| format!("topic filter: {e}"))?;
    TopicFilter::parse(text).map_err(|e| format!("topic filter: {e}"))
}

/// The name of a shared subscription as a command or record carries it.
pub(super) fn parse_share_name(bytes: Bytes) -> Result<ShareName, String> {
    let text = ByteStr::try_from(bytes).map_err(|e| format!("share name: {e}"))?;
    ShareName::parse(text).map_err(|e| format!("share name: {e}"))
}
