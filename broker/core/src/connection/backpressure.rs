//! Decides when a connection stops reading from its socket. TCP then slows the client down.

use flotte_mqtt::PacketType;
use futures::future::LocalBoxFuture;

use super::Connection;

impl Connection {
    pub(super) fn may_read(&self) -> bool {
        !self.is_paused() && !self.is_overfull()
    }

    /// Tells whether the client must read its answers before this node reads more requests.
    pub(super) fn is_overfull(&self) -> bool {
        self.blocked && self.session.output().lock().is_overfull()
    }

    /// Tells whether reading waits for this node or for the cluster.
    pub(super) fn is_paused(&self) -> bool {
        let rare = self.rare.as_ref();
        rare.is_some_and(|rare| rare.full.is_some() || rare.disk_check.is_some())
            || self.is_held()
            || self.waiting.is_long()
            || self.is_behind_publishes()
            || self.is_behind_outbox()
            || self.requests.as_ref().is_some_and(|all| all.is_full())
            || self.unleased_since.is_set()
            || self.has_filled_window && self.session.inbound().lock().is_full()
    }

    /// Tells whether the next packet must wait for earlier publishes. A subscription change must not apply to them, and PINGRESP
    /// implies that they are done.
    pub(super) fn is_behind_publishes(&self) -> bool {
        const WAIT: [PacketType; 3] = [
            PacketType::Subscribe,
            PacketType::Unsubscribe,
            PacketType::PingReq,
        ];
        !self.waiting.is_empty() && WAIT.iter().any(|kind| self.input.begins_with(*kind))
    }

    /// Tells whether the next packet is a PUBLISH that would overtake an outbox message of a previous connection.
    pub(super) fn is_behind_outbox(&self) -> bool {
        self.waiting.is_behind_outbox() && self.input.begins_with(PacketType::Publish)
    }

    /// Stops reading until `capacity` resolves.
    pub(super) fn wait_for_capacity(&mut self, capacity: LocalBoxFuture<'static, ()>) {
        self.rare.get_or_insert_default().full = Some(capacity);
    }
}
