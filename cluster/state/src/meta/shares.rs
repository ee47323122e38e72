//! The routes of the shared subscriptions of one filter: which nodes have members, and which session group keeps the queue, if one does.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_cluster_types::lanes::Lanes;
use flotte_mqtt::topic::{ShareName, TopicFilter};
use flotte_proto::{GroupRouteRecord, SetGroupRoute, ShareRecord, Wants};
use smallvec::SmallVec;

/// The members of a shared subscription on one node.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct ShareMembers {
    /// The number of connected members or, if none is connected, of offline durable members. 0 means no members.
    pub count: u32,
    /// No member is connected.
    pub away: bool,
}

impl ShareMembers {
    const AWAY: u32 = 1 << 31;

    /// Encodes the value as a number, 0 for no members. The count saturates at 31 bits.
    pub fn to_bits(self) -> u32 {
        let away = if self.away { Self::AWAY } else { 0 };
        match self.count {
            0 => 0,
            count => count.min(Self::AWAY - 1) | away,
        }
    }

    /// The inverse of [`ShareMembers::to_bits`].
    pub fn from_bits(bits: u32) -> ShareMembers {
        ShareMembers {
            count: bits & !Self::AWAY,
            away: bits & Self::AWAY != 0,
        }
    }
}

/// A shared subscription that matches a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareTarget {
    pub group: ShareName,
    pub filter: TopicFilter,
    /// Nodes with members, sorted.
    pub members: SmallVec<[(NodeRef, ShareMembers); 2]>,
    /// The route to the queue, which delivers QoS 1 and 2 to the members.
    pub queue_route: Option<QueueRoute>,
}

#[derive(Debug, Clone, Copy)]
struct NodeShare {
    incarnation: u64,
    members: ShareMembers,
    index: u64,
}

/// The route to the session groups that hold the queue of a shared subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QueueRoute {
    pub lanes: Lanes,
    pub wants: Wants,
    /// The log index of the home group on which the route is based.
    pub version: u64,
    /// The meta index that set the route.
    pub index: u64,
    /// The state time at which the route got lanes that the queue had not begun with, or 0.
    pub added_ms: u64,
}

impl QueueRoute {
    /// The route that a command sets at this meta index and state time.
    pub(super) fn of(route: &SetGroupRoute, index: u64, now_ms: u64) -> Self {
        let (home, count) = (GroupId(route.group), route.lanes);
        Self {
            lanes: Lanes { home, count },
            wants: route.wants(),
            version: route.version,
            index,
            added_ms: if route.added > 0 { now_ms.max(1) } else { 0 },
        }
    }

    /// Tells whether this route leads to a queue that has since got the lanes of generation `added`. After a recovery or a restore,
    /// its version may be above that of the queue.
    pub fn lacks_lanes(self, version: u64, added: u64) -> bool {
        added > 0 && self.lanes.count == 0 && (version..=added).contains(&self.version)
    }

    /// The group that takes the messages of a publisher, and whether it also takes QoS 0.
    pub fn queue_of(self, publisher: &[u8]) -> (GroupId, bool) {
        (self.lanes.group_of(publisher), self.wants == Wants::All)
    }
}

/// One shared subscription; never empty.
#[derive(Debug, Default, Clone)]
struct Share {
    nodes: BTreeMap<NodeId, NodeShare>,
    queue_route: Option<QueueRoute>,
}

/// The shared subscriptions of one filter; never empty.
#[derive(Debug, Clone)]
pub(super) struct Shares {
    pub filter: TopicFilter,
    all: BTreeMap<ShareName, Share>,
}

