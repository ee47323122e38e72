//! Adds a message to the queue of a shared subscription, and keeps the queue within its limits.

use std::sync::Arc;

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Fate, Overflow, Publication, QueueLimits, SpillRule};

use super::super::counts::{Counts, Dropped};
use super::super::enqueuing::qos0_limits;
use super::super::loading::UNLIMITED;
use super::super::queue::{QueueEntry, Stage};
use super::super::{Ceiling, Enqueued, Stored};
use super::share::{Share, ShareContext};

/// How many later messages may pass a refused message, beyond the queue's limit. Each keeps a slot until that message is gone,
/// or until `close_gaps` runs.
const PASSED_MAX: u64 = 250_000;

impl Share {
    /// Queues a message. The result tells whether the publisher must be notified of a rejection.
    pub fn enqueue(&mut self, message: &Publication, context: &mut ShareContext<'_>) -> Enqueued {
        if self.queue.len() == 0 {
            self.merged_lanes = 0;
        }
        let is_full = || {
            let bytes = Stored::bytes_of(message);
            let limits = qos0_limits(self.limits_within(context.ceiling, bytes), message);
            self.queue.len() > 0 && self.queue.is_full_for(bytes, &limits)
        };
        if self.only_orders(message) && is_full() {
            context.counts.accepted += 1;
            context.counts.drop(Dropped::QueueFull, 1);
            return Enqueued {
                is_matched: true,
                ..Enqueued::default()
            };
        }
        let copy = self.copy_of(message, context);
        let bytes = copy.message.as_ref().map_or(0, |one| one.held_bytes());
        let limits = self.limits_within(context.ceiling, bytes);
        let limits = self.make_space_among_parked(bytes, limits, context.counts);
        self.make_space_among_passed(bytes, limits, context);
        let binding = if context.level >= FeatureLevel::CHUNKS {
            limits
        } else {
            self.limits
        };
        self.drop_refused(bytes, binding, context);
        self.push(copy, &limits, context)
    }

    /// Queues a job that a session could not send. Its publisher was told that the queue has it, so no limit refuses it.
    pub fn take_back(&mut self, job: &Publication, context: &mut ShareContext<'_>) -> Enqueued {
        let copy = self.copy_of(job, context);
        self.push(copy, &UNLIMITED, context)
    }

    fn copy_of(&mut self, message: &Publication, context: &mut ShareContext<'_>) -> QueueEntry {
        let by_topic;
        let message = if self.switch.drops_slot(message, &self.queue, context) {
            by_topic = Publication {
                slot: 0,
                ..message.clone()
            };
            &by_topic
        } else {
            message
        };
        let stored = Stored::with_files(message, context.now_ms, context.files);
        QueueEntry {
            message: Some(Arc::new(stored)),
            qos: message.qos.min(2) as u8,
            retain: message.retain,
            stage: Stage::Waiting,
            is_assigned: false,
            ..QueueEntry::with_ids(&[])
        }
    }

    fn push(
        &mut self,
        copy: QueueEntry,
        limits: &QueueLimits,
        context: &mut ShareContext<'_>,
    ) -> Enqueued {
        // Assigned messages stay. The others may be dropped to free space.
        let is_in = self.queue.push(
            copy,
            limits,
            false,
            context.level,
            context.now_ms,
            context.counts,
        );
        self.deal(context);
        Enqueued {
            is_matched: true,
            is_refused: !is_in && self.limits.overflow() == Overflow::Refuse,
            updates: Vec::new(),
        }
    }

    /// Applies expiry and limits to the oldest refused messages, before a message of this size is added.
    fn drop_refused(&mut self, bytes: u64, limits: QueueLimits, context: &mut ShareContext<'_>) {
        let drops_oldest =
            self.limits.overflow() == Overflow::DropOld && bytes <= self.limits.bytes;
        while let Some(sequence) = self.returned.first_refused() {
            let passed = self.queue.end() - sequence;
            if self
                .message(sequence)
                .is_some_and(|one| one.is_expired(context.now_ms))
            {
                self.done(sequence, Fate::Expired, context.counts);
            } else if drops_oldest && self.queue.is_full_for(bytes, &limits)
                || passed > u64::from(self.own_limits().messages) + PASSED_MAX
            {
                self.drop_waiting(sequence, context.counts);
            } else {
                return;
            }
        }
    }

    /// Tells whether this QoS 0 message is queued only to keep its order behind a will. Such a message is not kept for offline
    /// members.
    pub fn only_orders(&self, message: &Publication) -> bool {
        message.ordered && message.qos == 0 && !self.limits.qos0
    }

