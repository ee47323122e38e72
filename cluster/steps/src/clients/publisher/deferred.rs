//! Defers a PUBLISH until the SUBSCRIBEs and UNSUBSCRIBEs before it are answered ([`Wait::Answers`]). Otherwise the message, or a
//! response to it, could be matched by the old routes. Later packets wait behind the PUBLISH, except for acknowledgements and pings.

use bytes::BytesMut;
use flotte_mqtt::PacketType::{
    self, Disconnect, PingReq, PubAck, PubComp, PubRec, PubRel, Publish, Subscribe, Unsubscribe,
};

use super::Wait;
use super::limits::DEFERRED_BYTES_MAX;

/// The packets that wait for an answer.
#[derive(Debug, Default)]
pub struct Deferred {
    /// Whole packets, not decoded. The first is a PUBLISH.
    packets: BytesMut,
    /// The next packet must wait too, and stays in the input.
    pauses_reading: bool,
    /// The connection ends, so no packet waits any more.
    is_ending: bool,
}

/// The size of the next packet.
#[derive(Debug, Clone, Copy)]
pub enum PacketSize {
    /// Its header has not fully arrived.
    Unknown,
    Known(usize),
    /// Its header is not valid.
    Invalid,
}

/// What to do with the next packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    Go,
    /// Give it to [`Deferred::push`] once all these bytes have arrived.
    Defer(usize),
    /// Put the [deferred packets](Deferred::take) before it, and handle them now.
    Release,
    /// Wait for more bytes, or for the answer.
    Wait,
}

impl Deferred {
    /// Decides about the next packet, while a SUBSCRIBE or UNSUBSCRIBE has no answer. `kind` is `None` for what is not MQTT.
    pub fn handle_packet(
        &mut self,
        kind: Option<PacketType>,
        size: PacketSize,
        is_durable: bool,
    ) -> Next {
        if self.is_ending || kind != Some(Publish) && self.packets.is_empty() {
            return Next::Go;
        }
        match (kind, size) {
            (Some(PubAck | PubRec | PubRel | PubComp | PingReq), _) => Next::Go,
            // The subscriptions end with the connection.
            (Some(Disconnect), _) if !is_durable => {
                self.handle_end();
                Next::Release
            }
            (_, PacketSize::Unknown) => Next::Wait,
            (Some(Publish | Subscribe | Unsubscribe), PacketSize::Known(len))
                if self.packets.len() + len <= DEFERRED_BYTES_MAX =>
            {
                Next::Defer(len)
            }
            // A bad header also waits, so that it ends the connection only after the packets before it.
            _ => {
                self.pauses_reading = true;
                Next::Wait
            }
        }
    }

    pub fn push(&mut self, packet: &[u8]) {
        self.packets.extend_from_slice(packet);
    }

    /// Returns the deferred packets. Call it when all answers are sent, or the connection [is ending](Deferred::is_ending).
    pub fn take(&mut self) -> BytesMut {
        self.pauses_reading = false;
        std::mem::take(&mut self.packets)
    }

    /// Stops deferring, because the last packets of a client that is gone cannot wait.
    pub fn handle_end(&mut self) {
        self.is_ending = true;
    }

    pub fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// Returns why the connection must not read. No answer depends on later input, so the pause ends.
    pub fn pause(&self) -> Option<Wait> {
        self.pauses_reading.then_some(Wait::Answers)
    }
}
