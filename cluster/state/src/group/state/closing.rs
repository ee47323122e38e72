//! Applies the end of a connection: its node reports it or is gone, or an operator purges the client.

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Close, Offline, OutboxMessage, Purge};

use super::presence::{NEVER_ACCEPTED, NODE_DOWN, PURGED};
use super::{Effects, GroupState};
use crate::fences::FENCED_MS;
use crate::group::clients::Client;
use crate::group::outbox::Held;

impl GroupState {
    pub(super) fn close(&mut self, from: NodeId, close: Close, effects: &mut Effects) {
        self.pending_kicks.heard(from, &close.client, close.epoch);
        let Some(mut client) = self.take_connected(&close.client, close.epoch) else {
            if close.discard_will {
                self.drop_put_off(&close.client, close.epoch);
            }
            if close.unsettled
                && self.sessions.level >= FeatureLevel::SCOPED_FENCES
                && let Some(mut newer) = self.remove(&close.client)
            {
                // A takeover at the same node has not recorded this, and the client may move on.
                newer.unsettled_until_ms = self.time_ms + FENCED_MS;
                self.keep(close.client.clone(), newer);
            }
            // The previous owner's Close arrives after the Open that took over its client.
            let session = self.clients.get(&close.client).and_then(|one| one.session);
            self.sessions.heard(session, close.epoch, close.sent_end);
            let (client, epoch) = (&close.client, close.epoch);
            // If the broker disconnected the client, the reconnect cancels the will.
            let discard = close.discard_will || close.will_after_s.is_some();
            effects.fired |= self.outbox.heard(client, epoch, discard);
            return;
        };
        let reason = close.reason.as_deref().unwrap_or(NEVER_ACCEPTED);
        self.note_disconnected(&close.client, &mut client, reason, effects);
        if close.discard_will {
            client.will = None;
        }
        if let Some(expiry_s) = close.expiry_s {
            client.expiry_s = expiry_s;
        }
        client.will_after_s = close.will_after_s.filter(|_| client.will.is_some());
        client.hold_will(close.ended_index, close.ended_ms);
        if let Some(number) = client.session {
            self.await_report(&client);
            self.sessions
                .heard(Some(number), close.epoch, close.sent_end);
            self.sessions.disconnect(number, close.sent_end);
        }
        if close.unsettled {
            client.unsettled_until_ms = self.time_ms + FENCED_MS;
        }
        self.disconnected(close.client, client, effects);
    }

    /// Handles an owner that went Down or was superseded. A session held in its memory is lost.
    pub(super) fn offline(&mut self, offline: &Offline, effects: &mut Effects) {
        let (id, epoch) = (&offline.client, offline.epoch);
        if self.clients.get(id).is_none_or(|c| c.epoch != epoch) {
            return;
        }
        effects.fired |= self
            .outbox
            .leave_to_leader(id, self.time_ms, self.sessions.level);
        let Some(mut client) = self.remove(id) else {
            return;
        };
        client.home = None;
        if client.is_connected() {
            self.note_disconnected(id, &mut client, NODE_DOWN, effects);
            self.keep_will_topic_ordered(id, &client);
            client.hold_will(offline.ended_index, offline.ended_ms);
            if let Some(number) = client.session {
                // No report will come.
                self.await_report(&client);
                self.sessions.heard(Some(number), epoch, Some(u64::MAX));
                self.sessions.disconnect(number, None);
            }
            if client.session.is_some() || self.sessions.level >= FeatureLevel::FULL_FENCES {
                // Some nodes may not know yet that the owner is gone, and may still accept its messages.
                client.unsettled_until_ms = self.time_ms + FENCED_MS;
            }
            self.disconnected(id.clone(), client, effects);
        } else {
            self.keep(id.clone(), client);
        }
    }

    fn disconnected(&mut self, id: Bytes, mut client: Client, effects: &mut Effects) {
        client.offline_since_ms = Some(self.time_ms);
        // If the client's node died, the will keeps its delay even if the session is lost: the client did not end the session.
        let expiry_s = client.expiry_s;
        let is_sent_away = client.will_after_s.is_some();
        let fires =
            |will: &mut Box<OutboxMessage>| !is_sent_away && (will.delay_s == 0 || expiry_s == 0);
        if let Some(will) = client.will.take_if(fires) {
            self.fire(id.clone(), client.epoch, *will, None, effects);
        }
        if expiry_s == 0 {
            self.end_session(&mut client, effects);
        }
        if expiry_s == 0 || client.session.is_some() {
            client.home = None;
        }
        self.keep(id, client);
    }

    /// Removes a client, ends its session and fires its will. Returns `true` if a matching client existed.
    pub(super) fn purge(&mut self, purge: &Purge, effects: &mut Effects) -> bool {
        let id = &purge.client;
        let is_meant = |client: &Client| {
            (!purge.away || !client.is_connected())
                && (purge.epoch == 0 || purge.epoch == client.epoch)
        };
        if !self.clients.get(id).is_some_and(is_meant) {
            return false;
        }
        let Some(mut client) = self.remove(id) else {
            return false;
        };
        self.note_disconnected(id, &mut client, PURGED, effects);
        self.await_report(&client);
        self.sink_delivered.remove(id);
        // Hold the will, because the owner may be about to report a DISCONNECT.
        let owner = client.owner();
        let held = owner.map(|_| Held::unheard(client.epoch, self.time_ms));
        if let Some(home) = client.home {
            self.leave_behind(home, id, client.epoch, effects);
        }
        self.end_session(&mut client, effects);
        if let Some(will) = client.will.take() {
            self.fire(id.clone(), client.epoch, *will, held, effects);
        }
        true
    }
}
