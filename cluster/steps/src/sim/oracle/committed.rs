//! Checks each entry when it is committed: its proposers, the order of its batches, and its effects on the state.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotte_cluster_state::group::{Client, Effects};
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_state::meta;
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command as Session;
use flotte_proto::{
    Batch, BatchReply, EntryReply, GroupEntry, OpenReply, SessionCommand, batch_reply,
};
use prost::Message as _;

use super::{Oracle, Proposer, WillState};
use crate::sim::world::log::Entry;
use crate::sim::world::net::MS;
use crate::sim::world::topics::{client_of, message_of};

/// Digests are compared at multiples of this index. Snapshots are taken at the same indexes.
const DIGEST_EVERY: u64 = 25;

impl Oracle {
    /// Records a command that a proposer accepted. Returns its number.
    pub fn pushed(&mut self, proposer: Proposer, command: Bytes) -> u64 {
        let pushed = self.pushed.entry(proposer).or_default();
        pushed.push(command);
        pushed.len() as u64 - 1
    }

    /// Checks the reply that a proposer received for a command.
    pub fn resolved(&mut self, proposer: Proposer, ordinal: u64, index: u64, reply: &Bytes) {
        let replies = self.replies.get(&proposer);
        let expected = replies.and_then(|replies| replies.get(ordinal as usize));
        if expected != Some(&(index, reply.clone())) {
            let what = format!("command {ordinal} of {proposer:?} got a wrong reply");
            self.fail("proposer", what);
        }
    }

    pub fn committed(&mut self, group: GroupId, index: u64, entry: &Entry, now: u64) {
        self.counts.entries += 1;
        let Some(data) = &entry.data else { return };
        let decoded = GroupEntry::decode(data.clone()).expect("the entry is valid");
        let reply = match group {
            GroupId::META => self.meta_committed(index, entry.term, data),
            _ => self.group_committed(group, index, data, &decoded, now),
        };
        let replies = EntryReply::decode(reply).expect("apply encoded the reply");
        for (batch, reply) in decoded.batches.iter().zip(&replies.batches) {
            if self.check_batch(group, index, batch, reply) {
                self.check_opens(group, batch, reply);
            }
        }
        self.check_time(group, entry.stamped);
        if index.is_multiple_of(DIGEST_EVERY) {
            let digest = self.truth_digest(group);
            self.digests.insert((group, index), digest);
        }
    }

    pub fn truth_digest(&self, group: GroupId) -> u32 {
        match self.groups.get(&group) {
            Some(state) => digest(&state.records().unwrap()),
            None => digest(&self.meta.records()),
        }
    }

    /// Compares a replica with the oracle's state at the same index.
    pub fn check_digest(
        &mut self,
        group: GroupId,
        index: u64,
        node: usize,
        digest: impl FnOnce() -> u32,
    ) {
        if let Some(expected) = self.digests.get(&(group, index))
            && *expected != digest()
        {
            let what = format!("the replica of group {group} at node {node}, index {index}");
            self.fail("P6", format!("{what}, differs from the log"));
        }
    }

    fn meta_committed(&mut self, index: u64, term: u64, data: &Bytes) -> Bytes {
        let up = self.meta.up_members().count();
        let before = self.meta.feature_level();
        let mut effects = meta::Effects::default();
        let reply = self.meta.apply(index, term, data, &mut effects);
        let downs = up.saturating_sub(self.meta.up_members().count());
        self.counts.downs += downs as u64;
        let level = self.meta.feature_level();
        let known = self.meta.members().values();
        let lacks =
            |member: &&flotte_proto::Member| FeatureLevel::from_wire(member.feature_level) < level;
        if level < before || known.clone().any(|member| lacks(&member)) {
            let what = format!("{before} before, {level} now, members: {known:?}");
            self.fail("feature level", what);
        }
        self.counts.levels += u64::from(level > before);
        reply.expect("the entry is valid")
    }

