//! The handshake: checks, authenticates, commits and answers CONNECT. No other packet is handled before that.

pub(super) mod admit;
pub(super) mod arrival;
mod auth_wait;
pub(super) mod bridge;
mod commit;
mod connack;
mod proxied;
mod refuse;
pub(super) mod resuming;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use flotte_cluster::clients::publisher::Outbox;
use flotte_cluster::eviction::Place;
use flotte_cluster::handle::Opened;
use flotte_config::listener::Protocol;
use flotte_mqtt::codec::Decoder;
use flotte_mqtt::packet::{Connect, Packet};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::Peer;
use flotte_mqtt::{ByteStr, PacketType, Version};
use flotte_transport::WireProtocol;
use futures::FutureExt;
use metrics::counter;
use tracing::field::display;
use tracing::{Span, debug};

use super::input::Input;
use super::publish::pending::{Pending, Publisher};
use super::timeouts::Timeouts;
use super::worker::Accepted;
use super::{Connection, Worker, access, read_some};
use crate::activity::Direction;
use crate::admission::Refusal;
use crate::metrics::Count;
use crate::notices::Cause;
use crate::session::{
    Claim, ClientInfo, Durable, OutputLink, Session, Signal, Wake, now_ms, wall_ms,
};
use crate::state::PendingConnect;
use crate::state::is_inbox;
use admit::{Admitted, Denied};
use arrival::Arrival;
use flotte_mqtt::ClientId;

/// How long to wait for the CONNECT of a client that is already rejected. CONNACK can give the reason only after CONNECT.
const REJECTED_WAIT_MS: u64 = 2_000;

/// Runs the handshake on an accepted socket, and starts the connection if it succeeds.
pub(super) async fn run(worker: Rc<Worker>, accepted: Accepted) {
    let Accepted {
        stream,
        peer,
        listener,
        counted,
        rejection,
        bridging,
    } = accepted;
    let forwarded = proxied::forwarded_for(&listener.config, peer);
    let socket = match listener.layering.accept(stream, forwarded.clone()) {
        Ok(socket) => socket,
        Err(error) => return debug!(%error, "socket not usable"),
    };
    let shared = Arc::clone(&worker.shared);
    let (here, theirs) = (Rc::clone(&worker), Arc::clone(&socket));
    let signal = Arc::new(Signal::default());
    let timeout = u64::from(shared.config.mqtt.connect_timeout_s) * 1_000;
    let least = rejection.as_ref().map_or(timeout, |_| REJECTED_WAIT_MS);
    let due_ms = worker.wheel.now_ms() + timeout.min(least);
    let deadline = worker.wheel.insert(Arc::clone(&signal), due_ms);
    let refusal = rejection.as_ref().map(|rejection| rejection.refusal);
    let arrival = Arrival {
        worker,
        socket,
        signal,
        counted,
        refusal,
        bridging,
        deadline,
        peer,
        forwarded,
        proxy_identity: None,
        listener,
        packet_bytes_max: usize::MAX,
        claimed: ByteStr::default(),
        of_token: Default::default(),
        began: Instant::now(),
    };
    // The connection runs as a new task, so the memory of the handshake is freed.
    match arrival.run_handshake().await {
        Some(connection) => connection.start(),
        None => {
            theirs.close(&[]);
            // A rejected client holds its slot until its socket is closed.
            here.linger_with(theirs, rejection);
        }
    }
}

