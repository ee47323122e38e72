//! Adds a message to the queue of a shared subscription, within its limits.

use std::sync::Arc;

use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Fate, Overflow, Publication, QueueLimits};

use super::super::counts::Dropped;
use super::super::enqueuing::qos0_limits;
use super::super::loading::UNLIMITED;
use super::super::queue::{QueueEntry, Stage};
use super::super::{Enqueued, Stored};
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
        let message = if self.drops_slot(message, context) {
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

    /// Tells whether a QoS 0 message comes only to keep its place behind a will. It is not for offline members.
    pub fn only_orders(&self, message: &Publication) -> bool {
        message.ordered && message.qos == 0 && !self.limits.qos0
    }

    /// Such a message must not be sent twice.
    pub fn is_ordered_qos0(&self, sequence: u64) -> bool {
        let copy = self.queue.copy(sequence).filter(|copy| copy.qos == 0);
        copy.and_then(|copy| copy.message.as_ref())
            .is_some_and(|one| one.is_ordered())
    }
}
