//! Handles the client's acknowledgements of copies in flight.

use bytes::BytesMut;

use super::Outbound;
use super::outcome::{AckOutcome, Acked, Settled};
use super::window::{IdRange, Slot};
use crate::packet::{PacketId, QoS};
use crate::reason::ReasonCode;
use crate::session::SessionError;
use crate::session::message::Delivery;
use crate::session::tally::DropReason;

impl Outbound {
    /// Handles PUBACK: the client accepted or rejected a QoS 1 copy.
    pub fn handle_puback(
        &mut self,
        id: PacketId,
        reason: ReasonCode,
        now_ms: u64,
        dst: &mut BytesMut,
    ) -> Result<Acked, SessionError> {
        let Some((window, sequence)) = self.locate(id) else {
            return Ok(Acked::unknown());
        };
        if window.slot(sequence).unanswered() != Some(QoS::AtLeastOnce) {
            return Err(SessionError::UnexpectedAck(id));
        }
        let (delivery, range) = (window.complete(sequence), window.range());
        Ok(self.finish(range, sequence, delivery, reason, now_ms, dst))
    }

    /// Handles PUBREC: the client accepted or rejected a QoS 2 copy. An accepted copy gets PUBREL, but a stored copy only after
    /// `handle_recorded`.
    pub fn handle_pubrec(
        &mut self,
        id: PacketId,
        reason: ReasonCode,
        now_ms: u64,
        dst: &mut BytesMut,
    ) -> Result<Acked, SessionError> {
        if let Some(stored) = &mut self.stored {
            stored.early_pubrecs.remove(&id.value());
        }
        let Some((window, sequence)) = self.locate(id) else {
            return Ok(self.handle_unknown_pubrec(id, reason, dst));
        };
        if window.slot(sequence).unanswered() == Some(QoS::AtLeastOnce) {
            return Err(SessionError::UnexpectedAck(id));
        }
        if reason.is_error() {
            // [MQTT-4.4.0-2]
            let (delivery, range) = (window.complete(sequence), window.range());
            return Ok(self.finish(range, sequence, delivery, reason, now_ms, dst));
        }
        let range = window.range();
        let is_released = matches!(window.slot(sequence), Slot::Released);
        if self.stores(range) && !is_released {
            return Ok(self.receive(sequence));
        }
        let Some((window, sequence)) = self.locate(id) else {
            return Ok(Acked::unknown());
        };
        // [MQTT-4.3.3-4], [MQTT-4.3.3-6]
        let delivery = window.release(sequence);
        let tally = self.write_pubrel(id, ReasonCode::Success, dst);
        Ok(Acked {
            outcome: AckOutcome::Released,
            delivery,
            tally,
        })
    }

    fn handle_unknown_pubrec(
        &mut self,
        id: PacketId,
        reason: ReasonCode,
        dst: &mut BytesMut,
    ) -> Acked {
        let (mut unknown, is_early) = (Acked::unknown(), self.may_resend_stored());
        match &mut self.stored {
            _ if reason.is_error() => {}
            // A PUBREL would free the id at the client, and the resent PUBLISH would then look like a new message.
            Some(stored) if is_early => _ = stored.early_pubrecs.insert(id.value()),
            _ => unknown.tally = self.write_pubrel(id, ReasonCode::PacketIdentifierNotFound, dst),
        }
        unknown
    }

    /// Handles PUBCOMP: a released QoS 2 copy is done, whatever the reason code.
    pub fn handle_pubcomp(
        &mut self,
        id: PacketId,
        now_ms: u64,
        dst: &mut BytesMut,
    ) -> Result<Acked, SessionError> {
        let Some((window, sequence)) = self.locate(id) else {
            return Ok(Acked::unknown());
        };
        if !matches!(window.slot(sequence), Slot::Released) {
            return Err(SessionError::UnexpectedAck(id));
        }
        window.complete(sequence);
        let range = window.range();
        Ok(self.finish(range, sequence, None, ReasonCode::Success, now_ms, dst))
    }

    /// Drops a copy in flight that the MQTT-SN gateway could not pass on.
    pub fn handle_undeliverable(&mut self, id: PacketId, now_ms: u64, dst: &mut BytesMut) -> Acked {
        let Some((window, sequence)) = self.locate(id) else {
            return Acked::unknown();
        };
        let (delivery, range) = (window.complete(sequence), window.range());
        let mut tally = self.poll_send(now_ms, dst);
        match self.stores(range) {
            true => self.settle(sequence, Settled::Dropped(DropReason::Undeliverable)),
            false => tally.drop_one(DropReason::Undeliverable),
        }
        Acked {
            outcome: AckOutcome::Refused(ReasonCode::ImplementationSpecificError),
            delivery,
            tally,
        }
    }

    /// Counts a completed copy and sends the copies that now fit into the window.
    fn finish(
        &mut self,
        range: IdRange,
        sequence: u64,
        delivery: Option<Delivery>,
        reason: ReasonCode,
        now_ms: u64,
        dst: &mut BytesMut,
    ) -> Acked {
        let outcome = match reason.is_error() {
            true => AckOutcome::Refused(reason),
            false => AckOutcome::Completed,
        };
        let mut tally = self.poll_send(now_ms, dst);
        match self.stores(range) {
            true => self.complete_stored(sequence),
            false => tally.delivered += 1,
        }
        Acked {
            outcome,
            delivery,
            tally,
        }
    }
}
