//! One shared subscription in a group: its queue, its members, and the assignment of messages to members.
//!
//! ```text
//!              a member has capacity                 its node: done
//!   waiting ----------------------> given to it ----------------------> gone
//!      ^                              |    |
//!      |  the member leaves, its node |    | QoS 2, and the member may have been sent it:
//!      +------ gives it back ---------+    +--------> gone, as nobody else may have it [MQTT-4.8.2-5]
//! ```
//! A QoS 2 message for a member with a durable session goes into that session first: see `moves`. A message that a
//! member may not read waits for the other members: see `returned` and `rights`.

use std::sync::Arc;

use flotte_cluster_types::id::NodeRef;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::QoS;
use flotte_proto::chunk_refuser::Extent;
use flotte_proto::{
    Fate, GroupWants, IntakeReport, JoinShare, LaneProgress, LeaveShare, MovedCopy, QueueLimits,
    SettledRun, SettledSession, ShareStrategy, SpillRule, Wants,
};
use smallvec::SmallVec;

use super::super::counts::{Counts, is_nearly_full};
use super::super::queue::{Queue, QueuedCopy};
use super::super::{Ceiling, PayloadFiles, Stored};
use super::former::FormerMembers;
use super::lane::Lane;
use super::member::{Credit, Given, Member, Terms};
use super::moves::{Move, Moves};
use super::returned::Returned;
use super::rights::KnownRights;
use super::summary::ShareQueue;
use super::switch::Switch;
use crate::group::PageSize;
use crate::outbox_keys::OutboxKeys;

/// The queue keeps this many slots of settled messages before `close_gaps` frees them. It keeps more if it has more assigned and
/// passed messages than that.
pub(super) const GAPS_MAX: u64 = 4_096;

/// One shared queue, or one lane of it. This file handles its members and their reports. `enqueuing` adds messages, `assigning`
/// gives them to members, `parking` moves them to the disk, and `records` writes snapshots.
#[derive(Debug)]
pub(super) struct Share {
    /// `$share/NAME/FILTER`.
    pub text: Arc<str>,
    /// The queue's `sent_end` marks how far messages have been assigned to members.
    pub queue: Queue,
    pub limits: QueueLimits,
    /// The members, in the order in which they joined. With `WaitSticky`, in the order in which they connected.
    pub members: Vec<Member>,
    /// The clients that have unsubscribed and still hold messages.
    pub former: FormerMembers,
    /// Messages that members gave back. These messages are assigned first.
    pub returned: Returned,
    /// The first message number of a new member. A client that leaves and rejoins thus never sees a number reused.
    pub next_number: u64,
    /// Decides which member with capacity gets the next message.
    pub strategy: ShareStrategy,
    /// The round-robin position: where the search for the next member begins.
    pub cursor: usize,
    /// With `WaitSticky`, the state time at which a message was last assigned.
    pub assigned_ms: u64,
    /// The number of messages that began to wait since the last search for messages to park: see `parking`.
    pub new_waiting: u64,
    /// The last assignment may have stopped early for lack of memory. Only the invariants read it, so it is in no snapshot.
    pub may_have_paused: bool,
    pub rights: KnownRights,
    pub switch: Switch,
    /// Deduplication keys of messages that may be retried.
    pub keys: OutboxKeys,
    /// The log index at which the share was created.
    pub version: u64,
    pub lane: Lane,
    /// The number of lanes that a restore has merged into this one, or 0. The queue has room for all of them until it is empty.
    pub merged_lanes: u32,
    /// The last member that left was offline, so its session has ended. Only the report of lost messages uses this.
    pub was_left_offline: bool,
}

/// The number up to which a member's assigned messages were sent.
#[derive(Debug, Clone, Copy)]
pub(super) enum SentEnd {
    /// All messages may have been sent.
    Unknown,
    At(u64),
    /// The client is still connected and completes the messages below this number.
    Completes(u64),
}

impl SentEnd {
    pub fn of(leave: &LeaveShare) -> Self {
        match (leave.sent_end, leave.completes) {
            (None, _) => Self::Unknown,
            (Some(end), false) => Self::At(end),
            (Some(end), true) => Self::Completes(end),
        }
    }
}

