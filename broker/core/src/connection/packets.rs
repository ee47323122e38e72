//! Dispatches the packets of a connected client and checks the connection's timeouts.

use std::time::Instant;

use flotte_mqtt::packet::{Disconnect, Packet, PubAck, PubComp, PubRec, PubRel};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::{Outbound, SessionError};
use flotte_otlp::Span;
use tracing::debug;

use super::worker::timers::Since;
use super::{Connection, End};
use crate::activity::Direction;
use crate::metrics::Count;
use crate::notices::Cause;

/// The time until the next check of a connection that has no timeout running.
const IDLE_MS: u64 = 3_600_000;
/// How often a connection looks for progress that does not wake it.
const POLL_MS: u64 = 1_000;

impl Connection {
    pub(super) fn handle_packet(&mut self, packet: Packet) -> Result<(), End> {
        self.trace(Direction::In, &packet);
        if let Packet::Publish(publish) = packet {
            return self.handle_publish(publish);
        }
        Count::packets_in(packet.packet_type()).add(1);
        match packet {
            Packet::PubAck(PubAck {
                packet_id, reason, ..
            })
            | Packet::PubRec(PubRec {
                packet_id, reason, ..
            }) if self.is_gateway && reason.is_error() => self
                .acknowledge(true, |out, now, buf| {
                    Ok(out.handle_undeliverable(packet_id, now, buf))
                }),
            Packet::PubAck(ack) => self.acknowledge(true, |out, now, buf| {
                out.handle_puback(ack.packet_id, ack.reason, now, buf)
            }),
            Packet::PubRec(ack) => self.acknowledge(false, |out, now, buf| {
                out.handle_pubrec(ack.packet_id, ack.reason, now, buf)
            }),
            Packet::PubComp(ack) => self.acknowledge(true, |out, now, buf| {
                out.handle_pubcomp(ack.packet_id, now, buf)
            }),
            Packet::PubRel(release) if self.session.is_durable() => {
                self.release_stored(release.packet_id)
            }
            Packet::PubRel(PubRel { packet_id, .. }) => {
                let reason = self.session.inbound().lock().handle_pubrel(packet_id);
                self.answer(&PubComp::new(packet_id, reason).into())
            }
            Packet::Subscribe(subscribe) => self.handle_subscribe(subscribe),
            Packet::Unsubscribe(unsubscribe) => self.handle_unsubscribe(unsubscribe),
            // [MQTT-3.12.4-1]
            Packet::PingReq => self.answer(&Packet::PingResp),
            Packet::Disconnect(disconnect) => Err(self.disconnected(&disconnect)),
            Packet::Auth(auth) => self.handle_auth(&auth),
            // The decoder rejects all other packets.
            _ => Err(End::Refused(ReasonCode::ProtocolError)),
        }
    }

    /// Queues a packet other than PUBLISH for the client.
    pub(super) fn answer(&self, packet: &Packet) -> Result<(), End> {
        let sent = self.session.output().lock().send(packet);
        sent.map_err(End::Refused)
    }

    fn acknowledge(
        &mut self,
        frees_place: bool,
        handle: impl FnOnce(
            &mut Outbound,
            u64,
            &mut bytes::BytesMut,
        ) -> Result<flotte_mqtt::session::Acked, SessionError>,
    ) -> Result<(), End> {
        let mut output = self.session.output().lock();
        let rare = self.rare.as_mut().filter(|_| frees_place);
        if let Some(pacing) = rare.and_then(|rare| rare.pacing.as_mut()) {
            output.set_pace(pacing.handle_ack(self.worker.wheel.now_ms()));
        }
        let result =
            output.acknowledge(
                |outbound, now, buffer| match handle(outbound, now, buffer) {
                    Ok(acked) => {
                        Span::handle_acked(&acked);
                        (Ok(acked.delivery), acked.tally)
                    }
                    Err(e) => (Err(e), Default::default()),
                },
            );
        if let (Some(notes), Ok(Some(copy))) = (output.traced(), &result) {
            notes.acknowledged(copy);
        }
        result.map(drop).map_err(|e| End::Refused(e.reason()))
    }

    /// Only a new connection may send the message again [MQTT-4.4.0-1].
    pub(super) fn end_unacknowledged(&self) -> End {
        const WHY: &str = "one message was not acknowledged while 32,765 later ones were sent. The next connection gets it again";
        let (notices, client) = (&self.worker.shared.notices, self.session.client.as_str());
        notices.log(Cause::Closed(WHY), client, || "");
        End::Refused(ReasonCode::QuotaExceeded)
    }

    pub(super) fn disconnected(&self, disconnect: &Disconnect) -> End {
        let expiry_s = disconnect.properties.session_expiry();
        // [MQTT-3.14.2-2]: DISCONNECT cannot make a session durable if CONNECT set an expiry of 0.
        if expiry_s.is_some_and(|expiry| expiry > 0) && !self.session.outlives_connection() {
            return End::Refused(ReasonCode::ProtocolError);
        }
        let max = self.worker.shared.config.mqtt.session_expiry_max_s;
        let expiry_s = expiry_s.map(|expiry| max.map_or(expiry, |max| expiry.min(max)));
        // [MQTT-3.14.4-3]
        if disconnect.reason == ReasonCode::Success {
            End::Disconnected { expiry_s }
        } else {
            End::DisconnectedWithWill { expiry_s }
        }
    }

    fn trial_ends_ms(&self) -> Option<u64> {
        Some(self.rare.as_ref()?.trial_ends_ms?.get())
    }

