//! Applies the commands that members, their nodes and publishers send for the group's shared subscriptions.

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{
    AddLanes, AddLanesReply, AskKey, AskKeyReply, EnqueueReply, JoinShare, JoinShareReply,
    LeaveShare, Moved, OutboxKey, Publication, SetLane, SetLaneReply, SettledSession,
};

use super::{Effects, GroupState};
use crate::group::sessions::{GOES_BACK, Unwanted, Updates};

/// This bit in a key's group id marks the keys that ended shares had accepted. Each new share starts with them. Otherwise a repeat
/// would reach a member again after its share has ended and begun again. These messages are older than the new share, so it loses
/// nothing by the keys of other shares.
const ENDED: u32 = 1 << 30;

impl Effects {
    pub(super) fn add(&mut self, updates: Updates) {
        self.updates.extend(updates.members);
        self.moves |= updates.moves;
        self.ended_backlogs.extend(updates.ended_backlog);
    }
}

impl GroupState {
    pub(super) fn is_connected_by(&self, client: &[u8], epoch: u64) -> bool {
        let client = self.clients.get(client);
        client.is_some_and(|client| client.epoch == epoch && client.is_connected())
    }

    /// Returns the node of a watcher. The key is a client id or names a member of a shared subscription.
    pub fn home_of(&self, watcher: &[u8]) -> Option<NodeRef> {
        let shares = self.sessions.shares();
        let member = || shares.home_of(watcher);
        self.client(watcher)
            .map_or_else(member, |client| client.home)
    }

    /// Tells whether a client still subscribes to `share` after connection `epoch` ended. `None` if this replica may lag.
    pub fn subscribes(&self, client: &[u8], epoch: u64, share: &[u8]) -> Option<bool> {
        if self.last_epoch < epoch {
            return None;
        }
        let Some(client) = self.clients.get(client) else {
            return Some(false);
        };
        // The subscriptions of that connection may not have reached this replica yet.
        if client.epoch == epoch && client.is_connected() {
            return None;
        }
        let (session, text) = (client.session, std::str::from_utf8(share).ok()?);
        Some(session.is_some_and(|number| self.sessions.has_subscribed(number, text)))
    }

    pub(super) fn join_share(
        &mut self,
        from: NodeRef,
        join: &JoinShare,
        effects: &mut Effects,
    ) -> JoinShareReply {
        // A queue that is being restored gives nothing away. The member joins again when the route of the queue appears.
        if self.is_loading() {
            return JoinShareReply {
                absent: true,
                ..JoinShareReply::default()
            };
        }
        // The member's node may have gone Down before this command was committed.
        effects.openers.insert(from);
        let text = std::str::from_utf8(&join.share).unwrap_or_default();
        if let Some(lane) = join.lane {
            self.end_lane_before(text, lane.generation, effects);
        }
        let (shares, mut apply) = self.sessions.apply_to_shares(self.time_ms);
        let is_new = shares.wanted(text).is_none();
        let mut reply = shares.join(join, from, self.index, &mut apply);
        if join.lanes > 0 && shares.wanted(text).is_none() {
            reply.ended_below = self.index;
        }
        effects.add(apply.updates);
        if is_new {
            self.inherit_keys(text);
        }
        reply
    }

    /// What the other lanes of a share must be, if this is its home group.
    pub fn lane_order(&self, share: &[u8]) -> SetLane {
        // A group that is being restored may not have the share yet. No generation is below 0.
        let index = if self.is_loading() { 0 } else { self.index };
        self.sessions.shares().lane_order(share, index)
    }

    pub(super) fn ask_lane(&mut self, share: &[u8]) -> SetLane {
        SetLane {
            gate: self.sessions.shares_mut().0.gate(share, self.time_ms),
            ..self.lane_order(share)
        }
    }

    pub(super) fn add_lanes(&mut self, add: &AddLanes) -> AddLanesReply {
        if self.is_loading() {
            return AddLanesReply::default();
        }
        let shares = self.sessions.shares_mut().0;
        let result = shares.add_lanes(add, self.index, self.time_ms).into();
        AddLanesReply { result }
    }

    pub(super) fn set_lane(&mut self, order: &SetLane, effects: &mut Effects) -> SetLaneReply {
        let Some(head) = order.share.as_ref().filter(|_| !self.is_loading()) else {
            return SetLaneReply::default();
        };
        let text = std::str::from_utf8(&head.share).unwrap_or_default();
        self.end_lane_before(text, order.generation, effects);
        let shares = self.sessions.shares_mut().0;
        let is_new = shares.wanted(text).is_none();
        let exists = shares.open_lane(order, self.index);
        if is_new {
            self.inherit_keys(text);
        }
        if let Some(gate) = order.gate.as_ref().filter(|_| exists) {
            let (shares, mut apply) = self.sessions.apply_to_shares(self.time_ms);
            shares.pass_gate(text, gate, &mut apply);
            effects.add(apply.updates);
        }
        // The leader must begin to ask for the gate.
        effects.moves |= is_new && head.lane.is_some_and(|lane| lane.added);
        let has_ended = |progress| self.ended_shares.has_ended_at(&head.share, progress);
        let unassigned = order.unattended.is_some_and(has_ended);
        SetLaneReply { exists, unassigned }
    }