impl Arrival {
    async fn run_handshake(mut self) -> Option<Connection> {
        let config = &self.worker.shared.config.mqtt;
        let max = config.max_packet_size.as_usize();
        let mut decoder = Decoder::new(config.max_connect_size.as_usize().min(max));
        let mut buffer = BytesMut::new();
        // Held until the handshake ends.
        let mut pending = self.worker.shared.pending.begin();
        // Rejected clients have separate slots, so they never displace other clients.
        let admission = Arc::clone(&self.worker.shared.admission);
        let mut place = match self.refusal {
            None => admission.arrivals.enter(&self.listener.arrivals),
            Some(_) => admission.refused.enter(),
        };
        if self.listener.config.proxy_protocol {
            self.read_proxy_header(&mut place).await?;
        }
        let connect = self
            .read_connect(&mut decoder, &mut buffer, &mut pending, &mut place)
            .await?;
        if self.listener.config.is_behind_proxy() {
            self.peer = self.known_peer();
            Span::current().record("peer", display(self.peer));
        }
        if !place.leave() {
            // Another client already took the slot, because a busy worker read this CONNECT too late.
            self.refusal.get_or_insert(Refusal::TooMany);
        }
        (self.claimed, self.began) = (connect.client_id.clone(), Instant::now());
        self.trace(Direction::In, || Packet::Connect(connect.clone().into()));
        decoder.set_max_packet_size(max);
        let version = connect.version;
        if let Some(bytes_max) = connect.properties.maximum_packet_size() {
            self.packet_bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        }
        if let Some(refusal) = self.refusal {
            self.refuse_for(version, refusal, None);
            return None;
        }
        // The later steps are boxed, so that a connection that sends no CONNECT stays small.
        let admitted = Box::pin(self.admit_present(connect, &mut buffer, &mut pending));
        let mut admitted = match admitted.await? {
            Ok(admitted) => admitted,
            Err(Denied::Because(reason)) => {
                self.refuse(version, reason);
                return None;
            }
            Err(Denied::Limit(refusal)) => {
                self.refuse_for(version, refusal, None);
                return None;
            }
        };
        Span::current().record("client", admitted.client.as_str());
        let opened = Box::pin(self.commit(&admitted, &mut buffer, &mut pending)).await?;
        self.worker.pace.step().await;
        admitted.is_on_trial |= opened.is_on_trial;
        let is_early = self.wants_presence() && !opened.has_presence;
        let connection = Box::pin(self.open(admitted, opened, decoder, buffer)).await?;
        if is_early {
            let early = &connection.worker.shared.early_connections;
            early.insert(connection.session.client.clone(), connection.epoch);
        }
        Some(connection)
    }

    /// Reads the CONNECT. Returns `None` if the socket must be closed without a further reply.
    async fn read_connect(
        &mut self,
        decoder: &mut Decoder,
        buffer: &mut BytesMut,
        pending: &mut PendingConnect,
        place: &mut Place,
    ) -> Option<Connect> {
        let mut is_silent = self.refusal.is_none();
        loop {
            match decoder.decode(buffer) {
                Ok(Some(Packet::Connect(connect))) => {
                    Count::packets_in(PacketType::Connect).add(1);
                    return Some(*connect);
                }
                Ok(Some(_)) => return None,
                Ok(None) => {}
                Err(e) => {
                    match WireProtocol::Mqtt.mismatch(buffer) {
                        Some(why) => self.log(Cause::WrongPort(why), || ""),
                        None => self.log(Cause::unreadable(&e), || e.to_string()),
                    }
                    counter!("flotte_connects_total", "result" => "malformed").increment(1);
                    if let Some(version) = e.answer_version().or_else(|| decoder.version()) {
                        // [MQTT-3.1.4-1] of 3.1.1: a malformed CONNECT gets no CONNACK, unless its version is unknown.
                        if version == Version::V5
                            || e.reason() == ReasonCode::UnsupportedProtocolVersion
                        {
                            self.send_refusal(version, e.reason());
                        }
                    }
                    return None;
                }
            }
            tokio::select! {
                biased;
                wake = self.signal.wait() => if wake.has(Wake::TIMER) && self.deadline.has_passed() {
                    self.log(Cause::Refused("no CONNECT arrived in time"), || "");
                    self.note_broken_layer();
                    counter!("flotte_connects_total", "result" => "timeout").increment(1);
                    return None;
                },
                // Watch readiness too, because a read returns no bytes of a TLS or WebSocket handshake.
                _ = poll_fn(|cx| self.socket.poll_read_ready(cx)), if is_silent => {
                    is_silent = false;
                    let arrivals = &self.worker.shared.admission.arrivals;
                    arrivals.speaks(&self.listener.arrivals, place);
                }
                read = read_some(&self.socket, &self.worker) => match read {
                    Ok(0) | Err(_) => {
                        self.note_broken_layer();
                        return None;
                    }
                    Ok(bytes) => if !self.buffer_read(bytes, buffer, pending) {
                        return None;
                    },
                },
                () = place.sent_away() => {
                    self.displace();
                    return None;
                },
            }
        }
    }

    /// Closes a connection whose slot another client needs.
    pub(super) fn displace(&self) {
        self.log(
            Cause::Refused("no CONNECT yet, and other clients need the slot"),
            || "",
        );
        counter!("flotte_connects_total", "result" => "displaced").increment(1);
        self.socket.cut();
    }

    /// Buffers the bytes just read until the handshake ends. Returns `false` if the budget is exceeded: close the connection.
    #[must_use]
    pub(super) fn buffer_read(
        &self,
        bytes: usize,
        buffer: &mut BytesMut,
        pending: &mut PendingConnect,
    ) -> bool {
        Count::BYTES_IN.add(bytes as u64);
        let chunk = self.worker.take_read();
        let has_capacity = pending.grow(bytes);
        if has_capacity {
            buffer.extend_from_slice(&chunk);
        } else {
            let why = "pending CONNECTs exceed `mqtt.pending_connect_bytes`";
            self.log(Cause::Refused(why), || "");
            counter!("flotte_connects_total", "result" => "pending_full").increment(1);
        }
        has_capacity
    }