    /// Sends the client away if the disk is still full, unless it has joined a shared queue.
    fn end_trial(&mut self) -> Result<(), End> {
        self.rare.get_or_insert_default().trial_ends_ms = None;
        let (shared, shares) = (&self.worker.shared, self.session.shares());
        let group = shared.cluster().group_of(self.session.client.as_bytes());
        if !group.is_some_and(|group| shared.cluster().is_full_for(group))
            || shares
                .iter()
                .any(|share| shared.cluster().queue_route(share).is_some())
        {
            return Ok(());
        }
        shared
            .admission
            .worker_trials
            .lock()
            .handle_failure(&self.session.client, Instant::now());
        Err(End::SentAway(ReasonCode::ServerBusy))
    }

    /// Checks the timeouts for the login, the lease, keep-alive, stalled writes and unacknowledged publishes.
    pub(super) fn check_deadlines(&mut self) -> Result<(), End> {
        let now = self.worker.wheel.now_ms();
        // This deadline is used up. `set_deadline` sets the next one.
        self.deadline.move_to(now + IDLE_MS);
        self.release(now);
        self.adapt_pace(now);
        if self.trial_ends_ms().is_some_and(|end| end <= now) {
            self.end_trial()?;
        }
        if self.login_left_ms() == Some(0) {
            return Err(End::SentAway(ReasonCode::MaximumConnectTime));
        }
        let shared = &self.worker.shared;
        if shared.cluster().lease().held() {
            if std::mem::replace(&mut self.unleased_since, Since::NEVER).is_set() {
                // Restart keep-alive, because the broker did not read while it had no lease.
                self.last_read_ms = now;
            }
        } else {
            self.unleased_since.set_first(now);
            let since = self.unleased_since.ms().unwrap_or(now);
            if now - since >= u64::from(shared.config.cluster.minority_grace_ms) {
                return Err(End::SentAway(ReasonCode::UseAnotherServer));
            }
            return Ok(());
        }
        if self.is_overfull() {
            // The client's pings are not read now. Only a write shows whether the client is alive.
            self.resume_writing();
        }
        if self.keep_alive_s > 0
            && self.must_keep_alive()
            && now >= self.last_read_ms + self.silence_max_ms()
        {
            // [MQTT-3.1.2-22]
            return Err(End::Refused(ReasonCode::KeepAliveTimeout));
        }
        if self.stalled_at(now).is_some_and(|at| at <= now) {
            debug!("the client stopped reading a large message");
            return Err(End::Refused(ReasonCode::KeepAliveTimeout));
        }
        if self.unacked_since.is_set() && self.worker.shared.cluster().has_moving_backlog() {
            // The cluster is slow but makes progress. That is no reason to disconnect a client.
            self.excuse_delay();
        }
        let timeout = u64::from(self.worker.shared.config.mqtt.publish_timeout_ms);
        if self
            .unacked_since
            .ms()
            .is_some_and(|since| now >= since + timeout)
        {
            return Err(End::Refused(ReasonCode::ImplementationSpecificError));
        }
        Ok(())
    }

    /// The keep-alive timeout [MQTT-3.1.2-22].
    pub(super) fn silence_max_ms(&self) -> u64 {
        u64::from(self.keep_alive_s) * 1_500
    }

    /// Tells whether keep-alive runs. It does not while the broker itself has paused reading, or while a bridge is behind.
    fn must_keep_alive(&self) -> bool {
        let is_bridge = || self.worker.shared.bridges.own(&self.session.client);
        !(self.is_paused() || self.is_overfull() && is_bridge())
    }

    /// Returns when to disconnect a client that has stopped reading a large message.
    fn stalled_at(&self, now_ms: u64) -> Option<u64> {
        // A bridge stops reading while its connection is slow. Its own keep-alive finds a dead connection.
        let may_stall = self.blocked && !self.worker.shared.bridges.own(&self.session.client);
        let blocked = may_stall.then(|| self.session.output().lock());
        blocked.and_then(|mut output| output.stalled_at(now_ms))
    }

    /// Sets the deadline to the earliest time at which a timeout can expire. A time in the past stays as it is: a busy
    /// connection comes here more often than the wheel turns, and would postpone its timeouts forever.
    pub(super) fn set_deadline(&mut self) {
        if self.is_behind_outbox() {
            self.time_waiting();
        }
        let now = self.worker.wheel.now_ms();
        // A held lease needs no polling: the worker wakes all its connections when the lease is lost.
        let mut next = now
            + self
                .login_left_ms()
                .map_or(IDLE_MS, |left| left.min(IDLE_MS));
        if self.keep_alive_s > 0 {
            if !self.must_keep_alive() {
                self.last_read_ms = now;
            }
            if self.is_overfull() {
                next = next.min(now + POLL_MS);
            }
            next = next.min(self.last_read_ms + self.silence_max_ms());
        }
        if self.unleased_since.is_set() {
            // Poll the lease at each turn of the wheel.
            next = now;
        }
        // The stall deadline is fixed. Other activity of the client must not postpone it.
        next = next.min(self.stalled_at(now).unwrap_or(next));
        next = next.min(self.held_until_ms().unwrap_or(next));
        next = next.min(self.trial_ends_ms().unwrap_or(next));
        next = next.min(self.pacing_due_ms().unwrap_or(next));
        let Some(since) = self.unacked_since.ms() else {
            return self.deadline.move_to(next);
        };
        let due = since + u64::from(self.worker.shared.config.mqtt.publish_timeout_ms);
        // Other activity must not postpone the look at the backlog either.
        self.deadline
            .bring_forward(next.min(due).min(now + POLL_MS));
    }
}
