//! What shared subscriptions need from the output of a member.

use flotte_mqtt::session::{Borrowed, Delivery, Readiness, SharedCopy};
use flotte_mqtt::topic::SubscriptionFilter;

use super::Output;

impl Output {
    /// How well the client can take one more shared copy of this size.
    pub fn readiness(&self, bytes: usize) -> Readiness {
        let readiness = self.outbound.readiness(bytes);
        if self.blocked {
            readiness.max(Readiness::Blocked)
        } else {
            readiness
        }
    }

    /// Removes the shared copies that other members should get; see `Outbound::take_undelivered_shared`.
    pub fn take_undelivered_shared(
        &mut self,
        is_wanted: impl Fn(&SubscriptionFilter) -> bool,
    ) -> Vec<Delivery> {
        self.outbound.take_undelivered_shared(is_wanted)
    }

    /// Takes out the copies of a shared subscription that were never sent.
    pub fn take_unsent_shared(&mut self, filter: &SubscriptionFilter) -> Vec<Delivery> {
        self.outbound.take_unsent_shared(filter)
    }

    /// Like `take_unsent_shared`, for the copies that `is_wanted` chooses.
    pub fn take_unsent_shared_if(
        &mut self,
        filter: &SubscriptionFilter,
        is_wanted: impl Fn(&dyn SharedCopy) -> bool,
    ) -> Vec<Delivery> {
        self.outbound.take_unsent_shared_if(filter, is_wanted)
    }

    /// Whether a QoS 1 or 2 copy of this shared subscription waits to be sent.
    pub fn has_unsent_shared(&self, filter: &SubscriptionFilter) -> bool {
        self.outbound.has_unsent_shared(filter)
    }

    /// A number that grows whenever a shared QoS 1 or 2 copy is sent.
    pub fn shared_sent(&self) -> u64 {
        self.outbound.shared_sent()
    }

    /// Whether the client has as many copies in flight as it accepts, whatever its pace is.
    pub fn is_at_receive_maximum(&self) -> bool {
        let window = self.outbound.window();
        window.is_some_and(|window| self.outbound.inflight() >= window.into())
    }

    /// Whether the connected client has set a maximum packet size.
    pub fn limits_packets(&self) -> bool {
        self.outbound.limits_packets()
    }

    /// Whether a copy exceeds that size.
    pub fn is_too_large(&self, copy: Borrowed<'_>, now_ms: u64) -> bool {
        self.outbound.is_too_large(copy, now_ms)
    }
}
