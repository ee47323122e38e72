//! Closes a connection: sends DISCONNECT, releases the session and commits the close to the cluster.

pub(super) mod end;
pub(super) mod unread;

use std::sync::Arc;

use bytes::BytesMut;
use flotte_cluster::clients::publisher::limits::IN_FLIGHT_MS;
use flotte_cluster::clients::publisher::{Groups, InFlight, Scope};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::Close;
use flotte_mqtt::packet::Disconnect;
use flotte_mqtt::property::Property;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{PacketType, Version, codec};
use flotte_transport::LayerError;
use futures::future::{BoxFuture, FutureExt, OptionFuture, join};
use metrics::counter;
use tokio::task::JoinHandle;
use tracing::{Instrument as _, debug};

use super::guard::ConnectionGuard;
use super::publish::flush_groups;
use super::publish::orphaned::{Orphans, route_later};
use super::{Connection, End};
use crate::activity::Direction;
use crate::drain;
use crate::metrics::Count;
use crate::notices::Cause;
use crate::session::{Wake, flush_dirty, now_ms};

impl Connection {
    /// Closes the connection. If thousands of clients have gone at once, their closes are spread over the worker's turns.
    pub(super) fn close_in_turn(mut self, end: End) {
        self.stop_sending(&end);
        let has_left = end == End::Disconnected { expiry_s: None };
        let is_lost = matches!(end, End::Lost | End::Refused(ReasonCode::KeepAliveTimeout));
        let has_input = end == End::TakenOver || end == End::Lost && self.is_interrupted();
        if !has_input && (!(has_left || is_lost) || self.worker.pace.try_step()) {
            return self.close(end);
        }
        let later = async move {
            if end != End::TakenOver {
                self.worker.pace.step().await;
            }
            let mut last = None;
            if has_input || is_lost && self.signal.peek().has(Wake::TAKEN_OVER) {
                last = Box::pin(self.finish_input()).await;
                flush_dirty(self.worker.shared.cluster().lease());
            }
            let end = match self.signal.peek() {
                wake if wake.has(Wake::RESET) => End::Reset,
                wake if wake.has(Wake::TAKEN_OVER) && is_lost => End::TakenOver,
                _ => end,
            };
            let end = match (end, last) {
                (End::Lost, Some(last)) => self.disconnected(&last),
                // The client left first. The expiry of its session now belongs to the new connection.
                (End::TakenOver, Some(last)) if last.reason == ReasonCode::Success => {
                    End::Disconnected { expiry_s: None }
                }
                (end, _) => end,
            };
            self.close(end);
        };
        tokio::task::spawn_local(later.in_current_span());
    }

    /// Releases everything that depends on the connection.
    fn close(&mut self, end: End) {
        // CONNACK or other answers may still wait for the end of a worker's turn.
        let leased = self.worker.shared.cluster().lease().held();
        self.session.output().lock().flush(now_ms(), leased);
        debug!(client = %self.session.client, ?end, "closed");
        counter!("flotte_disconnects_total", "reason" => end.label()).increment(1);
        if let Some(cause) = end.notice() {
            let client = self.session.client.as_str();
            self.worker.shared.notices.log(cause, client, || "");
        } else if end == End::Lost
            && let Some(LayerError::Tls(why) | LayerError::WebSocket(why)) = self.socket.failure()
        {
            let (cause, client) = (Cause::Layer, self.session.client.as_str());
            self.worker.shared.notices.log(cause, client, || why);
        }
        let shared = Arc::clone(&self.worker.shared);
        if let End::Disconnected {
            expiry_s: Some(expiry),
        }
        | End::DisconnectedWithWill {
            expiry_s: Some(expiry),
        } = end
        {
            self.session.set_outlives_connection(expiry > 0);
        }
        let (in_flight, orphans) = self.end_publishes(&end);
        // Record the client's acknowledgements, so that these messages are not sent again.
        if let Some(requests) = &mut self.requests {
            requests.close(&shared.router);
        }
        shared.router.feed(&self.session);
        let why = end.explain(&self.socket, self.blocked, self.timeouts.silence_max_ms());
        let port = self.counted.as_ref().map_or(0, ConnectionGuard::port);
        self.client().note_end(&why, port);
        // Propose the close before the client sees it. The client may reconnect at once, and its Open must come second.
        let close = self.close_command(&end, why.reason, &in_flight);
        let is_held = close
            .as_ref()
            .is_some_and(|close| self.holds_close(&end, close, &in_flight));
        self.hand_over(&in_flight, orphans.clone(), is_held);
        let commit = close.map(|close| match is_held {
            true => shared.commit_close_behind(self.enqueued(in_flight.unflushed, orphans), close),
            false => shared.commit_close(close),
        });
        self.close_socket(&end, commit);
        if self.session.epoch() == self.epoch {
            self.session.inbound().lock().disconnect();
            if self.session.ends_with_connection() {
                shared.end_session(&self.session);
            } else {
                shared.router.refresh_shares(&self.session);
            }
            self.session.detach(&self.signal);
        }
    }

