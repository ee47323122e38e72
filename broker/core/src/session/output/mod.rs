//! The outbound half of a session together with the socket it is written to.

mod direct;
mod noting;
mod pacing;
mod replaying;
mod sharing;
mod traffic;

use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use flotte_mqtt::packet::Packet;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::{Delivery, DropReason, Outbound, Peer, Settled, Stage, Tail, Tally};
use flotte_mqtt::{PacketType, Version, codec};
use flotte_sn::frame::Answer;
use flotte_transport::Socket;

use super::flush::Flusher;
use super::now_ms;
use super::retained_dedup::RetainedDedup;
use super::signal::{Signal, Wake};
use crate::activity::Notes;
use crate::metrics::Count;
use crate::router::Jobs;

/// `send` fails once more than this many bytes wait for the socket. Such a client sends requests but never reads the answers.
const UNREAD_BYTES_MAX: usize = 4 << 20;

/// How many bytes of a large payload are written before other connections get a turn.
const TURN_BYTES: usize = 256 << 10;

/// A client that reads nothing of a large payload for this long is disconnected. Otherwise it could pin the payload forever.
const STALL_MS: u64 = 60_000;

/// The connection that a session's output goes to.
#[derive(Debug, Clone)]
pub struct OutputLink {
    /// Written by whichever thread has something for the client.
    pub socket: Arc<Socket>,
    /// Wakes the connection's task.
    pub signal: Arc<Signal>,
}

/// Outbound half, encoded bytes, and the socket they go to.
#[derive(Debug)]
pub struct Output {
    outbound: Outbound,
    link: Option<OutputLink>,
    /// Encoded bytes that are not written yet. The allocation is freed when it is empty.
    buffer: BytesMut,
    /// The thread that last put the session into its flush list, until the next flush.
    dirty: Option<Flusher>,
    /// Writing is paused, for example because the socket is full. The connection's task resumes it.
    blocked: bool,
    /// Writing is paused because the node has no lease. None of the buffered bytes were written.
    withheld: bool,
    rare: Option<Box<Rare>>,
    /// Sums of refused and dropped messages, and the traces that watch the session.
    notes: Option<Box<Notes>>,
    /// PUBLISH packets for the client, including resends.
    sent: u64,
    /// Copies that were dropped. It stops at its maximum.
    dropped: u32,
    last_drop: Option<DropReason>,
}

/// State of a connection that most sessions do not need.
#[derive(Debug, Default)]
struct Rare {
    /// Deduplicates replayed and live retained messages, during a replay and shortly after.
    dedup: Option<Box<RetainedDedup>>,
    /// Set while the client is a member of shared queues.
    jobs: Option<Box<Jobs>>,
}

impl Output {
    /// An output without a connection.
    pub fn new(outbound: Outbound) -> Output {
        Output {
            outbound,
            link: None,
            buffer: BytesMut::new(),
            dirty: None,
            blocked: false,
            withheld: false,
            rare: None,
            notes: None,
            sent: 0,
            dropped: 0,
            last_drop: None,
        }
    }

    /// Attaches a connection. Queues `first` (CONNACK), then resends the messages that were in flight.
    pub fn connect(&mut self, link: OutputLink, peer: Peer, first: &Packet, now_ms: u64) {
        self.buffer = BytesMut::new();
        self.note_written();
        (self.blocked, self.withheld) = (false, false);
        let version = peer.version;
        self.link = Some(link);
        if codec::encode(first, version, &mut self.buffer).is_ok() {
            Count::packets_out(first.packet_type()).add(1);
            let tally = self.outbound.connect(peer, now_ms, &mut self.buffer);
            self.count(&tally);
        }
    }

    /// Detaches the connection and discards unwritten bytes.
    pub fn disconnect(&mut self) {
        let tally = self.outbound.disconnect();
        self.count(&tally);
        self.buffer = BytesMut::new();
        (self.blocked, self.withheld) = (false, false);
        self.rare = None;
        self.link = None;
    }

    /// Drops all copies when the session ends.
    pub fn end(&mut self) {
        self.rare = None;
        let tally = self.outbound.end();
        self.count(&tally);
    }

    /// Drops the copies that the client may no longer have; see [`Outbound::withdraw`].
    pub fn withdraw(&mut self, is_denied: impl Fn(&Delivery) -> bool) -> Vec<Delivery> {
        let (shared, tally) = self.outbound.withdraw(is_denied);
        self.count(&tally);
        shared
    }