    /// Tells whether this is a QoS 0 message that is queued to keep its order. It must not be sent twice.
    pub fn is_ordered_qos0(&self, sequence: u64) -> bool {
        let copy = self.queue.copy(sequence).filter(|copy| copy.qos == 0);
        copy.and_then(|copy| copy.message.as_ref())
            .is_some_and(|one| one.is_ordered())
    }

    /// The limits outside a shortage.
    pub fn own_limits(&self) -> QueueLimits {
        let lanes = self.merged_lanes.max(1);
        QueueLimits {
            messages: self.limits.messages.saturating_mul(lanes),
            bytes: self.limits.bytes.saturating_mul(lanes.into()),
            ..self.limits
        }
    }

    /// The limits for the next message, which has `bytes`.
    pub fn limits_within(&self, ceiling: Ceiling, bytes: u64) -> QueueLimits {
        let ceiling = if self.holds_for_members() {
            ceiling.without_evictions()
        } else {
            ceiling
        };
        ceiling.narrow(self.own_limits(), &self.queue, bytes, || self.is_read())
    }

    /// Tells whether an unbounded number of messages may wait in memory for particular members. No eviction takes those: only
    /// parking brings them to the disk. Messages that wait only because their member is busy do not count. In a shortage their
    /// number is bounded, so they need no cut.
    fn holds_for_members(&self) -> bool {
        let mut pairs = self.members.windows(2);
        let are_unequal = pairs.any(|pair| pair[0].terms.rights != pair[1].terms.rights);
        !self.returned.waiting().is_empty()
            && (self.returned.has_refusals()
                || are_unequal && (self.has_affinity() || self.has_parked()))
    }

    pub fn is_evictable(&self, rule: SpillRule) -> bool {
        rule.packs.is_some() && !self.holds_for_members()
    }

    /// The oldest message that waits for particular members. Refused messages count only from feature level 10 on, which brings
    /// the spill rule. Before that level, cuts spare them.
    pub fn first_held(&self, rule: SpillRule) -> Option<u64> {
        let is_held = self.has_affinity()
            || self.has_parked()
            || rule.passed_max > 0 && self.returned.has_refusals();
        self.returned.waiting().first().copied().filter(|_| is_held)
    }

    pub fn is_read(&self) -> bool {
        self.members.iter().any(|member| member.node.is_some())
    }

    /// Applies "drop-old" to a queue with parked chunks, before a message of this size is added. Returns the limits for that
    /// message. A command cannot read a chunk to drop a part of it. So the oldest chunk stays, beyond the limits, until the queue
    /// is full without it.
    fn make_space_among_parked(
        &mut self,
        bytes: u64,
        limits: QueueLimits,
        counts: &mut Counts,
    ) -> QueueLimits {
        while self.has_parked() && limits.overflow() == Overflow::DropOld && bytes <= limits.bytes {
            let oldest = self.oldest_parked();
            // That extra room is not given in a shortage, which has narrowed the limits so that the queue does not grow.
            let spare = oldest
                .filter(|_| limits == self.own_limits())
                .unwrap_or_default();
            let wider = QueueLimits {
                messages: limits.messages.saturating_add(spare.copies as u32),
                bytes: limits.bytes.saturating_add(spare.bytes),
                ..limits
            };
            if !self.queue.is_full_for(bytes, &wider) {
                return wider;
            }
            match self.returned.waiting().first() {
                Some(&sequence) if oldest.is_none() => self.drop_waiting(sequence, counts),
                _ => self.drop_parked(0, None, counts),
            }
        }
        limits
    }

    /// Applies expiry and limits to the oldest messages that wait for their members, before a message of this size is added.
    /// `Queue` counts them as sent, and never drops them. Without this step, one silent member would fill the queue for all
    /// others.
    fn make_space_among_passed(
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

    fn first_passed(&self) -> Option<u64> {
        let first = self.returned.waiting().first().copied();
        first.filter(|_| self.has_affinity())
    }

    /// The oldest message that waits for particular members, if it has expired. Always `None` below feature level 10, which
    /// brings the spill rule.
    pub fn first_expired(&self, rule: SpillRule, now_ms: u64) -> Option<u64> {
        let sequence = self.first_held(rule).filter(|_| rule.passed_max > 0)?;
        self.message(sequence)?
            .is_expired(now_ms)
            .then_some(sequence)
    }
}
