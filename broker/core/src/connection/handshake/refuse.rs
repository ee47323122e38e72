//! Refuses a client: logs and counts the cause, and sends the CONNACK that names it.

use std::fmt::Display;

use bytes::BytesMut;
use flotte_mqtt::packet::ConnAck;
use flotte_mqtt::property::Property;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{ByteStr, PacketType, Version, codec};
use flotte_transport::LayerError;
use metrics::counter;

use super::arrival::Arrival;
use crate::activity::Direction;
use crate::admission::Refusal;
use crate::connection::events::label_of;
use crate::drain;
use crate::metrics::Count;
use crate::notices::Cause;

impl Arrival {
    pub(super) fn refuse(&self, version: Version, reason: ReasonCode) {
        let already_logged = [ReasonCode::BadUserNameOrPassword, ReasonCode::NotAuthorized];
        if !already_logged.contains(&reason) {
            self.log(Cause::Refused(reason.name()), || "");
            self.note_refused_with(reason);
        }
        counter!("flotte_connects_total", "result" => "refused").increment(1);
        self.send_refusal(version, reason);
    }

    /// Like `refuse`, if the reason code does not tell the cause.
    pub(super) fn refuse_because(&self, version: Version, reason: ReasonCode, why: &'static str) {
        self.log(Cause::Refused(why), || "");
        self.note_refused(label_of(reason), why);
        counter!("flotte_connects_total", "result" => "refused").increment(1);
        self.send_refusal(version, reason);
    }

    pub(super) fn refuse_for(&self, version: Version, refusal: Refusal, user: Option<&str>) {
        self.log(Cause::Refused(refusal.why()), || match user {
            Some(user) => format!("user {user}"),
            None => String::new(),
        });
        counter!("flotte_connects_total", "result" => refusal.label()).increment(1);
        self.note_refused(refusal.label(), refusal.why());
        // A client learns which limit it has met, but nothing about bans or other clients.
        let is_limit = !matches!(refusal, Refusal::Banned | Refusal::Foreign);
        let text = ByteStr::from_static(refusal.why())
            .ok()
            .filter(|_| is_limit);
        self.send_connack(version, refusal.reason(), text.map(Property::ReasonString));
    }

    /// Logs a notice about this client.
    pub(super) fn log<D: Display>(&self, cause: Cause, detail: impl FnOnce() -> D) {
        let peer = self.known_peer().to_string();
        let client = match self.named() {
            "" => &peer,
            named => named,
        };
        let detail = || match detail().to_string() {
            none if none.is_empty() => format!("from {peer}"),
            detail => format!("from {peer}: {detail}"),
        };
        self.worker.shared.notices.log(cause, client, detail);
    }

    /// Logs the TLS or WebSocket error, if any, of a connection that ended before its CONNECT.
    pub(super) fn note_broken_layer(&self) {
        match self.socket.failure() {
            Some(LayerError::Tls(why)) => {
                counter!("flotte_tls_handshakes_failed_total").increment(1);
                self.log(Cause::Tls, || why);
            }
            Some(LayerError::WebSocket(why)) => self.log(Cause::Malformed, || why),
            None => {}
        }
    }

    /// Sends a rejecting CONNACK and closes the socket. Sends nothing if the client cannot accept the packet.
    pub(super) fn send_refusal(&self, version: Version, reason: ReasonCode) {
        let listener = &self.listener.config;
        let referred = drain::reference(&self.worker.shared, listener, reason);
        self.send_connack(version, reason, referred.map(Property::ServerReference));
    }

    fn send_connack(&self, version: Version, reason: ReasonCode, property: Option<Property>) {
        // If the packet is too large for the client, retry without the property.
        for property in [property, None] {
            let mut bytes = BytesMut::new();
            let connack = ConnAck {
                properties: property.into_iter().collect(),
                ..ConnAck::refused(reason)
            };
            // [MQTT-3.2.2-6] of 3.1.1: if no return code applies, no CONNACK is sent.
            let encoded = codec::encode(&connack.into(), version, &mut bytes);
            // [MQTT-3.1.2-24]
            if encoded.is_ok() && bytes.len() <= self.packet_bytes_max {
                Count::packets_out(PacketType::ConnAck).add(1);
                self.trace(Direction::Out, || ConnAck::refused(reason).into());
                return self.socket.close(&bytes);
            }
        }
    }
}
