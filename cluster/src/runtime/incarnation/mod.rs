//! One incarnation of this node, from its Up to its end. Every part that names the incarnation is created anew with it.

pub mod ack_batching;
pub mod enqueuer;
pub mod handovers;
pub mod kicks;
pub mod large_messages;
pub mod read_index;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use flotte_cluster_process::task::Tasks;
use flotte_cluster_state::group::Users;
use flotte_cluster_steps::link::Inbox;
use flotte_cluster_steps::membership::Readiness;
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_proto::LaggingReplica;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::ack_batching::AckBatcher;
use self::enqueuer::Enqueuer;
use self::kicks::Kicker;
use self::large_messages::Transfers;
use self::read_index::Reads;
use crate::barrier::Barriers;
use crate::link::Links;
use crate::proposer::Proposers;
use crate::routings::Routings;

/// One incarnation of this node.
pub struct Incarnation {
    pub me: NodeRef,
    /// The meta index of this incarnation's Up.
    pub up_index: u64,
    pub began: Instant,
    pub links: Links,
    pub barrier: Barriers,
    /// The barrier at which a replay waits for the `routings` of all nodes.
    pub routed: Barriers,
    pub routings: Routings,
    pub reads: Reads,
    pub kicks: Arc<Kicker>,
    /// Retained messages that are sent in parts.
    pub retaining: Transfers,
    pub enqueuing: Arc<Enqueuer>,
    /// Locked while a frame is delivered. Delivery reads the routes, so lock it before the meta state.
    pub inbox: Mutex<Inbox>,
    pub proposers: Arc<Proposers>,
    pub acks: Arc<AckBatcher>,
    /// Connections run on worker threads. Tasks that must outlive a connection run here, on the cluster's runtime.
    pub tasks: Tasks,
    pub session_groups: u32,
    /// The quota that Opens in flight may use, by group.
    pub opening: BTreeMap<GroupId, Arc<Users>>,
    /// The groups whose local replica has caught up at least once in this incarnation.
    pub caught_up: watch::Sender<BTreeSet<GroupId>>,
    /// The groups whose local replica lags by seconds, as of the last lease.
    pub stalled: watch::Sender<BTreeSet<GroupId>>,
    /// Lock it after the meta state.
    pub readiness: Mutex<Readiness>,
}

impl Incarnation {
    /// The session group of a client; the same on all nodes and in all versions.
    pub fn group_of(&self, client: &[u8]) -> GroupId {
        GroupId::of(client, self.session_groups)
    }

    /// All session groups of the cluster, in order.
    pub fn groups(&self) -> impl Iterator<Item = GroupId> + use<> {
        (1..=self.session_groups).map(GroupId)
    }

    /// Tells whether this node has a replica of a group that has caught up. A new replica is empty until its snapshot has come.
    pub fn has_caught_up(&self, group: GroupId) -> bool {
        self.caught_up.borrow().contains(&group)
    }

    pub fn is_stalled(&self, group: GroupId) -> bool {
        self.stalled.borrow().contains(&group)
    }

    /// Tells whether the local replica has caught up, and has not fallen behind again.
    pub fn keeps_up(&self, group: GroupId) -> bool {
        self.has_caught_up(group) && !self.is_stalled(group)
    }

    /// Takes the lagging replicas of all nodes.
    pub fn handle_lagging(&self, all: &[LaggingReplica]) {
        let own = all.iter().filter(|one| one.node_id == self.me.node.0);
        let own = BTreeSet::from_iter(own.map(|one| GroupId(one.group)));
        if *self.stalled.borrow() != own {
            self.stalled.send_replace(own);
        }
    }
}
