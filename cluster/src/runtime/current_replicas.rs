//! Decides which local replicas clients may read. A replica is *current* if it leads its group, or keeps up with it. Any other may
//! need minutes to catch up. So it counts as absent, and nobody waits for it.

use std::sync::Arc;

use flotte_cluster_state::group::GroupMachine;
use flotte_cluster_types::id::GroupId;

use super::node::{Node, Replica};

impl Node {
    /// Tells whether a local replica is current.
    pub fn is_current(&self, replica: &Replica) -> bool {
        let (incarnation, id) = (self.incarnation.read(), replica.group.id());
        incarnation.as_ref().is_some_and(|one| one.keeps_up(id)) || replica.group.is_leader()
    }

    /// Runs `work`, unless a replica falls behind meanwhile.
    pub async fn while_current<T>(
        &self,
        replica: &Replica,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let falls_behind = async {
            let mut stalled = self.incarnation()?.stalled.subscribe();
            while self.is_current(replica) {
                stalled.changed().await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            biased;
            result = work => Some(result),
            Some(()) = falls_behind => None,
        }
    }

    pub fn current_replica(&self, group: GroupId) -> Option<Replica> {
        self.replica(group).filter(|one| self.is_current(one))
    }

    /// The state of a group's current replica.
    pub fn current_machine(&self, group: GroupId) -> Option<Arc<GroupMachine>> {
        self.replica_beyond(group, 0)
    }

    /// Returns the state of a group's current replica once it has applied `index`. Returns `None` as soon as there is none.
    pub async fn replica_at(&self, group: GroupId, index: u64) -> Option<Arc<GroupMachine>> {
        let replica = self.current_replica(group)?;
        let applied = replica.group.wait_applied(index);
        self.while_current(&replica, applied).await?.ok()?;
        Some(replica.machine)
    }

    /// Like `replica_at`, but does not wait: returns `None` if the replica has not applied `index` yet.
    pub fn replica_beyond(&self, group: GroupId, index: u64) -> Option<Arc<GroupMachine>> {
        let groups = self.groups.read();
        let replica = groups.get(&group)?;
        let is_there = replica.group.applied() >= index && self.is_current(replica);
        is_there.then(|| Arc::clone(&replica.machine))
    }
}