    fn group_committed(
        &mut self,
        group: GroupId,
        index: u64,
        data: &Bytes,
        entry: &GroupEntry,
        now: u64,
    ) -> Bytes {
        let commands: Vec<Session> = entry
            .batches
            .iter()
            .flat_map(|batch| &batch.commands)
            .filter_map(|command| SessionCommand::decode(command.clone()).ok()?.command)
            .collect();
        let before = self.stale_clients(group, &commands);
        self.note_discards(group, &commands);
        self.jobs.committed(&commands);
        let known: Vec<u64> = self.outbox(group).map(|(key, _)| key).collect();
        let Some(state) = self.groups.get_mut(&group) else {
            return Bytes::new();
        };
        let mut effects = Effects::default();
        let reply = state.apply(group, index, data, &mut effects);
        let reply = reply.expect("the entry is valid");
        self.counts.with_chunks += u64::from(state.backlog().chunks.queues > 0);
        state.check_invariants();
        for (id, client) in before {
            if self.groups[&group].client(&id) != client.as_ref() {
                let what = format!("a command of an older epoch changed {id:?}");
                self.fail("P4", what);
            }
        }
        self.note_opens(entry, &reply, now);
        self.check_queues(group);
        let fired = self.outbox(group).filter(|(key, _)| !known.contains(key));
        let fired: Vec<u64> = fired.filter_map(|(_, message)| message).collect();
        fired
            .into_iter()
            .for_each(|message| self.will_fired(message));
        self.check_connected(group);
        reply
    }

    /// The fired wills that are not done, including those that wait for confirmation from a previous owner.
    fn outbox(&self, group: GroupId) -> impl Iterator<Item = (u64, Option<u64>)> {
        let outbox = self.groups[&group].outbox().iter();
        outbox.map(|(key, fired)| (key, message_of(&fired.message.payload)))
    }

    /// The clients for which an entry has only commands of older epochs.
    fn stale_clients(&self, group: GroupId, commands: &[Session]) -> Vec<(Bytes, Option<Client>)> {
        let mut stale: BTreeMap<Bytes, bool> = BTreeMap::new();
        for command in commands {
            let (id, epoch) = match command {
                Session::Open(open) => (&open.client, None),
                Session::Close(c) => (&c.client, Some(c.epoch)),
                Session::Offline(c) => (&c.client, Some(c.epoch)),
                Session::FireWill(c) => (&c.client, Some(c.epoch)),
                Session::End(c) => (&c.client, Some(c.epoch)),
                Session::ChangeWill(c) => (&c.client, Some(c.epoch)),
                Session::StoreTopicId(c) => (&c.client, Some(c.epoch)),
                Session::BeginPresence(c) => (&c.client, Some(c.epoch)),
                Session::Purge(purge) => (&purge.client, None),
                Session::OutboxDone(_)
                | Session::PresenceDone(_)
                | Session::AdvanceLane(_)
                | Session::TakeOutbox(_)
                | Session::Notified(_)
                | Session::HomeGone(_)
                | Session::Enqueue(_)
                | Session::Subscribe(_)
                | Session::DeviceSubscribe(_)
                | Session::DeviceRetain(_)
                | Session::Adopt(_)
                | Session::Settle(_)
                | Session::StorePublish(_)
                | Session::RefusePublish(_)
                | Session::Release(_)
                | Session::DropExpired(_)
                | Session::ApplyQueueRules(_)
                | Session::GiveWay(_)
                | Session::OrderTopic(_)
                | Session::Part(_)
                | Session::JoinShare(_)
                | Session::LeaveShare(_)
                | Session::Moved(_)
                | Session::AskLane(_)
                | Session::AskKey(_)
                | Session::AddLanes(_)
                | Session::SetLane(_)
                | Session::Restore(_) => continue,
            };
            let current = self.groups[&group].client(id).map(|client| client.epoch);
            let is_stale = epoch.is_some() && epoch != current;
            *stale.entry(id.clone()).or_insert(true) &= is_stale;
        }
        let only_stale = stale.into_iter().filter(|(_, is_stale)| *is_stale);
        only_stale
            .map(|(id, _)| {
                let client = self.groups[&group].client(&id).cloned();
                (id, client)
            })
            .collect()
    }