    /// Claims the session after the CONNECT is committed.
    async fn open(
        self,
        mut admitted: Admitted,
        mut opened: Opened,
        decoder: Decoder,
        rest: BytesMut,
    ) -> Option<Connection> {
        let shared = Arc::clone(&self.worker.shared);
        let (mut stored, mut subscriptions) = (opened.durable.take(), Default::default());
        let is_stored = stored.is_some();
        if let Some(stored) = &mut stored {
            subscriptions = stored.take_subscriptions();
            admitted.topic_ids = stored.take_topic_ids();
        }
        // A session that the cluster stores has no local state to resume.
        let is_here = opened.session_present && !is_stored;
        let fresh = |client: ClientId, me: &Weak<Session>| match stored.take() {
            Some(stored) => {
                let watcher = shared.router.queue_watcher(me);
                Session::new_stored(client, &shared.limits.read(), stored, watcher)
            }
            None if is_inbox(&client) => {
                Session::new(client, &shared.limits.read().for_inbox(&shared.config))
            }
            None => Session::new(client, &shared.limits.read()),
        };
        let claim = shared.registry.opened(
            &admitted.client,
            opened.epoch,
            is_here,
            fresh,
            self.describe(&admitted),
            Arc::clone(&self.signal),
        );
        let Claim::Mine {
            session,
            present: is_here,
            replaced,
        } = claim
        else {
            counter!("flotte_connects_total", "result" => "taken_over").increment(1);
            self.note_refused("taken_over", "a newer connection has the same identifier");
            shared.close_unopened(admitted.client.as_bytes().clone(), &opened);
            return None;
        };
        if let Some(replaced) = replaced {
            // If the previous connection is still open, it has exceeded the takeover timeout.
            let _ = replaced.close(Wake::TAKEN_OVER, Box::new(|| ()));
            shared.end_session(&replaced);
        }
        self.configure(&session, &admitted, &opened);
        let present = is_here || opened.session_present && is_stored;
        session.stored().into_iter().for_each(Durable::begin);
        let (subject, proof) = (&admitted.subject, admitted.proof);
        access::attach(&shared, &session, subject, proof, &self.signal);
        let replays = resuming::restore(&shared, &session, subscriptions).await;
        if self.refuses_late(&admitted, &opened, &session) {
            shared.end_session(&session);
            session.detach(&self.signal);
            return None;
        }
        counter!("flotte_connects_total", "result" => "accepted").increment(1);
        if let Some((hash, user)) = admitted
            .renewed_hash
            .as_ref()
            .zip(subject.username.as_ref())
        {
            shared.auth.note_renewal(user, hash);
        }
        let early_acks =
            super::EarlyAcks::new(&shared, &self.listener.config, admitted.will.as_ref());
        let ordered_will = admitted
            .will
            .as_ref()
            .filter(|will| crate::outbox::is_ordered(&shared, will.qos));
        let mut publisher = Publisher::new(
            ordered_will.map(|will| &will.topic[..]),
            opened.outbox.map(|one| {
                let ahead = Pending::Messages(one.ahead.map(drop).boxed());
                Outbox::new(Pending::Outbox(one.routed), ahead)
            }),
        );
        publisher.inherit_order(&opened.ordered_topics, opened.older_ordered_topics);
        let mut connection =
            self.connected(admitted, session, opened.epoch, present, decoder, rest);
        connection.publisher = publisher;
        if early_acks.is_some() {
            connection.rare.get_or_insert_default().early_acks = early_acks;
        }
        if !replays.is_empty() {
            // A previous connection has left these unfinished.
            let requests = connection.requests.get_or_insert_default();
            requests.replay(replays, &shared.router);
        }
        Some(connection)
    }

    /// Gives the session the settings of its new connection.
    fn configure(&self, session: &Session, admitted: &Admitted, opened: &Opened) {
        session.set_outlives_connection(admitted.expiry_s > 0);
        session.set_listener(self.worker.shared.listeners.position(&self.listener));
        if opened.overtakes {
            session.set_overtaking();
        }
    }

