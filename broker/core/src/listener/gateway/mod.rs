//! The MQTT-SN gateway: one thread for each UDP port. Each client gets an MQTT 5 connection inside this process, which the workers
//! serve like any other. So the gateway decides nothing about users, rules or sessions. A client has no task or timer of its own.

mod clients;
mod discovery;
mod farewells;
mod peer;
mod secured;
mod slot;
mod udp;

pub(super) use udp::Udp;

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_auth::Attempt;
use flotte_config::sn::DATAGRAM_BYTES_MAX;
use flotte_mqtt::ByteStr;
use flotte_sn::message::{Code, Connect, Publish};
use flotte_sn::{Client, Message, Note, Predefined, Settings, Step};
use flotte_transport::{self as transport, dtls};
use metrics::counter;
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error};

use super::intake::Intake;
use crate::connection::{Accepted, Workers};
use crate::session::now_ms;
use crate::state::{ListenerInfo, Shared};
use clients::{Clients, SourcePort};
use discovery::Discovery;
use farewells::Farewells;
use peer::Peer;
use slot::{Alarms, Slot};
use udp::count_dropped;

/// How many datagrams, and how many timers, one turn handles.
const TURN: usize = 64;
/// How often a client that has something to do looks for the lease while the node has none.
const UNLEASED_MS: u64 = 250;
/// A PUBLISH of MQTT-SN is longer than that of MQTT 5 by this much at most.
const HEADER_GROWTH_BYTES: usize = 2;

struct Gateway {
    shared: Arc<Shared>,
    listener: Arc<ListenerInfo>,
    intake: Intake,
    udp: Udp,
    settings: Rc<Settings>,
    clients: Clients,
    alarms: Arc<Alarms>,
    discovery: Discovery,
    farewells: Farewells,
    /// The connections that this turn has opened.
    opened: Vec<Accepted>,
    /// When the keys and handshakes of DTLS were last looked at.
    reviewed: Instant,
}

