//! A client connection, from the accepted socket to the close. Its task stays on one worker and waits for the socket, for
//! signals, and for replies from the cluster. `handshake` handles CONNECT, this module dispatches the later packets to
//! `publish` and `subscribe`, and `close` ends the connection. Outgoing messages are written by the thread that routes them (see
//! `session`).
//!
//! The future is implemented by hand, so the task of an idle client holds only the fields of [`Connection`].

mod access;
mod backpressure;
mod close;
mod deadlines;
mod events;
mod gateway;
mod guard;
mod handshake;
mod input;
mod pacing;
mod publish;
mod renewal;
mod requests;
mod subscribe;
mod timeouts;
mod will;
mod worker;

pub(crate) use access::may_publish_will;
pub use close::end::End;
pub use guard::ConnectionGuard;
pub use handshake::bridge::Bridging;
pub use worker::threads::Workers;
pub use worker::timers::{Deadline, Wheel};
pub use worker::{Accepted, Worker};

use std::future::poll_fn;
use std::io;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use flotte_auth::acl::Rights;
use flotte_cluster::clients::publisher::{Next, Wait};
use flotte_cluster::handle::Refused;
use flotte_mqtt::codec::Decoder;
use flotte_mqtt::packet::{Auth, Disconnect, Packet, PubAck, PubRec};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::{Outbound, SessionError, Ticket};
use flotte_mqtt::topic::Mountpoint;
use flotte_mqtt::{QoS, Version};
use flotte_sn::frame::Request;
use flotte_transport::Socket;
use tracing::{Span, debug};

use crate::activity::{Direction, Kind};
use crate::metrics::Count;
use crate::notices::Cause;
use crate::router::MatchCache;
use crate::session::{Session, Signal, Wake, mark_dirty, now_ms};
use backpressure::Backpressure;
use events::label_of;
use input::Input;
use pacing::Pacing;
use publish::early_acks::EarlyAcks;
use publish::full_disk::DiskCheck;
use publish::pending::{Publisher, poll_outbox, poll_ready};
use requests::Requests;
use subscribe::order::Held;
use timeouts::Timeouts;

/// The next event for the connection's loop.
enum Event {
    Read(io::Result<usize>),
    Woken(Wake),
    Writable,
    /// The first waiting publish can be routed.
    Routable,
    /// The outbox messages of the client's previous connections were routed, or this node failed to route them.
    Willed(Result<(), Refused>),
    /// A request was answered, or its retained messages were sent.
    Requested(Result<(), ReasonCode>),
    /// The wait of a SUBSCRIBE or UNSUBSCRIBE is over.
    Released(Box<Held>),
    /// Reading may go on after a pause.
    Resumed,
    /// A full group has said whether it has subscribers for a publish.
    DiskChecked(Box<DiskCheck>),
}

/// A client after its CONNECT was accepted.
///
/// Each wake-up runs its methods in this order:
///
/// 1. `poll_*` finds the next `Event`.
/// 2. `handle` acts on it. `process` then decodes the input, and gives each packet to a `handle_*` method.
/// 3. A handler validates with `check_*` and `may_*`. It never waits: unfinished work goes into `publisher`, `requests` or `rare`, and
///    a later event continues it.
/// 4. `finish_wake_up` writes the answers and sets the timers.
/// 5. If a step has returned an [`End`], `close_in_turn` commits that end and closes the socket.
///
/// At any step, `is_*` only asks, and `note_*` only records an event for operators.
///
/// Thousands of connections are idle most of the time. So rarely used state is boxed.
pub struct Connection {
    worker: Rc<Worker>,
    socket: Arc<Socket>,
    session: Arc<Session>,
    signal: Arc<Signal>,
    counted: Option<ConnectionGuard>,
    deadline: Deadline,
    decoder: Decoder,
    /// The epoch of this connection's Open. The session's epoch is higher after a takeover.
    epoch: u64,
    timeouts: Timeouts,
    input: Input,
    matches: MatchCache,
    /// Keeps the publishes in order.
    publisher: Publisher,
    /// Pending SUBSCRIBE and UNSUBSCRIBE requests. Allocated only while there are any.
    requests: Option<Box<Requests>>,
    rare: Option<Box<Rare>>,
    version: Version,
    max_qos: QoS,
    /// The socket was full at the last write.
    blocked: bool,
    /// The peer is the MQTT-SN gateway of this node, which also sends requests that MQTT has no packet for.
    is_gateway: bool,
}

