//! Backups and restores of the whole cluster. Any node can run them.

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_backup::{Contents, Error, Verifier};
use flotte_cluster_state::meta::{MetaState, retained_memory};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::topic::DevicePattern;
use futures::future::BoxFuture;
use tokio::sync::mpsc;

use super::Cluster;
use crate::config::StorageLimits;
use crate::runtime::{Incarnation, RestoreNeeds, Restorer, of_cluster, write_backup};

/// Writes and restores backups.
#[derive(Clone, Copy)]
pub struct Backups<'a> {
    pub(super) cluster: &'a Cluster,
}

impl<'a> Backups<'a> {
    /// Copies the retained messages and durable sessions, and returns the pieces of the backup file. An error is the last item.
    /// Dropping the receiver ends the backup.
    pub fn write(self) -> BoxFuture<'a, Result<mpsc::Receiver<Result<Bytes, Error>>, Error>> {
        Box::pin(
            async move { write_backup(&self.cluster.node, &self.incarnation_for_backups()?).await },
        )
    }

    /// Looks at all groups, and returns what can restore a backup into them. Changes nothing.
    pub fn restorer(self) -> BoxFuture<'a, Result<Restorer, Error>> {
        Box::pin(async move {
            Restorer::new(
                Arc::clone(&self.cluster.node),
                self.incarnation_for_backups()?,
            )
            .await
        })
    }

    /// Tells whether a restore has begun and has not ended, as far as this node knows.
    pub fn is_restoring(self) -> bool {
        self.cluster.node.meta.read().is_restoring()
    }

    /// The limits of stored sessions, lowered to what the memory of the nodes allows.
    pub fn storage_limits(self) -> StorageLimits {
        of_cluster(&self.cluster.node)
    }

    /// A verifier for a file whose patterns of device topics this cluster is to add.
    pub fn verifier(self) -> Verifier {
        let groups = self.cluster.node.meta.read().settings().session_groups;
        Verifier::for_groups(groups, self.cluster.shares().possible_lanes())
            .joining_limits(self.cluster.feature_level() >= FeatureLevel::ADDED_LANES)
    }

    /// Returns what counts the space that the sessions and queues of a backup would take in this cluster.
    pub fn restore_needs(self) -> RestoreNeeds {
        let spills = self.cluster.node.backlogs.spill_rule().chunk_copies > 0;
        let level = self.cluster.feature_level();
        let groups = self
            .cluster
            .node
            .meta
            .read()
            .settings()
            .session_groups
            .max(1);
        RestoreNeeds::new(groups, level).spilling(spills && level >= FeatureLevel::CHUNKS)
    }

    /// Describes the members that a restore needs, and whose memory or disk is too small for its sessions and queues.
    pub fn lacking_space(self, needs: RestoreNeeds) -> BoxFuture<'a, Vec<String>> {
        Box::pin(async move { needs.lacking_space(&self.cluster.node).await })
    }

    /// The member that lacks the most memory for its retained messages of a backup: its name, its budget and its need, in bytes.
    pub fn lacking_budget(self, backup: &Contents) -> Option<(String, u64, u64)> {
        let meta = self.cluster.node.meta.read();
        let is_spread = takes_patterns(&meta, &backup.device_topics);
        let lacking = meta.members().iter().filter_map(|(id, member)| {
            let holds = |group: GroupId| {
                let placed = meta.placement().get(&group);
                !is_spread || placed.is_none_or(|set| set.names(*id))
            };
            let (count, bytes) = backup.retained_in(holds);
            let needed = retained_memory(bytes.checked_div(count)?, 0).saturating_mul(count);
            let budget = member.retained_budget;
            (budget > 0 && needed > budget).then(|| (member.name.clone(), budget, needed))
        });
        lacking.min_by_key(|(_, budget, needed)| Reverse(needed - budget))
    }

    fn incarnation_for_backups(self) -> Result<Arc<Incarnation>, Error> {
        let incarnation = self
            .cluster
            .node
            .incarnation()
            .filter(|_| self.cluster.node.lease.held());
        match (incarnation, self.cluster.feature_level()) {
            (None, _) => Err(Error::NotServing),
            (_, level) if level < FeatureLevel::BACKUPS => Err(Error::Level(level)),
            (Some(incarnation), _) => Ok(incarnation),
        }
    }
}

/// Tells whether the cluster has all these patterns or can add them. The messages of a refused pattern may go to every node.
fn takes_patterns(meta: &MetaState, patterns: &[String]) -> bool {
    let known = meta.device_patterns().declared().topics();
    let is_taken =
        |one: DevicePattern| known.patterns().contains(&one) || known.check(&one).is_ok();
    meta.feature_level() >= FeatureLevel::DEVICE_TOPICS
        && patterns
            .iter()
            .all(|text| DevicePattern::parse(text).is_ok_and(is_taken))
}
