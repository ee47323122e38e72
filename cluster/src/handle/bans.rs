//! Bans of clients. Every node has all of them, so a lookup reads local memory.

use std::net::IpAddr;

use flotte_cluster_state::meta::{Ban, BanTarget};
use flotte_cluster_steps::refused::Refused;
use flotte_proto::meta_command::Command;
use flotte_proto::{AddBan, BanReply, RemoveBan};
use prost::Message;

use super::Cluster;

/// The bans of the cluster.
#[derive(Clone, Copy)]
pub struct Bans<'a> {
    pub(super) cluster: &'a Cluster,
}

impl Bans<'_> {
    /// Finds a ban in force for this client id, authenticated user or address.
    pub fn find(self, client: &str, user: Option<&str>, address: Option<IpAddr>) -> Option<Ban> {
        let meta = self.cluster.node.meta.read();
        if meta.bans().is_empty() {
            return None;
        }
        let now = self.cluster.node.meta.time().now_ms();
        let ban = meta.bans().find(client, user, address, now)?;
        Some(self.dated(ban.clone()))
    }

    /// Up to `limit` bans in force whose targets follow `after`, in order.
    pub fn list(self, after: Option<&BanTarget>, limit: usize) -> Vec<Ban> {
        let now = self.cluster.node.meta.time().now_ms();
        let meta = self.cluster.node.meta.read();
        let bans = meta.bans().after(after, now).take(limit);
        bans.map(|ban| self.dated(ban.clone())).collect()
    }

    pub fn count(self) -> usize {
        let now = self.cluster.node.meta.time().now_ms();
        self.cluster.node.meta.read().bans().count(now)
    }

    /// Waits until this node may have learned of a new ban, from the log or from a snapshot. Supports only one caller.
    pub async fn added(self) {
        self.cluster.node.meta.new_bans().await;
    }

    /// Adds or replaces a ban, and waits until every node that is Up has applied it. Returns `None` if there is no capacity. The
    /// cluster must have the feature level for bans. A duration of 0 means no end.
    pub async fn add(
        self,
        target: &BanTarget,
        reason: String,
        duration_s: u32,
    ) -> Result<Option<Ban>, Refused> {
        let add = AddBan {
            target: Some(target.to_wire()),
            reason,
            duration_s,
            ..Default::default()
        };
        self.change_bans(Command::AddBan(add)).await
    }

    /// Removes a ban, and waits like [`Bans::add`]. Returns `None` if the target had no ban.
    pub async fn remove(self, target: &BanTarget) -> Result<Option<Ban>, Refused> {
        let target = Some(target.to_wire());
        self.change_bans(Command::RemoveBan(RemoveBan { target }))
            .await
    }

    async fn change_bans(self, command: Command) -> Result<Option<Ban>, Refused> {
        let proposed = self.cluster.incarnation()?.proposers.meta(command);
        let committed = tokio::time::timeout(self.cluster.barrier_max(), proposed).await;
        let (index, reply) = committed.map_err(|_| Refused::TimedOut)??;
        self.cluster.barrier(index).await?;
        let reply = BanReply::decode(reply).map_err(|_| Refused::NotServing)?;
        let ban = reply.ban.and_then(|record| Ban::from_wire(record).ok());
        Ok(ban.map(|ban| self.dated(ban)))
    }

    /// Converts the times of a ban to dates.
    fn dated(self, ban: Ban) -> Ban {
        let time = self.cluster.node.meta.time();
        Ban {
            since_ms: time.date_ms(ban.since_ms),
            until_ms: ban.until_ms.map(|ms| time.date_ms(ms)),
            ..ban
        }
    }
}