/// Who is connected. Code that needs nothing else of a [`Connection`] gets only this.
#[derive(Clone, Copy)]
struct Client<'a> {
    worker: &'a Rc<Worker>,
    session: &'a Arc<Session>,
    epoch: u64,
    version: Version,
}

impl Client<'_> {
    /// Lets the acknowledgement of a publish go out, once those before it have.
    fn complete(&self, ticket: Option<Ticket>, reason: ReasonCode) {
        if let Some(ticket) = ticket {
            self.session.inbound().lock().complete(ticket, reason);
        }
    }
}

/// State that most connections do not need.
#[derive(Default)]
struct Rare {
    /// The prefix of all topics of this client.
    mountpoint: Option<Mountpoint>,
    /// The client's publish permissions. `None` without ACL rules, or before the first publish unless the login expires.
    rights: Option<Box<Rights>>,
    /// Set if the client may renew its token.
    renewal: Option<Rc<renewal::Renewal>>,
    backpressure: Backpressure,
    /// `None` if all acknowledgements wait for a majority.
    early_acks: Option<Box<EarlyAcks>>,
    /// Set while the client needs more than its smallest window.
    pacing: Option<Box<Pacing>>,
    /// The tracing span, or `None` if it is disabled.
    span: Option<Box<Span>>,
    /// Set while the client is on trial as a consumer of a shared queue, because the disk is full.
    trial_ends_ms: Option<NonZeroU64>,
    /// The client is a bridge of a Flotte cluster.
    is_bridge: bool,
    /// The connection ends because of a takeover or a failed write.
    is_interrupted: bool,
}

impl Rare {
    /// Returns `None` if there is nothing to keep.
    fn new(
        mountpoint: Option<Mountpoint>,
        rights: Option<Rights>,
        span: Span,
    ) -> Option<Box<Rare>> {
        let is_needed = mountpoint.is_some() || rights.is_some() || !span.is_disabled();
        is_needed.then(|| {
            Box::new(Rare {
                mountpoint,
                rights: rights.map(Box::new),
                span: (!span.is_disabled()).then(|| Box::new(span)),
                ..Rare::default()
            })
        })
    }
}

/// This many bytes of an incomplete packet count as activity for keep-alive.
const ALIVE_BYTES: usize = 1 << 10;
/// After a read of this size, the socket probably has more data.
const MUCH_BYTES: usize = 16 << 10;

impl Connection {
    /// Handles the packets that directly followed CONNECT, sends CONNACK and spawns the connection's task.
    fn start(mut self) {
        let step = self.process();
        match self.finish_wake_up(step) {
            Ok(()) => drop(tokio::task::spawn_local(self.into_task())),
            Err(end) => self.close_in_turn(end),
        }
    }

    /// An `async` block would add its own state to the task.
    fn into_task(self) -> impl Future<Output = ()> {
        let mut served = Some(self);
        poll_fn(move |cx| {
            let span = served
                .as_ref()
                .and_then(|one| one.rare.as_ref()?.span.as_deref().cloned());
            let _entered = span.as_ref().map(Span::enter);
            let end = ready!(
                served
                    .as_mut()
                    .map_or(Poll::Pending, |one| one.poll_end(cx))
            );
            if let Some(connection) = served.take() {
                connection.close_in_turn(end);
            }
            Poll::Ready(())
        })
    }

