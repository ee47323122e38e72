//! State machine of group 0: members, routes, retained messages, bans, users, placement. A pure function of state and entry.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotte_cluster_sink_catalog::Sinks;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_users::{Changed, Users};
use flotte_mqtt::topic::{SubscriptionFilter, TopicFilter};
use flotte_proto::meta_command::Command;
use flotte_proto::{Batch, BatchReply, ClusterSettings, EntryReply, Member, Replies, batch_reply};
use prost::Message;

use super::bans::Bans;
use super::commands::read_command;
use super::device_topics::DevicePatterns;
use super::ended_queues::EndedQueues;
use super::mixed_topics::MixedTopics;
use super::placement::ReplicaSet;
use super::records::Restoring;
use super::retained::RetainedSet;
use super::routes::Routes;
use crate::assemblies::Assemblies;
use crate::backup::gate::Gate;
use crate::entries;
use crate::fences::Fences;
use crate::ledger::{BatchStream, Ledger, reply_at};
use crate::outbox_keys::OutboxKeys;

/// One entry removes at most this many expired retained messages, and as many bans, so that apply stays fast.
const EXPIRED_MAX: usize = 4_096;

/// An entry written by a newer version. The node must stop, because continuing would fork the state.
#[derive(Debug, thiserror::Error)]
#[error("{group} entry {index}: {what}")]
pub struct UnknownEntry {
    pub group: GroupId,
    pub index: u64,
    /// Why the entry cannot be applied.
    pub what: String,
}

/// The effects of a log entry that other parts of the node must learn about.
#[derive(Debug, Default, PartialEq)]
pub struct Effects {
    /// Members, placement or their states changed.
    pub membership: bool,
    /// Routes with these filters changed.
    pub routes: Vec<TopicFilter>,
    /// All routes may have changed.
    pub all_routes: bool,
    /// Shared subscriptions that gained or lost a queue in a session group.
    pub share_changes: Vec<SubscriptionFilter>,
    /// A ban may have been added.
    pub bans: bool,
    pub users: Changed,
    /// Sinks may have changed.
    pub sinks: bool,
    /// The reason for each void batch. No version can apply such a batch, so it changed nothing.
    pub void: Vec<String>,
    /// The entry asks for a digest, or names one.
    pub comparison: Option<flotte_proto::Comparison>,
}

/// The state of group 0.
#[derive(Debug, Default)]
pub struct MetaState {
    /// 0 until founded.
    pub(super) cluster_id: u64,
    pub(super) settings: ClusterSettings,
    pub(super) members: BTreeMap<NodeId, Member>,
    /// Permanently banned ids. These nodes have left, or a node with another id took over their name.
    pub(super) refused: BTreeSet<NodeId>,
    /// `Member.ended_index` of the members whose removal this process has applied. Snapshots omit it, so apply must not use it.
    pub(super) removed_ends: BTreeMap<NodeId, u64>,
    /// The retained messages and routes that this process has set or removed. Snapshots omit it, so apply must not use it.
    pub changes: u64,
    pub(super) placement: BTreeMap<GroupId, ReplicaSet>,
    pub(super) routes: Routes,
    pub(super) ended_queues: EndedQueues,
    pub(super) retained: RetainedSet,
    pub(super) devices: DevicePatterns,
    /// The clients that may not connect.
    pub(super) bans: Bans,
    pub(super) users: Users,
    pub(super) sinks: Sinks,
    /// Partial payloads of retained messages.
    pub(super) assemblies: Assemblies,
    /// Deduplication keys of outbox messages that were retained, or rejected for lack of capacity.
    pub(super) outbox_keys: OutboxKeys,
    pub(super) mixed_topics: MixedTopics,
    /// Publishers whose previous connections may still have messages in flight.
    pub(super) fences: Fences,
    /// How far the restore of a backup is.
    pub(super) gate: Gate,
    pub(super) ledger: Ledger,
    pub(super) time_ms: u64,
    pub(super) index: u64,
    /// The feature level that all members support. It never decreases.
    pub(super) level: FeatureLevel,
    /// The term of the last applied entry.
    pub(super) term: u64,
    /// The index that was applied before the first entry of that term. Snapshots do not hold it.
    pub(super) index_before_term: u64,
    /// The term of that index. Snapshots do not hold it either.
    pub(super) term_before: u64,
    /// The incomplete payload while a snapshot is being restored.
    pub(super) restoring: Option<Box<Restoring>>,
}

