//! Sends the acknowledgements that are ready, and restarts the timeout for unacknowledged publishes.

use flotte_cluster::id::GroupId;
use flotte_mqtt::session::Ticket;

use crate::connection::Connection;
use crate::connection::worker::timers::Since;
use crate::session::{Wake, ack_packet};

impl Connection {
    /// Stops the timeout if no publish waits, and tells whether that is so. Another thread may have sent the last acknowledgement.
    pub(in crate::connection) fn stop_timeout_if_settled(&mut self) -> bool {
        let is_settled = self.waiting.is_empty()
            && !self.is_behind_outbox()
            && self.session.inbound().lock().is_settled();
        if is_settled {
            self.unacked_since = Since::NEVER;
        }
        is_settled
    }

    /// Starts the timeout if a QoS 0 publish waits for its commit, or a publish for the outbox. A session group may be lost for good
    /// while this node keeps its lease. Without device topics, such a publish waits only for the meta group, whose loss ends the lease.
    pub(in crate::connection) fn time_waiting(&mut self) {
        let waits = !self.waiting.is_empty() || self.is_behind_outbox();
        let is_untimed = waits && !self.unacked_since.is_set();
        if is_untimed && !self.worker.shared.cluster().device_topics().is_empty() {
            self.unacked_since = Since::at(self.worker.wheel.now_ms());
        }
    }

    /// Restarts the timeout because the cluster is slow but makes progress. That progress does not help if the oldest publish waits
    /// for a session group that does not answer.
    pub(in crate::connection) fn excuse_delay(&mut self) {
        let awaited = self.session.inbound().lock().oldest_destinations();
        let cluster = self.worker.shared.cluster();
        // A retained message of a device topic waits for the group of its owner, even at QoS 0. All later publishes wait behind it.
        let retained = self.waiting.retained_topic();
        let holder = retained.and_then(|topic| cluster.device_topics().group_of(topic.as_bytes()));
        let is_awaited = |group| awaited & bit_of(group) != 0 || holder == Some(group);
        if !cluster.has_stalled_group(is_awaited) {
            self.unacked_since = Since::at(self.worker.wheel.now_ms());
        }
    }

    /// Records the session groups for which a publish waits.
    pub(super) fn await_groups(&self, ticket: Ticket, groups: impl IntoIterator<Item = GroupId>) {
        let bits = groups
            .into_iter()
            .fold(0, |bits, group| bits | bit_of(group));
        if bits != 0 {
            self.session.inbound().lock().add_destinations(ticket, bits);
        }
    }

    pub(in crate::connection) fn send_acks(&mut self) {
        // Acknowledge nothing without the lease: another node may have taken over this node's work.
        if self.stop_timeout_if_settled() || !self.is_leased() {
            return;
        }
        let mut inbound = self.session.inbound().lock();
        let Some(first) = inbound.poll_ack() else {
            return;
        };
        let mut output = self.session.output().lock();
        let mut acks = std::iter::once(first).chain(std::iter::from_fn(|| inbound.poll_ack()));
        let sent = acks.try_for_each(|ack| {
            self.worker.samples.acknowledged(&self.session, ack.id);
            output.send(&ack_packet(ack))
        });
        if sent.is_err() {
            // Disconnect, so that the client reconnects and resends its publishes.
            self.signal.raise(Wake::BROKEN);
        }
        self.unacked_since = match inbound.is_settled() && self.waiting.is_empty() {
            true => Since::NEVER,
            false => Since::at(self.worker.wheel.now_ms()),
        };
    }
}

/// A cluster has at most 64 session groups, so each has its own bit.
pub(super) fn bit_of(group: GroupId) -> u64 {
    1 << (group.0 % u64::BITS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_of_64_session_groups_has_its_own_bit() {
        let bits = (1..=64).fold(0, |bits, group| bits | bit_of(GroupId(group)));
        assert_eq!(bits.count_ones(), 64);
    }
}
