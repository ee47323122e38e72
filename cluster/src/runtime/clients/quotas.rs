//! Computes the quota of a session group: the configured limits minus the usage of the other groups. That usage comes from the
//! local replicas, from the reports of other nodes, and from this node's Opens in flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_cluster_state::group::{Usage, Users};
use flotte_cluster_state::meta::ReplicaSet;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::meta_command::Command;
use flotte_proto::{Limits, Member, SetClientsBudget, UsageAnswer};

use super::retained::report;
use crate::config::StorageLimits;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// A limit is near if less than this is left of it. Reports of other nodes are some seconds old, so it is what may come meanwhile.
const NEAR: Usage = Usage {
    sessions: 100_000,
    bytes: 32 << 20,
};

/// Up to this size, wills may fill the budget of the largest member. Version 0.3.0 allowed that, so a cluster may hold as much.
const KEPT_BYTES_MAX: u64 = 512 << 20;

/// Reserves quota for an Open or a changed will in flight, until it is dropped.
pub struct Opening {
    users: Arc<Users>,
    user: Option<Arc<str>>,
    usage: Usage,
}

impl Opening {
    pub fn begin(
        incarnation: &Incarnation,
        group: GroupId,
        user: Option<&str>,
        usage: Usage,
    ) -> Option<Self> {
        let users = Arc::clone(incarnation.opening.get(&group)?);
        let user = users.add(user.map(Into::into), usage);
        Some(Opening { users, user, usage })
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        self.users.remove(self.user.as_deref(), self.usage);
    }
}

/// What other nodes have just said about the [`far_groups`]. Empty unless a limit is near.
pub type FarUsage = BTreeMap<GroupId, UsageAnswer>;

/// The quota of a group, for all clients and for one user. The group accounts for its own usage.
pub fn limits_of(
    node: &Node,
    incarnation: &Incarnation,
    group: GroupId,
    user: Option<&str>,
    far: &FarUsage,
) -> Limits {
    let limits = of_cluster(node);
    let (mut all, mut of_user) = (limits.all, limits.user);
    let mut take = |(by_all, by_user): (Usage, Usage)| {
        (all, of_user) = (all.without(by_all), of_user.without(by_user));
    };
    let used = |users: &Users| (users.all(), users.of(user));
    for other in incarnation.groups().filter(|other| *other != group) {
        // Count the Opens in flight first. An Open that ends meanwhile then counts twice instead of not at all.
        if let Some(opening) = incarnation.opening.get(&other) {
            take(used(opening));
        }
        if let Some(answer) = far.get(&other) {
            take(
                node.remote
                    .of(other)
                    .additions
                    .lock()
                    .on_top_of(answer, user),
            );
        } else {
            take(known(node, incarnation, other, user));
        }
    }
    Limits {
        all: Some(all.into()),
        user: Some(of_user.into()),
    }
}

/// The session groups without a local replica that has caught up, except `own`.
pub fn far_groups(incarnation: &Incarnation, own: GroupId) -> Vec<GroupId> {
    incarnation
        .groups()
        .filter(|group| *group != own && !incarnation.has_caught_up(*group))
        .collect()
}

/// Tells whether an Open needs exact figures. No user stores more than all clients together.
pub fn is_near_a_limit(node: &Node, incarnation: &Incarnation) -> bool {
    let mut used = NEAR;
    for group in incarnation.groups() {
        used += known(node, incarnation, group, None).0;
    }
    let is_reached = |limit: Usage| used.sessions >= limit.sessions || used.bytes >= limit.bytes;
    let limits = of_cluster(node);
    is_reached(limits.all) || is_reached(limits.user)
}

/// The limits of the cluster. They are the same at all nodes that have the same configuration.
pub fn of_cluster(node: &Node) -> StorageLimits {
    let meta = node.meta.read();
    of_members(node.config.storage, meta.members(), meta.placement())
}

/// Tells the cluster this node's budget, if its Up came before the feature level that stores the budget.
pub async fn report_clients_budget(node: &Node) {
    let budget = Some(node.config.storage.budget());
    let is_new = {
        let meta = node.meta.read();
        let member = meta.members().get(&node.id);
        meta.feature_level() >= FeatureLevel::SHARED_QUOTAS
            && member.is_some_and(|member| member.clients_budget != budget)
    };
    if is_new {
        report(node, Command::SetClientsBudget(SetClientsBudget { budget })).await;
    }
}