impl MetaState {
    /// Applies one entry. Returns the encoded [`EntryReply`].
    pub fn apply(
        &mut self,
        index: u64,
        term: u64,
        entry: &[u8],
        effects: &mut Effects,
    ) -> Result<Bytes, UnknownEntry> {
        let unknown = |what: String| UnknownEntry {
            group: GroupId::META,
            index,
            what,
        };
        let entry = entries::read(entry, &mut effects.void).map_err(unknown)?;
        let level = entries::level_of(&entry);
        effects.comparison = entry.comparison;
        if term != self.term {
            (self.index_before_term, self.term_before) = (self.index, self.term);
        }
        (self.index, self.term) = (index, term);
        self.time_ms = self.time_ms.max(entry.time_ms);
        self.retained.expire(self.time_ms, EXPIRED_MAX);
        self.bans.expire(self.time_ms, EXPIRED_MAX);
        let mut reply = EntryReply::default();
        for batch in entry.batches {
            reply.batches.push(self.apply_batch(batch, level, effects));
        }
        Ok(reply.encode_to_vec().into())
    }

    fn apply_batch(
        &mut self,
        batch: Batch,
        level: FeatureLevel,
        effects: &mut Effects,
    ) -> BatchReply {
        let from = NodeRef::new(batch.node_id, batch.incarnation);
        if let Some(refusal) = self.turns_away(from, &batch) {
            return reply_at(self.index, refusal);
        }
        let stream = BatchStream::of(&batch);
        let read = |command| read_command(command, level);
        let void = &mut effects.void;
        let commands = match self.ledger.open(&batch, self.index, read, void) {
            Ok(commands) => commands,
            Err(reply) => return reply,
        };
        if let Some(refusal) = self.judge(from, batch.sequence, &commands) {
            return reply_at(self.index, refusal);
        }
        let mut replies = Replies::default();
        for command in commands {
            let reply = self.apply_command(from, command, effects);
            // The commands were validated above, so no error is expected here.
            replies.replies.push(reply.unwrap_or_else(|why| {
                effects.void.push(why);
                Bytes::new()
            }));
        }
        let reply = reply_at(self.index, batch_reply::Result::Replies(replies));
        // Store no reply for a removed member, because it never retries.
        if self.members.contains_key(&from.node) {
            let encoded = reply.encode_to_vec().into();
            self.ledger.record(from, stream, batch.sequence, encoded);
        }
        reply
    }

