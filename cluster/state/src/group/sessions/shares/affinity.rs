//! The strategies that bind a message to one member of a shared subscription. With `WaitByTopic` and `WaitSticky`, a message waits
//! until that member has capacity, and the messages for other members pass it. See `stalls` for a member that has none for long.

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Fate, Overflow, QueueLimits, ShareStrategy, SpillRule};

use super::super::counts::Counts;
use super::super::queue::Queue;
use super::member::Member;
use super::share::{Share, ShareContext};
use super::slots::SLOTS;
use super::tracks::TrackKey;

/// The most messages that one round of assignments passes. The next command continues, or the leader's sweep.
pub(super) const PASSES_MAX: usize = 16_384;

impl Share {
    /// Tells whether messages wait for particular members.
    pub fn has_affinity(&self) -> bool {
        matches!(
            self.strategy,
            ShareStrategy::WaitByTopic | ShareStrategy::WaitSticky
        )
    }

    /// Takes the oldest message that has not expired, and whose member has capacity. Returns its sequence and the member's place.
    /// Counts the messages that it passes in `passes`.
    pub fn take_bound(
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
            && !self.waits_for_switch(context)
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

    /// Applies expiry and limits to the oldest messages that wait for their members, before a message of this size is added.
    /// The queue cannot drop them itself, so one silent member would fill it for all others.
    pub fn make_space_among_passed(
        &mut self,
        bytes: u64,
        limits: QueueLimits,
        context: &mut ShareContext<'_>,
    ) {
        while let Some(sequence) = self.first_passed()
            && self
                .message(sequence)
                .is_some_and(|one| one.is_expired(context.now_ms))
        {
            self.done(sequence, Fate::Expired, context.counts);
        }
        let drops_oldest = limits.overflow() == Overflow::DropOld && bytes <= limits.bytes;
        while drops_oldest
            && self.queue.is_full_for(bytes, &limits)
            && let Some(sequence) = self.first_passed()
        {
            self.drop_waiting(sequence, context.counts);
        }
    }

    /// Drops a message that waits for particular members, to make space.
    pub fn drop_waiting(&mut self, sequence: u64, counts: &mut Counts) {
        self.done(sequence, Fate::Refused, counts);
        self.queue.count_overflow(counts);
    }

    pub fn first_passed(&self) -> Option<u64> {
        let first = self.returned.waiting().first().copied();
        first.filter(|_| self.has_affinity())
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

/// The slot for all messages of a publisher. It is never 0, and must be the same in all versions.
pub fn slot_of_publisher(client: &[u8]) -> u32 {
    1 + crc32fast::hash(client) % (SLOTS - 1)
}

pub(super) fn slot_of(queue: &Queue, sequence: u64) -> u32 {
    let message = queue.copy(sequence).and_then(|copy| copy.message.as_ref());
    match message.map_or(0, |message| message.slot()) {
        0 => topic_hash(queue, sequence) % SLOTS,
        slot => slot,
    }
}

pub(super) fn topic_hash(queue: &Queue, sequence: u64) -> u32 {
    let message = queue.copy(sequence).and_then(|copy| copy.message.as_ref());
    message.map_or(0, |message| crc32fast::hash(message.topic()))
}

/// Rendezvous hash of a topic and a member, so few topics move when members change. It must be the same in all versions.
pub(super) fn score(topic: u32, client_hash: u32) -> u64 {
    // The finalizer of SplitMix64.
    let value = u64::from(topic) << 32 | u64::from(client_hash);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
