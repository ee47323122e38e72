//! The bytes that a connection has read but not decoded: the start of a packet, or packets that wait while input is paused.

use bytes::BytesMut;
use flotte_mqtt::PacketType;
use flotte_mqtt::codec::{DecodeError, Decoder};
use flotte_mqtt::packet::Packet;
use flotte_sn::frame::{MARKER, Request};

/// After a packet of this size, the remaining bytes move to a new buffer.
const LARGE_BYTES: usize = 64 << 10;
/// The declared size of a packet is not trusted, so memory is reserved in steps of this size.
const STEP_BYTES: usize = 64 << 10;

/// Undecoded bytes. Without any, it takes only a pointer.
#[derive(Debug, Default)]
pub(super) struct Input(Option<Box<Buffer>>);

#[derive(Debug)]
struct Buffer {
    bytes: BytesMut,
    /// `bytes` has its own allocation. Otherwise it may pin a much larger one, such as the worker's read buffer.
    is_own: bool,
    /// Decoding has stopped for a pause, and not because a packet is incomplete.
    is_paused: bool,
}

impl Input {
    pub(super) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |buffer| buffer.bytes.len())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The type of the next packet, if its first byte has arrived and names one.
    #[inline]
    pub(super) fn next_kind(&self) -> Option<PacketType> {
        let number = usize::from(self.0.as_ref()?.bytes.first()? >> 4);
        PacketType::ALL.get(number.checked_sub(1)?).copied()
    }

    /// Appends bytes that were read. It copies them only if earlier bytes are left.
    pub(super) fn push(&mut self, bytes: BytesMut) {
        match &mut self.0 {
            Some(buffer) if !buffer.bytes.is_empty() => buffer.bytes.extend_from_slice(&bytes),
            _ if bytes.is_empty() => {}
            _ => {
                self.0 = Some(Box::new(Buffer {
                    bytes,
                    is_own: false,
                    is_paused: false,
                }));
            }
        }
    }

    pub(super) fn pause(&mut self) {
        if let Some(buffer) = &mut self.0 {
            buffer.is_paused = true;
        }
    }

    /// Ends a pause. Returns whether it has left bytes to decode.
    pub(super) fn resume(&mut self) -> bool {
        self.0
            .as_mut()
            .is_some_and(|buffer| std::mem::take(&mut buffer.is_paused))
    }

    /// Takes the next packet, if it is complete. Call [`Input::detach`] after the last one.
    pub(super) fn decode(&mut self, decoder: &mut Decoder) -> Result<Option<Packet>, DecodeError> {
        let Some(buffer) = &mut self.0 else {
            return Ok(None);
        };
        let before = buffer.bytes.len();
        let packet = decoder.decode(&mut buffer.bytes);
        buffer.is_own &= before - buffer.bytes.len() < LARGE_BYTES;
        packet
    }

    /// Returns the size of the next packet, or `None` if it is not known yet.
    pub(super) fn packet_len(&self, decoder: &Decoder) -> Result<Option<usize>, DecodeError> {
        self.0
            .as_ref()
            .map_or(Ok(None), |buffer| decoder.packet_len(&buffer.bytes))
    }

    /// Takes the next `len` bytes without decoding them, if all have arrived.
    pub(super) fn take_bytes(&mut self, len: usize) -> Option<BytesMut> {
        let bytes = &mut self.0.as_mut()?.bytes;
        (bytes.len() >= len).then(|| bytes.split_to(len))
    }

    /// Puts whole packets before the remaining bytes.
    pub(super) fn put_back(&mut self, packets: BytesMut) {
        if !packets.is_empty() {
            let rest = self.0.take();
            self.push(packets);
            self.push(rest.map(|buffer| buffer.bytes).unwrap_or_default());
        }
    }

    /// Tells whether a [`Request`] comes next. Ask only about the input of an MQTT-SN gateway.
    pub(super) fn begins_with_request(&self) -> bool {
        self.0.as_ref().and_then(|buffer| buffer.bytes.first()) == Some(&MARKER)
    }

    /// Takes that request, if it is complete.
    pub(super) fn take_request(&mut self) -> Option<Request> {
        Request::decode(&mut self.0.as_mut()?.bytes)
    }

    /// Copies the remaining bytes into their own buffer, so that they pin no other.
    pub(super) fn detach(&mut self, decoder: &Decoder) {
        self.0.take_if(|buffer| buffer.bytes.is_empty());
        let Some(buffer) = &mut self.0 else { return };
        let missing = decoder.missing(&buffer.bytes).unwrap_or(0).min(STEP_BYTES);
        if buffer.is_own {
            return buffer.bytes.reserve(missing);
        }
        let mut own = BytesMut::with_capacity(buffer.bytes.len() + missing);
        own.extend_from_slice(&buffer.bytes);
        (buffer.bytes, buffer.is_own) = (own, true);
    }
}

#[cfg(test)]
mod tests {
    use flotte_mqtt::Version;

    use super::*;

    #[test]
    fn a_split_packet_pins_no_read_buffer_and_leaves_nothing() {
        let mut decoder = Decoder::new(usize::MAX);
        decoder.set_version(Version::V4);
        let mut read = BytesMut::from(&[0xD0, 0, 0xD0, 0][..]);
        let mut input = Input::default();
        input.push(read.split_to(3));
        assert_eq!(input.decode(&mut decoder), Ok(Some(Packet::PingResp)));
        assert_eq!(input.decode(&mut decoder), Ok(None));
        input.detach(&decoder);
        assert!(input.next_kind() == Some(PacketType::PingResp) && input.len() == 1);
        let read = read.freeze();
        assert!(read.is_unique());
        input.push(read.into());
        assert_eq!(input.decode(&mut decoder), Ok(Some(Packet::PingResp)));
        input.detach(&decoder);
        assert!(input.0.is_none());
    }
}