/// The context needed to change a share.
pub(super) struct ShareContext<'a> {
    /// Files for the payloads of long queues.
    pub files: &'a mut PayloadFiles,
    pub moves: &'a mut Moves,
    pub counts: &'a mut Counts,
    /// State time.
    pub now_ms: u64,
    pub level: FeatureLevel,
    pub ceiling: Ceiling,
    pub rule: SpillRule,
    /// The watcher keys of members that have new messages.
    pub updates: &'a mut Vec<Arc<[u8]>>,
}

impl Share {
    pub fn new(text: &str, limits: QueueLimits, version: u64) -> Self {
        Self {
            text: text.into(),
            queue: Queue::default(),
            limits,
            members: Vec::new(),
            former: FormerMembers::default(),
            returned: Returned::default(),
            next_number: 0,
            strategy: ShareStrategy::InTurn,
            cursor: 0,
            assigned_ms: 0,
            new_waiting: 0,
            may_have_paused: true,
            switch: Switch::default(),
            rights: KnownRights::default(),
            keys: OutboxKeys::default(),
            version,
            lane: Lane::default(),
            merged_lanes: 0,
            was_left_offline: false,
        }
    }

    pub fn place_of(&self, client: &[u8]) -> Option<usize> {
        self.members.iter().position(|one| *one.client == *client)
    }

    pub fn message(&self, sequence: u64) -> Option<&Arc<Stored>> {
        self.queue.copy(sequence)?.message.as_ref()
    }

    /// Returns `None` if the client has a newer connection.
    pub fn join(
        &mut self,
        join: &JoinShare,
        node: NodeRef,
        context: &mut ShareContext<'_>,
    ) -> Option<GroupWants> {
        // Added lanes change nothing for the members of the home group, so their open jobs keep their packet ids.
        let dividing = self.lane.get().filter(|_| self.lane.grown_home().is_none());
        let terms = Terms::in_lane(join, dividing.map_or(0, |lane| lane.count));
        let at = self.place_of(&join.client).unwrap_or_else(|| {
            let member = Member::new(&self.text, &join.client, terms, self.next_number);
            self.members.push(member);
            self.members.len() - 1
        });
        if self.members[at].epoch > join.epoch {
            return None;
        }
        self.learn_rights(at, join);
        // An added lane begins with the members of its home group, all offline.
        let is_loaded =
            self.members[at].node.is_none() && self.lane.other().is_some_and(|lane| lane.added);
        let is_new_connection = self.members[at].epoch < join.epoch || is_loaded;
        if is_new_connection {
            // The previous connection may still be open, and all of its assigned messages may have been sent.
            self.leave(at, SentEnd::Unknown, context);
            self.members[at].credit = join.credit.map(|left| Credit { taken_end: 0, left });
            if join.resumes {
                self.resume(at, join.rights);
                context
                    .updates
                    .push(Arc::clone(&self.members[at].watcher_key));
            }
        }
        if needs_queue(join) {
            (self.limits, self.strategy) = (join.limits.unwrap_or_default(), join.strategy());
        }

        let member = &mut self.members[at];
        let keeps_rights = terms.rights != 0 && terms.rights == member.terms.rights;
        member.connect(join.epoch, node, terms);
        if !keeps_rights {
            self.forget_refusals(&join.client);
        }
        self.drop_refused_by_all(context.counts);
        if is_new_connection && self.strategy == ShareStrategy::WaitSticky {
            self.move_to_end(at);
        } else if is_new_connection {
            self.spread_cursors(join);
        }
        Some(self.wanted())
    }

    /// Records the rights of a joining member, and recalls the messages that it may be able to read: see `rights`. Call it before
    /// the member at this place gets the terms of the join.
    fn learn_rights(&mut self, at: usize, join: &JoinShare) {
        for other in 0..self.members.len() {
            if other == at || self.members[other].terms.rights != join.rights {
                self.recall(other);
            }
        }
        if self.rights.insert(join.rights, &join.read_rights)
            && let Some(tracks) = &mut self.returned.tracks
        {
            tracks.handle_new_rights(join.rights, &self.rights, &self.queue);
        }
    }

    /// Takes back the messages that this member may not read, and has got only so that its node refuses them. They wait again,
    /// and its refusals of them will not count.
    fn recall(&mut self, at: usize) {
        let member = &mut self.members[at];
        if !self.rights.contains(member.terms.rights) {
            return;
        }
        let assigned = member.unmoved(member.old_rights_end.max(member.repeated_end));
        let asked = assigned.filter(|(_, sequence)| {
            self.rights
                .excludes(member.terms.rights, &self.queue, *sequence)
        });
        for (number, sequence) in Vec::from_iter(asked) {
            member.remove(number);
            self.returned.insert(sequence);
        }
    }

