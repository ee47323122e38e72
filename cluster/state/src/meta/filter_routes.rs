//! The routes of one filter. Most filters have a single route, which needs no allocation. Pure state.

use std::slice;

use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_proto::Wants;
use smallvec::SmallVec;

use super::shares::Shares;

/// The routes of one filter as the tree stores them; never empty.
#[derive(Debug, Clone)]
pub(super) enum FilterRoutes {
    Node(NodeRoute),
    Group(GroupRoute),
    Other(Box<RouteLists>),
}

/// The routes of one filter in their general form.
#[derive(Debug, Clone, Default)]
pub(super) struct RouteLists {
    /// Nodes with subscriptions.
    pub nodes: SmallVec<[NodeRoute; 1]>,
    /// Session groups with subscribed durable sessions.
    pub groups: SmallVec<[GroupRoute; 1]>,
    /// Boxed, because most filters have no shared subscription.
    pub shares: Option<Box<Shares>>,
}

/// A route to a node whose sessions have subscribed to a filter.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeRoute {
    pub node: NodeRef,
    /// The node's subscribers get QoS 1 and 2 from session groups.
    pub qos0_only: bool,
    /// The meta index that set the route.
    pub index: u64,
    /// Tells whether the route is stale: see `node_counts`.
    pub generation: u32,
}

/// A route to a session group whose durable sessions have subscribed to a filter.
#[derive(Debug, Clone, Copy)]
pub(super) struct GroupRoute {
    pub group: GroupId,
    pub wants: Wants,
    /// The group's log index at which `wants` changed.
    pub version: u64,
    /// The meta index that set the route.
    pub index: u64,
}

impl FilterRoutes {
    /// Lets `change` edit the routes in their general form, and stores the result in the smallest form.
    pub fn change<R>(stored: &mut Option<Self>, change: impl FnOnce(&mut RouteLists) -> R) -> R {
        let (mut few, mut boxed) = (RouteLists::default(), None);
        match stored.take() {
            Some(Self::Node(route)) => few.nodes.push(route),
            Some(Self::Group(route)) => few.groups.push(route),
            Some(Self::Other(lists)) => boxed = Some(lists),
            None => {}
        }
        let lists = boxed.as_deref_mut().unwrap_or(&mut few);
        let result = change(lists);
        lists.shares.take_if(|shares| shares.is_empty());
        *stored = match (&lists.nodes[..], &lists.groups[..], &lists.shares) {
            ([], [], None) => None,
            (&[route], [], None) => Some(Self::Node(route)),
            ([], &[route], None) => Some(Self::Group(route)),
            _ => Some(Self::Other(boxed.unwrap_or_else(|| Box::new(few)))),
        };
        result
    }

    pub fn nodes(&self) -> &[NodeRoute] {
        match self {
            Self::Node(route) => slice::from_ref(route),
            Self::Group(_) => &[],
            Self::Other(lists) => &lists.nodes,
        }
    }

    pub fn groups(&self) -> &[GroupRoute] {
        match self {
            Self::Node(_) => &[],
            Self::Group(route) => slice::from_ref(route),
            Self::Other(lists) => &lists.groups,
        }
    }

    pub fn shares(&self) -> Option<&Shares> {
        match self {
            Self::Node(_) | Self::Group(_) => None,
            Self::Other(lists) => lists.shares.as_deref(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_route_is_stored_inline_whatever_came_before() {
        assert_eq!(size_of::<Option<FilterRoutes>>(), 32);
        let node = NodeRoute {
            node: NodeRef::new(1, 1),
            qos0_only: true,
            index: 7,
            generation: 0,
        };
        let group = GroupRoute {
            group: GroupId(1),
            wants: Wants::Reliable,
            version: 3,
            index: 8,
        };
        let mut stored = None;
        FilterRoutes::change(&mut stored, |lists| lists.nodes.push(node));
        assert!(matches!(stored, Some(FilterRoutes::Node(_))));
        FilterRoutes::change(&mut stored, |lists| lists.groups.push(group));
        FilterRoutes::change(&mut stored, |lists| lists.nodes.push(node));
        let counts = |routes: &FilterRoutes| (routes.nodes().len(), routes.groups().len());
        assert_eq!(stored.as_ref().map(counts), Some((2, 1)));
        FilterRoutes::change(&mut stored, |lists| lists.nodes.clear());
        assert!(matches!(stored, Some(FilterRoutes::Group(route)) if route.index == 8));
        FilterRoutes::change(&mut stored, |lists| lists.groups.clear());
        assert!(stored.is_none());
    }
}
