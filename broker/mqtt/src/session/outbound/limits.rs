//! The queue limits of a session and its overflow policy.

use super::Outbound;
use crate::packet::QoS;
use crate::session::config::Overflow;
use crate::session::message::Delivery;
use crate::session::tally::{DropReason, Tally};

/// The replay of retained messages pauses while this many copies are held.
const REPLAYED_MAX: usize = 1_000;

impl Outbound {
    /// Applies the overflow policy and returns whether the new copy fits. Sent copies are never evicted. An empty session accepts
    /// any copy. A copy above the byte limit is also accepted if the other copies use at most half of that limit; the packet size
    /// limit bounds such a copy.
    pub(super) fn make_space(
        &mut self,
        delivery: &Delivery,
        now_ms: u64,
        tally: &mut Tally,
    ) -> bool {
        if delivery.is_from_share_queue() {
            return true;
        }
        let bytes = delivery.message.held_bytes();
        let bytes_max = self.bytes_max_for(delivery.qos);
        if self.exceeds(bytes, bytes_max) {
            // [MQTT-3.3.2-5]
            tally.expired += self.queue.drop_expired(now_ms) as u32;
        }
        while self.exceeds(bytes, bytes_max) {
            if self.config.overflow == Overflow::DropNew || bytes > bytes_max {
                return self.is_empty();
            }
            if !self.drop_oldest(delivery.qos, now_ms, tally) {
                return self.is_empty() || self.keeps_newest(delivery, bytes_max);
            }
        }
        true
    }

    /// Whether a live queue that is full of sent copies takes one more. That copy has to wait, so the next one replaces it.
    fn keeps_newest(&self, delivery: &Delivery, bytes_max: usize) -> bool {
        let waits = delivery.qos > QoS::AtMostOnce && !self.window_allows();
        waits && self.stored.is_none() && self.queue.len() == 0 && self.bytes() <= bytes_max
    }

    /// Whether the session is empty, or stays within a quarter of its limits with a copy of this size.
    pub fn can_take_replayed(&self, bytes: usize) -> bool {
        let config = &self.config;
        let messages_fit = self.queued() < (config.queue_max_messages / 4).min(REPLAYED_MAX);
        self.is_empty() || messages_fit && self.bytes() + bytes <= self.bytes_max(0) / 4
    }

    /// Whether more than 80 % of the message limit or the byte limit is used.
    pub fn is_nearly_full(&self) -> bool {
        let is_above = |value: usize, max: usize| value as u64 * 5 > max as u64 * 4;
        is_above(self.queued(), self.config.queue_max_messages)
            || is_above(self.bytes(), self.config.queue_max_bytes)
    }

    /// Whether more than a quarter of the message limit or the byte limit is used, but the queue is not nearly full yet.
    pub fn is_filling(&self) -> bool {
        let is_above = |value: usize, max: usize| value > max / 4;
        let is_long = is_above(self.queued(), self.config.queue_max_messages)
            || is_above(self.bytes(), self.config.queue_max_bytes);
        is_long && !self.is_nearly_full()
    }

    pub(super) fn is_full_for(&self, bytes: usize) -> bool {
        self.exceeds(bytes, self.bytes_max(self.bytes()))
    }

    /// The bytes that count for the two limits of a shortage: see [`Shortage::set_limits`](crate::session::Shortage::set_limits).
    pub fn shortage_bytes(&self) -> [usize; 2] {
        let live = if self.stored.is_none() {
            self.bytes()
        } else {
            0
        };
        [self.queue.qos0_bytes(), live]
    }

    /// Drops the oldest unsent copies until the queue is within its limits, if the overflow policy allows that.
    pub fn shrink(&mut self, now_ms: u64) -> Tally {
        let mut tally = Tally::default();
        for qos in [QoS::AtMostOnce, QoS::AtLeastOnce] {
            let bytes_max = self.bytes_max_for(qos);
            while self.config.overflow == Overflow::DropOld
                && self.bytes() > bytes_max
                && self.drop_oldest(qos, now_ms, &mut tally)
            {}
        }
        tally
    }

    /// Drops the oldest copy that a new copy of this QoS may evict. Returns whether there was one.
    fn drop_oldest(&mut self, qos: QoS, now_ms: u64, tally: &mut Tally) -> bool {
        let Some(oldest) = self.queue.pop_oldest(qos) else {
            return false;
        };
        if oldest.message.is_expired(now_ms) {
            tally.expired += 1;
        } else {
            tally.drop_one(DropReason::QueueFull);
        }
        true
    }

    /// The byte limit for a copy of this QoS.
    fn bytes_max_for(&self, qos: QoS) -> usize {
        let bytes_max = self.bytes_max(self.bytes());
        if qos > QoS::AtMostOnce {
            return bytes_max;
        }
        let others = self.bytes() - self.queue.qos0_bytes();
        bytes_max.min(self.config.shortage.qos0_bytes_max().saturating_add(others))
    }

    /// The byte limit for a queue that holds `held` bytes.
    fn bytes_max(&self, held: usize) -> usize {
        let config = &self.config;
        match self.stored {
            Some(_) => config.queue_max_bytes,
            None => config
                .queue_max_bytes
                .min(config.shortage.live_bytes_max(held)),
        }
    }

    fn exceeds(&self, bytes: usize, bytes_max: usize) -> bool {
        let counted = match bytes {
            _ if bytes > bytes_max => bytes_max.div_ceil(2),
            _ => bytes,
        };
        // The cluster applies the message limit to stored copies.
        let queued = self.queued() - self.held_stored();
        queued >= self.config.queue_max_messages || self.bytes() + counted > bytes_max
    }
}
