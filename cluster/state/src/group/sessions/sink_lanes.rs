//! The queue of a sink's lane. Its session is always offline. A *claim* marks copies as sent, so that they keep their numbers.

use std::sync::Arc;

use flotte_cluster_sink_catalog::LaneId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{AdvanceLane, Fate, Overflow, Publication, QueueLimits, SinkCopies};

use super::ceiling::Ceiling;
use super::loading::UNLIMITED;
use super::queue::{Listing, QueueEntry, Stage};
use super::{Enqueued, PageSize, QueuedCopy, Session, SessionNo, Sessions, Stored, Sums};

/// A lane at one moment. Its copies have the numbers from `first` to before `end`.
#[derive(Debug, Clone, Copy, Default)]
pub struct LaneView {
    pub first: u64,
    pub claimed_end: u64,
    /// A claim ends here. Dead letters can be claimed only as far as an operator has resent them.
    pub claimable_end: u64,
    pub end: u64,
    pub bytes: u64,
    pub overflowed: u64,
    pub delivered: u64,
    /// The age of the oldest copy, and that of the oldest unclaimed one.
    pub lag_ms: u64,
    pub unclaimed_lag_ms: u64,
    pub limits: QueueLimits,
}

impl Sessions {
    pub(in crate::group) fn lane_view(&self, number: SessionNo, now_ms: u64) -> Option<LaneView> {
        let session = self.get(number)?;
        let queue = &session.queue;
        let age_ms = |sequence| {
            Some(now_ms.saturating_sub(queue.copy(sequence)?.message.as_ref()?.since_ms()))
        };
        Some(LaneView {
            first: queue.first(),
            claimed_end: queue.sent_end(),
            claimable_end: session.claimable_end(),
            end: queue.end(),
            bytes: queue.bytes(),
            overflowed: queue.overflowed(),
            delivered: 0,
            lag_ms: age_ms(queue.first()).unwrap_or(0),
            unclaimed_lag_ms: age_ms(queue.sent_end()).unwrap_or(0),
            limits: session.limits,
        })
    }

    pub(in crate::group) fn lane_page(
        &self,
        number: SessionNo,
        from: u64,
        size: PageSize,
    ) -> Option<Vec<QueuedCopy>> {
        Some(self.get(number)?.queue.page(
            from,
            &QueueLimits {
                window: u32::MAX,
                ..UNLIMITED
            },
            size,
        ))
    }

    pub(in crate::group) fn lane_listing(&self, number: SessionNo, from: u64) -> Option<Listing> {
        Some(self.get(number)?.queue.listing(from))
    }

    /// Adds a stamped copy to each lane.
    pub(in crate::group) fn enqueue_in_lanes(
        &mut self,
        message: &Publication,
        copies: &SinkCopies,
        lanes: &[SessionNo],
        now_ms: u64,
    ) -> Enqueued {
        let properties = if message.properties.is_empty() {
            copies.stamp.clone()
        } else {
            [&copies.stamp[..], &message.properties].concat().into()
        };
        let stamped = Publication {
            properties,
            ..message.clone()
        };
        let stored = Arc::new(Stored::with_files(&stamped, now_ms, &mut self.files));
        let (mut result, ceiling) = (Enqueued::default(), self.ceiling(now_ms));
        for number in lanes {
            let Some(session) = self.get(*number) else {
                continue;
            };
            let mut ceiling = ceiling.for_lane(&session.client, &self.stops, now_ms);
            let is_dead = LaneId::is_dead(&session.client);
            // In a shortage, older dead letters may give way. Otherwise one without room stays in its first lane, and is not dropped.
            let gives_way =
                self.level >= FeatureLevel::PACKS && session.limits.overflow() == Overflow::DropOld;
            let is_full = || {
                let (queue, bytes) = (&session.queue, stored.held_bytes());
                let binding = if gives_way {
                    Ceiling::default()
                } else {
                    ceiling
                };
                queue.is_full_for(
                    bytes,
                    &binding.narrow(session.limits, queue, bytes, || true),
                )
            };
            if is_dead && !copies.replaces && session.queue.len() > 0 && is_full() {
                result.is_refused = true;
                continue;
            }
            ceiling.is_lifted = is_dead && (copies.replaces || !gives_way);
            result.updates.push(Arc::clone(&session.client));
            let copy = QueueEntry {
                message: Some(Arc::clone(&stored)),
                qos: 1,
                retain: message.retain,
                stage: Stage::Waiting,
                // No chunk takes an assigned copy.
                is_assigned: is_dead && self.level < FeatureLevel::PACKS,
                ..QueueEntry::with_ids(&[])
            };
            self.push(number.0, copy, ceiling, now_ms, &mut result);
        }
        result
    }

    /// Returns the number of copies that are newly delivered.
    pub(in crate::group) fn advance_lane(
        &mut self,
        number: SessionNo,
        command: &AdvanceLane,
    ) -> u64 {
        let Some(session) = self.all.get_mut(number.0) else {
            return 0;
        };
        self.sums.subtract(Sums::of(session));
        session.limits = command.limits.unwrap_or(session.limits);
        let (queue, mut delivered) = (&mut session.queue, 0);
        for run in &command.settled {
            // A lane is settled from its front, and only as far as it is claimed.
            if run.first <= queue.first() && run.first + u64::from(run.count) <= queue.sent_end() {
                let before = queue.first();
                queue.settle(run.first, run.count, run.fate(), &mut self.counts);
                delivered += (queue.first() - before) * u64::from(run.fate() == Fate::Delivered);
            }
        }
        if command.resends && self.level >= FeatureLevel::PACKS {
            queue.offered_end = queue.end();
        }
        let claimable_end = if self.level >= FeatureLevel::PACKS {
            session.claimable_end()
        } else {
            u64::MAX
        };
        let queue = &mut session.queue;
        let (mut end, mut bytes) = (queue.first(), 0);
        while end < queue.head_end().min(claimable_end)
            && end - queue.first() < command.claim_messages
            && bytes < command.claim_bytes
        {
            (end, bytes) = (end + 1, bytes + queue.bytes_of(end));
        }
        queue.note_sent(end);
        if command.discards {
            queue.discard(&mut self.counts);
        }
        self.sums.add(Sums::of(session));
        self.paging.note(number.0, session);
        delivered
    }
}

impl Session {
    fn claimable_end(&self) -> u64 {
        if LaneId::is_dead(&self.client) {
            self.queue.fixed_end()
        } else {
            self.queue.end()
        }
    }
}
