//! The input that has arrived, but is not handled when its connection ends. It matters for two kinds of packet. A DISCONNECT discards
//! the will [MQTT-3.14.4-3], and no client sends a QoS 0 PUBLISH again.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flotte_cluster::clients::publisher::Wait;
use flotte_cluster::clients::publisher::limits::FINISH_MAX;
use flotte_mqtt::codec::Decoder;
use flotte_mqtt::packet::{Disconnect, Packet, Publish};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{PacketType, QoS};
use flotte_transport::Socket;
use futures::FutureExt;
use tokio::task::{unconstrained, yield_now};
use tokio::time::{Instant, timeout_at};

use crate::connection::input::Input;
use crate::connection::publish::pending::{poll_outbox, poll_ready};
use crate::connection::{Connection, End, Worker, read_some};
use crate::router::count_abandoned;
use crate::session::{Wake, flush_dirty};

/// The other connections of the worker run after this time.
const TURN: Duration = Duration::from_millis(1);

impl Connection {
    /// Returns `end`, which has come from outside and says nothing against the client's publishes.
    pub(in crate::connection) fn interrupt(&mut self, end: End) -> End {
        self.rare.get_or_insert_default().is_interrupted = true;
        end
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.is_interrupted)
    }

    /// Routes the QoS 0 publishes of an interrupted connection, and counts all others. Returns a DISCONNECT that follows them.
    /// It does not wait for the client.
    pub(super) async fn finish_input(&mut self) -> Option<Disconnect> {
        let (deadline, mut turn_end) = (Instant::now() + FINISH_MAX, Instant::now());
        self.stop_deferring();
        let mut rest = self.take_unread();
        let mut is_routing = self.is_interrupted();
        while is_routing && Instant::now() < deadline {
            if Instant::now() >= turn_end {
                flush_dirty(self.worker.shared.cluster().lease());
                // This also lets the runtime see whether the socket is readable.
                yield_now().await;
                turn_end = Instant::now() + TURN;
            }
            match unconstrained(rest.next(&self.socket, &self.worker)).now_or_never()?? {
                Packet::Disconnect(last) => return Some(last),
                Packet::Publish(publish) => {
                    is_routing = self.finish_publish(publish, deadline).await
                }
                _ => {}
            }
        }
        // A fresh task budget of tokio bounds the number of further reads.
        yield_now().await;
        rest.skip_to_disconnect(&self.socket, &self.worker)
            .now_or_never()?
    }

    /// Returns whether later publishes may be routed.
    async fn finish_publish(&mut self, mut publish: Publish, deadline: Instant) -> bool {
        if publish.qos > QoS::AtMostOnce {
            count_abandoned(1);
            // A later packet may use its topic alias.
            return self.may_finish() && self.take_topic(&mut publish).is_ok();
        }
        if timeout_at(deadline, poll_fn(|cx| self.poll_publishable(cx))).await != Ok(true) {
            count_abandoned(1);
            return false;
        }
        self.timeouts.restart_keep_alive(self.worker.wheel.now_ms());
        self.handle_packet(Packet::Publish(publish)).is_ok()
    }

    fn may_finish(&mut self) -> bool {
        let is_replaced = self.session.epoch() != self.epoch || self.session.is_ended();
        let held = self
            .rare
            .as_ref()
            .and_then(|rare| rare.backpressure.held_until_ms());
        !is_replaced && !self.signal.peek().has(Wake::REVOKED) && held.is_none() && self.is_leased()
    }

    /// Ready with `true` when the next publish can be handled, and with `false` if it must be dropped.
    fn poll_publishable(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        loop {
            self.publisher.leave_to_outbox();
            if !self.may_finish() {
                return Poll::Ready(false);
            }
            let is_done = match self.publisher.pause(Some(PacketType::Publish)) {
                Some(Wait::Outbox) => ready!(poll_outbox(&mut self.publisher, cx)).is_ok(),
                Some(_) => {
                    ready!(poll_ready(&mut self.publisher, cx));
                    self.route_waiting().is_ok()
                }
                None => {
                    let rare = self.rare.as_mut();
                    let Some(capacity) = rare.and_then(|rare| rare.backpressure.poll_capacity(cx))
                    else {
                        return Poll::Ready(true);
                    };
                    ready!(capacity);
                    true
                }
            };
            if !is_done {
                return Poll::Ready(false);
            }
        }
    }

    pub(super) fn take_unread(&mut self) -> UnreadInput {
        UnreadInput {
            decoder: self.decoder.clone(),
            input: std::mem::take(&mut self.input),
            is_gateway: self.is_gateway,
        }
    }
}

/// The input that a connection has not handled.
pub(in crate::connection) struct UnreadInput {
    decoder: Decoder,
    input: Input,
    is_gateway: bool,
}

impl UnreadInput {
    /// Skips packets up to a DISCONNECT. Returns true if that packet discards the will, and false if the input ends before.
    pub(in crate::connection) async fn find_disconnect(
        &mut self,
        socket: &Socket,
        worker: &Worker,
    ) -> bool {
        let last = self.skip_to_disconnect(socket, worker).await;
        last.is_some_and(|last| last.reason == ReasonCode::Success)
    }

    async fn skip_to_disconnect(&mut self, socket: &Socket, worker: &Worker) -> Option<Disconnect> {
        loop {
            match self.next(socket, worker).await? {
                Packet::Disconnect(last) => return Some(last),
                Packet::Publish(_) => count_abandoned(1),
                _ => {}
            }
        }
    }

    /// Returns `None` at the end of the input, or at an invalid packet.
    async fn next(&mut self, socket: &Socket, worker: &Worker) -> Option<Packet> {
        loop {
            if self.is_gateway && self.input.begins_with_request() {
                if self.input.take_request().is_some() {
                    continue;
                }
            } else if let Some(packet) = self.input.decode(&mut self.decoder).ok()? {
                return Some(packet);
            }
            self.input.detach(&self.decoder);
            match read_some(socket, worker).await {
                Ok(0) | Err(_) => return None,
                Ok(_) => self.input.push(worker.take_read()),
            }
        }
    }
}
