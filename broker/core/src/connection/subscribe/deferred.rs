//! Defers a PUBLISH until the SUBSCRIBEs and UNSUBSCRIBEs before it are answered. Otherwise the message, or a response to it, could
//! be matched by the old routes. Later packets wait behind the PUBLISH, except for acknowledgements and pings.

use bytes::BytesMut;
use flotte_mqtt::PacketType;
use flotte_mqtt::reason::ReasonCode;

use super::held::Held;
use crate::connection::{Connection, End};

/// Reading pauses at a packet that would exceed this size. No answer depends on later input, so the pause ends.
const BYTES_MAX: usize = 64 << 10;

/// These packets keep their order.
const ORDERED: [PacketType; 3] = [
    PacketType::Publish,
    PacketType::Subscribe,
    PacketType::Unsubscribe,
];
/// These packets overtake deferred ones.
const URGENT: [PacketType; 5] = [
    PacketType::PubAck,
    PacketType::PubRec,
    PacketType::PubRel,
    PacketType::PubComp,
    PacketType::PingReq,
];

/// The packets that wait for an answer.
#[derive(Default)]
pub(super) struct Deferred {
    /// Whole packets, not decoded. The first is a PUBLISH.
    packets: BytesMut,
    /// The next packet must wait too, and stays in the input.
    pub(super) pauses_reading: bool,
    /// The connection ends, so no packet waits any more.
    pub(super) is_ending: bool,
}

/// What to do with the input next.
pub(in crate::connection) enum Next {
    /// Handle its first packet.
    Handle,
    /// Look at it again, because it begins with another packet now.
    Again,
    /// Wait for more bytes, or for the answer.
    Wait,
}

impl Connection {
    /// Defers the next packet if it must wait for an answer.
    pub(in crate::connection) fn defer(&mut self) -> Next {
        let Some(requests) = self.requests.as_mut().filter(|all| all.is_changing()) else {
            return Next::Handle;
        };
        let deferred = &mut requests.deferred;
        let is_next = |kind: PacketType| self.input.begins_with(kind);
        let must_wait = is_next(PacketType::Publish) || !deferred.packets.is_empty();
        if !must_wait || deferred.is_ending || URGENT.into_iter().any(is_next) {
            return Next::Handle;
        }
        if is_next(PacketType::Disconnect) && !self.session.is_durable() {
            // The subscriptions end with the connection.
            self.stop_deferring();
            return Next::Again;
        }
        let is_ordered = ORDERED.into_iter().any(is_next);
        match self.input.packet_len(&self.decoder) {
            Ok(None) => Next::Wait,
            Ok(Some(len)) if is_ordered && deferred.packets.len() + len <= BYTES_MAX => {
                let Some(packet) = self.input.take_bytes(len) else {
                    return Next::Wait;
                };
                deferred.packets.extend_from_slice(&packet);
                Next::Again
            }
            // A bad header also waits, so that it ends the connection only after the packets before it.
            Ok(Some(_)) | Err(_) => {
                deferred.pauses_reading = true;
                Next::Wait
            }
        }
    }

    /// Returns the deferred packets to the input if their wait is over.
    pub(in crate::connection) fn resume_deferred(&mut self) {
        if let Some(requests) = &mut self.requests
            && (!requests.is_changing() || requests.deferred.is_ending)
        {
            requests.deferred.pauses_reading = false;
            self.input
                .put_back(std::mem::take(&mut requests.deferred.packets));
        }
    }

    /// Handles the deferred packets of a client that is gone, so that its last messages are not lost. Returns why the connection
    /// ends: a DISCONNECT may follow these packets.
    #[cold]
    pub(in crate::connection) fn finish_deferred(&mut self, end: End) -> End {
        let is_gone = matches!(end, End::Lost | End::Refused(ReasonCode::KeepAliveTimeout));
        let requests = self.requests.as_ref();
        if !is_gone || !requests.is_some_and(|all| all.is_changing() || all.is_behind_flush()) {
            return end;
        }
        self.stop_deferring();
        if self.session.epoch() == self.epoch
            && let Err(end) = self.handle_held(Held::Flushed)
        {
            return end;
        }
        self.process().err().unwrap_or(end)
    }

    pub(in crate::connection) fn stop_deferring(&mut self) {
        if let Some(requests) = &mut self.requests {
            requests.deferred.is_ending = true;
        }
        self.resume_deferred();
    }
}