    /// Gives a returning member the messages that it left open, if they still wait and its new rights admit them.
    fn resume(&mut self, at: usize, rights: u64) {
        self.members[at].resume(|sequence| {
            let waits = !self.rights.excludes(rights, &self.queue, sequence)
                && self.returned.remove(sequence);
            waits.then(|| self.queue.bytes_of(sequence))
        });
    }

    pub fn done(&mut self, sequence: u64, fate: Fate, counts: &mut Counts) {
        self.returned.forget_message(sequence);
        self.queue.settle(sequence, 1, fate, counts);
    }

    /// Records the outcomes that a member's node reports for assigned messages.
    pub fn settle(&mut self, at: usize, settled: &SettledSession, context: &mut ShareContext<'_>) {
        let mut is_busy = false;
        if settled.runs.is_empty() && settled.intake.is_none_or(|one| one.gives_back.is_none()) {
            // An empty report says that the member is busy with the messages of other lanes. That counts as progress.
            self.members[at].full_since_ms = 0;
        }
        for run in &settled.runs {
            self.switch.prolong(context.now_ms);
            let end = run.first.saturating_add(run.count.into());
            let open = self.members[at].given(run.first).map(|(number, ..)| number);
            let open: SmallVec<[u64; 8]> = open.take_while(|number| *number < end).collect();
            for number in open {
                let Some(given) = self.members[at].settle(number) else {
                    continue;
                };
                // The outcome of a move is reported separately, under its key.
                let (Given::Here(sequence, _) | Given::Offered(sequence)) = given else {
                    continue;
                };
                match run.fate() {
                    // The message gets a new number, because the member's node has read past the old one.
                    Fate::Accepted if given == Given::Offered(sequence) => {
                        self.begin_move(at, sequence, context);
                    }
                    Fate::Returned | Fate::Accepted => {
                        self.returned.insert(sequence);
                        self.members[at].note_open(number, given);
                        // The member is about to leave. It gets no more messages unless it joins again.
                        self.members[at].terms.window = 0;
                    }
                    Fate::Deferred => {
                        self.returned.insert(sequence);
                        is_busy = true;
                    }
                    Fate::Refused | Fate::TooLarge if number < self.members[at].old_rights_end => {
                        self.returned.insert(sequence);
                    }
                    fate @ (Fate::Refused | Fate::TooLarge) => {
                        self.returned.refuse(sequence, &self.members[at].client);
                        self.new_waiting += u64::from(context.level >= FeatureLevel::CHUNKS);
                        let last = if fate == Fate::Refused {
                            Fate::Denied
                        } else {
                            fate
                        };
                        self.give_back(sequence, last, context.counts);
                    }
                    fate => self.done(sequence, fate, context.counts),
                }
            }
        }
        if is_busy {
            self.assign_deferred(at, context);
        }
        if let Some(report) = settled.intake.filter(|_| self.members[at].node.is_some()) {
            self.handle_intake(at, report, context);
        }
        self.deal(context);
    }

    /// Applies the report of a connected member.
    fn handle_intake(&mut self, at: usize, report: IntakeReport, context: &mut ShareContext<'_>) {
        let IntakeReport {
            taken_end,
            credit,
            gives_back,
        } = report;
        // Messages that are repeated from a previous connection are never given back, and use no credit.
        let untaken = taken_end.max(self.members[at].repeated_end);
        if let Some(random) = gives_back {
            for (number, sequence) in Vec::from_iter(self.members[at].unmoved(untaken)) {
                self.members[at].remove(number);
                self.returned.insert(sequence);
            }
            // Wake the member's node, which has ignored all updates since it proposed this give-back.
            context
                .updates
                .push(Arc::clone(&self.members[at].watcher_key));
            // Choose a random round-robin position. Otherwise all lanes would try the same member next.
            self.cursor = random as usize % self.members.len();
        }
        let member = &mut self.members[at];
        let used = member.unmoved(untaken).count();
        member.credit = Some(Credit {
            taken_end,
            left: credit.saturating_sub(used as u32),
        });
    }

    /// Records outcomes for the former member with this name, if there is one.
    pub fn settle_former(&mut self, name: &[u8], runs: &[SettledRun], counts: &mut Counts) {
        for (sequence, fate) in self.former.settle(name, runs) {
            match fate {
                Fate::Returned | Fate::Deferred => self.give_back(sequence, Fate::Denied, counts),
                fate => self.done(sequence, fate, counts),
            }
        }
    }