    /// Serves the client until the connection ends.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<End> {
        loop {
            let event = ready!(self.poll_event(cx));
            let read_much = matches!(event, Event::Read(Ok(bytes)) if bytes >= MUCH_BYTES);
            let wrote = matches!(event, Event::Writable);
            let step = self.handle(event).map_err(|end| self.finish_deferred(end));
            if let Err(end) = self.finish_wake_up(step) {
                return Poll::Ready(end);
            }
            if read_much || wrote && self.blocked {
                // Yield, so that the other connections of this worker can run.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
    }

    /// Polls the socket last, so that a client that sends constantly cannot starve the other events.
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        if let Poll::Ready(wake) = self.signal.poll_wait(cx) {
            return Poll::Ready(Event::Woken(wake));
        }
        if poll_ready(&mut self.publisher, cx).is_ready() {
            return Poll::Ready(Event::Routable);
        }
        if let Poll::Ready(routed) = poll_outbox(&mut self.publisher, cx) {
            return Poll::Ready(Event::Willed(routed));
        }
        if let Some(requests) = &mut self.requests
            && let Poll::Ready(done) = requests.poll_progress(&self.worker.shared.router, cx)
        {
            return Poll::Ready(Event::Requested(done));
        }
        if let Some(requests) = &mut self.requests
            && let Poll::Ready(due) = requests.poll_held(cx)
        {
            return Poll::Ready(Event::Released(due));
        }
        if let Some(rare) = &mut self.rare {
            if rare.backpressure.poll_capacity(cx) == Some(Poll::Ready(())) {
                return Poll::Ready(Event::Resumed);
            }
            if let Poll::Ready(check) = rare.backpressure.poll_disk_check(cx) {
                return Poll::Ready(Event::DiskChecked(check));
            }
        }
        self.poll_socket(cx)
    }

    /// Reads into the worker's buffer. Also waits for a full socket to become writable.
    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<Event> {
        let may_write = self.blocked && !self.timeouts.is_unleased();
        if may_write && self.socket.poll_write_ready(cx).is_ready() {
            return Poll::Ready(Event::Writable);
        }
        if !self.may_read() {
            return Poll::Pending;
        }
        // What a pause has left comes first. The socket may have nothing more.
        if self.input.resume() {
            return Poll::Ready(Event::Resumed);
        }
        let buffer = &mut *self.worker.read_buffer();
        self.socket.poll_read(cx, buffer).map(Event::Read)
    }

    fn may_read(&self) -> bool {
        !self.is_paused() && !self.is_overfull()
    }

    /// Tells whether reading waits for this node or for the cluster.
    fn is_paused(&self) -> bool {
        let backpressure = self.rare.as_ref().map(|rare| &rare.backpressure);
        self.publisher.pause(self.input.next_kind()).is_some()
            || self.requests.as_ref().is_some_and(|all| all.is_full())
            || self.timeouts.is_unleased()
            || backpressure.is_some_and(|all| all.is_paused(&self.session))
    }

    /// Tells whether the client must read its answers before this node reads more requests.
    fn is_overfull(&self) -> bool {
        self.blocked && self.session.output().lock().is_overfull()
    }

