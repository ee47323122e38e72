//! The invariants of a group's state between two commands.

use bytes::Bytes;

use super::{GroupState, next_due};

impl GroupState {
    /// Panics if an invariant is broken. For tests.
    pub fn check_invariants(&self) {
        for (id, client) in self.clients.iter() {
            assert!(client.epoch <= self.last_epoch);
            assert!(client.presence_node.is_none() || client.is_connected());
            assert!(client.home.is_some() || !client.is_connected(), "{id:?}");
            assert!(
                client.home.is_some()
                    || client.will.is_some()
                    || client.session.is_some()
                    || client.is_trace(),
                "{id:?} is stored without a reason"
            );
            if let Some(due) = next_due(client) {
                let timers = match client.will_after_s {
                    None => &self.timers,
                    Some(_) => &self.put_off,
                };
                let timer = (due, Bytes::copy_from_slice(id));
                assert!(timers.contains(&timer), "{id:?} has no timer");
            }
        }
        for (_, id) in self.timers.iter().chain(&self.put_off) {
            assert!(self.clients.get(id).is_some(), "a timer without a client");
        }
        let durable = self
            .clients
            .iter()
            .filter(|(_, client)| client.session.is_some());
        assert_eq!(durable.count(), self.sessions.len());
        self.sessions.check_invariants();
        self.outbox.check_invariants();
        self.pending_kicks.check_invariants(self.last_epoch);
    }
}