    /// Records the wills that Close commands discard.
    fn note_discards(&mut self, group: GroupId, commands: &[Session]) {
        for command in commands {
            if let Session::Close(close) = command
                && close.discard_will
                && let Some(client) = client_of(&close.client)
                && self.groups.contains_key(&group)
            {
                let of = |fate: &&mut WillState| fate.client == client && fate.epoch == close.epoch;
                for fate in self.wills.values_mut().filter(of) {
                    fate.discarded = true;
                }
            }
        }
    }

    fn note_opens(&mut self, entry: &GroupEntry, reply: &Bytes, now: u64) {
        let replies = EntryReply::decode(reply.clone()).expect("apply encoded the reply");
        for (batch, reply) in entry.batches.iter().zip(replies.batches) {
            let Some(batch_reply::Result::Replies(replies)) = reply.result else {
                continue;
            };
            for (command, reply) in batch.commands.iter().zip(replies.replies) {
                let command = SessionCommand::decode(command.clone()).ok();
                if let Some(Session::Open(open)) = command.and_then(|c| c.command)
                    && let Some(client) = client_of(&open.client)
                    && let Ok(reply) = OpenReply::decode(reply)
                {
                    self.note_open(client, &open, &reply, now);
                }
            }
        }
    }

    fn note_open(&mut self, client: usize, open: &flotte_proto::Open, reply: &OpenReply, now: u64) {
        let newest = self.newest.entry(client).or_default();
        // A repeated batch gets its original reply.
        if reply.epoch <= newest.0 {
            return;
        }
        *newest = (reply.epoch, now);
        self.durable_opened(client, open, reply);
        self.counts.takeovers += u64::from(reply.former.is_some());
        if open.outbox_first {
            self.outbox_first.insert((client, reply.epoch));
        }
        let will = open.will.as_ref();
        if let Some((will, message)) = will.and_then(|w| Some((w, message_of(&w.payload)?))) {
            let fate = WillState::new(client, reply.epoch, will.delay_s);
            self.wills.insert(message, fate);
        }
    }

    /// An Open that its client has abandoned must not end a connection that the client opened afterwards.
    fn check_opens(&mut self, group: GroupId, batch: &Batch, reply: &BatchReply) {
        let Some(batch_reply::Result::Replies(replies)) = &reply.result else {
            return;
        };
        let me = NodeRef::new(batch.node_id, batch.incarnation);
        let proposer = (group, BatchStream::of(batch), me);
        let taken = self.replies.get(&proposer).map_or(0, Vec::len);
        let first = taken.saturating_sub(batch.commands.len()) as u64;
        for (ordinal, reply) in (first..).zip(&replies.replies) {
            let Some(conn) = self.opens.get(&(proposer, ordinal)).copied() else {
                continue;
            };
            let reply = OpenReply::decode(reply.clone()).expect("apply encoded the reply");
            self.by_epoch.entry((group, reply.epoch)).or_insert(conn);
            for older in [reply.former, reply.former_home].into_iter().flatten() {
                let Some(older) = self.by_epoch.get(&(group, older.epoch)).copied() else {
                    continue;
                };
                let gone = self.gone.get(&conn).copied().unwrap_or(u64::MAX);
                if gone < self.began.get(&older).copied().unwrap_or(0) {
                    let what = format!("conn {conn}, whose client had gone, ends conn {older}");
                    self.fail("P4", what);
                }
            }
        }
    }