    /// Lets a message wait for a member, connected or not. Drops it with this fate if all have refused it.
    pub fn give_back(&mut self, sequence: u64, fate: Fate, counts: &mut Counts) {
        self.returned.insert(sequence);
        let has_refused = |member: &Member| self.returned.is_refused_by(sequence, &member.client);
        if self.members.iter().all(has_refused) && self.may_drop_refused() {
            self.done(sequence, fate, counts);
        }
    }

    /// Tells whether a message that all members have refused may be dropped. Not while a member is offline, because it may return
    /// with other rights. Below feature level 10, joins name no rights, so the refusals of offline members count too.
    pub fn may_drop_refused(&self) -> bool {
        !self.members.is_empty()
            && self
                .members
                .iter()
                .all(|one| one.node.is_some() || one.terms.rights == 0)
    }

    /// Handles the end of a member's connection or subscription. Its messages are released for other members, where allowed.
    pub fn leave(&mut self, at: usize, sent_end: SentEnd, context: &mut ShareContext<'_>) {
        let counts = &mut *context.counts;
        self.recall(at);
        let has_affinity = self.has_affinity();
        self.lane
            .withdraw_clearance(&mut self.members, at, has_affinity);
        let taken_end = self.members[at]
            .credit
            .map_or(u64::MAX, |one| one.taken_end);
        for (number, given) in self.members[at].leave() {
            match given {
                Given::Offered(sequence) => {
                    self.returned.insert(sequence);
                }
                Given::Moving(key) if context.level >= FeatureLevel::FLOWING_QUEUES => {
                    self.members[at].stray_moves.insert(key);
                }
                _ => {}
            }
            let Given::Here(sequence, qos) = given else {
                continue;
            };
            let member = &mut self.members[at];
            if !matches!(sent_end, SentEnd::At(end) if number >= end.max(member.repeated_end)) {
                member.note_open(number, given);
            }
            let is_exact = qos == QoS::ExactlyOnce as u8;
            match sent_end {
                SentEnd::Completes(end) if number < end => {
                    self.done(sequence, Fate::Handed, counts)
                }
                SentEnd::Unknown if qos == 0 && self.is_ordered_qos0(sequence) => {
                    self.done(sequence, Fate::Abandoned, counts)
                }
                // [MQTT-4.8.2-4], [MQTT-4.8.2-5]
                SentEnd::Unknown if is_exact && number < taken_end => {
                    self.done(sequence, Fate::Abandoned, counts)
                }
                SentEnd::At(end) if is_exact && number < end => {
                    self.done(sequence, Fate::Abandoned, counts);
                }
                _ => {
                    self.returned.insert(sequence);
                }
            }
        }
        self.handle_members_changed();
    }

    /// Removes a member after `leave`. Drops the waiting messages that all other members have refused.
    pub fn remove(&mut self, at: usize, counts: &mut Counts) {
        let former = self.members.remove(at);
        self.next_number = self.next_number.max(former.end());
        self.cursor -= usize::from(self.cursor > at);
        self.forget_refusals(&former.client);
        self.drop_refused_by_all(counts);
    }

    /// Forgets what a member has refused, because it has other rights or was removed.
    fn forget_refusals(&mut self, client: &[u8]) {
        self.returned.forget_member(client);
        self.queue.forget_refuser(client);
        self.rights
            .retain(|hash| self.members.iter().any(|one| one.terms.rights == hash));
    }

    /// Call it after a member has joined or was removed. Drops what all members have refused.
    fn drop_refused_by_all(&mut self, counts: &mut Counts) {
        if self.may_drop_refused() {
            for sequence in self.returned.refused_by_all(self.members.len()) {
                self.done(sequence, Fate::Denied, counts);
            }
            for place in (0..self.queue.parked().len()).rev() {
                let has_refused = |one: &Member| {
                    self.queue.parked()[place].refused_by(&one.client) == Extent::All
                };
                if self.members.iter().all(has_refused) {
                    self.queue.drop_parked(place, Some(Fate::Denied), counts);
                }
            }
        }
        self.handle_members_changed();
    }

