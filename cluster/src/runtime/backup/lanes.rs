//! Places the queues of shared subscriptions during a restore. A file holds each lane as a queue of its own, so a cluster that does
//! not know lanes appends them to one queue. That keeps the order for each publisher, too.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::lanes::Lanes;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{BackupCopy, BackupShare, ShareLane};

/// The lanes that the shares of a file get in this cluster. The first record of each share decides.
pub struct RestoredLanes {
    groups: u32,
    level: FeatureLevel,
    /// Bounded by the number of shares in the file.
    known: BTreeMap<Bytes, Lanes>,
}

impl RestoredLanes {
    pub fn new(groups: u32, level: FeatureLevel) -> Self {
        let known = BTreeMap::new();
        Self {
            groups,
            level,
            known,
        }
    }

    /// Returns the lanes of a share, if this is its first record.
    pub fn learn(&mut self, share: &BackupShare) -> Option<Lanes> {
        if self.known.contains_key(&share.share) {
            return None;
        }
        let lane = share.lane.filter(|_| self.level >= FeatureLevel::LANES);
        let home = self.home_of(&share.share);
        let lanes = Lanes::restored(home, lane.map_or(0, |lane| lane.count), self.groups);
        // A copy does not keep the piece of the file in memory.
        self.known
            .insert(Bytes::copy_from_slice(&share.share), lanes);
        Some(lanes)
    }

    /// The groups that load a record, each with its own version of it.
    pub fn spread(&mut self, share: &BackupShare) -> Vec<(GroupId, BackupShare)> {
        // The other lanes repeat the members of the home group.
        if self.learn(share).is_none()
            && let Some(lane) = share.lane.filter(|lane| !lane.home)
        {
            return self.merges(share, lane.count);
        }
        let lanes = self.known[&share.share];
        let record = |group| {
            let lane = (lanes.count > 0).then_some(ShareLane {
                count: lanes.count,
                generation: 0,
                home: group == lanes.home,
                added: false,
            });
            (
                group,
                BackupShare {
                    lane,
                    merged_lanes: 0,
                    ..share.clone()
                },
            )
        };
        lanes.others().chain([lanes.home]).map(record).collect()
    }

    /// The records that give a queue the room of the `count` lanes that it has in the file.
    fn merges(&self, share: &BackupShare, count: u32) -> Vec<(GroupId, BackupShare)> {
        let lanes = self.known[&share.share];
        let record = BackupShare {
            merged_lanes: count / lanes.count.max(1),
            ..share.clone()
        };
        if record.merged_lanes < 2 || self.level < FeatureLevel::ADDED_LANES {
            return Vec::new();
        }
        let groups = lanes.others().chain([lanes.home]);
        groups.map(|group| (group, record.clone())).collect()
    }

    pub fn home_of(&self, share: &[u8]) -> GroupId {
        GroupId::of(share, self.groups)
    }

    /// The group that loads a copy.
    pub fn group_of(&self, copy: &BackupCopy) -> GroupId {
        match self.known.get(&copy.queue).filter(|_| copy.shared) {
            Some(lanes) => lanes.heir_of(GroupId(copy.group)),
            None => GroupId::of(&copy.queue, self.groups),
        }
    }
}
