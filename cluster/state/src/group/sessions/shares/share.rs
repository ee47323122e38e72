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

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::QoS;
use flotte_proto::{
    Fate, LaneGrowth, LeaveShare, MovedCopy, QueueLimits, SettledSession, ShareLane, ShareStrategy,
    SlotSwitch, SpillRule,
};
use smallvec::SmallVec;

use super::super::counts::Counts;
use super::super::queue::{Queue, QueuedCopy};
use super::super::{Ceiling, PayloadFiles, Stored};
use super::former::Former;
use super::member::{Given, Member};
use super::moves::{Move, Moves};
use super::returned::Returned;
use super::rights::KnownRights;
use crate::group::PageSize;
use crate::outbox_keys::OutboxKeys;

#[derive(Debug)]
pub(super) struct Share {
    /// `$share/NAME/FILTER`.
    pub text: Arc<str>,
    /// The queue's `sent_end` marks how far messages have been assigned to members.
    pub queue: Queue,
    pub limits: QueueLimits,
    /// The members, in the order in which they joined. With `WaitSticky`, in the order in which they connected.
    pub members: Vec<Member>,
    /// The clients that have unsubscribed and still hold messages, by name.
    pub former: BTreeMap<Bytes, Former>,
    /// Messages that members gave back. These messages are assigned first.
    pub returned: Returned,
    /// The first message number of a new member. A client that leaves and rejoins thus never sees a number reused.
    pub next_number: u64,
    /// Decides which member with capacity gets the next message.
    pub strategy: ShareStrategy,
    /// Where the search for the next member begins.
    pub turn: usize,
    /// With `WaitSticky`, the state time at which a message was last assigned.
    pub assigned_ms: u64,
    /// The messages that began to wait since the last search for messages to park: see `parking`.
    pub new_waiting: u64,
    /// The last assignment may have stopped early for lack of memory. Only the invariants read it, so it is in no snapshot.
    pub may_have_paused: bool,
    pub rights: KnownRights,
    pub switch: SlotSwitch,
    /// Deduplication keys of messages that may be retried.
    pub keys: OutboxKeys,
    /// The log index at which the share was created.
    pub version: u64,
    /// Set if this is one lane of the share's queue: see `lanes`.
    pub lane: Option<ShareLane>,
    /// Set until added lanes are open: see `growth`.
    pub growth: Option<LaneGrowth>,
    /// The queue may get lanes without a request.
    pub may_grow: bool,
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
            former: BTreeMap::new(),
            returned: Returned::default(),
            next_number: 0,
            strategy: ShareStrategy::InTurn,
            turn: 0,
            assigned_ms: 0,
            new_waiting: 0,
            may_have_paused: true,
            switch: SlotSwitch::default(),
            rights: KnownRights::default(),
            keys: OutboxKeys::default(),
            version,
            lane: None,
            growth: None,
            may_grow: false,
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

    /// Assigns waiting messages to members that have capacity.
    pub fn deal(&mut self, context: &mut ShareContext<'_>) {
        self.review_members(context);
        self.assign(context);
        while self.pass_over_stalled(context) {
            self.assign(context);
        }
        self.may_have_paused = self.holds_its_part(context.rule, context.now_ms);
    }

    pub fn assign(&mut self, context: &mut ShareContext<'_>) {
        let mut passes = 0;
        while self.has_waiting() && self.with_capacity().next().is_some() {
            let next = if self.has_affinity() {
                self.take_bound(&mut passes, context)
            } else {
                let sequence = self.take_waiting(context);
                sequence.and_then(|one| Some((one, self.chosen(one)?)))
            };
            let Some((sequence, at)) = next else { return };
            self.turn = at + 1;
            if self.strategy == ShareStrategy::WaitSticky {
                self.assigned_ms = context.now_ms;
            }
            let bytes = self.queue.bytes_of(sequence);
            let member = &mut self.members[at];
            if let Some(credit) = &mut member.credit {
                credit.left -= 1;
            }
            let qos = self.queue.copy(sequence).map_or(0, |copy| copy.qos);
            // [MQTT-4.8.2-3]
            let qos = qos.min(member.terms.options.qos as u8);
            if qos < QoS::ExactlyOnce as u8 || !member.terms.is_durable {
                member.give(Given::Here(sequence, qos), bytes);
            } else if member.terms.is_restricted || member.has_offer() {
                // Even a member that is no longer restricted gets an offer, so that no move overtakes an earlier offer.
                member.give(Given::Offered(sequence), bytes);
            } else {
                self.begin_move(at, sequence, context);
                continue;
            }
            context.updates.push(Arc::clone(&member.watcher_key));
        }
    }

    fn begin_move(&mut self, at: usize, sequence: u64, context: &mut ShareContext<'_>) {
        let member = &mut self.members[at];
        let retain = self.queue.copy(sequence).is_some_and(|copy| copy.retain);
        let key = context.moves.insert(Move {
            share: Arc::clone(&self.text),
            version: self.version,
            sequence,
            client: Arc::clone(&member.client),
            epoch: member.epoch,
            number: member.end(),
            id: member.terms.id,
            retain: retain && member.terms.options.retain_as_published,
        });
        member.give(Given::Moving(key), self.queue.bytes_of(sequence));
    }

