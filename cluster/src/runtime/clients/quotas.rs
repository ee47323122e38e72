//! Computes the quota of a session group: the configured limits minus the usage of the other groups. That usage comes from the
//! local replicas, from the reports of other nodes, and from this node's Opens in flight.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_cluster_base::id::{GroupId, NodeId};
use flotte_cluster_state::group::{Usage, Users};
use flotte_cluster_state::meta::ReplicaSet;
use flotte_proto::{Limits, UsageAnswer};

use crate::config::StorageLimits;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// A limit is near if less than this is left of it. Reports of other nodes are some seconds old, so it is what may come meanwhile.
const NEAR: Usage = Usage {
    sessions: 100_000,
    bytes: 32 << 20,
};

/// Reserves quota for an Open or a changed will in flight, until it is dropped.
pub struct Opening {
    users: Arc<Users>,
    user: Option<Arc<str>>,
    usage: Usage,
}

impl Opening {
    pub fn begin(
        life: &Incarnation,
        group: GroupId,
        user: Option<&str>,
        usage: Usage,
    ) -> Option<Self> {
        let users = Arc::clone(life.opening.get(&group)?);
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
    life: &Incarnation,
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
    for other in life.groups().filter(|other| *other != group) {
        // Count the Opens in flight first. An Open that ends meanwhile then counts twice instead of not at all.
        if let Some(opening) = life.opening.get(&other) {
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
            take(known(node, life, other, user));
        }
    }
    Limits {
        all: Some(all.into()),
        user: Some(of_user.into()),
    }
}

/// The session groups without a local replica that has caught up, except `own`.
pub fn far_groups(life: &Incarnation, own: GroupId) -> Vec<GroupId> {
    life.groups()
        .filter(|group| *group != own && !life.has_caught_up(*group))
        .collect()
}

/// Tells whether an Open needs exact figures. No user stores more than all clients together.
pub fn is_near_a_limit(node: &Node, life: &Incarnation) -> bool {
    let mut used = NEAR;
    for group in life.groups() {
        used += known(node, life, group, None).0;
    }
    let is_reached = |limit: Usage| used.sessions >= limit.sessions || used.bytes >= limit.bytes;
    let limits = of_cluster(node);
    is_reached(limits.all) || is_reached(limits.user)
}

/// The limits of the cluster.
pub fn of_cluster(node: &Node) -> StorageLimits {
    of_placement(node.config.storage, node.meta.read().placement())
}

/// The node with the most replicas fills up first. The number of members does not tell its share: zones may differ in size, and a
/// member that is Down may have lost its replicas.
fn of_placement(
    storage: StorageLimits,
    placement: &BTreeMap<GroupId, ReplicaSet>,
) -> StorageLimits {
    let mut held = BTreeMap::<NodeId, u64>::new();
    for member in placement.values().flat_map(|set| &set.members) {
        *held.entry(*member).or_default() += 1;
    }
    let most = held.into_values().max().unwrap_or_default();
    storage.within(placement.len() as u64, most)
}

/// What all clients and the user store in a group, as far as this node knows without asking.
fn known(node: &Node, life: &Incarnation, group: GroupId, user: Option<&str>) -> (Usage, Usage) {
    let users = node.machine_of(group).map(|machine| machine.users());
    let local = users.map(|users| (users.all(), users.of(user)));
    let (all, of_user) = local.unwrap_or_default();
    if life.has_caught_up(group) {
        return (all, of_user);
    }
    let reported = node.remote.of(group).known.lock().usage;
    (reported.unwrap_or(all), of_user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_with_the_most_replicas_bounds_the_sessions() {
        let storage = StorageLimits {
            all: Usage::MAX,
            user: Usage::MAX,
            node_room: Usage {
                sessions: 100,
                bytes: 0,
            },
            node_room_of_user: Usage::MAX,
        };
        let room = |groups: [[u64; 3]; 2]| {
            let sets = groups.map(|members| ReplicaSet {
                members: members.map(NodeId).to_vec(),
                ..ReplicaSet::default()
            });
            let placement: BTreeMap<_, _> = (1..).map(GroupId).zip(sets).collect();
            of_placement(storage, &placement).all.sessions
        };
        assert_eq!(room([[1, 2, 3], [4, 5, 6]]), 200);
        assert_eq!(
            room([[1, 2, 3], [4, 5, 3]]),
            100,
            "node 3 is alone in its zone"
        );
    }
}