    fn apply_command(
        &mut self,
        from: NodeRef,
        command: Command,
        effects: &mut Effects,
    ) -> Result<Bytes, String> {
        use Command as C;
        let needs_sender = matches!(
            command,
            C::SetRoute(_)
                | C::SetShare(_)
                | C::Draining(_)
                | C::SetZone(_)
                | C::SetUnfitGroups(_)
                | C::RetainPart(_)
        );
        // Ignore commands that follow the node's own Down or Forget in the same batch.
        if needs_sender && !self.is_up(from) {
            return Ok(Bytes::new());
        }
        effects.membership |= matches!(
            command,
            C::Found(_)
                | C::Join(_)
                | C::Draining(_)
                | C::SetZone(_)
                | C::Leaving(_)
                | C::Reshape(_)
        );
        self.changes += u64::from(matches!(
            command,
            C::Retain(_) | C::SetRoute(_) | C::SetGroupRoute(_)
        ));
        match command {
            C::Found(found) => self.found(found)?,
            C::Up(up) => self.come_up(from, up, effects),
            C::Down(down) => self.go_down(from, &down, effects),
            C::SetRoute(route) => return self.set_route(from, route, effects),
            C::SetShare(share) => return self.set_share(from, share, effects),
            C::SetGroupRoute(route) => return self.set_group_route(route, effects),
            C::Retain(retain) => return self.retain(from, retain),
            C::RetainPart(part) => return self.retain_part(from, part),
            C::ChangeDeviceTopics(change) => return Ok(self.change_device_topics(&change, effects)),
            C::SetRetainedBudget(budget) => self.set_retained_budget(from.node, budget.bytes),
            C::SetClientsBudget(set) => self.set_clients_budget(from.node, set.budget),
            C::Restore(restore) => {
                return Ok(self
                    .load(from.node, restore, effects)
                    .encode_to_vec()
                    .into());
            }
            C::AddBan(add) => {
                effects.bans = true;
                return self.bans.handle_add(add, self.time_ms);
            }
            C::RemoveBan(remove) => return self.bans.handle_remove(remove, self.time_ms),
            C::ChangeUsers(change) => return Ok(self.change_users(change, effects)),
            C::ChangeSink(change) => return self.change_sink(change, effects),
            C::Join(join) => return Ok(self.join(join)),
            C::Draining(draining) => {
                let member = self.members.entry(from.node);
                member.and_modify(|member| member.draining = draining.draining);
            }
            C::SetZone(named) => self.set_zone(from.node, named.zone),
            C::SetUnfitGroups(unfit) => self.set_unfit_groups(from.node, unfit, effects),
            C::Leaving(leaving) => return Ok(self.leaving(&leaving)),
            C::Forget(forget) => return Ok(self.forget(from, &forget, effects)),
            C::Reshape(reshape) => return Ok(self.reshape(reshape)),
            C::Place(place) => effects.membership |= self.place(place),
            C::Settled(settled) => effects.membership |= self.settled(settled),
        }
        Ok(Bytes::new())
    }

    fn come_up(&mut self, from: NodeRef, up: flotte_proto::Up, effects: &mut Effects) {
        let former = self.members.get(&from.node).filter(|member| member.up);
        let former = former.map(|member| (member.since_index, member.process));
        self.close_member(from, effects);
        if let Some(member) = self.members.get_mut(&from.node) {
            member.incarnation = from.incarnation;
            member.up = true;
            member.cut = false;
            (member.name, member.advertise) = (up.name, up.advertise);
            (member.draining, member.endpoints) = (up.draining, up.endpoints);
            member.feature_level = up.feature_level;
            (member.process, member.down_after_ms) = (up.process, up.down_after_ms);
        }
        self.raise_level();
        self.set_retained_budget(from.node, up.retained_budget);
        self.set_clients_budget(from.node, up.clients_budget);
        if !up.keeps_zone {
            self.set_zone(from.node, up.zone);
        }
        if let Some((up_index, process)) = former {
            // The log at the start of a process says nothing about the incarnations of that process.
            let seen_index = if process == up.process {
                0
            } else {
                up.seen_index
            };
            self.note_end(from.node, up_index, seen_index);
        }
    }

    fn go_down(&mut self, from: NodeRef, down: &flotte_proto::Down, effects: &mut Effects) {
        let node = NodeRef::new(down.node_id, down.incarnation);
        // Ignore a Down that one leader decided but a later leader logged. The later leader may have renewed the node's lease in
        // the meantime, so the node may be serving.
        let valid = match down.term {
            0 => from.node == node.node,
            decided => decided == self.term,
        };
        if valid && self.is_up(node) {
            let up_index = self.members.get(&node.node).map_or(0, |m| m.since_index);
            self.note_end(node.node, up_index, down.seen_index);
            self.close_member(node, effects);
            if let Some(member) = self.members.get_mut(&node.node) {
                member.cut = down.cut;
            }
        }
    }