    /// The connection's signal, while there is a connection.
    pub fn signal(&self) -> Option<&Arc<Signal>> {
        self.link.as_ref().map(|link| &link.signal)
    }

    /// The connection, while there is one.
    pub fn link(&self) -> Option<&OutputLink> {
        self.link.as_ref()
    }

    /// The version of the connected client.
    pub fn version(&self) -> Option<Version> {
        self.outbound.version()
    }

    /// Returns the number of copies held, and how many of them are in flight.
    pub fn counts(&self) -> (usize, usize) {
        (self.outbound.queued(), self.outbound.inflight())
    }

    pub fn is_filling(&self) -> bool {
        self.outbound.is_filling()
    }

    pub fn is_nearly_full(&self) -> bool {
        self.outbound.is_nearly_full()
    }

    /// Tells whether a replayed copy of this size leaves most of the queue free for live messages.
    pub fn can_take_replayed(&self, bytes: usize) -> bool {
        self.outbound.can_take_replayed(bytes)
    }

    /// Returns the current end of the client's queue, for `is_done_before`.
    pub fn queue_end(&self) -> u64 {
        self.outbound.queue_end()
    }

    /// Tells whether every copy queued before `end` was delivered or dropped.
    pub fn is_done_before(&self, end: u64) -> bool {
        self.outbound.is_done_before(end)
    }

    /// Tells whether the client has room for more copies from the durable queue.
    pub fn wants_stored(&self) -> bool {
        self.outbound.wants_stored()
    }

    /// Returns how many copies were read from the durable queue and are not completed.
    pub fn held_stored(&self) -> usize {
        self.outbound.held_stored()
    }

    /// Returns how many QoS 1 and 2 copies may be in flight, or `None` without a connection.
    pub fn window(&self) -> Option<u16> {
        self.outbound.window()
    }

    /// Returns the sequence number of the next copy to read from the durable queue.
    pub fn next_stored(&self) -> u64 {
        self.outbound.next_stored()
    }

    /// Stops sending from the durable queue. Returns the first sequence number that was not sent.
    pub fn end_stored(&mut self) -> u64 {
        self.outbound.end_stored()
    }

    /// Returns the sequence number below which the client has all copies of the durable queue.
    pub fn stored_done_end(&self) -> u64 {
        self.outbound.stored_done_end()
    }

    /// See [`Outbound::set_thrifty`].
    pub fn set_thrifty(&mut self, is_thrifty: bool) {
        self.outbound.set_thrifty(is_thrifty);
    }

    /// See [`Outbound::awaits_stored`].
    pub fn awaits_stored(&self) -> bool {
        self.outbound.awaits_stored()
    }

    /// See [`Outbound::blocking_stored`].
    pub fn blocking_stored(&self, known_end: u64) -> Option<u64> {
        self.outbound.blocking_stored(known_end)
    }

    /// Counts the copies outside the main queue: acknowledged, and total. See [`Outbound::secondary_progress`].
    pub fn secondary_progress(&self) -> (u64, u64) {
        self.outbound.secondary_progress()
    }

    /// Tells whether any replayed message outside the durable queue is unacknowledged.
    pub fn holds_replayed(&self) -> bool {
        self.outbound.holds_replayed()
    }

    /// Queues a copy from the durable queue; see [`Outbound::enqueue_stored`].
    pub fn enqueue_stored(
        &mut self,
        sequence: u64,
        stage: Stage,
        void: Option<Settled>,
        delivery: Delivery,
    ) {
        if let Some(notes) = self.traced().filter(|_| stage != Stage::Received) {
            notes.fetched(&delivery);
        }
        if self.traced().is_some() || delivery.message.properties.attachment().is_some() {
            self.outbound.trace_stored();
        }
        self.outbound
            .enqueue_stored(sequence, stage, void, delivery);
    }

    /// Call when the durable queue has no copy to read. `is_at_end` tells whether nothing is missing from before the connection.
    pub fn handle_stored_empty(&mut self, is_at_end: impl FnOnce(u64) -> bool) {
        if self.outbound.may_resend_stored() && is_at_end(self.next_stored()) {
            self.outbound.handle_caught_up();
        }
    }

    /// Call after copies from the durable queue were sent. See [`Outbound::answer_early_pubrecs`].
    pub fn answer_early_pubrecs(&mut self) {
        let tally = self.outbound.answer_early_pubrecs(&mut self.buffer);
        self.count(&tally);
    }

    /// Takes the outcomes of copies from the durable queue.
    pub fn take_settled(&mut self) -> Vec<(u64, Settled)> {
        let settled = self.outbound.take_settled();
        self.note_settled(&settled);
        self.count_settled(&settled);
        settled
    }

