//! What shared subscriptions need from the output of a member.

use flotte_mqtt::session::{Borrowed, Delivery, Readiness, SharedCopy};
use flotte_mqtt::topic::{Mountpoint, SubscriptionFilter};

use super::Output;
use crate::router::Jobs;

impl Output {
    pub(crate) fn jobs(&mut self) -> Option<&mut Jobs> {
        self.rare.as_mut()?.jobs.as_deref_mut()
    }

    /// The connection takes no jobs until [`Output::attach_jobs`].
    pub(crate) fn detach_jobs(&mut self) -> Option<Box<Jobs>> {
        self.rare.as_mut()?.jobs.take()
    }

    pub(crate) fn attach_jobs(&mut self, jobs: Box<Jobs>) -> &mut Jobs {
        self.rare.get_or_insert_default().jobs.insert(jobs)
    }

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

    /// How many more QoS 1 and 2 copies can be sent at once.
    pub fn capacity(&self) -> usize {
        if self.blocked {
            0
        } else {
            self.outbound.capacity()
        }
    }

    /// While the client's own messages wait and keep jobs out, returns a number that grows as they are sent.
    pub fn own_progress(&self, is_moved: impl Fn(&Delivery) -> bool) -> Option<u64> {
        self.outbound.own_progress(is_moved)
    }

    /// How many copies would wait before a job of a shared queue.
    pub fn job_place(&self) -> usize {
        self.outbound.job_place()
    }

    /// The first sequence of the durable queue that this connection has not sent.
    pub fn stored_sent_end(&self) -> u64 {
        self.outbound.stored_sent_end()
    }

    /// The copies in flight that are not from the session's own queue.
    pub fn secondary_inflight(&self) -> usize {
        self.outbound.secondary_inflight()
    }

    /// The mountpoint of the connection.
    pub fn mountpoint(&self) -> Option<&Mountpoint> {
        self.outbound.mountpoint()
    }

    /// Whether a copy exceeds the client's maximum packet size.
    pub fn is_too_large(&self, copy: Borrowed<'_>, now_ms: u64) -> bool {
        self.outbound.is_too_large(copy, now_ms)
    }

    /// The size of the largest packet that the client accepts, if it has set one, and the mountpoint that its topics lack.
    pub fn packet_limit(&self) -> Option<(u32, &str)> {
        self.outbound.packet_limit()
    }
}
