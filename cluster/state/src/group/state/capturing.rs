//! Copies the state of a session group for a backup. It changes nothing that is replicated.

use flotte_proto::OutboxKeysRecord;

use super::GroupState;
use crate::group::sessions::{FrozenSessions, Watch};

impl GroupState {
    /// Starts to note what moves between groups, until the watch is dropped.
    pub fn watch(&mut self) -> Watch {
        self.sessions.watch(self.outbox.last_key)
    }

    /// Tells whether the wills and QoS 2 publishes that were in the outbox when the watch began are in all their queues.
    pub fn has_enqueued(&self, watch: &Watch) -> bool {
        self.outbox.floor() > watch.last_outbox_key()
    }

    /// Returns a point-in-time copy of the sessions, and the keys of the messages that they have accepted.
    pub fn capture_sessions(&self, watch: &Watch) -> (FrozenSessions, Vec<OutboxKeysRecord>) {
        let sessions = self.sessions.capture(self.clients.freeze(), watch);
        (sessions, self.keys.records().collect())
    }
}