    /// If a client's newest connection is open, the group state must show the client as connected.
    fn check_connected(&mut self, group: GroupId) {
        let groups = self.groups.len() as u32;
        let mut wrong = Vec::new();
        for (conn, alive) in &self.alive {
            let is_newest = self.newest.get(&alive.client).map(|n| n.0) == Some(alive.epoch);
            let is_here = crate::sim::world::topics::group_of(alive.client, groups) == group;
            if !is_here || !is_newest || !self.meta.is_up(alive.node) {
                continue;
            }
            let id = crate::sim::world::topics::client_id(alive.client);
            let known = self.groups[&group].client(&id);
            let is_connected =
                |client: &Client| client.epoch == alive.epoch && client.owner() == Some(alive.node);
            if !known.is_some_and(is_connected) {
                wrong.push(format!("conn {conn} is open but recorded as offline"));
            }
        }
        for what in wrong {
            self.fail("P4", what);
        }
    }

    /// Checks that batches are accepted once, in order and unchanged. Returns whether this batch is newly accepted.
    fn check_batch(
        &mut self,
        group: GroupId,
        index: u64,
        batch: &Batch,
        reply: &BatchReply,
    ) -> bool {
        let Some(batch_reply::Result::Replies(replies)) = &reply.result else {
            return false;
        };
        let me = NodeRef::new(batch.node_id, batch.incarnation);
        if me.incarnation == 0 {
            return false;
        }
        let stream = BatchStream::of(batch);
        let taken = self.taken.entry((group, stream, me.node)).or_default();
        let last = match me.incarnation.cmp(&taken.0) {
            std::cmp::Ordering::Less => {
                let what = format!("a batch of {me} was accepted after one of #{}", taken.0);
                self.fail("proposer", what);
                return false;
            }
            std::cmp::Ordering::Equal => taken.1,
            std::cmp::Ordering::Greater => 0,
        };
        if batch.sequence <= last {
            return false;
        }
        *taken = (me.incarnation, batch.sequence);
        let done = self.replies.entry((group, stream, me)).or_default();
        let first = done.len();
        let answers = replies.replies.iter().map(|reply| (index, reply.clone()));
        done.extend(answers);
        let pushed = self.pushed.get(&(group, stream, me));
        let expected = pushed.and_then(|all| all.get(first..first + batch.commands.len()));
        if batch.sequence != last + 1 || expected != Some(&batch.commands[..]) {
            let sequence = batch.sequence;
            let what = format!("batch {sequence} of {me} follows batch {last} in group {group}");
            self.fail("proposer", what);
        }
        true
    }

    /// Records a permitted jump of state time: the leader could reach no replica that carried the time.
    pub fn time_jumped(&mut self, group: GroupId, time_ms: u64, now: u64) {
        let ahead = time_ms as i64 * 100 - (now / MS) as i64 * 112;
        let most = self.time_ahead.entry(group).or_insert(ahead);
        *most = ahead.max(*most);
    }

    /// State time may run at most 10% faster than true time, except for permitted jumps.
    fn check_time(&mut self, group: GroupId, stamped_at: u64) {
        let time_ms = match self.groups.get(&group) {
            Some(state) => state.time_ms(),
            None => self.meta.time_ms(),
        };
        // The margin is larger, because simulated clocks run up to 1% fast and milliseconds are rounded.
        let ahead = time_ms as i64 * 100 - (stamped_at / MS) as i64 * 112;
        let most = self.time_ahead.entry(group).or_insert(ahead);
        let is_late = time_ms == self.time_last.insert(group, time_ms).unwrap_or(0);
        if ahead > *most + 300 && !is_late {
            let what = format!("the time is {} ms too far ahead", (ahead - *most) / 100);
            self.fail("state time", format!("group {group}: {what}"));
        } else if !is_late {
            *most = ahead.max(*most);
        }
    }
}

/// A checksum that does not depend on the order of the records.
pub fn digest<M: prost::Message>(records: &[M]) -> u32 {
    let mut encoded: Vec<Vec<u8>> = records.iter().map(M::encode_to_vec).collect();
    encoded.sort_unstable();
    let mut hasher = crc32fast::Hasher::new();
    for record in encoded {
        hasher.update(&(record.len() as u64).to_le_bytes());
        hasher.update(&record);
    }
    hasher.finalize()
}