    pub(super) fn ask_key(&self, ask: &AskKey) -> AskKeyReply {
        let key = ask.key.unwrap_or_default();
        let taken = self.sessions.shares().has_key(&ask.share, &key)
            || self.ended_shares.has_key(&ask.share, &key);
        AskKeyReply { taken }
    }

    fn end_lane_before(&mut self, text: &str, generation: u64, effects: &mut Effects) {
        let (shares, mut apply) = self.sessions.apply_to_shares(self.time_ms);
        shares.end_lane_before(text, generation, &mut apply);
        let updates = apply.updates;
        self.remember_end(updates, FeatureLevel::LANES, effects);
    }

    /// Keeps the keys of a share that has ended, and reports its end.
    fn remember_end(&mut self, mut updates: Updates, level: FeatureLevel, effects: &mut Effects) {
        let ended = updates.ended.take();
        if let Some(ended) = ended.filter(|_| level >= FeatureLevel::EXACT_QUEUES) {
            for record in &ended.keys {
                self.keys.merge(record.group | ENDED, record.clone());
            }
            if level >= FeatureLevel::LANES {
                self.ended_shares.add(ended, self.index);
            }
        }
        effects.add(updates);
    }

    /// Gives a new share the keys that ended shares had accepted.
    fn inherit_keys(&mut self, text: &str) {
        if let Some(keys) = self.sessions.shares_mut().0.keys_mut(text) {
            for record in self.keys.records().filter(|one| one.group & ENDED != 0) {
                keys.merge(record.group & !ENDED, record);
            }
        }
    }

    pub(super) fn leave_share(
        &mut self,
        from: NodeRef,
        leave: &LeaveShare,
        level: FeatureLevel,
        effects: &mut Effects,
    ) {
        if !leave.former.is_empty() {
            // The former member's node may have gone Down before this command was committed.
            effects.openers.insert(from);
        }
        let (shares, mut apply) = self.sessions.apply_to_shares(self.time_ms);
        let ended = shares.leave(leave, &mut apply);
        let updates = apply.updates;
        self.remember_end(updates, level, effects);
        let unwanted = ended.map(|text| Unwanted::new(&text, self.index));
        effects.ended_shares.extend(unwanted);
    }

    pub(super) fn enqueue_shared(
        &mut self,
        share: &[u8],
        publisher: &[u8],
        message: &Publication,
        key: Option<&OutboxKey>,
        effects: &mut Effects,
    ) -> EnqueueReply {
        let shares = self.sessions.shares();
        if key.is_some_and(|key| key.group & GOES_BACK != 0) {
            self.sessions.note_job_came_back();
        } else if let Some((group, generation)) = shares.moved_to(share, publisher)
            && key.is_none_or(|key| !shares.has_key(share, key))
        {
            return EnqueueReply {
                moved_to: group.0,
                generation,
                ..EnqueueReply::default()
            };
        }
        let (shares, mut apply) = self.sessions.apply_to_shares(self.time_ms);
        // A repeat must not go to another member.
        let unattended = shares.unattended(share);
        let unattended = unattended.filter(|_| key.is_none_or(|key| !shares.has_key(share, key)));
        let enqueued = shares.enqueue(share, message, key, &mut apply);
        effects.add(apply.updates);
        EnqueueReply {
            unmatched: enqueued.is_none(),
            unattended: unattended.filter(|_| enqueued.is_some()),
            refused: enqueued.is_some_and(|enqueued| enqueued.is_refused),
            ..EnqueueReply::default()
        }
    }

    /// Returns whether the connection is still a member.
    pub(super) fn settle_shared(
        &mut self,
        settled: &SettledSession,
        effects: &mut Effects,
    ) -> bool {
        let (shares, mut apply) = self.sessions.apply_to_shares(self.time_ms);
        let is_member = shares.settle(settled, &mut apply);
        effects.add(apply.updates);
        is_member
    }

    pub(super) fn sweep_shares(&mut self, due: &[Bytes], effects: &mut Effects) {
        let (shares, mut apply) = self.sessions.apply_to_shares(self.time_ms);
        for share in due {
            shares.drop_expired(share, &mut apply);
        }
        effects.add(apply.updates);
    }

    pub(super) fn moved(&mut self, moved: &Moved, effects: &mut Effects) {
        let (shares, mut apply) = self.sessions.apply_to_shares(self.time_ms);
        shares.moved(&moved.copies, &mut apply);
        effects.add(apply.updates);
        for copy in moved.copies.iter().filter(|copy| copy.goes_back) {
            self.sessions.went_back(copy);
        }
    }
}