    fn found(&mut self, found: flotte_proto::Found) -> Result<(), String> {
        if self.cluster_id != 0 {
            return Ok(());
        }
        self.cluster_id = found.cluster_id;
        self.settings = found.settings.ok_or("Found without settings")?;
        for member in found.members {
            self.members.insert(
                NodeId(member.node_id),
                Member {
                    incarnation: 0,
                    up: false,
                    // A founder that never comes Up counts as Down since now.
                    since_index: self.index,
                    since_ms: self.time_ms,
                    ..member
                },
            );
        }
        for placement in found.placement {
            self.placement
                .insert(GroupId(placement.group), placement.into());
        }
        self.raise_level();
        if self.level < FeatureLevel::ZONES {
            self.members.values_mut().for_each(|one| one.zone.clear());
        }
        self.found_device_topics(&found.device_topics);
        Ok(())
    }

    /// Marks a member as Down and drops its routes and partial messages. Up does the same to older incarnations.
    fn close_member(&mut self, node: NodeRef, effects: &mut Effects) {
        self.routes.remove_node(node.node);
        self.assemblies.drop_of(node.node);
        if let Some(member) = self.members.get_mut(&node.node) {
            member.up = false;
            member.since_index = self.index;
            member.since_ms = self.time_ms;
        }
        effects.membership = true;
        effects.all_routes = true;
    }

    /// 0 until the cluster is founded.
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// The settings that the cluster was founded with, or that an operator has given it since.
    pub fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    /// The state time since which clients can connect to some node, or `u64::MAX` while all nodes are Down.
    pub fn open_since_ms(&self) -> u64 {
        let up = self.members.values().filter(|member| member.up);
        up.map(|member| member.since_ms).min().unwrap_or(u64::MAX)
    }

    pub fn members(&self) -> &BTreeMap<NodeId, Member> {
        &self.members
    }

    /// All members that are Up, each with its incarnation.
    pub fn up_members(&self) -> impl Iterator<Item = (NodeRef, &Member)> {
        let up = self.members.iter().filter(|(_, member)| member.up);
        up.map(|(id, member)| (NodeRef::new(id.0, member.incarnation), member))
    }

    /// The Up nodes, other than `me`, for which `is_reached` returns false.
    pub fn unreached(&self, me: NodeId, is_reached: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let up = self.up_members().map(|(up, _)| up.node);
        up.filter(|id| *id != me && !is_reached(*id)).collect()
    }

    /// The node that `me` must reach before it comes Up again. A node that went Down for a cut link waits for every Up node.
    /// Otherwise it would be declared Down again after T.
    pub fn awaited_by(&self, me: NodeId, is_reached: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        self.members.get(&me).filter(|member| member.cut)?;
        self.unreached(me, is_reached).first().copied()
    }

    /// The longest T of all members in ms, or 0 if no member has reported its T.
    pub fn longest_down_after_ms(&self) -> u32 {
        let all = self.members.values().map(|member| member.down_after_ms);
        all.max().unwrap_or(0)
    }

    /// Whether exactly this incarnation is Up.
    pub fn is_up(&self, node: NodeRef) -> bool {
        self.members
            .get(&node.node)
            .is_some_and(|m| m.up && m.incarnation == node.incarnation)
    }

    /// Tells whether this incarnation has ended for good. An unknown incarnation has not: this replica has yet to apply its Up.
    pub fn is_gone(&self, node: NodeRef) -> bool {
        match self.members.get(&node.node) {
            Some(m) => {
                m.incarnation > node.incarnation || (m.incarnation == node.incarnation && !m.up)
            }
            None => self.refused.contains(&node.node),
        }
    }

    /// Where the replicas of each session group should be.
    pub fn placement(&self) -> &BTreeMap<GroupId, ReplicaSet> {
        &self.placement
    }

    pub fn routes(&self) -> &Routes {
        &self.routes
    }

    pub fn retained(&self) -> &RetainedSet {
        &self.retained
    }

    pub fn bans(&self) -> &Bans {
        &self.bans
    }

    /// Index of the last applied entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// State time in ms since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }
}
