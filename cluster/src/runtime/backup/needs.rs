//! Works out the memory and the disk space that the sessions and queues of a backup will take, before a restore changes anything.
//! A node that runs out of memory while it applies its log does so again at each start.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_state::group::{BacklogSum, Stored};
use flotte_cluster_state::meta::ReplicaSet;
use flotte_cluster_steps::clients::fitting::Need;
use flotte_cluster_steps::clients::spilling::QUEUE_MEMORY_BYTES;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::backup_record::Record;
use flotte_proto::{BackupMessage, BackupQueueSize, BackupQueued};

use super::lanes::RestoredLanes;
use crate::disk_space::BACKLOG_DISK_FACTOR;
use crate::runtime::members::outgrown_groups::update_sizes;
use crate::runtime::node::Node;

/// A longer queue gets chunks when the memory is short.
const LONG_MESSAGES: u64 = 4_096;
/// A longer queue can be evicted, and then keeps about this much memory.
const EVICTED_MESSAGES: u64 = 8;
const EVICTED_MEMORY_BYTES: u64 = 2 << 10;

/// The least that each session group of this cluster needs for the records of a file. Retained messages have their own budget.
pub struct RestoreNeeds {
    groups: u32,
    lanes: RestoredLanes,
    needs: BTreeMap<GroupId, Need>,
    /// The queues that will get chunks. `None` if the cluster makes none.
    long: Option<BTreeSet<Bytes>>,
    /// The cluster evicts short queues too.
    evicts: bool,
}

impl RestoreNeeds {
    pub(crate) fn new(groups: u32, level: FeatureLevel) -> Self {
        Self {
            groups,
            lanes: RestoredLanes::new(groups, level),
            needs: BTreeMap::new(),
            long: None,
            evicts: level >= FeatureLevel::PACKS,
        }
    }

    /// Counts only the head and the tail of a long queue as memory, if `spills`.
    pub(crate) fn spilling(self, spills: bool) -> Self {
        Self {
            long: spills.then(BTreeSet::new),
            ..self
        }
    }

    fn note_size(&mut self, name: &Bytes, size: Option<BackupQueueSize>) {
        let (messages, memory_bytes) = match self.evicts {
            true => (EVICTED_MESSAGES, EVICTED_MEMORY_BYTES),
            false => (LONG_MESSAGES, 2 * QUEUE_MEMORY_BYTES),
        };
        if let Some(long) = &mut self.long
            && size.is_some_and(|size| size.messages > messages)
        {
            long.insert(Bytes::copy_from_slice(name));
            self.needs
                .entry(GroupId::of(name, self.groups))
                .or_default()
                .backlog
                .memory_bytes += memory_bytes;
        }
    }

    /// Counts the next record of the file.
    pub fn handle(&mut self, record: &Record) {
        match record {
            Record::Session(one) if !one.continued => {
                let group = GroupId::of(&one.client, self.groups);
                self.needs.entry(group).or_default().clients.sessions += 1;
                if self.evicts || !LaneId::is_dead(&one.client) {
                    self.note_size(&one.client, one.size);
                }
            }
            Record::Share(one) => {
                self.lanes.learn(one);
                self.note_size(&one.share, one.size);
            }
            Record::Queued(BackupQueued {
                message: Some(message),
                copies,
            }) => {
                let mut holders = BTreeSet::new();
                let bytes = (message.topic.len() + message.payload.len()) as u64;
                // A message of more queues may stay in memory.
                let is_in_chunks = copies.len() <= 2
                    && self
                        .long
                        .as_ref()
                        .is_some_and(|long| copies.iter().all(|copy| long.contains(&copy.queue)));
                for group in copies.iter().map(|copy| self.lanes.group_of(copy)) {
                    let backlog = &mut self.needs.entry(group).or_default().backlog;
                    if is_in_chunks {
                        backlog.disk_bytes += bytes;
                        continue;
                    }
                    backlog.memory_bytes += BacklogSum::COPY_MEMORY_BYTES;
                    if holders.insert(group) {
                        backlog.memory_bytes += least_memory(message);
                        backlog.disk_bytes += bytes;
                    }
                }
            }
            _ => {}
        }
    }

    /// See `Backups::lacking_space`.
    pub(crate) async fn lacking_space(&self, node: &Node) -> Vec<String> {
        let placement = node.meta.read().placement().clone();
        let holders = BTreeSet::from_iter(placement.values().flat_map(|set| set.members.clone()));
        update_sizes(node, holders).await;
        let mut sizes = node.backlogs.sizes.lock().0.clone();
        // A node that has just started has not noted its own size yet.
        sizes.insert(
            node.id,
            Some(node.measure_size(node.backlog(), node.local.memory())),
        );
        let size = |id: NodeId| *sizes.get(&id)?;
        let mut all = Vec::new();
        if let Some((id, has, needed)) = self.too_small(&placement, Need::memory_bytes, |id| {
            Some(size(id)?.memory_bytes)
        }) {
            let name = node.name_of(id);
            all.push(format!("{name} may use {has} bytes of memory, and its sessions and queues need {needed}, so it could be killed at every start"));
        }
        let disk_of = |id| Some(size(id)?.disk_bytes.saturating_mul(BACKLOG_DISK_FACTOR));
        if let Some((id, has, needed)) =
            self.too_small(&placement, |need| need.backlog.disk_bytes, disk_of)
        {
            let name = node.name_of(id);
            all.push(format!(
                "{name} has {has} bytes of disk space for queues, and they need at least {needed}"
            ));
        }
        all
    }

    /// A minority of small nodes is no obstacle, because they give up their replicas.
    fn too_small(
        &self,
        placement: &BTreeMap<GroupId, ReplicaSet>,
        need_of: fn(&Need) -> u64,
        size_of: impl Fn(NodeId) -> Option<u64>,
    ) -> Option<(NodeId, u64, u64)> {
        let lack_of = |id: &NodeId| {
            let held = placement.iter().filter(|(_, set)| set.members.contains(id));
            let needed: u64 = held
                .filter_map(|(group, _)| self.needs.get(group))
                .map(need_of)
                .sum();
            let size = size_of(*id).filter(|size| *size < needed)?;
            Some((*id, size, needed))
        };
        placement.values().find_map(|set| {
            let majority = set.members.len() / 2 + 1;
            set.members
                .iter()
                .filter_map(lack_of)
                .nth(set.members.len().saturating_sub(majority))
        })
    }
}

fn least_memory(message: &BackupMessage) -> u64 {
    let head = message.topic.len() + message.properties.len();
    Stored::least_memory_of(head, message.payload.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_group_without_a_majority_of_large_nodes_stops_a_restore() {
        let mut needs = RestoreNeeds::new(1, FeatureLevel::LANES);
        needs
            .needs
            .entry(GroupId(1))
            .or_default()
            .backlog
            .memory_bytes = 10;
        for (memories, fits) in [
            (&[10][..], true),
            (&[9], false),
            (&[9, 10], false),
            (&[9, 10, 11], true),
            (&[8, 9, 10], false),
        ] {
            let set = ReplicaSet {
                members: memories.iter().copied().map(NodeId).collect(),
                ..ReplicaSet::default()
            };
            let found = needs.too_small(&[(GroupId(1), set)].into(), Need::memory_bytes, |id| {
                Some(id.0)
            });
            assert_eq!(found.is_none(), fits, "{memories:?}");
        }
    }
}