    /// Frees the slots of settled messages. The queue keeps such a slot while an earlier message is unsettled, and that can last
    /// for ever. So this gives the assigned and passed messages new sequences without gaps, in the same order. That takes time
    /// linear in their number, but it runs so rarely that the time for each settled message is constant.
    pub fn close_gaps(&mut self, moves: &mut Moves) {
        let gaps = self.queue.gaps();
        let messages = self
            .queue
            .sent_end()
            .saturating_sub(self.queue.first() + gaps);
        // Only renumber from feature level 8 on. A member with `counts_open` proves that the cluster has that level.
        let is_known = || self.members.iter().any(|one| one.terms.counts_open);
        if gaps <= GAPS_MAX.max(messages) || !is_known() {
            return;
        }
        let end = self.queue.sent_end();
        let old = self.queue.close_gaps(end);
        self.renumber(&old, end, moves);
    }

    /// Updates all records that name a message by its sequence. The messages below `end` had the sequences `old`, and are now
    /// numbered from the front of the queue.
    pub fn renumber(&mut self, old: &[u64], end: u64, moves: &mut Moves) {
        let first = self.queue.first();
        let new = |sequence: u64| {
            if sequence >= end {
                Some(sequence)
            } else {
                Some(first + old.binary_search(&sequence).ok()? as u64)
            }
        };
        self.returned.renumber(end, new);
        moves.renumber(&self.text, new);
        for member in &mut self.members {
            member.renumber(new);
        }
        self.former.renumber(new);
    }

    /// Finishes a move, whether the chosen member's session has taken the message or not.
    pub fn moved(&mut self, outcome: &MovedCopy, one: &Move, context: &mut ShareContext<'_>) {
        if !outcome.taken && context.level >= FeatureLevel::CHUNKS {
            // Keep the message in memory, because a running backup identifies it by its address.
            self.queue.pin(one.sequence);
        }
        match outcome.taken {
            true => self.done(one.sequence, Fate::Handed, context.counts),
            false => self.give_back(one.sequence, Fate::Denied, context.counts),
        }
        let place = self.place_of(&one.client);
        if let Some(at) = place {
            self.members[at].stray_moves.remove(&outcome.key);
        }
        if let Some(at) = place.filter(|at| self.members[*at].epoch == one.epoch) {
            if outcome.taken {
                self.members[at].note_moved(one.number);
                context
                    .updates
                    .push(Arc::clone(&self.members[at].watcher_key));
            } else {
                // The member's session group knows that the connection has ended.
                self.members[at].settle(one.number);
                self.leave(at, SentEnd::Unknown, context);
            }
        }
        self.deal(context);
    }

    /// Returns a member's copies starting at `from`, within the limits. A copy that was moved to the session has no message.
    pub fn page(&self, member: &Member, from: u64, size: PageSize) -> Vec<QueuedCopy> {
        let (numbered, mut taken) = (member.given(from), 0);
        // To keep the order, later messages wait for a pending move.
        let numbered = numbered.take_while(|(_, given, _)| !matches!(given, Given::Moving(_)));
        let copies = numbered.filter_map(|(number, given, _)| {
            let (copy, qos) = match given {
                Given::Here(sequence, qos) => (self.queue.copy(sequence), qos),
                Given::Offered(sequence) => (self.queue.copy(sequence), QoS::ExactlyOnce as u8),
                Given::Moved => (None, 0),
                Given::Moving(_) => return None,
            };
            let as_published = member.terms.options.retain_as_published;
            Some(QueuedCopy {
                sequence: number,
                message: copy.and_then(|copy| copy.message.clone()),
                qos,
                // [MQTT-3.3.1-12], [MQTT-3.3.1-13]
                retain: copy.is_some_and(|copy| copy.retain) && as_published,
                subscription_ids: ids(member.terms.id),
                is_repeated: number < member.repeated_end,
            })
        });
        let fits = copies.take(size.copies).take_while(|copy| {
            let has_capacity = taken == 0 || taken < size.bytes;
            taken += copy
                .message
                .as_ref()
                .map_or(0, |message| message.held_bytes());
            has_capacity
        });
        fits.collect()
    }

    /// Tells whether the share can end because it has no members. Only its lane in the home group can know that.
    pub fn is_unused(&self) -> bool {
        self.members.is_empty() && self.lane.other().is_none()
    }