    /// Refuses a client if the incarnation has ended during its handshake, or if it was banned or revoked meanwhile. The connection must be
    /// attached to its session before this call. Then either this check sees a new ban, or the ban finds the connection.
    fn refuses_late(&self, admitted: &Admitted, opened: &Opened, session: &Session) -> bool {
        let (shared, version) = (&self.worker.shared, admitted.connect.version);
        let me = shared.cluster().me();
        if me.is_none_or(|me| me.incarnation != opened.incarnation) {
            self.refuse(version, ReasonCode::ServerUnavailable);
            return true;
        }
        if shared.auth.has_cluster_users() && session.is_revoked() {
            shared.close_unopened(admitted.client.as_bytes().clone(), opened);
            self.refuse_because(
                version,
                ReasonCode::BadUserNameOrPassword,
                "the user was disabled or removed",
            );
            return true;
        }
        let is_banned = self.is_banned(&admitted.subject);
        if is_banned {
            shared.close_unopened(admitted.client.as_bytes().clone(), opened);
            self.refuse_for(version, Refusal::Banned, None);
        }
        is_banned
    }

    /// The client's address, or `None` on a Unix socket and for a bridge.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        let is_unix = self.listener.config.protocol == Protocol::Unix;
        (!is_unix && self.bridging.is_none()).then_some(self.peer)
    }

    fn describe(&self, admitted: &Admitted) -> ClientInfo {
        ClientInfo {
            username: admitted.subject.username.clone(),
            proof: admitted.proof,
            address: self.address().map(|address| address.ip()),
            port: self.peer.port(),
            version: admitted.connect.version,
            connected_at_ms: wall_ms(),
            keep_alive_s: admitted.keep_alive_s,
            clean_start: admitted.connect.clean_start,
        }
    }

    /// The client's version and limits, for the outbound half of the session.
    fn peer_of(&self, connect: &Connect) -> Peer {
        let properties = &connect.properties;
        Peer {
            version: connect.version,
            receive_maximum: properties.receive_maximum().map_or(u16::MAX, Into::into),
            max_packet_size: properties.maximum_packet_size(),
            topic_alias_maximum: properties.topic_alias_maximum().unwrap_or(0),
            mountpoint: self.listener.config.mountpoint.clone(),
        }
    }

    fn connect_output(
        &self,
        session: &Session,
        link: OutputLink,
        peer: Peer,
        connack: &Packet,
        keep_alive_s: u16,
    ) {
        let is_unlimited = peer.receive_maximum == u16::MAX
            && self.worker.shared.config.session.inflight_max.is_none();
        // A bridge and the gateway of MQTT-SN are no real clients.
        let is_client = self.bridging.is_none() && !self.listener.config.is_sn();
        let mut output = session.output().lock();
        output.connect(link, peer, connack, now_ms());
        if is_client && is_unlimited && keep_alive_s > 0 {
            output.begin_pace(super::pacing::floor(keep_alive_s.into()));
        }
    }

    fn connected(
        self,
        admitted: Admitted,
        session: Arc<Session>,
        epoch: u64,
        present: bool,
        decoder: Decoder,
        rest: BytesMut,
    ) -> Connection {
        let shared = Arc::clone(&self.worker.shared);
        let version = admitted.connect.version;
        let listener = &self.listener.config;
        let mut connack = admitted.connack(&shared, listener);
        connack.session_present = present;
        let link = OutputLink {
            socket: Arc::clone(&self.socket),
            signal: Arc::clone(&self.signal),
        };
        let peer = self.peer_of(&admitted.connect);
        let mut inbound = session.inbound().lock();
        inbound.connect(version);
        inbound.set_topic_alias_maximum(shared.config.topic_alias_maximum(listener));
        drop(inbound);
        self.note_connected(&admitted, &session, present);
        self.connect_output(&session, link, peer, &connack.into(), admitted.keep_alive_s);
        let wall_time = Duration::from_millis(wall_ms());
        if !self.socket.is_still_trusted(wall_time) {
            // The certificate was revoked after the TLS handshake, and the reload may have missed this connection.
            self.signal.raise(Wake::UNAUTHORIZED);
        }
        shared.router.refresh_shares(&session);
        let rare = self.rare_state(&admitted);
        let mut input = Input::default();
        input.push(rest);
        // The gateway watches its own clients, which may sleep for longer.
        let keep_alive_s = admitted.keep_alive_s * u16::from(!listener.is_sn());
        Connection {
            timeouts: Timeouts::new(keep_alive_s, self.worker.wheel.now_ms()),
            worker: self.worker,
            socket: self.socket,
            session,
            signal: self.signal,
            counted: self.counted,
            deadline: self.deadline,
            decoder,
            version,
            epoch,
            max_qos: shared.config.max_qos(listener),
            input,
            matches: Default::default(),
            rare,
            publisher: Default::default(),
            requests: Default::default(),
            blocked: false,
            is_gateway: listener.is_sn(),
        }
    }
}