impl Shares {
    pub fn new(filter: &TopicFilter) -> Self {
        Self {
            filter: filter.clone(),
            all: BTreeMap::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Sets a node's members. Returns `true` if the node had none before.
    pub fn set(
        &mut self,
        name: &ShareName,
        node: NodeRef,
        members: ShareMembers,
        index: u64,
    ) -> bool {
        let route = NodeShare {
            incarnation: node.incarnation,
            members,
            index,
        };
        let share = self.all.entry(name.clone()).or_default();
        share.nodes.insert(node.node, route).is_none()
    }

    /// Removes a node's route. Returns `true` if it existed.
    pub fn remove(&mut self, name: &ShareName, node: NodeId) -> bool {
        let share = self.all.get_mut(name);
        let removed = share.is_some_and(|share| share.nodes.remove(&node).is_some());
        self.prune();
        removed
    }

    /// Removes a node's routes. Returns their number.
    pub fn remove_of(&mut self, gone: NodeId) -> usize {
        let shares = self.all.values_mut();
        let removed = shares.filter_map(|share| share.nodes.remove(&gone)).count();
        self.prune();
        removed
    }

    /// Sets or withdraws the route to the session group that holds the queue. Returns the change in the number of such routes, or
    /// `None` if the request is outdated and changes nothing.
    pub fn set_queue_route(&mut self, name: &ShareName, new: QueueRoute) -> Option<isize> {
        let QueueRoute { wants, version, .. } = new;
        let share = self.all.entry(name.clone()).or_default();
        let known = share.queue_route;
        let is_older = match wants {
            // A withdrawal covers only the routes up to its own version.
            Wants::Nothing => known.is_none_or(|known| known.version > version),
            // Added lanes leave the version as it is.
            _ => known.is_some_and(|known| {
                (known.version, known.lanes.count > 0) >= (version, new.added_ms > 0)
            }),
        };
        if !is_older {
            share.queue_route = (wants != Wants::Nothing).then_some(new);
        }
        let change = isize::from(share.queue_route.is_some()) - isize::from(known.is_some());
        self.prune();
        (!is_older).then_some(change)
    }

    /// Returns the route to a queue.
    pub fn queue_route(&self, name: &ShareName) -> Option<QueueRoute> {
        self.all.get(name)?.queue_route
    }

    /// The shares that have a queue, each with its session groups.
    pub fn durable(&self) -> impl Iterator<Item = (&ShareName, Lanes)> {
        let durable = self.all.iter();
        durable.filter_map(|(name, share)| Some((name, share.queue_route?.lanes)))
    }

    /// The members on exactly this incarnation of a node, and the meta index that set them.
    pub fn of_node(&self, name: &ShareName, node: NodeRef) -> Option<(ShareMembers, u64)> {
        let route = self.all.get(name)?.nodes.get(&node.node)?;
        (route.incarnation == node.incarnation).then_some((route.members, route.index))
    }

    /// The nodes with members, sorted.
    pub fn members(&self, name: &ShareName) -> SmallVec<[(NodeRef, ShareMembers); 2]> {
        self.all.get(name).map(Share::members).unwrap_or_default()
    }

    pub fn targets(&self) -> impl Iterator<Item = ShareTarget> {
        self.all.iter().map(|(name, share)| ShareTarget {
            group: name.clone(),
            filter: self.filter.clone(),
            members: share.members(),
            queue_route: share.queue_route,
        })
    }

    pub fn node_records(&self) -> impl Iterator<Item = ShareRecord> {
        self.all.iter().flat_map(|(name, share)| {
            share.nodes.iter().map(move |(node, route)| ShareRecord {
                group: bytes_of(name),
                node_id: node.0,
                incarnation: route.incarnation,
                members: route.members.count,
                index: route.index,
                away: route.members.away,
            })
        })
    }

    pub fn queue_route_records(&self) -> impl Iterator<Item = GroupRouteRecord> {
        self.all.iter().filter_map(|(name, share)| {
            let queue_route = share.queue_route?;
            Some(GroupRouteRecord {
                group: queue_route.lanes.home.0,
                lanes: queue_route.lanes.count,
                share: Some(bytes_of(name)),
                wants: queue_route.wants.into(),
                version: queue_route.version,
                index: queue_route.index,
                added_ms: queue_route.added_ms,
            })
        })
    }

    fn prune(&mut self) {
        self.all
            .retain(|_, share| !share.nodes.is_empty() || share.queue_route.is_some());
    }
}

impl Share {
    fn members(&self) -> SmallVec<[(NodeRef, ShareMembers); 2]> {
        let member = |(node, route): (&NodeId, &NodeShare)| {
            let node = NodeRef {
                node: *node,
                incarnation: route.incarnation,
            };
            (node, route.members)
        };
        self.nodes.iter().map(member).collect()
    }
}

fn bytes_of(name: &ShareName) -> Bytes {
    Bytes::copy_from_slice(name.as_str().as_bytes())
}
