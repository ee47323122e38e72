//! Records the presence events of clients. A connection has `presence_node` from its first event to its second, so the events of a
//! client alternate.

use bytes::Bytes;
use flotte_cluster_types::id::NodeRef;
use flotte_proto::{BeginPresence, PresenceEvent};

use super::{Effects, GroupState};
use crate::group::{Client, PresenceEvents};

// The reasons that no Close brings.
pub(super) const NEVER_ACCEPTED: &str = "gone";
pub(super) const NODE_DOWN: &str = "node_down";
pub(super) const PURGED: &str = "kicked";
pub(super) const TAKEN_OVER: &str = "taken_over";

impl GroupState {
    /// The presence events that wait to be published.
    pub fn presence(&self) -> &PresenceEvents {
        &self.presence
    }

    pub(super) fn begin_presence(&mut self, begin: BeginPresence, effects: &mut Effects) {
        if let Some(mut client) = self.take_connected(&begin.client, begin.epoch) {
            if client.presence_node.is_none() {
                self.note_connected(&begin.client, &mut client, begin.node, effects);
            }
            self.clients.insert(&begin.client, client);
        }
    }

    pub(super) fn note_connected(
        &mut self,
        id: &[u8],
        client: &mut Client,
        node: String,
        effects: &mut Effects,
    ) {
        client.presence_node = Some(node.as_str().into());
        self.push_event(id, client, node, None, effects);
    }

    /// Does nothing if the connection has no events, or has already ended.
    pub(super) fn note_disconnected(
        &mut self,
        id: &[u8],
        client: &mut Client,
        reason: &str,
        effects: &mut Effects,
    ) {
        if let Some(node) = client.presence_node.take() {
            self.push_event(id, client, node.into(), Some(reason), effects);
        }
    }

    /// Why a connection has ended whose client connects again.
    pub(super) fn takeover_reason(&self, from: NodeRef, old: &Client) -> &'static str {
        let latest = |node| {
            if node == from.node {
                from.incarnation
            } else {
                self.ledger.incarnation_of(node)
            }
        };
        let has_restarted = old
            .home
            .is_some_and(|home| latest(home.node) > home.incarnation);
        if has_restarted { NODE_DOWN } else { TAKEN_OVER }
    }

    fn push_event(
        &mut self,
        id: &[u8],
        client: &Client,
        node: String,
        reason: Option<&str>,
        effects: &mut Effects,
    ) {
        let event = PresenceEvent {
            key: 0,
            // A slice would keep the whole log entry in memory.
            client: Bytes::copy_from_slice(id),
            user: client.user.as_deref().map(Into::into),
            node,
            epoch: client.epoch,
            time_ms: self.time_ms,
            reason: reason.map(Into::into),
        };
        self.presence.push(event, self.index);
        effects.has_presence = true;
    }
}