    pub fn wanted(&self) -> GroupWants {
        let wants = match self.limits.qos0 {
            true => Wants::All,
            false => Wants::Reliable,
        };
        // Added lanes are announced only after the cutover, when all of them exist. A message for a missing lane would miss the
        // queue.
        let lane = self
            .lane
            .get()
            .filter(|_| !self.lane.awaits_cut())
            .unwrap_or_default();
        GroupWants {
            wants: wants.into(),
            version: self.version,
            lanes: lane.count,
            added: if lane.added { lane.generation } else { 0 },
        }
    }

    pub fn has_durable_member(&self) -> bool {
        self.members.iter().any(|one| one.terms.is_durable)
    }

    /// How far this lane has come, if its home is another group.
    pub fn progress(&self) -> Option<LaneProgress> {
        self.lane.other().map(|lane| LaneProgress {
            generation: lane.generation,
            version: self.version,
            sent_end: self.queue.sent_end(),
        })
    }

    pub fn is_sticky(&self) -> bool {
        matches!(
            self.strategy,
            ShareStrategy::Sticky | ShareStrategy::WaitSticky
        )
    }

    /// Statistics of the queue and the members.
    pub fn holds(&self) -> ShareQueue {
        let connected = self
            .members
            .iter()
            .filter(|member| member.node.is_some())
            .count();
        let unsent = self.queue.end() - self.queue.sent_end();
        ShareQueue {
            share: self.text.as_ref().to_owned(),
            connected,
            away: self.members.len() - connected,
            messages: self.queue.len().into(),
            waiting: unsent
                + self.queue.parked_size().copies
                + self.returned.waiting().len() as u64,
            bytes: self.queue.bytes(),
            overflowed: self.queue.overflowed(),
            denied: self.queue.denied.into(),
            is_nearly_full: is_nearly_full(&self.queue, &self.own_limits()),
            oldest_ms: self.queue.oldest_ms(),
            lane: self.lane.get(),
            old_jobs: self.lane.old_jobs(&self.queue),
        }
    }

    /// Ends the share and drops its queued messages.
    pub fn end(self, counts: &mut Counts) {
        self.queue.end_all_but(0, counts);
    }

    /// Panics if an invariant is broken. For tests.
    #[cfg(any(test, feature = "testing"))]
    pub fn check_invariants(&self, moves: &Moves) {
        use super::super::queue::Stage;
        use super::assigning::PASSES_MAX;

        self.queue.check_invariants();
        let mut known = self.returned.waiting().clone();
        let mut add = |sequence| assert!(known.insert(sequence), "duplicate {sequence}");
        for (at, member) in self.members.iter().enumerate() {
            let passed = self
                .queue
                .parked()
                .iter()
                .take_while(|one| self.passes(one)(&at));
            assert_eq!(member.passed_chunks, passed.count());
            assert!(member.node.is_some() || member.terms.is_durable && member.load() == 0);
            for (_, given, _) in member.given(0) {
                match given {
                    Given::Here(sequence, _) | Given::Offered(sequence) => add(sequence),
                    Given::Moving(key) => assert!(moves.get(key).is_some()),
                    Given::Moved => {}
                }
            }
        }
        self.former.sequences().for_each(&mut add);
        let moving = moves.iter().filter(|(_, one)| one.share == self.text);
        moving.for_each(|(_, one)| add(one.sequence));
        let first = self.queue.first();
        let sent = (first..self.queue.sent_end()).filter(|sequence| {
            let copy = self.queue.copy(*sequence);
            copy.is_some_and(|copy| copy.stage != Stage::Done)
        });
        assert!(sent.eq(known), "every assigned message has a holder");
        let is_held_up = self.is_due(SpillRule::default(), 0)
            && (self.returned.waiting().len() >= PASSES_MAX || self.may_have_paused)
            || self.waits_for_parking()
            || self.switch.is_holding(&self.queue, self.strategy);
        let unsent = (self.queue.sent_end()..self.queue.head_end()).filter(|_| !is_held_up);
        let mut waiting = self.returned.waiting().iter().copied().chain(unsent);
        let is_idle = waiting.all(|sequence| self.chosen(sequence).is_none());
        assert!(is_idle, "nothing waits while a member can take it");
        assert!(
            !self.may_drop_refused() || self.returned.refused_by_all(self.members.len()).is_empty()
        );
    }
}

pub(super) fn needs_queue(join: &JoinShare) -> bool {
    join.durable && (join.options & 3 > 0 || join.limits.is_some_and(|limits| limits.qos0))
}

fn ids(id: u32) -> SmallVec<[u32; 1]> {
    (id != 0).then_some(id).into_iter().collect()
}
