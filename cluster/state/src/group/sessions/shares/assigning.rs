//! Assigns the messages of a shared subscription to its members.
//!
//! `WaitByTopic` and `WaitSticky` have *affinity*: they bind a message to one member. The message waits until that member has capacity,
//! and the messages for other members pass it.
//!
//! A member that holds up the queue is *stalled*: its topics go to other members, or with `WaitSticky` it becomes the last
//! choice. That happens only while messages wait and another member is idle. It happens after ten seconds without progress, or at
//! once if the queue is half full and the idle member may take the messages. The stalled member keeps the messages that it
//! already has.

use std::sync::Arc;

use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::QoS;
use flotte_proto::{Fate, JoinShare, ShareStrategy, SpillRule};

use super::member::{Given, Member, STALL_MS};
use super::moves::Move;
use super::share::{Share, ShareContext};
use super::slots::{score, slot_of, topic_hash};
use super::tracks::TrackKey;

/// The most messages that one round of assignments passes over. The next command continues from there, or else the leader's sweep
/// does.
pub(super) const PASSES_MAX: usize = 16_384;

impl Share {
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
            self.cursor = at + 1;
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

    pub fn begin_move(&mut self, at: usize, sequence: u64, context: &mut ShareContext<'_>) {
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
        let from_cursor = (0..count).map(move |step| (self.cursor + step) % count);
        from_cursor.filter(|at| self.members[*at].has_capacity())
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

    /// Tells whether a member may get this message. It must not have refused it, and no earlier parked message may be waiting for
    /// it.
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

    /// Tells whether messages wait for particular members.
    pub fn has_affinity(&self) -> bool {
        matches!(
            self.strategy,
            ShareStrategy::WaitByTopic | ShareStrategy::WaitSticky
        )
    }

    /// Takes the oldest message that has not expired, and whose member has capacity. Returns its sequence and the member's place.
    /// Counts the messages that it passes in `passes`.
    fn take_bound(
        &mut self,
        passes: &mut usize,
        context: &mut ShareContext<'_>,
    ) -> Option<(u64, usize)> {
        loop {
            let (sequence, at) = self
                .take_passed()
                .or_else(|| self.take_unsent(passes, context))?;
            match self.message(sequence) {
                Some(message) if !message.is_expired(context.now_ms) => {
                    return Some((sequence, at));
                }
                Some(_) => self.done(sequence, Fate::Expired, context.counts),
                None => {}
            }
        }
    }

    fn take_passed(&mut self) -> Option<(u64, usize)> {
        let tracks = self.returned.tracks(
            |sequence, refusers| TrackKey {
                slot: slot_of(&self.queue, sequence),
                refusers,
                excluding: self.rights.excluding(&self.queue, sequence),
            },
            |key| member_of_track(&self.members, self.strategy, key),
        );
        let open = (0..self.members.len()).filter(|at| self.members[*at].has_capacity());
        let (sequence, at) = open
            .filter_map(|at| Some((tracks.first_for(at)?, at)))
            .filter(|(sequence, at)| *sequence < self.queue.mark(self.members[*at].passed_chunks))
            .min()?;
        self.returned.remove(sequence);
        Some((sequence, at))
    }

    fn take_unsent(
        &mut self,
        passes: &mut usize,
        context: &ShareContext<'_>,
    ) -> Option<(u64, usize)> {
        while self.queue.sent_end() < self.queue.head_end()
            && *passes < PASSES_MAX
            && !self.waits_for_parking()
            && !self.switch.must_wait(&self.queue, self.strategy, context)
        {
            let next = self.queue.sent_end();
            let member = self.member_of(next);
            let member = member.filter(|at| self.is_open_for(*at, next));
            let may_pass =
                || self.may_assign_later() && !self.holds_its_part(context.rule, context.now_ms);
            if member.is_none() && !may_pass() {
                break;
            }
            self.queue.note_sent(next + 1);
            if let Some(at) = member {
                return Some((next, at));
            }
            self.returned.insert(next);
            self.new_waiting += u64::from(context.level >= FeatureLevel::CHUNKS);
            *passes += 1;
        }
        None
    }

    /// Tells whether a member with capacity may get a message behind one that waits.
    fn may_assign_later(&self) -> bool {
        if self.strategy != ShareStrategy::WaitSticky {
            return self.has_affinity();
        }
        let is_first_choice = |at: usize| {
            let mut earlier = self.members[..at].iter().filter(|one| one.node.is_some());
            !earlier.any(|one| {
                self.rights
                    .covers(one.terms.rights, self.members[at].terms.rights)
            })
        };
        !self.rights.is_empty()
            && (0..self.members.len())
                .any(|at| self.is_open_for(at, self.queue.sent_end()) && is_first_choice(at))
    }

    /// The place of the member that a message waits for.
    pub fn member_of(&self, sequence: u64) -> Option<usize> {
        self.member_among(sequence, self.rights.excluding(&self.queue, sequence))
    }

    /// Like [`Share::member_of`], if the rights that exclude the message are known.
    pub fn member_among(&self, sequence: u64, excluding: Vec<u64>) -> Option<usize> {
        let key = TrackKey {
            slot: slot_of(&self.queue, sequence),
            refusers: self.returned.refusers(sequence),
            excluding,
        };
        member_of_track(&self.members, self.strategy, &key)
    }

    /// Tells whether a round of assignments is due, although no message, acknowledgement or member has come.
    pub fn is_due(&self, rule: SpillRule, now_ms: u64) -> bool {
        let may_pass = self.may_assign_later()
            && self.queue.sent_end() < self.queue.head_end()
            && self.members.iter().any(Member::has_capacity)
            && !self.waits_for_parking()
            && !self.holds_its_part(rule, now_ms);
        may_pass || self.stalled(now_ms, false).is_some()
    }

    /// Makes a member the last choice of `WaitSticky`.
    pub fn move_to_end(&mut self, at: usize) {
        self.members[at..].rotate_left(1);
        self.handle_members_changed();
    }

    /// Like [`KnownRights::excluding`], but faster for a message that has a track.
    pub fn excluding(&self, sequence: u64) -> Vec<u64> {
        let tracks = self
            .returned
            .tracks
            .as_ref()
            .filter(|_| !self.rights.is_empty());
        match tracks.and_then(|tracks| tracks.key_of(sequence)) {
            Some(key) => key
                .excluding
                .iter()
                .copied()
                .filter(|hash| self.rights.contains(*hash))
                .collect(),
            None => self.rights.excluding(&self.queue, sequence),
        }
    }

    /// Gives each lane a different round-robin position, so that the lanes do not all begin with the same member. The members are
    /// sorted first, because the lanes may have got the joins in different orders.
    pub fn spread_cursors(&mut self, join: &JoinShare) {
        if self.lane.get().is_none() || join.credit.is_none() || self.has_affinity() {
            return;
        }
        self.members.sort_by(|a, b| a.client.cmp(&b.client));
        self.handle_members_changed();
        let places = 0..self.members.len();
        let connected = places.filter(|at| self.members[*at].node.is_some());
        let skipped = join.turn as usize % connected.clone().count().max(1);
        self.cursor = connected.clone().nth(skipped).unwrap_or(0);
    }

    /// Runs before a round of assignments. A stalled member gets its topics back when half of its window is free, or
    /// when it has capacity and all others hang.
    fn review_members(&mut self, context: &ShareContext<'_>) {
        if self.strategy == ShareStrategy::WaitSticky
            && let Some(at) = self.stalled(context.now_ms, false)
        {
            self.move_to_end(at);
        }
        if !self.members.iter().any(|one| one.is_stalled) {
            return;
        }
        let mut others = self
            .members
            .iter()
            .filter(|one| one.node.is_some() && !one.is_stalled);
        let do_others_hang = others.all(|one| one.hangs(context.now_ms));
        let mut has_changed = false;
        for member in self.members.iter_mut().filter(|one| one.is_stalled) {
            let has_recovered = 2 * member.load() <= member.terms.window.into();
            if member.has_capacity() && (has_recovered || do_others_hang) {
                (member.is_stalled, has_changed) = (false, true);
            }
        }
        if has_changed {
            self.handle_members_changed();
        }
    }

    /// Runs after a round of assignments. Returns whether a member has lost its place, so that another round is due.
    fn pass_over_stalled(&mut self, context: &ShareContext<'_>) -> bool {
        if context.level < FeatureLevel::FLOWING_QUEUES
            || !(self.has_affinity() || self.queue.has_chunks())
        {
            return false;
        }
        for member in &mut self.members {
            if !member.is_full() {
                member.full_since_ms = 0;
            } else if member.full_since_ms == 0 {
                member.full_since_ms = context.now_ms;
            }
        }
        let limits = self.limits_within(context.ceiling, 0);
        let Some(at) = self.stalled(context.now_ms, self.queue.is_half_full(&limits)) else {
            return false;
        };
        if self.strategy == ShareStrategy::WaitSticky {
            self.move_to_end(at);
        } else {
            self.members[at].is_stalled = true;
            self.handle_members_changed();
        }
        true
    }

    /// The place of a member that has held up the others for too long.
    fn stalled(&self, now_ms: u64, is_urgent: bool) -> Option<usize> {
        let is_held_up =
            self.has_affinity() && self.has_waiting() && self.members.iter().any(Member::is_idle);
        is_held_up.then_some(())?;
        let replaceable = (is_urgent && !self.rights.is_empty()).then(|| self.replaceable());
        // A member with stray moves is not replaced early. Their messages may come back, and it must get them before later ones
        // go to other members.
        let is_pressed = |at: usize| {
            is_urgent
                && self.members[at].stray_moves.is_empty()
                && replaceable.is_none_or(|all| all.contains(&Some(at)))
        };
        let mut end = self.members.len();
        if self.strategy == ShareStrategy::WaitSticky && self.rights.is_empty() {
            let at = self.members.iter().position(|one| one.node.is_some())?;
            let is_due = is_pressed(at) || now_ms >= self.assigned_ms + STALL_MS;
            return (is_due && self.members[at].is_full()).then_some(at);
        } else if self.strategy == ShareStrategy::WaitSticky {
            // With different rights, each member may be the first choice for some messages. So any member before the last idle
            // one may hold that one up.
            end = self.members.iter().rposition(Member::is_idle)?;
        }
        (0..end).find(|at| {
            let one = &self.members[*at];
            (is_pressed(*at) || one.hangs(now_ms)) && one.is_full() && !one.is_stalled
        })
    }

    /// The members that an idle member could replace. Only two messages are checked: the newest waiting one, and the next unsent
    /// one. The member of each is returned if an idle member may read that message. A search of all messages would be too slow,
    /// and these two change as the queue grows.
    fn replaceable(&self) -> [Option<usize>; 2] {
        let unsent = Some(self.queue.sent_end()).filter(|next| *next < self.queue.head_end());
        [self.returned.waiting().last().copied(), unsent].map(|sequence| {
            let sequence = sequence?;
            let excluding = self.excluding(sequence);
            let may_read = |one: &Member| {
                excluding.binary_search(&one.terms.rights).is_err()
                    && !self.returned.is_refused_by(sequence, &one.client)
            };
            self.members
                .iter()
                .any(|one| one.is_idle() && may_read(one))
                .then_some(())?;
            self.member_among(sequence, excluding)
        })
    }

    /// Only for old logs, of feature level 9. A busy member has settled messages as `Deferred`, so the other members get them
    /// first.
    pub fn assign_deferred(&mut self, at: usize, context: &mut ShareContext<'_>) {
        let window = std::mem::take(&mut self.members[at].terms.window);
        self.assign(context);
        self.members[at].terms.window = window;
    }

    /// Only for old logs. Below level 8, `Sticky` and `ByTopic` choose among the members with capacity. No message waits for its member.
    fn chosen_without_waiting(
        &self,
        sequence: u64,
        open: impl Iterator<Item = usize>,
    ) -> Option<usize> {
        if self.strategy == ShareStrategy::Sticky {
            return open.min();
        }
        let topic = topic_hash(&self.queue, sequence);
        open.max_by_key(|at| score(topic, self.members[*at].client_hash))
    }
}

/// Chooses among the connected members that have not refused the messages of a track. Those that may read them come first.
fn member_of_track(members: &[Member], strategy: ShareStrategy, key: &TrackKey) -> Option<usize> {
    let mut willing = (0..members.len()).filter(|at| {
        let member = &members[*at];
        member.node.is_some() && !key.refusers.contains(&member.client)
    });
    let may_read = |at: &usize| {
        key.excluding
            .binary_search(&members[*at].terms.rights)
            .is_err()
    };
    match strategy {
        ShareStrategy::WaitSticky => willing.clone().find(may_read).or_else(|| willing.next()),
        _ => willing.max_by_key(|at| (may_read(at), members[*at].rank(key.slot))),
    }
}
