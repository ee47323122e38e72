//! The lifecycle of the wills of a group's clients.
//!
//! ```text
//!  client's will -- fires --> outbox -- published under its key, OutboxDone --> (none)
//! ```
//! The leader publishes the outbox. If a client reconnects, the node that opened it publishes its wills before its new messages.
//! So a device's "online" is never followed by its older "offline". An Open from another node may overtake the client's
//! DISCONNECT, so a will that fires on a takeover waits for the previous owner's report.

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Open, OutboxMessage, ReturnedMessages, TakeOutbox};

use super::clients::Client;
use super::outbox::{Held, OutboxEntry};
use super::state::{Effects, GroupState, NEVER_S};

impl GroupState {
    /// Fires or drops the previous connection's will when a client reconnects. Returns `true` if a waiting will was dropped.
    pub(super) fn displace_will(
        &mut self,
        from: NodeRef,
        open: &Open,
        old: Client,
        effects: &mut Effects,
    ) -> bool {
        let owner = old.owner();
        let Some(will) = old.will else { return false };
        // A delayed will is dropped if the client reconnects in time and its session is resumed or was lost with its node. The
        // will fires if the client itself ended the session [MQTT-3.1.2-8].
        let is_resumed = !open.clean && old.expiry_s > 0;
        if old.will_after_s.is_some() || is_resumed && will.delay_s > 0 {
            return true;
        }
        // This node's earlier incarnations cannot report any more. The current one can: it may never have accepted the CONNECT.
        let reports = |owner: &NodeRef| match open.outbox_first {
            true => *owner == from || owner.node != from.node,
            false => *owner != from,
        };
        let held = owner.filter(reports);
        let held = held.map(|_| Held::unheard(old.epoch, self.time_ms));
        self.fire(open.client.clone(), old.epoch, *will, held, effects);
        false
    }

    /// Fires the will if a client with a durable session reconnects after the will delay, but before the leader has fired the
    /// will. This can happen after all nodes were down [MQTT-3.1.2-8].
    pub(super) fn fire_overdue_will(
        &mut self,
        id: &Bytes,
        old: &mut Client,
        effects: &mut Effects,
    ) {
        let is_overdue = will_due(old).is_some_and(|due| due <= self.time_ms);
        let fires = is_overdue && old.session.is_some() && old.will_after_s.is_none();
        if let Some(will) = old.will.take_if(|_| fires) {
            self.fire(id.clone(), old.epoch, *will, None, effects);
        }
    }

    /// Drops the postponed will of a client that sent DISCONNECT while the broker was disconnecting it. It left on purpose.
    pub(super) fn drop_put_off(&mut self, id: &Bytes, epoch: u64) {
        let matches = |client: &Client| client.epoch == epoch && client.will_after_s.is_some();
        if !self.clients.get(id).is_some_and(matches) {
            return;
        }
        if let Some(mut client) = self.remove(id) {
            (client.will, client.will_after_s) = (None, None);
            self.keep(id.clone(), client);
        }
    }

    pub(super) fn fire(
        &mut self,
        client: Bytes,
        epoch: u64,
        mut will: OutboxMessage,
        held: Option<Held>,
        effects: &mut Effects,
    ) {
        if will.retain && self.sessions.level >= FeatureLevel::SCOPED_FENCES {
            will.epoch = epoch;
        }
        self.outbox.push(OutboxEntry {
            client,
            message: will,
            held,
        });
        effects.fired = true;
    }

    /// Fires a will if its delay has passed.
    pub(super) fn fire_due_will(&mut self, id: &Bytes, epoch: u64, effects: &mut Effects) {
        let now = self.time_ms;
        let due = |c: &Client| {
            c.epoch == epoch && !c.is_connected() && will_due(c).is_some_and(|due| due <= now)
        };
        if !self.clients.get(id).is_some_and(due) {
            return;
        }
        let Some(mut client) = self.remove(id) else {
            return;
        };
        client.will_after_s = None;
        if let Some(will) = client.will.take() {
            self.fire(id.clone(), epoch, *will, None, effects);
        }
        self.keep(id.clone(), client);
    }

    /// Answers the node that opened a client when it asks about the wills that waited for a previous owner.
    pub(super) fn take_outbox(&mut self, take: TakeOutbox, budget: &mut usize) -> ReturnedMessages {
        let client = self.clients.get(&take.client);
        if client.is_some_and(|client| client.epoch != take.epoch) {
            // While the will of a displaced connection waits for its report, no newer connection publishes. So the displaced
            // one may still publish the earlier messages, and then its own.
            let may_finish = !take.is_over && self.sessions.level >= FeatureLevel::ORDERED_MESSAGES;
            return match self.outbox.unheard_will(&take.client, take.epoch) {
                Some(own) if may_finish => {
                    self.outbox.returned(&take.client, take.after, own, budget)
                }
                _ => ReturnedMessages {
                    elsewhere: true,
                    ..ReturnedMessages::default()
                },
            };
        }
        if take.is_over {
            self.outbox.stop_awaiting_owners(&take.client);
        }
        self.outbox
            .returned(&take.client, take.after, u64::MAX, budget)
    }
}

/// The will is due after its delay or at the end of the session, whichever comes first ([MQTT-3.1.3-9] of 5.0). If the broker
/// disconnected the client, the will is due after its delay or the time allowed to reconnect, whichever is longer.
pub(super) fn will_due(client: &Client) -> Option<u64> {
    let will = client.will.as_ref()?;
    let since = client.offline_since_ms?;
    let seconds = |seconds: u32| since.saturating_add(u64::from(seconds) * 1000);
    if let Some(after_s) = client.will_after_s {
        return Some(seconds(after_s.max(will.delay_s)));
    }
    let delay = seconds(will.delay_s);
    let end = (client.expiry_s != NEVER_S).then(|| seconds(client.expiry_s));
    Some(end.map_or(delay, |end| end.min(delay)))
}

/// Tells whether a client that the broker disconnected has had its time to reconnect. Time with all nodes down does not count.
pub(super) fn could_return(client: &Client, open_ms: u64) -> bool {
    client
        .will_after_s
        .is_none_or(|after_s| u64::from(after_s) * 1000 <= open_ms)
}