    /// Call when the cluster has committed that the client received these QoS 2 messages.
    pub fn handle_recorded(&mut self, sequences: &[u64]) {
        let tally = self.outbound.handle_recorded(sequences, &mut self.buffer);
        self.count(&tally);
    }

    /// Whether something was not written yet.
    pub fn has_unsent(&self) -> bool {
        self.blocked || !self.buffer.is_empty() || self.outbound.has_unsent()
    }

    pub fn held_bytes(&self) -> usize {
        self.outbound.bytes()
    }

    /// Queues a copy. Returns whether the caller's thread must flush the session.
    pub fn enqueue(&mut self, delivery: Delivery, now_ms: u64) -> bool {
        self.enqueue_at(Stage::New, delivery, now_ms)
    }

    /// Like `enqueue`, for a copy that may have been sent on a previous connection.
    pub fn enqueue_at(&mut self, stage: Stage, delivery: Delivery, now_ms: u64) -> bool {
        let tally = self.enqueue_with_notes(stage, delivery, now_ms);
        self.count_without_notes(&tally);
        self.needs_flush()
    }

    /// Queues a packet other than PUBLISH. Fails if the client does not read its answers, or if the packet exceeds the client's
    /// maximum size. An error ends the connection.
    pub fn send(&mut self, packet: &Packet) -> Result<(), ReasonCode> {
        let Some(version) = self.version() else {
            return Ok(());
        };
        if self.buffer.len() > UNREAD_BYTES_MAX {
            return Err(ReasonCode::QuotaExceeded);
        }
        let before = self.buffer.len();
        codec::encode(packet, version, &mut self.buffer)
            .map_err(|_| ReasonCode::UnspecifiedError)?;
        // [MQTT-3.1.2-24]
        if self.buffer.len() - before > self.outbound.packet_bytes_max() {
            self.buffer.truncate(before);
            return Err(ReasonCode::PacketTooLarge);
        }
        Count::packets_out(packet.packet_type()).add(1);
        Ok(())
    }

    /// Queues an answer for the MQTT-SN gateway. The gateway limits its open requests, which bounds these answers.
    pub fn send_answer(&mut self, answer: Answer) {
        if self.link.is_some() {
            self.buffer.extend_from_slice(&answer.encode());
        }
    }

    /// The client's maximum packet size.
    pub fn packet_bytes_max(&self) -> usize {
        self.outbound.packet_bytes_max()
    }

    /// Passes an acknowledgement to the outbound half, which then encodes the copies that fit into the window.
    pub fn acknowledge<T>(
        &mut self,
        handle: impl FnOnce(&mut Outbound, u64, &mut BytesMut) -> (T, Tally),
    ) -> T {
        // Only waiting copies need the time, and the clock costs as much as the rest.
        let now_ms = self.outbound.has_waiting().then(now_ms).unwrap_or_default();
        let (result, tally) = handle(&mut self.outbound, now_ms, &mut self.buffer);
        self.count(&tally);
        result
    }

    /// Tells whether the caller's thread must flush this session. No thread relies on another, whose turn may be long.
    pub fn needs_flush(&mut self) -> bool {
        let can_write = !self.blocked && !self.buffer.is_empty() && self.link.is_some();
        can_write && self.dirty.replace(Flusher::here()) != self.dirty
    }

    /// Writes the buffer and further queued copies until the socket is full. Writes nothing unless `leased`, because another node
    /// may serve the client by now.
    pub fn flush(&mut self, now_ms: u64, leased: bool) {
        self.write_all(now_ms, leased);
        self.report_pace();
    }

    fn write_all(&mut self, now_ms: u64, leased: bool) {
        self.dirty = None;
        if self.blocked {
            return;
        }
        if !leased {
            return self.withhold();
        }
        while self.link.is_some() {
            if self.is_flushed() {
                self.buffer = BytesMut::new();
                if !self.outbound.wants_write() {
                    return;
                }
                let tally = self.outbound.poll_send(now_ms, &mut self.buffer);
                self.count(&tally);
                if self.buffer.is_empty() {
                    return;
                }
            }
            if !self.write_out() {
                return;
            }
        }
    }

    fn withhold(&mut self) {
        let has_some = !self.is_flushed() || self.outbound.wants_write();
        let Some(link) = self.link.as_ref().filter(|_| has_some) else {
            return;
        };
        self.outbound.handle_congested();
        link.signal.raise(Wake::BLOCKED);
        (self.blocked, self.withheld) = (true, true);
    }