    /// Hands the waiting publishes to a task, and returns all that is in flight.
    fn end_publishes(&mut self, end: &End) -> (InFlight, Option<Orphans>) {
        let shared = &self.worker.shared;
        let early_acks = self.rare.as_mut().and_then(|rare| rare.early_acks.take());
        let is_committed = early_acks.is_none_or(|all| all.close(shared));
        let is_taken_over = *end == End::TakenOver;
        let is_resumed =
            is_taken_over && self.session.outlives_connection() || self.session.is_resumable();
        let own = self.publisher.handle_end(is_resumed);
        let orphans = route_later(
            &self.worker,
            std::mem::take(&mut self.publisher),
            self.version,
        );
        let in_flight = InFlight {
            has_orphans: orphans.is_some(),
            is_repeated: self.session.is_resumable(),
            is_taken_over,
            is_recent: self.worker.wheel.now_ms() < self.timeouts.silent_since_ms() + IN_FLIGHT_MS,
            is_uncommitted: !is_committed
                || !self.session.inbound().lock().is_settled()
                || shared
                    .cluster()
                    .order()
                    .has_uncommitted(self.session.client.as_bytes()),
            retained: shared
                .cluster()
                .order()
                .retained_in_flight(&self.session.client),
            ..own
        };
        (in_flight, orphans)
    }