    #[inline]
    fn client(&self) -> Client<'_> {
        Client {
            worker: &self.worker,
            session: &self.session,
            epoch: self.epoch,
            version: self.version,
        }
    }

    fn mountpoint(&self) -> Option<&Mountpoint> {
        self.rare.as_ref()?.mountpoint.as_ref()
    }

    fn handle(&mut self, event: Event) -> Result<(), End> {
        if self.timeouts.is_publishing() {
            self.stop_timeout_if_settled();
        }
        match event {
            Event::Read(Ok(0)) => Err(End::Lost),
            Event::Read(Ok(bytes)) => {
                Count::BYTES_IN.add(bytes as u64);
                let (now, had) = (self.worker.wheel.now_ms(), self.input.len());
                self.input.push(self.worker.take_read());
                let has = self.input.len();
                self.process()?;
                // [MQTT-3.1.2-22]: only a whole packet or a part of a large packet resets keep-alive, not every byte.
                if self.input.len() < has || had / ALIVE_BYTES < has / ALIVE_BYTES {
                    self.timeouts.restart_keep_alive(now);
                }
                Ok(())
            }
            Event::Read(Err(e)) => {
                debug!(error = %e, "read failed");
                Err(End::Lost)
            }
            Event::Woken(wake) => self.woken(wake),
            Event::Writable => {
                self.resume_writing();
                self.process()
            }
            Event::Routable => {
                self.route_waiting()?;
                self.process()
            }
            Event::Willed(Ok(())) => self.process(),
            // No publish was acknowledged, so the client resends them after it reconnects.
            Event::Willed(Err(refused)) => Err(refused.into()),
            Event::Requested(Err(ReasonCode::SessionTakenOver)) => {
                Err(self.interrupt(End::TakenOver))
            }
            Event::Requested(done) => {
                done.map_err(End::Refused)?;
                self.resume_deferred();
                self.drop_requests();
                self.process()
            }
            Event::Released(_) | Event::DiskChecked(_) if self.session.epoch() != self.epoch => {
                Err(End::TakenOver)
            }
            Event::Released(held) => {
                self.handle_held(*held)?;
                self.process()
            }
            Event::Resumed => self.process(),
            Event::DiskChecked(check) => {
                self.finish_disk_check(*check)?;
                self.process()
            }
        }
    }

    /// Handles the signals with which other threads and the timers wake a connection.
    fn woken(&mut self, wake: Wake) -> Result<(), End> {
        if wake.has(Wake::RESET) {
            return Err(End::Reset);
        }
        if wake.has(Wake::TAKEN_OVER) && wake.has(Wake::REVOKED) {
            return Err(End::TakenOver);
        }
        if wake.has(Wake::TAKEN_OVER) {
            return Err(self.interrupt(End::TakenOver));
        }
        if wake.has(Wake::BANNED) {
            return Err(End::SentAway(ReasonCode::Banned));
        }
        if wake.has(Wake::CLOSE) {
            return Err(End::SentAway(ReasonCode::AdministrativeAction));
        }
        if wake.has(Wake::UNAUTHORIZED) {
            return Err(End::SentAway(ReasonCode::NotAuthorized));
        }
        if wake.has(Wake::GO) || wake.has(Wake::DRAIN) && self.may_go() {
            return Err(End::Moved);
        }
        if wake.has(Wake::BROKEN) {
            return Err(self.interrupt(End::Lost));
        }
        if wake.has(Wake::UNACKNOWLEDGED) {
            return Err(self.end_unacknowledged());
        }
        if wake.has(Wake::PACED) {
            let pacing = Pacing::new(
                self.timeouts.keep_alive_s().into(),
                self.worker.wheel.now_ms(),
            );
            self.rare.get_or_insert_default().pacing = Some(Box::new(pacing));
        }
        if wake.has(Wake::BLOCKED) {
            self.blocked = true;
            let buffers = &self.worker.shared.admission.send_buffers;
            buffers.handle_blocked(&self.socket);
        }
        if wake.has(Wake::PROGRESS) && self.timeouts.is_publishing() {
            self.excuse_delay();
        }
        if wake.has(Wake::TIMER) {
            self.check_deadlines()?;
        }
        self.process()
    }

    /// Tells whether no request, publish or output is pending for this client. If one is, the drain asks again soon.
    fn may_go(&self) -> bool {
        self.requests.as_ref().is_none_or(|all| all.is_idle())
            && self.publisher.is_empty()
            && self.session.inbound().lock().is_settled()
            && !self.session.output().lock().has_unsent()
    }

    /// Writes what a full socket has left over.
    fn resume_writing(&mut self) {
        let leased = self.is_leased();
        let mut output = self.session.output().lock();
        let had = (output.tail_left(), output.buffered_bytes());
        let is_behind = had.0.is_some() || output.is_overfull();
        self.blocked = !output.writable(now_ms(), leased);
        if is_behind && had != (output.tail_left(), output.buffered_bytes()) {
            // The client is reading a large packet or many answers, which counts as activity.
            self.timeouts.restart_keep_alive(self.worker.wheel.now_ms());
        }
    }

    /// Frees the request state once no request is pending.
    fn drop_requests(&mut self) {
        if let Some(requests) = &mut self.requests
            && requests.is_idle()
        {
            let mut output = self.session.output().lock();
            if requests.is_over(
                &mut output,
                self.session.stored(),
                self.worker.shared.cluster(),
            ) {
                output.forget_replays();
                drop(output);
                self.requests = None;
            }
        }
    }

    /// Tells whether this node holds its lease. If not, the connection starts to poll the lease, and resumes when it is back.
    fn is_leased(&mut self) -> bool {
        let leased = self.worker.shared.cluster().lease().held();
        if !leased {
            self.timeouts.handle_unleased(self.worker.wheel.now_ms());
        }
        leased
    }

    /// Decodes and handles buffered packets until none is left or input must pause.
    fn process(&mut self) -> Result<(), End> {
        if self.input.is_empty() {
            return Ok(());
        }
        if self.session.epoch() != self.epoch {
            return Err(End::TakenOver);
        }
        // Check the lease after every read and never cache the result: the process can be paused at any point.
        self.is_leased();
        while !self.input.is_empty() {
            if !self.may_read() {
                self.input.pause();
                break;
            }
            if self.requests.is_some() {
                match self.defer() {
                    Next::Go => {}
                    Next::Defer(_) | Next::Release => continue,
                    Next::Wait => break,
                }
            }
            if self.is_gateway && self.input.begins_with_request() {
                let Some(request) = self.input.take_request() else {
                    break;
                };
                self.handle_gateway_request(request)?;
                continue;
            }
            match self.input.decode(&mut self.decoder) {
                Ok(Some(packet)) => self.handle_packet(packet)?,
                Ok(None) => break,
                Err(e) => {
                    let client = self.session.client.as_str();
                    let notices = &self.worker.shared.notices;
                    notices.log(Cause::unreadable(&e), client, || e.to_string());
                    self.client()
                        .note(Kind::InvalidPacket, label_of(e.reason()), &e.to_string());
                    return Err(End::Unreadable(e.reason()));
                }
            }
        }
        if self.publisher.pause(self.input.next_kind()) == Some(Wait::Publishes) {
            self.worker.shared.cluster().retained().hurry();
        }
        self.input.detach(&self.decoder);
        Ok(())
    }

    fn handle_packet(&mut self, packet: Packet) -> Result<(), End> {
        self.client().trace(Direction::In, &packet);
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
            Packet::PubRel(release) => self.handle_pubrel(release.packet_id),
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

    fn handle_auth(&mut self, auth: &Auth) -> Result<(), End> {
        let renewal = self.rare.as_ref().and_then(|rare| rare.renewal.clone());
        // [MQTT-4.12.0-7]
        let renewal = renewal.ok_or(End::Refused(ReasonCode::ProtocolError))?;
        let answer = renewal.handle_auth(self.client(), auth)?;
        self.limit_rate(auth.properties.auth_data().map_or(0, |token| token.len()));
        self.requests.get_or_insert_default().push(answer);
        Ok(())
    }

    fn handle_gateway_request(&mut self, request: Request) -> Result<(), End> {
        let answer = match request {
            Request::Will(update) => {
                self.limit_rate(update.encoded_len());
                let counted = self.counted.as_ref();
                let guard = counted.ok_or(End::Refused(ReasonCode::ProtocolError))?;
                gateway::update_will(self.client(), guard.listener(), update)?
            }
            Request::TopicId { topic, removed } => {
                gateway::store_topic_id(self.client(), &topic, removed)?
            }
        };
        self.requests.get_or_insert_default().push(answer);
        Ok(())
    }

    /// Queues a packet other than PUBLISH for the client.
    fn answer(&self, packet: &Packet) -> Result<(), End> {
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
                        flotte_otlp::Span::handle_acked(&acked);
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
    fn end_unacknowledged(&self) -> End {
        const WHY: &str = "one message was not acknowledged while 32,765 later ones were sent. The next connection gets it again";
        let (notices, client) = (&self.worker.shared.notices, self.session.client.as_str());
        notices.log(Cause::Closed(WHY), client, || "");
        End::Refused(ReasonCode::QuotaExceeded)
    }

    fn disconnected(&self, disconnect: &Disconnect) -> End {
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

    /// Queues acknowledgements and sets the next deadline unless `step` failed. Returns `step`.
    fn finish_wake_up(&mut self, step: Result<(), End>) -> Result<(), End> {
        self.send_acks();
        if let Err(end) = &step {
            self.stop_sending(end);
            if let Some(jobs) = self.session.output().lock().jobs() {
                jobs.is_closed = true;
            }
        }
        let router = &self.worker.shared.router;
        router.feed(&self.session);
        let mut output = self.session.output().lock();
        if !self.session.is_durable() {
            router.take_jobs(&self.session, &mut output);
        }
        let needs_flush = output.needs_flush();
        drop(output);
        if needs_flush {
            mark_dirty(&self.session);
        }
        self.worker.flush_if_due();
        step.inspect(|()| self.set_deadline())
    }
}

/// Reads into the worker's buffer. The caller must take the bytes with [`Worker::take_read`] at once.
async fn read_some(socket: &Socket, worker: &Worker) -> io::Result<usize> {
    poll_fn(|cx| socket.poll_read(cx, &mut worker.read_buffer())).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_connection_is_small() {
        // With tokio's overhead, the task takes 256 bytes. The next allocation size is 384.
        let bytes = size_of::<Option<Connection>>();
        assert!(bytes <= 152, "{bytes} bytes");
    }
}