    /// Writes the encoded bytes. Returns `false` if the socket is full or broken, or if other connections must get a turn.
    fn write_out(&mut self) -> bool {
        self.note_writing();
        let is_done = self.write_buffer();
        self.note_written();
        is_done
    }

    fn write_buffer(&mut self) -> bool {
        let Some(link) = &self.link else { return true };
        let before = self.buffer.len();
        let written = match self.outbound.tail_mut() {
            None => link.socket.write(&mut self.buffer),
            Some(tail) => {
                let written = write_turn(&link.socket, &mut self.buffer, tail);
                if tail.payload.is_empty() {
                    self.outbound.handle_tail_written();
                }
                written
            }
        };
        Count::BYTES_OUT.add((before - self.buffer.len()) as u64);
        match written {
            Ok(()) => return true,
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => {
                self.outbound.handle_congested();
                link.signal.raise(Wake::BLOCKED);
            }
            Err(_) => {
                self.buffer = BytesMut::new();
                link.signal.raise(Wake::BROKEN);
            }
        }
        self.blocked = true;
        false
    }

    /// Resumes writing when the socket may have room. Returns `false` if the output is blocked again, or if not `leased`.
    pub fn writable(&mut self, now_ms: u64, leased: bool) -> bool {
        if !leased {
            return false;
        }
        (self.blocked, self.withheld) = (false, false);
        // Write even if the buffer is empty: the TLS or WebSocket layer may still hold bytes.
        if !self.write_out() {
            return false;
        }
        self.flush(now_ms, leased);
        if !self.blocked {
            let tally = self.outbound.handle_writable(now_ms, &mut self.buffer);
            self.count(&tally);
            self.flush(now_ms, leased);
        }
        !self.blocked
    }

    /// Tells whether reading must pause because too much output is unwritten. Answers to more requests would add to it.
    pub fn is_overfull(&self) -> bool {
        self.buffer.len() > UNREAD_BYTES_MAX / 4
    }

    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Tells whether a DISCONNECT can be written next. Output that was withheld without a lease is skipped, except for CONNACK,
    /// which must come first.
    pub fn can_disconnect(&mut self) -> bool {
        let is_connack = |first: &u8| first >> 4 == PacketType::ConnAck as u8;
        self.is_flushed() || self.withheld && !self.buffer.first().is_some_and(is_connack)
    }

    /// Whether nothing is left to be written.
    pub fn is_flushed(&mut self) -> bool {
        self.buffer.is_empty() && self.outbound.tail_mut().is_none()
    }

    /// Returns the unwritten bytes of a large payload plus the buffer, or `None` if no large payload is pending.
    pub fn tail_left(&mut self) -> Option<usize> {
        let buffered = self.buffer.len();
        let tail = self.outbound.tail_mut()?;
        Some(buffered + tail.payload.len())
    }

    /// Returns when to disconnect the client if it reads no more of a large payload, on the monotonic clock of `now_ms`. Returns
    /// `None` if no large payload is pending.
    pub fn stalled_at(&mut self, now_ms: u64) -> Option<u64> {
        let tail = self.outbound.tail_mut()?;
        let since = tail.stuck_since_ms.get_or_insert(now_ms);
        Some(*since + STALL_MS)
    }
}

/// Like [`Socket::write`]: writes the bytes before a large payload, a piece of the payload, and finally the bytes after it.
/// `WouldBlock` can also mean that the turn is over. The connection's task then finds the socket writable at once.
fn write_turn(socket: &Socket, buffer: &mut BytesMut, tail: &mut Tail) -> io::Result<()> {
    let before = buffer.len() + tail.payload.len();
    let written = write_parts(socket, buffer, tail);
    if buffer.len() + tail.payload.len() < before {
        tail.stuck_since_ms = None;
    }
    written
}

fn write_parts(socket: &Socket, buffer: &mut BytesMut, tail: &mut Tail) -> io::Result<()> {
    if tail.at > 0 {
        let before = buffer.len();
        let written = socket.write(&mut (&mut *buffer).take(tail.at));
        tail.at -= before - buffer.len();
        written?;
    }
    let before = tail.payload.len();
    let written = socket.write(&mut (&mut tail.payload).take(TURN_BYTES));
    Count::BYTES_OUT.add((before - tail.payload.len()) as u64);
    written?;
    if tail.payload.is_empty() {
        socket.write(buffer)
    } else {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

#[cfg(test)]
mod tests;