/// The member that fills up first decides. The number of members does not tell its share: zones may differ in size, and a member
/// that is Down may have lost its replicas. A member that has not reported its budget counts like this node.
fn of_members(
    storage: StorageLimits,
    members: &BTreeMap<NodeId, Member>,
    placement: &BTreeMap<GroupId, ReplicaSet>,
) -> StorageLimits {
    let (mut limits, mut kept_bytes) = (storage, 0);
    for (id, member) in members {
        let of_member = member
            .clients_budget
            .map_or(storage, |budget| storage.with_budget(budget));
        kept_bytes = kept_bytes.max(of_member.node_budget.bytes.min(KEPT_BYTES_MAX));
        let held = placement
            .values()
            .filter(|set| set.members.contains(id))
            .count();
        if held > 0 {
            let (all, user) = (limits.all, limits.user);
            limits = StorageLimits {
                all,
                user,
                ..of_member
            }
            .within(placement.len() as u64, held as u64);
        }
    }
    limits.all.bytes = limits.all.bytes.max(kept_bytes.min(storage.all.bytes));
    StorageLimits {
        all: limits.all,
        user: limits.user,
        ..storage
    }
}

/// What all clients and the user store in a group, as far as this node knows without asking.
fn known(
    node: &Node,
    incarnation: &Incarnation,
    group: GroupId,
    user: Option<&str>,
) -> (Usage, Usage) {
    let users = node.machine_of(group).map(|machine| machine.users());
    let local = users.map(|users| (users.all(), users.of(user)));
    let (all, of_user) = local.unwrap_or_default();
    if incarnation.has_caught_up(group) {
        return (all, of_user);
    }
    let reported = node.remote.of(group).known.lock().usage;
    (reported.unwrap_or(all), of_user)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn storage(sessions: u64, bytes: u64) -> StorageLimits {
        StorageLimits {
            all: Usage::MAX,
            user: Usage::MAX,
            node_budget: Usage { sessions, bytes },
            node_budget_of_user: Usage::MAX,
        }
    }

    /// The limit for all clients at each node. Node ids start at 1.
    fn limits(nodes: &[StorageLimits], groups: [[u64; 3]; 2]) -> Vec<Usage> {
        let members = nodes.iter().map(|storage| Member {
            clients_budget: Some(storage.budget()),
            ..Member::default()
        });
        let members: BTreeMap<_, _> = (1..).map(NodeId).zip(members).collect();
        let sets = groups.map(|members| ReplicaSet {
            members: members.map(NodeId).to_vec(),
            ..ReplicaSet::default()
        });
        let placement: BTreeMap<_, _> = (1..).map(GroupId).zip(sets).collect();
        let at = |storage: &StorageLimits| of_members(*storage, &members, &placement).all;
        nodes.iter().map(at).collect()
    }

    #[test]
    fn the_node_with_the_most_replicas_bounds_the_sessions() {
        let budget = |groups| limits(&[storage(100, 0); 6], groups)[0].sessions;
        assert_eq!(budget([[1, 2, 3], [4, 5, 6]]), 200);
        assert_eq!(
            budget([[1, 2, 3], [4, 5, 3]]),
            100,
            "node 3 is alone in its zone"
        );
    }

    #[test]
    fn unequal_nodes_have_the_limits_of_the_one_that_fills_up_first() {
        let nodes = [900, 800, 700, 100].map(|budget| storage(budget, budget * 10 * MIB));
        let expected = |sessions| [storage(sessions, sessions * 10 * MIB).node_budget; 4];
        assert_eq!(limits(&nodes, [[1, 2, 3], [1, 2, 4]]), expected(200));
        assert_eq!(
            limits(&nodes, [[1, 2, 3]; 2]),
            expected(700),
            "node 4 holds nothing"
        );
    }

    #[test]
    fn a_small_member_does_not_lower_what_version_0_3_0_allowed() {
        for (large, allowed) in [(300, 300), (900, 512)] {
            let nodes = [large, large, 24].map(|mib| storage(1, mib * MIB));
            for limit in limits(&nodes, [[1, 2, 3]; 2]) {
                assert_eq!(limit.bytes, allowed * MIB);
            }
        }
    }

    #[test]
    fn a_set_limit_counts_whatever_room_the_others_have() {
        let mut set = storage(u64::MAX, 0);
        set.all.sessions = 5_000;
        let found = limits(&[set, storage(100, 0), storage(100, 0)], [[1, 2, 3]; 2]);
        assert_eq!((found[0].sessions, found[1].sessions), (5_000, 100));
    }
}
