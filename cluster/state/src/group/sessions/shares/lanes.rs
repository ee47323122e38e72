//! The lanes of a share. Each lane is a queue of its own, with its own copy of the members. The lane in the *home group* begins
//! with the first durable member and ends with the last member, like a queue without lanes. The other lanes follow it: they keep
//! their messages, with or without members, until the home group has said that their *generation* has ended.

use bytes::Bytes;
use flotte_proto::{BackupMember, BackupShare, LaneProgress, SetLane, ShareLane};

use super::share::Share;
use super::{Apply, Shares};
use crate::backup::message::lists;

/// The most members that the home group names to a lane. Replies are state, so they must be small.
const NAMED_MAX: usize = 16;

impl Shares {
    /// What the other lanes of a share must be, if this is its home group. `index` is that of the entry being applied: a share that
    /// a later command of this entry creates has it as its generation.
    pub fn lane_order(&self, text: &[u8], index: u64) -> SetLane {
        self.order(text, index, NAMED_MAX)
    }

    /// The orders that create the added lanes of a share. They name all durable members, because a lane drops a job that all
    /// of its members have refused.
    pub fn creation_orders(&self, text: &[u8]) -> Vec<SetLane> {
        let mut order = self.order(text, 0, usize::MAX);
        let Some(mut head) = order.share.take().filter(|head| head.lane.is_some()) else {
            return Vec::new();
        };
        let orders = lists(std::mem::take(&mut head.members)).into_iter();
        let orders = orders.map(|members| SetLane {
            share: Some(BackupShare {
                members,
                ..head.clone()
            }),
            ..order.clone()
        });
        orders.collect()
    }

    /// What the lanes of each share must be after a recovery. Any lane may be the only one that is left.
    pub fn recovery_orders(&self) -> impl Iterator<Item = SetLane> {
        let lanes = self.all.values().filter(|one| one.lane.is_some());
        let kept = lanes.filter(|one| one.other_lane().is_none() || one.has_durable_member());
        kept.map(|one| self.order(one.text.as_bytes(), 0, usize::MAX))
    }

    fn order(&self, text: &[u8], index: u64, members_max: usize) -> SetLane {
        let mut head = BackupShare {
            share: Bytes::copy_from_slice(text),
            ..BackupShare::default()
        };
        let share = self.all.get(str::from_utf8(text).unwrap_or_default());
        let lane = share.and_then(|share| share.lane);
        if let Some((share, lane)) = share.zip(lane) {
            let durable = share.members.iter().filter(|one| one.terms.is_durable);
            let members = durable.take(members_max).map(|one| BackupMember {
                epoch: one.epoch,
                ..one.backup()
            });
            (head.members, head.strategy) = (members.collect(), share.strategy.into());
            head.lane = Some(ShareLane {
                home: false,
                ..lane
            });
        }
        SetLane {
            share: Some(head),
            limits: share.map(|share| share.limits),
            generation: lane.map_or(index, |lane| lane.generation),
            unattended: None,
            gate: None,
        }
    }

    /// Ends this group's lane of a share if its generation is below this one.
    pub fn end_lane_before(&mut self, text: &str, generation: u64, apply: &mut Apply<'_>) {
        let lane = self.all.get(text).and_then(Share::other_lane);
        if lane.is_some_and(|lane| lane.generation < generation) {
            self.end(text, apply);
        }
    }

    /// Creates the lane that an order describes. A lane without durable members gets those of the order, so that a backup includes it.
    /// Returns whether the lane exists.
    pub fn open_lane(&mut self, order: &SetLane, index: u64) -> bool {
        let Some(head) = order.share.as_ref().filter(|head| head.lane.is_some()) else {
            return false;
        };
        let is_creation = |share: &Share| share.is_shut() && order.gate.is_none();
        match self
            .all
            .get(str::from_utf8(&head.share).unwrap_or_default())
        {
            Some(share) if !is_same_lane(share.lane, head.lane) => return false,
            Some(share) if share.has_durable_member() && !is_creation(share) => {}
            _ => self.load(head, order.limits.unwrap_or_default(), index),
        }
        true
    }

    /// The lanes whose home is another group. The flag is set if the home group may have members that the lane needs.
    pub fn other_lanes(&self) -> impl Iterator<Item = (&str, bool)> {
        let lanes = self.all.values().filter(|one| one.other_lane().is_some());
        lanes.map(|one| {
            let lacks = one.members.is_empty() || !one.has_durable_member() && one.has_waiting();
            (&*one.text, lacks)
        })
    }

    /// The progress of this group's lane of a share, if the lane may belong to an ended queue that live members have never joined. It
    /// then has no members, or only offline members that it has given nothing.
    pub fn unattended(&self, text: &[u8]) -> Option<LaneProgress> {
        let share = self.all.get(str::from_utf8(text).ok()?)?;
        share.progress().filter(|progress| match progress.sent_end {
            0 => share.members.iter().all(|one| one.node.is_none()),
            _ => share.members.is_empty(),
        })
    }

    /// Makes all lanes of a share agree after a recovery. Their groups may have been recovered from different moments.
    pub(in crate::group) fn reset_generations(&mut self) {
        for lane in self.all.values_mut().filter_map(|one| one.lane.as_mut()) {
            lane.generation = 0;
        }
    }

    /// Makes the cut in a home group after a recovery. Its replica may be older than the `lane` that another group has.
    pub(in crate::group) fn recover_home(&mut self, text: &[u8], lane: ShareLane, now_ms: u64) {
        if let Some(share) = self.all.get_mut(str::from_utf8(text).unwrap_or_default()) {
            if share.lane.is_none() && lane.added {
                share.begin_growth(lane);
            }
            share.cut(now_ms);
        }
    }
}

/// After a recovery, the lanes of different queues have the same generation. They may then differ in `added`.
pub(super) fn is_same_lane(one: Option<ShareLane>, other: Option<ShareLane>) -> bool {
    let identity = |lane: ShareLane| (lane.count, lane.generation, lane.home);
    one.map(identity) == other.map(identity)
}

impl Share {
    fn has_durable_member(&self) -> bool {
        self.members.iter().any(|one| one.terms.is_durable)
    }

    /// How far this lane has come, if its home is another group.
    pub fn progress(&self) -> Option<LaneProgress> {
        self.other_lane().map(|lane| LaneProgress {
            generation: lane.generation,
            version: self.version,
            sent_end: self.queue.sent_end(),
        })
    }

    /// The number of the share's lanes, or 0.
    pub fn lanes(&self) -> u32 {
        self.lane.map_or(0, |lane| lane.count)
    }

    /// Set if this is a lane whose home is another group.
    pub fn other_lane(&self) -> Option<ShareLane> {
        self.lane.filter(|lane| !lane.home)
    }
}
