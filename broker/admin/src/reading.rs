//! Reads the backlog and the counters of a session on this node. Part of a durable session is in its session group, of which
//! this node may have no replica.

use std::net::SocketAddr;
use std::sync::Arc;

use flotte_api::clients::{Client, MqttVersion, WaitsFor};
use flotte_core::session::{Counters, Session};
use flotte_core::state::Shared;

use crate::time::rfc3339;

/// The figures of a session at one moment.
pub(crate) struct Reading {
    pub(crate) session: Arc<Session>,
    /// Messages that wait or are in flight.
    pub(crate) queued: u64,
    pub(crate) inflight: u64,
    pub(crate) counters: Counters,
    pub(crate) waits_for: Option<WaitsFor>,
    /// The figures lack the part that the session group has. See `stored_queues::complete`.
    pub(crate) is_partial: bool,
}

impl Reading {
    pub(crate) fn of(session: &Arc<Session>) -> Self {
        let output = session.output().lock();
        let ((held, inflight), next) = (output.counts(), output.next_stored());
        let (sent, (dropped, _)) = (output.sent(), output.dropped());
        let (is_socket_full, is_window_full) = (output.is_socket_full(), output.is_window_full());
        drop(output);
        let stored = session
            .stored()
            .map(|stored| stored.session().counts_from(next));
        let (unread, overflowed) = stored.flatten().unwrap_or_default();
        // A durable queue also limits how many of its messages may be in flight.
        let is_held_back = unread > 0 && inflight > 0 && held == inflight;
        let waits_for = match is_socket_full {
            true => Some(WaitsFor::Socket),
            false => (is_window_full || is_held_back).then_some(WaitsFor::Ack),
        };
        Self {
            session: Arc::clone(session),
            queued: held as u64 + unread,
            inflight: inflight as u64,
            counters: Counters {
                received: session.received(),
                sent,
                dropped: dropped + overflowed,
            },
            waits_for,
            is_partial: stored == Some(None),
        }
    }

    /// Tells whether `stored_queues::complete` may raise the backlog. A session that holds nothing has read its whole queue.
    pub(crate) fn may_have_more(&self) -> bool {
        self.is_partial && self.queued > 0
    }

    /// Describes the client. `node` is the name of this node.
    pub(crate) fn client(&self, shared: &Shared, node: &str) -> Client {
        let session = &self.session;
        let info = session.client_info();
        let info = info.as_ref();
        let listener = info.and(shared.listeners.0.get(session.listener()));
        Client {
            client_id: session.client.as_str().to_owned(),
            username: info.and_then(|info| info.username.as_deref().map(Into::into)),
            node: node.to_owned(),
            version: info.map(|info| MqttVersion::from(info.version).name().into()),
            address: info.map(|info| match info.address {
                Some(ip) => SocketAddr::new(ip, info.port).to_string(),
                None => "unix".to_owned(),
            }),
            connected_at: info.map(|info| rfc3339(info.connected_at_ms)),
            keep_alive_s: info.map(|info| info.keep_alive_s),
            clean_start: info.map(|info| info.clean_start),
            session: if session.outlives_connection() {
                "durable"
            } else {
                "live"
            }
            .into(),
            connected: info.is_some(),
            subscriptions: session.subscriptions().lock().len() as u64,
            queued: self.queued,
            inflight: self.inflight,
            listener: listener.map(|listener| listener.config.name.to_string()),
            received: self.counters.received,
            sent: self.counters.sent,
            dropped: self.counters.dropped,
            waits_for: self.waits_for,
        }
    }
}
