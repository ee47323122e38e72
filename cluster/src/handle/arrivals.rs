//! What a CONNECT must know before its Open is proposed: the newest epoch of its group, and what the other groups store. For a
//! group without a local replica, the node asks another node, unless it has heard enough lately.

use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_cluster_state::group::{Usage, usage_of_open};
use flotte_cluster_steps::clients::open::Arrived;
use flotte_cluster_types::id::GroupId;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{Open, UsageAsked};
use futures::future::join_all;
use tokio::time::timeout;

use super::Cluster;
use crate::runtime::{FarUsage, Incarnation, far_groups, is_near_a_limit, may_commit};

/// An epoch that was the newest this long ago is good enough. If the client has connected elsewhere since, it needs two commits.
const EPOCH_FRESH: Duration = Duration::from_millis(50);
/// How long a CONNECT waits for the newest epoch.
const EPOCH_WITHIN: Duration = Duration::from_millis(200);

/// What a node has found out for an Open.
#[derive(Debug)]
pub struct Survey {
    pub(super) arrived: Arrived,
    /// `None` if no limit is near.
    pub(super) far: Option<FarUsage>,
    /// Other nodes were asked. A later CONNECT of the client may have passed this one meanwhile.
    pub has_waited: bool,
}

impl Cluster {
    /// Records the arrival of a client's CONNECT.
    pub fn arrived(&self, client: &[u8]) -> Arrived {
        Arrived {
            displaces: self
                .group_of(client)
                .map_or(0, |group| self.last_epoch(group)),
            at: Some(Instant::now()),
        }
    }

    /// Like [`Cluster::arrived`], if a replica shows that the client is not connected. Of several nodes that open the client with
    /// such a value, only the first succeeds.
    pub async fn vacancy(&self, client: &str) -> Option<Arrived> {
        let (client, remote) = (client.as_bytes(), &self.node.remote);
        let group = self.group_of(client)?;
        let (is_connected, displaces) = if let Some(machine) = self.node.current_machine(group) {
            let state = machine.read();
            let owner = state.client(client).and_then(|held| held.owner());
            (owner.is_some(), state.last_epoch())
        } else if remote.shares_calls() {
            let ask = Ask::Client(Bytes::copy_from_slice(client));
            let answer = remote.ask_replica(group, 0, ask).await?;
            (answer.connected, answer.last_epoch)
        } else {
            return None;
        };
        (!is_connected).then_some(Arrived {
            displaces,
            at: None,
        })
    }

    /// Tells whether this node has a current replica of a client's group.
    pub fn has_replica_for(&self, client: &str) -> bool {
        let group = self.group_of(client.as_bytes());
        group.is_some_and(|group| self.node.current_machine(group).is_some())
    }

    /// Tells whether a client's group may still commit. An Open that waits for such a group is slow, not lost.
    pub fn may_group_commit(&self, client: &[u8]) -> bool {
        let group = self.group_of(client).filter(|_| self.node.lease.held());
        group.is_some_and(|group| may_commit(&self.node, group))
    }

    /// Prepares [`Cluster::open`]. Returns at once if this node has replicas of all groups, and they have caught up.
    pub async fn survey(&self, open: &Open, mut arrived: Arrived) -> Survey {
        let Some(incarnation) = self.node.incarnation() else {
            return Survey {
                arrived,
                far: None,
                has_waited: false,
            };
        };
        let group = incarnation.group_of(&open.client);
        let epoch = async {
            let is_asked = self.refresh_epoch(&incarnation, group).await;
            if is_asked {
                arrived.handle_epoch(self.last_epoch(group), Instant::now());
            }
            is_asked
        };
        let usage = async {
            if usage_of_open(open) == Usage::default() {
                return None;
            }
            self.far_usage(&incarnation, group, open.user.as_deref())
                .await
        };
        let (is_asked, far) = futures::join!(epoch, usage);
        Survey {
            arrived,
            has_waited: is_asked || far.is_some(),
            far,
        }
    }

    /// Tells whether messages may wait for a client that resumes its session. In doubt they do.
    pub async fn has_backlog(&self, client: &Bytes) -> bool {
        let Some(incarnation) = self.node.incarnation() else {
            return true;
        };
        let (group, remote) = (incarnation.group_of(client), &self.node.remote);
        if let Some(machine) = self.node.current_machine(group) {
            return machine.read().has_backlog(client);
        }
        if !remote.shares_calls() {
            return true;
        }
        let answer = remote.ask_replica(group, 0, Ask::Client(client.clone()));
        let answer = timeout(EPOCH_WITHIN, answer).await.ok().flatten();
        answer.is_none_or(|answer| answer.has_backlog)
    }

    /// The highest epoch of a group that this node has seen.
    pub(super) fn last_epoch(&self, group: GroupId) -> u64 {
        let heard = self.node.remote.of(group).known.lock().last_epoch;
        let machine = self.node.machine_of(group);
        machine.map_or(0, |machine| machine.last_epoch()).max(heard)
    }

    /// Brings [`Cluster::last_epoch`] up to date. Returns whether another node was asked.
    pub(super) async fn refresh_epoch(&self, incarnation: &Incarnation, group: GroupId) -> bool {
        let remote = &self.node.remote;
        let is_fresh = || {
            remote
                .of(group)
                .known
                .lock()
                .at
                .is_some_and(|at| at.elapsed() < EPOCH_FRESH)
        };
        if incarnation.has_caught_up(group) || is_fresh() || !remote.shares_calls() {
            return false;
        }
        // Each answer names the epoch.
        let ask = Ask::Usage(UsageAsked::default());
        let _ = timeout(EPOCH_WITHIN, remote.ask_replica(group, 0, ask)).await;
        true
    }

    /// Asks the groups without a local replica, except `own`, what they store. Returns `None` at once if no limit is near. A group
    /// that does not answer is left out: its failure must not lock out the clients of other groups.
    pub(super) async fn far_usage(
        &self,
        incarnation: &Incarnation,
        own: GroupId,
        user: Option<&str>,
    ) -> Option<FarUsage> {
        let (node, groups) = (&self.node, far_groups(incarnation, own));
        if groups.is_empty() || !node.remote.shares_calls() || !is_near_a_limit(node, incarnation) {
            return None;
        }
        Some(self.ask_usage(groups, user).await)
    }

    /// Asks these groups what they store. A group that does not answer in time is left out.
    pub(super) async fn ask_usage(&self, groups: Vec<GroupId>, user: Option<&str>) -> FarUsage {
        let node = &self.node;
        if !node.remote.shares_calls() {
            return FarUsage::new();
        }
        let patience = node.config.node_down_after / 2;
        let asked = groups.into_iter().map(|group| async move {
            let ask = Ask::Usage(UsageAsked {
                user: user.map(Into::into),
            });
            let answer = timeout(patience, node.remote.ask_replica(group, 0, ask)).await;
            Some((group, answer.ok()??.usage?))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }
}
