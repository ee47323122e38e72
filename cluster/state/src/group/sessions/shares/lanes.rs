//! The lanes of a share. Each lane is a queue of its own, with its own copy of the members. The lane in the *home group* begins
//! with the first durable member and ends with the last member, like a queue without lanes. The other lanes follow it: they keep
//! their messages, with or without members, until the home group has said that their *generation* has ended.
//! See `lane` for lanes that are added later.

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_proto::add_lanes_reply::Result as Added;
use flotte_proto::{
    AddLanes, BackupMember, BackupShare, LaneGate, LaneProgress, SetLane, ShareLane,
};

use super::lane::Growing;
use super::member::Member;
use super::share::Share;
use super::{Apply, Shares};
use crate::backup::message::lists;

/// The most members that the home group names in one reply to a lane. Replies are part of the state, so they must be small.
const NAMED_MAX: usize = 16;

impl Shares {
    /// The order that tells the other lanes of a share what they must be, if this is its home group. `index` is that of the entry
    /// being applied. If a later command of this entry creates the share, that index becomes its generation.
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
        let lanes = self.all.values().filter(|one| one.lane.get().is_some());
        let kept = lanes.filter(|one| one.lane.other().is_none() || one.has_durable_member());
        kept.map(|one| self.order(one.text.as_bytes(), 0, usize::MAX))
    }

    fn order(&self, text: &[u8], index: u64, members_max: usize) -> SetLane {
        let mut head = BackupShare {
            share: Bytes::copy_from_slice(text),
            ..BackupShare::default()
        };
        let share = self.all.get(str::from_utf8(text).unwrap_or_default());
        let lane = share.and_then(|share| share.lane.get());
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
        let lane = self.all.get(text).and_then(|share| share.lane.other());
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
        let is_creation = |share: &Share| share.lane.is_shut() && order.gate.is_none();
        match self
            .all
            .get(str::from_utf8(&head.share).unwrap_or_default())
        {
            Some(share) if !is_same_lane(share.lane.get(), head.lane) => return false,
            Some(share) if share.has_durable_member() && !is_creation(share) => {}
            _ => self.load(head, order.limits.unwrap_or_default(), index),
        }
        true
    }

    /// The lanes whose home is another group. The flag is set if the home group may have members that the lane needs.
    pub fn other_lanes(&self) -> impl Iterator<Item = (&str, bool)> {
        let lanes = self.all.values().filter(|one| one.lane.other().is_some());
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
        for share in self.all.values_mut() {
            share.lane.reset_generation();
        }
    }

    /// Makes the cut in a home group after a recovery. Its replica may be older than the `lane` that another group has.
    pub(in crate::group) fn recover_home(&mut self, text: &[u8], lane: ShareLane, now_ms: u64) {
        if let Some(share) = self.all.get_mut(str::from_utf8(text).unwrap_or_default()) {
            if share.lane.get().is_none() && lane.added {
                share.lane.begin_growth(lane);
            }
            share.lane.cut(&share.queue, now_ms);
        }
    }

    /// Applies one of the two steps in the home group. `index` is that of the entry.
    pub fn add_lanes(&mut self, add: &AddLanes, index: u64, now_ms: u64) -> Added {
        let text = str::from_utf8(&add.share).unwrap_or_default();
        let share = self.all.get_mut(text);
        let Some(share) = share.filter(|one| one.lane.other().is_none()) else {
            return Added::NoQueue;
        };
        match (share.lane.get(), add.cut) {
            (None, Some(_)) => return Added::NoQueue,
            (None, None) if share.is_sticky() => return Added::IsSticky,
            (None, None) => share.lane.begin_growth(ShareLane {
                count: add.count,
                generation: index,
                home: true,
                added: true,
            }),
            (Some(lane), cut) if cut == Some(lane.generation) => {
                share.lane.cut(&share.queue, now_ms)
            }
            (Some(_), _) => {}
        }
        if share.lane.awaits_cut() {
            Added::Adding
        } else {
            Added::Present
        }
    }

    /// The group that takes a publisher's messages instead of this home group, and the generation of its lane.
    pub fn moved_to(&self, text: &[u8], publisher: &[u8]) -> Option<(GroupId, u64)> {
        let share = self.all.get(str::from_utf8(text).ok()?)?;
        let lane = share.lane.grown_home()?;
        // Each session group has an added lane, so the count also gives the home group.
        let group = GroupId::of(publisher, lane.count);
        (!share.lane.awaits_cut() && group != GroupId::of(text, lane.count))
            .then_some((group, lane.generation))
    }

    /// Tells whether a message on the detour is for a queue that has ended. A later queue of the same name must not take it,
    /// because a repeat of the message may have reached another of its groups. `generation` and `detour_version` are each 0
    /// unless the message is on that part of the detour.
    pub fn has_ended_for(&self, text: &[u8], generation: u64, detour_version: u64) -> bool {
        let share = || self.all.get(str::from_utf8(text).ok()?);
        let has_lane = || {
            share()
                .and_then(|one| one.lane.get())
                .is_some_and(|lane| lane.generation == generation)
        };
        generation > 0 && !has_lane()
            || detour_version > 0 && share().is_some_and(|one| one.version > detour_version)
    }

    /// Looks at the old jobs in the home group. Returns `None` unless the share has added lanes, and has had its cut.
    pub fn gate(&mut self, text: &[u8], now_ms: u64) -> Option<LaneGate> {
        let share = self.all.get_mut(str::from_utf8(text).ok()?)?;
        let Share {
            lane,
            members,
            queue,
            returned,
            ..
        } = share;
        lane.gate(members, queue, returned, &self.moves, now_ms)
    }

    /// Applies the gate of the home group to this group's lane.
    pub fn pass_gate(&mut self, text: &str, gate: &LaneGate, apply: &mut Apply<'_>) {
        if self.all.get(text).is_some_and(|share| share.lane.is_shut()) {
            self.change(text, apply, |share, context| {
                let has_affinity = share.has_affinity();
                share
                    .lane
                    .pass_gate(gate, &mut share.members, has_affinity, context.now_ms);
                share.handle_members_changed();
            });
        }
    }

    /// The shares of this home group whose lanes must be created, so that the cut can follow.
    pub fn awaiting_cut(&self) -> impl Iterator<Item = &str> {
        let begun = self.all.values().filter(|one| one.lane.awaits_cut());
        begun.map(|one| &*one.text)
    }

    /// The shut lanes. The flag is set if a connected member waits for the lane.
    pub fn shut_lanes(&self) -> impl Iterator<Item = (&str, bool)> {
        let waits = |one: &Member| one.node.is_some() && one.is_shut;
        let shut = self.all.values().filter(|one| one.lane.is_shut());
        shut.map(move |one| (&*one.text, one.members.iter().any(waits)))
    }

    /// The queues that could have lanes, and have none.
    pub fn lacking_lanes(&self) -> impl Iterator<Item = (&str, Growing)> {
        let all = self.all.values().filter(|one| !one.is_sticky());
        all.filter_map(|one| Some((&*one.text, one.lane.growing(&one.members)?)))
    }
}

/// After a recovery, the lanes of different queues have the same generation. They may then differ in `added`.
pub(super) fn is_same_lane(one: Option<ShareLane>, other: Option<ShareLane>) -> bool {
    let identity = |lane: ShareLane| (lane.count, lane.generation, lane.home);
    one.map(identity) == other.map(identity)
}
