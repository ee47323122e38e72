//! Shared subscriptions in the outbound half: readiness for one more copy, and handing copies back for other members.

use super::Outbound;
use super::link::Flag;
use crate::session::message::{Borrowed, Delivery, Readiness, SharedCopy};
use crate::topic::{Mountpoint, SubscriptionFilter};

impl Outbound {
    /// Removes the shared copies that another member should get, in order: unsent copies and QoS 1 without PUBACK. `is_wanted`
    /// selects the subscriptions. A sent QoS 2 copy stays until this client completes it or the session ends. [MQTT-4.8.2-4],
    /// [MQTT-4.8.2-5]
    ///
    /// The next member counts the returned copies as accepted again, so the caller must count them as dropped here. Call this
    /// only after the connection has ended, because the window treats them as done.
    pub fn take_undelivered_shared(
        &mut self,
        is_wanted: impl Fn(&SubscriptionFilter) -> bool,
    ) -> Vec<Delivery> {
        let wanted = |copy: &Delivery| copy.share.as_ref().is_some_and(|s| is_wanted(s.filter()));
        let mut taken = self.flight.take_shared_qos1(wanted);
        taken.append(&mut self.queue.extract(wanted));
        taken
    }

    /// Removes the unsent copies of a shared subscription, in order. After unsubscribing, the client completes only the copies
    /// that were already sent [MQTT-3.10.4-3].
    pub fn take_unsent_shared(&mut self, filter: &SubscriptionFilter) -> Vec<Delivery> {
        self.take_unsent_shared_if(filter, |_| true)
    }

    /// Like `take_unsent_shared`, for the copies that `is_wanted` chooses. It is asked once for each.
    pub fn take_unsent_shared_if(
        &mut self,
        filter: &SubscriptionFilter,
        is_wanted: impl Fn(&dyn SharedCopy) -> bool,
    ) -> Vec<Delivery> {
        let is_taken = |share: &dyn SharedCopy| share.filter() == filter && is_wanted(share);
        self.queue
            .extract(|copy| copy.share.as_deref().is_some_and(is_taken))
    }

    /// Whether a QoS 1 or 2 copy of this shared subscription waits to be sent.
    pub fn has_unsent_shared(&self, filter: &SubscriptionFilter) -> bool {
        let mut shares = self.queue.reliable().filter_map(|copy| copy.share.as_ref());
        shares.any(|share| share.filter() == filter)
    }

    /// A number that grows whenever a shared QoS 1 or 2 copy is sent.
    pub fn shared_sent(&self) -> u64 {
        self.flight.secondary_progress().1
    }

    /// The mountpoint of the connection. A session keeps its subscriptions if it returns below another one.
    pub fn mountpoint(&self) -> Option<&Mountpoint> {
        self.link.as_ref()?.mountpoint()
    }

    /// Whether a copy exceeds the client's packet size. Another member may be able to receive it (section 3.1.2.11.4 of MQTT 5).
    pub fn is_too_large(&self, copy: Borrowed<'_>, now_ms: u64) -> bool {
        let link = self.link.as_ref().filter(|link| link.limits_packets());
        link.is_some_and(|link| link.is_too_large(copy, now_ms))
    }

    /// The size of the largest packet that the client accepts, if it has set one, and the mountpoint that its topics lack.
    pub fn packet_limit(&self) -> Option<(u32, &str)> {
        self.link.as_ref()?.packet_limit()
    }

    /// How many more QoS 1 and 2 copies can be sent at once. A congested socket has no capacity.
    pub fn capacity(&self) -> usize {
        let link = self
            .link
            .as_ref()
            .filter(|link| link.is_open() && self.queue.front().is_none());
        link.map_or(0, |link| {
            (link.window() as usize).saturating_sub(self.flight.len())
        })
    }

    /// While the client's own messages wait and keep jobs out, returns a number that grows as they are sent. `is_moved` tells whether
    /// a stored copy may be a job, too.
    pub fn own_progress(&self, is_moved: impl Fn(&Delivery) -> bool) -> Option<u64> {
        let mut waiting = self.queue.reliable();
        let is_behind = waiting.any(|copy| !copy.is_from_share_queue() && !is_moved(copy))
            || self.queue.has_qos0() && self.window_allows();
        is_behind.then(|| self.queue.own_sent())
    }

    /// How many copies would wait before a job of a shared queue.
    pub fn job_place(&self) -> usize {
        self.queue.job_place()
    }

    /// The copies in flight that are not from the session's own queue.
    pub fn secondary_inflight(&self) -> usize {
        self.flight.len() - self.flight.ordinary_len()
    }

    /// How ready the client is for one more shared copy of this size.
    pub fn readiness(&self, bytes: usize) -> Readiness {
        let Some(link) = &self.link else {
            return Readiness::Away;
        };
        if self.is_full_for(bytes) && !self.is_empty() {
            Readiness::Full
        } else if link.has(Flag::Congested) {
            Readiness::Blocked
        } else if self.flight.used() >= link.window() {
            Readiness::Waiting
        } else {
            Readiness::Ready
        }
    }
}
