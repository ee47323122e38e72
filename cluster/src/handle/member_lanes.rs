//! The lanes that one member of a shared subscription knows. It learns all but the first from the reply of the home group.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use flotte_cluster_steps::clients::member::join_of_lanes;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::lanes::Lanes;
use flotte_proto::{JoinShare, JoinShareReply, ShareLane};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::share_lane::MemberLane;

/// The part of a membership that the reply of the home group changes.
pub(super) struct MemberLanes {
    pub home: Arc<MemberLane>,
    /// The lane of the home group, and the lanes outside it.
    pub others: OnceLock<(ShareLane, Vec<Arc<MemberLane>>)>,
    /// The member has joined, so it must propose a LeaveShare at the end. Joins and leaves are proposed under this lock, so that no
    /// lane gets the join after the leave.
    pub leaves: Mutex<bool>,
    /// How often the member's rights have changed. It is written and read under `leaves`.
    rights_version: AtomicU32,
    /// How many lanes the next read passes over at first. So no lane starves while the member's node reads only a little.
    pub turn: AtomicUsize,
}

impl MemberLanes {
    pub fn new(home: MemberLane) -> Self {
        Self {
            home: Arc::new(home),
            others: OnceLock::new(),
            leaves: Mutex::new(false),
            rights_version: AtomicU32::new(0),
            turn: AtomicUsize::new(0),
        }
    }

    pub fn note_rights(&self, version: u32) {
        let _leaves = self.leaves.lock();
        self.rights_version.store(version, Ordering::Relaxed);
    }

    pub fn all(&self) -> impl Iterator<Item = &MemberLane> {
        let others = self.others.get().into_iter().flat_map(|(_, lanes)| lanes);
        std::iter::once(&self.home).chain(others).map(Arc::as_ref)
    }

    pub fn of(&self, group: GroupId) -> Option<&MemberLane> {
        self.all().find(|lane| lane.group == group)
    }

    /// Repeats a join in the other lanes, after the home group has named its `lane`. Returns `None` if the member has left.
    pub fn join_others(
        &self,
        join: JoinShare,
        added_ids: u32,
        rights_version: u32,
        lane: Option<ShareLane>,
    ) -> Option<Vec<oneshot::Receiver<JoinShareReply>>> {
        let leaves = self.leaves.lock();
        if !*leaves {
            return None;
        }
        let Some(lane) = lane else {
            return Some(Vec::new());
        };
        let (_, others) = self.others.get_or_init(|| {
            let groups = Lanes {
                home: self.home.group,
                count: lane.count,
            }
            .others();
            (lane, groups.map(|group| self.home.sibling(group)).collect())
        });
        let mut join = join_of_lanes(join, lane, added_ids);
        if rights_version < self.rights_version.load(Ordering::Relaxed) {
            // The next join could come before the give-back, and later jobs would pass those of this one.
            join.credit = join.credit.map(|_| 0);
        }
        let replies = others.iter().map(|other| {
            let (done, reply) = oneshot::channel();
            other.join(join.clone(), rights_version, move |reply| {
                let _ = done.send(reply);
            });
            reply
        });
        Some(replies.collect())
    }
}