    /// Resolves when the session groups have the publishes of this connection, and all nodes its retained messages. Its will may come
    /// from another node, and must not pass those (P6).
    fn enqueued(&self, mut groups: Groups, orphans: Option<Orphans>) -> BoxFuture<'static, ()> {
        let (router, client) = (
            self.worker.shared.router.clone(),
            self.session.client.clone(),
        );
        let routings = router.cluster().order().routings_of(&client);
        Box::pin(async move {
            if let Some(orphans) = orphans {
                groups.add(orphans.await.0);
            }
            let _ = flush_groups(groups, router, client).await;
            OptionFuture::from(routings).await;
        })
    }

    /// Makes the next connection wait for [`Connection::enqueued`], and for the links. Its fences would drop what is still there.
    fn hand_over(&self, in_flight: &InFlight, orphans: Option<Orphans>, is_close_held: bool) {
        if in_flight.is_settled(Scope::Handover) {
            return;
        }
        let (shared, client) = (&self.worker.shared, self.session.client.clone());
        let (id, router) = (client.as_bytes().clone(), shared.router.clone());
        let enqueued = self.enqueued(in_flight.unflushed, orphans.clone());
        let routed = orphans.clone().map(|all| all.map(drop).boxed());
        let mut links = in_flight.links;
        let crossed = async move {
            if let Some(orphans) = orphans {
                links.add(orphans.await.1);
            }
            let nodes = router.cluster().order().ends_of(links);
            router.flush_nodes(nodes, &client).await;
        };
        let (order, all) = (shared.cluster().order(), join(enqueued, crossed).map(drop));
        order.hand_over(id, self.epoch, is_close_held, all.boxed(), routed);
    }

    /// `reason` is for the presence event. Returns `None` if the cluster needs no report.
    fn close_command(&self, end: &End, reason: &str, in_flight: &InFlight) -> Option<Close> {
        let shared = &self.worker.shared;
        // Until all nodes support deferred wills, a moved client's will is dropped and other wills are published at once.
        let is_put_off = shared.cluster().feature_level() >= FeatureLevel::RETURNED_WILLS;
        let will_after_s =
            (is_put_off && end.is_node_side()).then_some(shared.config.mqtt.will_after_drain_s);
        let (discard_will, expiry_s) = match *end {
            End::Disconnected { expiry_s } => (true, expiry_s),
            // The client should reconnect to another node, so the move does not trigger its will.
            End::Moved => (!is_put_off, (!self.session.is_resumable()).then_some(0)),
            End::SentAway(ReasonCode::NotAuthorized) | End::Refused(ReasonCode::NotAuthorized) => {
                (self.session.is_revoked(), None)
            }
            End::DisconnectedWithWill { expiry_s } => (false, expiry_s),
            End::Lost | End::Refused(_) | End::Unreadable(_) | End::SentAway(_) => (false, None),
            // The cluster has already ended the connection, but the will waits for this report.
            End::TakenOver => (false, None),
            // The cluster already knows.
            End::Reset => return None,
        };
        Some(Close {
            client: self.session.client.as_bytes().clone(),
            epoch: self.epoch,
            discard_will,
            expiry_s,
            will_after_s,
            sent_end: self.end_stored(),
            unsettled: !in_flight.is_settled(Scope::Fence),
            ended_index: 0,
            ended_ms: 0,
            reason: shared.config.sys.presence.then(|| reason.to_owned()),
        })
    }

    /// Tells whether a Close must wait for the publishes of its connection.
    fn holds_close(&self, end: &End, close: &Close, in_flight: &InFlight) -> bool {
        let may_fire = !close.discard_will && close.will_after_s.is_none();
        let will = match end {
            End::TakenOver => Scope::WillAfterTakeover,
            _ => Scope::Will,
        };
        let ends_session = close.expiry_s == Some(0) && self.session.is_durable();
        may_fire && !in_flight.is_settled(will)
            || ends_session && !in_flight.is_settled(Scope::SessionEnd)
    }

    /// A stored copy that is written from now on would count as sent, although the client no longer reads. A moved client still does.
    pub(super) fn stop_sending(&self, end: &End) {
        if *end != End::Moved {
            self.end_stored();
        }
    }

    /// Stops sending from the durable queue. Returns the first sequence number that was not sent.
    fn end_stored(&self) -> Option<u64> {
        let stored = self.session.stored()?;
        Some(stored.end_sending(&mut self.session.output().lock()))
    }

    /// Encodes a DISCONNECT of at most `bytes_max` bytes. Returns an empty buffer if none fits.
    fn encode_disconnect(&self, reason: ReasonCode, bytes_max: usize) -> BytesMut {
        let listener = self.counted.as_ref().map(ConnectionGuard::listener);
        let referred =
            listener.and_then(|listener| drain::reference(&self.worker.shared, listener, reason));
        let mut encoded = BytesMut::new();
        for reference in [referred, None] {
            let goodbye = Disconnect {
                reason,
                properties: reference
                    .map(Property::ServerReference)
                    .into_iter()
                    .collect(),
            };
            encoded.clear();
            if codec::encode(&goodbye.into(), self.version, &mut encoded).is_ok()
                && encoded.len() <= bytes_max
            {
                return encoded;
            }
        }
        // [MQTT-3.1.2-24]
        BytesMut::new()
    }

    /// Closes the socket. An MQTT 5 client first receives the reason, if the socket has room [MQTT-3.14.0-1], [MQTT-4.13.1-1].
    fn close_socket(&mut self, end: &End, commit: Option<JoinHandle<()>>) {
        let reason = match end {
            // Only CONNACK may say "banned".
            End::SentAway(ReasonCode::Banned) => Some(ReasonCode::AdministrativeAction),
            End::Refused(reason) | End::Unreadable(reason) | End::SentAway(reason) => Some(*reason),
            End::TakenOver => Some(ReasonCode::SessionTakenOver),
            // [MQTT-4.11.0-1]
            End::Moved => {
                let reason = self.worker.shared.departures.reason();
                Some(reason.unwrap_or(ReasonCode::UseAnotherServer))
            }
            End::Disconnected { .. }
            | End::DisconnectedWithWill { .. }
            | End::Lost
            | End::Reset => None,
        };
        let mut output = self.session.output().lock();
        let ours = output
            .signal()
            .is_some_and(|signal| Arc::ptr_eq(signal, &self.signal));
        if !ours {
            return;
        }
        if *end == End::Moved {
            // Send the messages that were queued since the last check.
            output.flush(now_ms(), self.worker.shared.cluster().lease().held());
        }
        let (clean, bytes_max) = (output.can_disconnect(), output.packet_bytes_max());
        output.disconnect();
        drop(output);
        let encoded = match (reason, clean, self.version) {
            (Some(reason), true, Version::V5) => self.encode_disconnect(reason, bytes_max),
            _ => BytesMut::new(),
        };
        if let Some(reason) = reason.filter(|_| !encoded.is_empty()) {
            Count::packets_out(PacketType::Disconnect).add(1);
            let properties = Default::default();
            self.client()
                .trace(Direction::Out, &Disconnect { reason, properties }.into());
        }
        if let (End::Moved, Some(commit)) = (end, commit) {
            let rest = self.take_unread();
            let for_good = Close {
                client: self.session.client.as_bytes().clone(),
                epoch: self.epoch,
                discard_will: true,
                ..Close::default()
            };
            let socket = Arc::clone(&self.socket);
            let worker = &self.worker;
            return worker.close_on_commit(socket, encoded, commit, rest, for_good);
        }
        self.socket.close(&encoded);
        let is_over = match end {
            End::Lost => !self.socket.has_last_word(),
            End::Disconnected { .. } | End::DisconnectedWithWill { .. } => self.socket.is_plain(),
            _ => false,
        };
        if !is_over {
            self.worker.linger(Arc::clone(&self.socket));
        }
    }
}
