//! Sends a copy without holding its message. The caller then need not allocate a message that outlives its read buffer.

use bytes::BytesMut;

use super::Outbound;
use super::link::Dup;
use super::window::{IdRange, Slot};
use crate::packet::QoS;
use crate::session::message::Borrowed;
use crate::session::tally::Tally;

impl Outbound {
    /// Writes a copy that will never be resent: it has QoS 0, or the session ends with this connection. Returns `None` and does
    /// nothing if the copy cannot be sent at once, or if it has an expiry; use [`enqueue`](Self::enqueue) then.
    pub fn send_borrowed(&mut self, copy: Borrowed<'_>, dst: &mut BytesMut) -> Option<Tally> {
        if copy.message.expires_at_ms.is_some() || !self.has_capacity(dst) {
            return None;
        }
        let mut tally = Tally::accepted_one();
        if copy.qos == QoS::AtMostOnce {
            let link = self.link.as_mut().filter(|_| !self.queue.has_qos0())?;
            link.write(copy, None, Dup::First, 0, dst).ok()?;
            tally.delivered += 1;
        } else {
            let (bytes, sequence) = (copy.message.held_bytes(), self.queue.next_sequence());
            let is_next = self.stored.is_none() && self.queue.front().is_none();
            if !is_next
                || self.is_full_for(bytes)
                || !self.window_allows()
                || self.flight.is_id_taken(sequence)
            {
                return None;
            }
            let id = self.flight.packet_id(sequence);
            let link = self.link.as_mut()?;
            link.write(copy, Some(id), Dup::First, 0, dst).ok()?;
            self.queue.skip_sequence();
            let slot = Slot::Borrowed {
                qos: copy.qos,
                bytes,
            };
            self.flight.push(IdRange::Ordinary, sequence, slot);
        }
        tally.publish_one(copy);
        Some(tally)
    }
}