    pub fn has_waiting(&self) -> bool {
        !self.returned.waiting().is_empty()
            || self.queue.sent_end() < self.queue.end()
            || self.has_parked()
    }

    /// The members with capacity, in round-robin order. Takes linear time if no member has capacity.
    fn with_capacity(&self) -> impl Iterator<Item = usize> {
        let count = self.members.len();
        let in_turn = (0..count).map(move |step| (self.turn + step) % count);
        in_turn.filter(|at| self.members[*at].has_capacity())
    }

    /// Chooses the member for a message, among those that have capacity and have not refused it.
    pub fn chosen(&self, sequence: u64) -> Option<usize> {
        let is_willing = |at: &usize| self.may_take(&self.members[*at], sequence);
        let mut open = self.with_capacity().filter(is_willing);
        match self.strategy {
            ShareStrategy::LeastInflight => open.min_by_key(|at| self.members[*at].load()),
            ShareStrategy::Sticky | ShareStrategy::ByTopic => {
                self.chosen_without_waiting(sequence, open)
            }
            ShareStrategy::WaitByTopic | ShareStrategy::WaitSticky => self
                .member_of(sequence)
                .filter(|at| self.is_open_for(*at, sequence)),
            ShareStrategy::InTurn => open.next(),
        }
    }

    /// Tells whether a member has not refused this message, and would pass no parked one with it.
    pub fn may_take(&self, member: &Member, sequence: u64) -> bool {
        sequence < self.queue.mark(member.passed_chunks)
            && !self.returned.is_refused_by(sequence, &member.client)
    }

    pub fn is_open_for(&self, at: usize, sequence: u64) -> bool {
        self.members[at].has_capacity() && self.may_take(&self.members[at], sequence)
    }

    /// Takes the next waiting message that has not expired, and that a member with capacity has not refused.
    fn take_waiting(&mut self, context: &mut ShareContext<'_>) -> Option<u64> {
        loop {
            let open = self.members.iter().filter(|member| member.has_capacity());
            let mut open =
                open.map(|member| (&member.client, self.queue.mark(member.passed_chunks)));
            let sequence = if let Some(sequence) = self.returned.take(open.clone()) {
                sequence
            } else {
                let next = self.queue.sent_end();
                let is_taken = !self.has_parked() || open.any(|(_, end)| next < end);
                (is_taken && next < self.queue.head_end()).then_some(())?;
                self.queue.note_sent(next + 1);
                next
            };
            match self.message(sequence) {
                Some(message) if !message.is_expired(context.now_ms) => return Some(sequence),
                Some(_) => self.done(sequence, Fate::Expired, context.counts),
                None => {}
            }
        }
    }

    pub fn done(&mut self, sequence: u64, fate: Fate, counts: &mut Counts) {
        self.returned.forget_message(sequence);
        self.queue.settle(sequence, 1, fate, counts);
    }

    /// Records the outcomes that a member's node reports for assigned messages.
    pub fn settle(&mut self, at: usize, settled: &SettledSession, context: &mut ShareContext<'_>) {
        let mut is_busy = false;
        if settled.runs.is_empty() && settled.intake.is_none_or(|one| one.gives_back.is_none()) {
            // The member works on the messages of other lanes.
            self.members[at].full_since_ms = 0;
        }
        for run in &settled.runs {
            self.prolong_switch(context.now_ms);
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

    /// Lets a message wait for a member, connected or not. Drops it with this fate if all have refused it.
    pub fn give_back(&mut self, sequence: u64, fate: Fate, counts: &mut Counts) {
        self.returned.insert(sequence);
        let has_refused = |member: &Member| self.returned.is_refused_by(sequence, &member.client);
        if self.members.iter().all(has_refused) && self.may_drop_refused() {
            self.done(sequence, fate, counts);
        }
    }

    /// An offline member may return with other rights, so its refusals drop nothing. Below feature level 10, joins name no rights.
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
        self.withdraw_clearance(at);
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
        self.turn -= usize::from(self.turn > at);
        self.forget_refusals(&former.client);
        self.drop_refused_by_all(counts);
    }

    /// Finishes a move, whether the chosen member's session has taken the message or not.
    pub fn moved(&mut self, outcome: &MovedCopy, one: &Move, context: &mut ShareContext<'_>) {
        if !outcome.taken && context.level >= FeatureLevel::CHUNKS {
            // A running backup knows this message by its address.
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

    /// Ends the share and drops its queued messages.
    pub fn end(self, counts: &mut Counts) {
        self.queue.end_all_but(0, counts);
    }
}

fn ids(id: u32) -> SmallVec<[u32; 1]> {
    (id != 0).then_some(id).into_iter().collect()
}
