//! The session groups that may still have to commit messages of a connection. Messages and other commands reach a group on
//! different streams. So a command that must not overtake the messages flushes the group first. A publish only sets a bit.

use std::sync::Arc;

use flotte_cluster::handle::Refused;
use flotte_cluster::id::GroupId;
use flotte_mqtt::{ClientId, QoS};
use futures::future::try_join_all;

use super::acks::bit_of;
use crate::router::{Matched, Router};

/// A set of session groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::connection) struct Unflushed(u64);

impl Unflushed {
    /// The groups that store a message of this QoS.
    pub(super) fn of(matched: &Matched, qos: QoS) -> Self {
        let groups = matched.storing_groups(qos);
        Self(groups.fold(0, |bits, group| bits | bit_of(group)))
    }

    pub(in crate::connection) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(in crate::connection) fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Removes these groups, and returns those that were in the set.
    pub(in crate::connection) fn take(&mut self, groups: impl Iterator<Item = GroupId>) -> Self {
        let taken = self.0 & groups.fold(0, |bits, group| bits | bit_of(group));
        self.0 &= !taken;
        Self(taken)
    }

    /// Resolves when these groups have committed the messages of the client.
    pub(in crate::connection) async fn flush(
        self,
        router: Arc<Router>,
        client: ClientId,
    ) -> Result<(), Refused> {
        if self.is_empty() {
            return Ok(());
        }
        let (cluster, all) = (router.cluster(), (1..=u64::BITS).map(GroupId));
        let flushes: Vec<_> = all
            .filter(|group| self.0 & bit_of(*group) != 0)
            .map(|group| cluster.flush_messages(group, client.as_bytes().clone()))
            .collect();
        try_join_all(flushes).await?;
        router.flush_detours(&client).await
    }
}