/// Starts the thread of a gateway. It ends at `shutdown`.
pub(super) fn start(
    mut udp: Udp,
    listener: Arc<ListenerInfo>,
    shared: Arc<Shared>,
    workers: Arc<Workers>,
    shutdown: CancellationToken,
) -> io::Result<()> {
    if let Some(file) = listener.layering.keys() {
        let timeout = Duration::from_secs(shared.config.mqtt.connect_timeout_s.into());
        let pending_max = listener.config.sn_max_pending as usize;
        let server = dtls::Server::new(file.keys(), pending_max, timeout);
        udp.dtls = Some(Box::new(server.map_err(io::Error::other)?));
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let serve = move || {
        runtime.spawn(flotte_cluster::allocator::release_periodically());
        let gateway = Gateway::new(udp, listener, shared);
        let served = shutdown.run_until_cancelled(gateway.run(&workers));
        if let Some(Err(error)) = runtime.block_on(served) {
            error!(%error, "the MQTT-SN gateway has failed");
        }
    };
    let thread = std::thread::Builder::new().name("mqtt-sn".into());
    thread.spawn(serve).map(drop)
}

impl Gateway {
    fn new(udp: Udp, listener: Arc<ListenerInfo>, shared: Arc<Shared>) -> Self {
        let (config, mqtt) = (&listener.config, &shared.config.mqtt);
        let mut predefined = Predefined::default();
        for topic in &config.sn_topics {
            predefined.insert(topic.id, &topic.name);
        }
        let mut packet_bytes_max = config.sn_max_packet_size.as_usize();
        if udp.dtls.is_some() {
            packet_bytes_max = packet_bytes_max.min(dtls::MESSAGE_BYTES_MAX - HEADER_GROWTH_BYTES);
        }
        let settings = Settings {
            predefined,
            session_expiry_s: mqtt.session_expiry_3x_s,
            connect_timeout_ms: u64::from(mqtt.connect_timeout_s) * 1_000,
            retry_ms: config.sn_retry_interval_ms.into(),
            retries: config.sn_retries,
            topics_max: config.sn_max_topics.into(),
            packet_bytes_max: u32::try_from(packet_bytes_max).unwrap_or(u32::MAX),
        };
        Self {
            intake: Intake::new(Arc::clone(&shared), Arc::clone(&listener)),
            udp,
            settings: Rc::new(settings),
            clients: Clients::new(config.name.as_str()),
            alarms: Arc::default(),
            discovery: Discovery::new(config),
            farewells: Farewells::new(),
            opened: Vec::new(),
            reviewed: Instant::now(),
            shared,
            listener,
        }
    }

    async fn run(mut self, workers: &Workers) -> io::Result<()> {
        let socket = self.udp.register()?;
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX + 1];
        loop {
            let due_ms = self.clients.due_ms().min(self.discovery.due_ms());
            let wait_ms = due_ms.saturating_sub(now_ms());
            if wait_ms > 0 {
                tokio::select! {
                    readable = socket.readable() => readable?,
                    () = self.alarms.rung() => {}
                    () = tokio::time::sleep(Duration::from_millis(wait_ms.min(1_000))) => {}
                }
            }
            self.turn(&socket, &mut buffer);
            for accepted in self.opened.drain(..) {
                workers.hand_over(accepted).await;
            }
            // The runtime learns only now that the socket is readable again.
            tokio::task::yield_now().await;
        }
    }

    fn turn(&mut self, socket: &UdpSocket, buffer: &mut [u8]) {
        for _ in 0..TURN {
            let Ok((bytes, from)) = socket.try_recv_from(buffer) else {
                break;
            };
            self.udp.count_received();
            match self.udp.dtls {
                _ if bytes > DATAGRAM_BYTES_MAX => count_dropped("too_large"),
                // Nobody can be answered at port 0.
                _ if from.port() == 0 => count_dropped("malformed"),
                Some(_) => self.decrypt(&buffer[..bytes], from),
                None => self.decode(&buffer[..bytes], &from.into()),
            }
        }
        for key in self.alarms.take() {
            self.serve(key, |_, _| {});
        }
        let now = now_ms();
        for key in self.clients.due(now, TURN) {
            self.serve(key, |_, _| {});
        }
        if self.discovery.is_due(now) && self.takes_clients() {
            self.discovery.advertise(&self.udp, now);
        }
        self.review_associations();
        self.clients.report();
    }

    fn decode(&mut self, datagram: &[u8], from: &Peer) {
        match Message::decode(datagram) {
            Ok(Message::Encapsulated { node, inner, .. }) if from.node.is_none() => {
                let (address, node) = (from.address, Some(node.into()));
                self.decode(inner, &Peer { address, node });
            }
            Ok(message) => self.receive(&message, datagram.len(), from),
            Err(error) => {
                debug!(from = %from.address, %error, "malformed datagram");
                count_dropped("malformed");
            }
        }
    }

    fn receive(&mut self, message: &Message<'_>, bytes: usize, from: &Peer) {
        let key = match message {
            Message::SearchGw { .. } if self.takes_clients() => {
                return self.discovery.answer(&mut self.udp, from, now_ms());
            }
            Message::SearchGw { .. } | Message::Advertise { .. } | Message::GwInfo { .. } => return,
            // One forwarder behind another.
            Message::Encapsulated { .. } => return count_dropped("encapsulated"),
            Message::Connect(connect) => match self.continued(connect, from) {
                None => return self.connect(connect, from),
                continued => continued,
            },
            Message::PingReq(id) if !id.is_empty() => self.named(id, from),
            _ => self.open(self.clients.at(from)),
        };
        match (key, message) {
            (Some(key), _) => {
                self.settle(key, from);
                self.pass_on(key, message, bytes);
            }
            (None, Message::Publish(publish)) if publish.qos.is_none() => {
                self.publish_unconnected(publish, bytes, from);
            }
            (None, _) => {
                count_dropped("unknown_client");
                let is_farewell = matches!(message, Message::Disconnect(_));
                if message.needs_connection() || is_farewell && self.farewells.admit(from, now_ms())
                {
                    self.udp.send_message(Message::Disconnect(None), from);
                }
            }
        }
    }

    fn pass_on(&mut self, key: usize, message: &Message<'_>, bytes: usize) {
        let is_heard = self.is_leased() && self.clients[key].has_capacity(bytes);
        if !is_heard {
            count_dropped("congestion");
        }
        self.serve(key, |client, step| match is_heard {
            true => client.handle_message(message, step),
            false => client.handle_alive(step.now_ms),
        });
    }

    /// The client with this id: the one at this address, or a sleeper whose port has changed.
    fn named(&mut self, id: &str, from: &Peer) -> Option<usize> {
        let here = self.clients.at(from);
        let here = here.filter(|key| self.clients[*key].client.id() == id);
        self.open(here.or_else(|| self.sleeper(id, from)))
    }

    /// A sleeper with another IP address or key must connect again, because its user, its rules and bans depend on them.
    fn sleeper(&self, id: &str, from: &Peer) -> Option<usize> {
        self.clients.sleeper(id).filter(|key| {
            let slot = &self.clients[*key];
            let (before, now) = (slot.peer.address, from.address);
            before.ip() == now.ip() && slot.psk.as_ref() == self.udp.psk_at(now)
        })
    }

    /// The client whose connection this CONNECT continues.
    fn continued(&mut self, connect: &Connect<'_>, from: &Peer) -> Option<usize> {
        let key = self.named(connect.client, from)?;
        self.clients[key]
            .client
            .is_continued_by(connect)
            .then_some(key)
    }

    /// Ends the client first if the broker has closed its connection.
    fn open(&mut self, key: Option<usize>) -> Option<usize> {
        let key = key?;
        if !self.clients[key].is_closed() {
            return Some(key);
        }
        // The datagram that has just arrived gets the DISCONNECT.
        self.clients.unbind(key);
        self.serve(key, |_, _| {});
        None
    }

    fn connect(&mut self, connect: &Connect<'_>, from: &Peer) {
        if !self.is_leased() || !self.make_space() {
            count_dropped("congestion");
            return self
                .udp
                .send_message(Message::ConnAck(Code::Congestion), from);
        }
        let settings = Rc::clone(&self.settings);
        let mut step = Step::new(&settings, now_ms());
        // A stranger is not asked for its will. So the broker refuses it at once, and it takes no slot.
        let connect = &Connect {
            has_will: connect.has_will && !self.is_stranger(connect.client, from),
            ..*connect
        };
        let Some(client) = Client::connect(connect, rand::random(), &mut step) else {
            count_dropped("malformed");
            return step
                .datagrams
                .iter()
                .for_each(|refusal| self.udp.send(refusal, from));
        };
        // No will is due for a sleeper that is back in time, or for a client that has missed its CONNACK.
        let has_missed = |key: &usize| {
            let former = &self.clients[*key].client;
            connect.has_will && former.id() == connect.client && !former.is_confirmed()
        };
        let former = self.sleeper(connect.client, from);
        if let Some(former) = former.or_else(|| self.clients.at(from).filter(has_missed)) {
            self.clients.unbind(former);
            self.serve(former, Client::leave);
        }
        self.vacate(from);
        let slot = Slot::new(client, from.clone(), self.udp.psk_at(from.address).cloned());
        let key = self.clients.insert(slot, SourcePort::Own, step.now_ms);
        self.finish(key, step, 0);
    }

    fn is_stranger(&self, client: &str, from: &Peer) -> bool {
        let user = self.udp.psk_at(from.address).map(|psk| psk.user());
        let attempt = Attempt {
            listener: &self.listener.config,
            username: user.as_deref(),
            password: None,
            certificate: None,
            client,
            peer: from.address,
        };
        self.shared.auth.decide_for_gateway(&attempt).is_err()
    }

    /// QoS -1. The messages of one IP address share a connection, so the rules and limits for clients apply to them.
    fn publish_unconnected(&mut self, publish: &Publish<'_>, bytes: usize, from: &Peer) {
        let (networks, ip) = (&self.listener.config.sn_qos_minus_one, from.address.ip());
        let is_allowed = networks.iter().any(|network| network.contains(ip));
        if !is_allowed || self.settings.predefined.name(publish.topic).is_none() {
            return count_dropped("qos_minus_one");
        }
        let any_port = &from.at_any_port();
        let known = self.open(self.clients.at(any_port));
        let key = known.filter(|key| !self.clients[*key].client.is_leaving());
        let key = key.or_else(|| {
            let (ip, tag) = (ip.to_canonical(), rand::random::<u32>());
            let id = ByteStr::try_from(format!("mqtt-sn-{ip}-{tag:08x}")).ok();
            let id = id.filter(|_| self.is_leased() && self.make_space())?;
            let settings = Rc::clone(&self.settings);
            let mut step = Step::new(&settings, now_ms());
            let slot = Slot::new(Client::sender(&id, &mut step), from.clone(), None);
            self.vacate(any_port);
            let key = self.clients.insert(slot, SourcePort::Any, step.now_ms);
            self.finish(key, step, 0);
            Some(key)
        });
        match key {
            Some(key) => self.pass_on(key, &Message::Publish(*publish), bytes),
            None => count_dropped("congestion"),
        }
    }

    /// Whether one more unconfirmed client fits. Only a client that has had its time makes room.
    fn make_space(&mut self) -> bool {
        let (count, oldest) = self.clients.unconfirmed();
        if count < self.listener.config.sn_max_pending as usize {
            return true;
        }
        let is_overdue =
            |(since_ms, _): &(u64, usize)| since_ms + self.settings.connect_timeout_ms <= now_ms();
        let Some((_, key)) = oldest.filter(is_overdue) else {
            return false;
        };
        self.clients.stop_counting(key);
        self.clients.unbind(key);
        self.serve(key, Client::abandon);
        true
    }

    /// Gives a client the address that it has sent from.
    fn settle(&mut self, key: usize, from: &Peer) {
        if self.clients.at(from) != Some(key) {
            self.vacate(from);
            self.clients.rebind(key, from.clone());
        }
    }

    /// The client at this address has lost it. A sleeper can still be found by its id.
    fn vacate(&mut self, peer: &Peer) {
        let Some(key) = self.clients.at(peer) else {
            return;
        };
        self.clients.unbind(key);
        self.serve(key, Client::handle_unreachable);
    }

    /// Gives a client this input, what the broker has sent, and the time.
    fn serve(&mut self, key: usize, input: impl FnOnce(&mut Client, &mut Step<'_>)) {
        let (settings, is_leased) = (Rc::clone(&self.settings), self.is_leased());
        // An alarm may ring for a client that is gone.
        let Some(slot) = self.clients.get_mut(key) else {
            return;
        };
        let mut step = Step::new(&settings, now_ms());
        let mut due_ms = step.now_ms + UNLEASED_MS;
        if slot.is_closed() {
            slot.read_rest(&mut step);
        } else {
            input(&mut slot.client, &mut step);
            // Without the lease, another node may serve the client by now.
            if is_leased {
                slot.client.handle_timeout(&mut step);
                due_ms = slot.read(&self.shared, &self.alarms.waker(key), &mut step);
                due_ms = due_ms.min(slot.client.due_ms(&settings));
            }
        }
        self.finish(key, step, due_ms);
    }

    /// Sends the output of a step, and sets the client's timer or forgets the client.
    fn finish(&mut self, key: usize, mut step: Step<'_>, mut due_ms: u64) {
        let is_bound = self.clients.is_bound(key);
        let slot = &mut self.clients[key];
        if let Some(pipe) = slot.connect(&mut step.to_broker) {
            let stream = transport::Accepted::Pipe(pipe);
            self.opened
                .extend(self.intake.take(stream, slot.peer.address));
            due_ms = 0;
        }
        slot.write(&step.to_broker);
        for datagram in step.datagrams.iter().filter(|_| is_bound) {
            self.udp.send(datagram, &slot.peer);
        }
        for note in step.notes {
            match note {
                Note::Retransmitted => counter!("flotte_sn_retransmissions_total").increment(1),
                Note::Undeliverable => counter!("flotte_sn_undeliverable_total").increment(1),
                Note::UnknownTopic => count_dropped("unknown_topic"),
                Note::Congested => count_dropped("congestion"),
            }
        }
        match slot.client.is_ended() {
            true => self.clients.remove(key),
            false => self.clients.update(key, due_ms),
        }
    }

    fn is_leased(&self) -> bool {
        self.shared.cluster().lease().held()
    }

    fn takes_clients(&self) -> bool {
        self.is_leased() && self.shared.departures.reason().is_none()
    }
}
