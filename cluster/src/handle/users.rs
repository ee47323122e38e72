//! The users and roles of the cluster. Every node has all of them, so a lookup reads local memory.

use std::sync::Arc;

use flotte_cluster_steps::refused::Refused;
use flotte_cluster_users::{
    Change, ChangeUsers, Changed, Directory, Precondition, Users, UsersReply,
};
use flotte_proto::meta_command::Command;
use prost::Message as _;

use super::Cluster;

/// The users and roles of the cluster.
#[derive(Clone, Copy)]
pub struct UserStore<'a> {
    pub(super) cluster: &'a Cluster,
}

impl UserStore<'_> {
    pub fn directory(self) -> Arc<dyn Directory> {
        self.cluster.node.meta.clone()
    }

    /// `read` blocks apply. For long work, it should clone the users.
    pub fn read<T>(self, read: impl FnOnce(&Users) -> T) -> T {
        read(self.cluster.node.meta.read().users())
    }

    /// The limit for [`Users::memory`].
    pub fn memory_max(self) -> u64 {
        self.cluster.node.meta.read().users_memory_max()
    }

    /// Waits until users may have changed since the last call. Supports only one caller.
    pub async fn changed(self) {
        self.cluster.node.meta.users_changed().await;
    }

    /// The users that have changed since the last call.
    pub fn take_changed(self) -> Changed {
        self.cluster.node.meta.take_changed_users()
    }

    /// Commits a valid change, and waits until every node that is Up has applied it. The cluster must have the feature level.
    pub async fn change(
        self,
        change: Change,
        precondition: Option<Precondition>,
    ) -> Result<UsersReply, Refused> {
        let command = Command::ChangeUsers(ChangeUsers {
            change: Some(change),
            precondition,
            ..ChangeUsers::default()
        });
        let reply = self.cluster.commit_everywhere(command).await?;
        UsersReply::decode(reply).map_err(|_| Refused::NotServing)
    }
}
