//! A client that keeps session state, as real clients do. It changes nodes, resends unacknowledged messages, and remembers the
//! QoS 2 messages that wait for PUBREL.

mod inbox;
mod late;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotte_tests::packets::Packet;
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Connect, Publish, Version, connect, disconnect, pingreq, props, publish, pubrel,
    subscribe, will,
};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{MissedTickBehavior, sleep};

use super::record::{ADDRESSEE, Connection, End, HUGE_BYTES, Message, Role, number};
use super::world::World;
use crate::schedule::{Length, NODE_DOWN_AFTER_MS};
use late::{LATE_WINDOW, Late};

pub const TICK: Duration = Duration::from_millis(100);
/// How long a client waits for a silent node. Under load, most clients change nodes earlier.
const PATIENCE: Duration = Duration::from_secs(8);
/// The CONNACK timeout under load.
const CONNECT_PATIENCE: Duration = Duration::from_secs(2);
const FOR_EVER: Duration = Duration::from_secs(86_400);
/// Maximum number of messages in flight in each direction.
const WINDOW: u16 = 30;
/// A publisher moves to new topics after this many messages. So a run has many last values, some written during faults.
const TOPICS_LAST: usize = 40;
/// Larger than one log entry. Such messages also make the groups take snapshots.
const LARGE_BYTES: usize = 600_000;

pub struct Roamer {
    pub world: Arc<World>,
    pub name: &'static str,
    pub role: Role,
    pub version: Version,
    /// The MQTT addresses of the nodes, or of the slow links to them.
    pub addresses: Vec<SocketAddr>,
    pub rng: StdRng,
    pub session: Session,
}

/// The client state that outlives a connection.
#[derive(Debug, Default)]
pub struct Session {
    is_subscribed: bool,
    published: usize,
    /// In the order in which they were sent.
    flights: Vec<Flight>,
    /// The QoS 2 messages that came and wait for PUBREL, by packet id.
    unreleased: BTreeMap<u16, usize>,
    late: Late,
    /// The latest connection that was accepted.
    accepted: Option<usize>,
}

/// A message in flight to the broker.
#[derive(Clone, Copy, Debug)]
struct Flight {
    id: u16,
    message: usize,
    /// PUBREC has come, and PUBCOMP has not.
    is_received: bool,
}

struct Link {
    client: Client,
    number: usize,
    awaits_suback: bool,
}

impl Link {
    async fn send(&mut self, packet: impl Packet) -> Result<(), End> {
        self.client.try_send(packet).await.map_err(|_| End::Cut)
    }
}

impl Roamer {
    /// Connects again and again, until its task is aborted.
    pub async fn run(mut self) {
        loop {
            sleep(TICK).await;
            if self.has_to_stay_away() {
                continue;
            }
            let Some(mut link) = self.dial().await else {
                continue;
            };
            let (Ok(end) | Err(end)) = self.live(&mut link).await;
            self.world
                .record()
                .waiting
                .insert(self.name, "a connection".to_owned());
            self.world.end(link.number, end);
            if matches!(end, End::LeftOpen | End::Goodbye) {
                tokio::spawn(wait_closed(Arc::clone(&self.world), link, end));
            } else {
                drop(link);
            }
            if !self.filters().is_empty() && self.rng.random_ratio(1, 4) && self.world.orders().load
            {
                // Messages pile up meanwhile.
                sleep(TICK * self.rng.random_range(1..25)).await;
            }
        }
    }

    fn has_to_stay_away(&self) -> bool {
        self.role == Role::Guarded && self.world.orders().guarded_is_away
    }

    async fn dial(&mut self) -> Option<Link> {
        let place = self.rng.random_range(0..self.addresses.len());
        let client = Client::try_dial(self.addresses[place], self.version)
            .await
            .ok()?;
        let mut record = self.world.record();
        record.connections.push(Connection {
            client: self.name,
            node: u8::try_from(place + 1).expect("few nodes"),
            began: self.world.now(),
            ..Connection::default()
        });
        let number = record.connections.len() - 1;
        Some(Link {
            client,
            number,
            awaits_suback: false,
        })
    }

    /// Runs one connection. Returns `Ok` if the client chose to end it.
    async fn live(&mut self, link: &mut Link) -> Result<End, End> {
        let unfinished = self.session.flights.clone();
        self.open(link).await?;
        for flight in unfinished {
            self.transmit(link, flight).await?;
        }
        let former = self.session.accepted.replace(link.number);
        let of = if self.role == Role::Nomad {
            former
        } else {
            Some(link.number)
        };
        if let Some(online) = of.and_then(|connection| self.state(connection)) {
            self.publish(link, online).await?;
        }
        let mut ticks = tokio::time::interval(self.world.tick);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let may_leave = tokio::select! {
                packet = link.client.next_or_end() => {
                    let packet = packet.ok().flatten().ok_or(End::Closed)?;
                    let answer = self.take(link, &packet)?;
                    // Sometimes disconnect between a packet and its acknowledgement.
                    if self.rng.random_ratio(1, 1_000) && self.world.orders().load {
                        return Ok(End::Cut);
                    }
                    if let Some(answer) = answer {
                        link.send(answer).await?;
                    }
                    false
                }
                _ = ticks.tick() => {
                    self.act(link).await?;
                    let is_restless = match self.role {
                        Role::Nomad => false,
                        Role::Pipeliner => self.rng.random_ratio(1, 5),
                        _ => self.rng.random_ratio(1, 25),
                    };
                    is_restless || self.has_to_stay_away()
                }
            };
            if may_leave && self.world.orders().load {
                return match self.rng.random_range(0..3) {
                    0 => link.send(disconnect()).await.map(|()| End::Goodbye),
                    1 => Ok(End::Cut),
                    _ => Ok(End::LeftOpen),
                };
            }
        }
    }

    async fn open(&mut self, link: &mut Link) -> Result<(), End> {
        if self.world.orders().load {
            link.client.patience = CONNECT_PATIENCE;
        }
        let mut bytes = self.greeting(link.number).encode(self.version);
        if self.role == Role::Pipeliner
            && self.session.flights.is_empty()
            && self.world.orders().load
        {
            let topic = format!("echo/{}", link.number);
            bytes.extend(subscribe(u16::MAX).to(&topic, 1).encode(self.version));
            let flight = self.launch(Message {
                topic,
                qos: 1,
                ..Message::default()
            });
            bytes.extend(self.packet(link.number, flight).encode(self.version));
        }
        link.send(bytes).await?;
        let answer = link.client.next_or_end().await;
        let answer = answer.map_err(|_| End::Cut)?.ok_or(End::Closed)?;
        if answer.reason() != 0 {
            return Err(End::SentAway(answer.reason()));
        }
        link.client.patience = PATIENCE;
        let connection = &mut self.world.record().connections[link.number];
        connection.heard = self.world.now();
        connection.accepted = Some(connection.heard);
        connection.session_present = answer.session_present();
        Ok(())
    }

    fn greeting(&self, connection: usize) -> Connect {
        let mut packet = match self.role {
            Role::CleanPublisher => connect(self.name),
            Role::Nomad => connect(format!("{}-{connection}", self.name)),
            _ => connect(self.name).resume(),
        };
        if self.version.is_v5() && self.role.is_durable() {
            let window = if self.role.acknowledges_late() {
                LATE_WINDOW
            } else {
                WINDOW
            };
            // Shorter than the clock jumps of one hour.
            let lasting = props().u32(prop::SESSION_EXPIRY, 1_800);
            packet = packet.props(lasting.u16(prop::RECEIVE_MAXIMUM, window));
        }
        let Some(state) = self.state(connection) else {
            return packet;
        };
        let number = self.world.add(Message {
            is_will: true,
            sent_on: vec![connection],
            ..state.clone()
        });
        let last = will(&state.topic, state.payload(number)).qos(state.qos);
        packet.will(if state.retain { last.retain() } else { last })
    }

    /// The message that this client publishes after a connect and uses as the will of this connection, if it has a will.
    fn state(&self, connection: usize) -> Option<Message> {
        let (topic, qos) = match self.role {
            Role::Mortal(qos) | Role::Device(qos) => (format!("state/{}", self.name), qos),
            Role::Nomad => (format!("nomad/{connection}"), 1),
            _ => return None,
        };
        Some(Message {
            topic,
            qos,
            retain: !matches!(self.role, Role::Mortal(_)),
            ..Message::default()
        })
    }

    fn filters(&self) -> &'static [&'static str] {
        match self.role {
            Role::Latecomer(_) if !self.world.orders().is_late => &[],
            _ => self.role.filters().0,
        }
    }

    /// Handles one tick.
    async fn act(&mut self, link: &mut Link) -> Result<(), End> {
        let heard = self.world.record().connections[link.number].heard;
        let silence = Duration::from_millis(self.world.now() - heard);
        if silence > PATIENCE {
            return Err(End::Cut);
        }
        if silence > 3 * TICK {
            link.send(pingreq()).await?;
        }
        let lacks_filters = !self.session.is_subscribed && !self.filters().is_empty();
        let load = self.world.orders().load;
        let repeats = self.role == Role::Resubscriber && load;
        if (lacks_filters || repeats) && !std::mem::replace(&mut link.awaits_suback, true) {
            let (filters, qos) = (self.filters().iter(), self.role.filters().1);
            link.send(filters.fold(subscribe(1), |packet, filter| packet.to(filter, qos)))
                .await?;
        }
        self.acknowledge_late(link).await?;
        if matches!(
            self.role,
            Role::Publisher | Role::CleanPublisher | Role::Streamer
        ) && load
        {
            let capacity = usize::from(WINDOW) - self.session.flights.len();
            let bursts = if self.role == Role::Streamer { 3 } else { 1 };
            let burst = if self.rng.random_ratio(bursts, 10) {
                8
            } else {
                self.rng.random_range(0..2)
            };
            for _ in 0..capacity.min(burst) {
                let message = self.next_message();
                self.publish(link, message).await?;
            }
        }
        let waiting = &mut self.world.record().waiting;
        if lacks_filters || !self.session.flights.is_empty() || !self.session.unreleased.is_empty()
        {
            waiting.insert(self.name, format!("answers: {:?}", self.session));
        } else {
            waiting.remove(self.name);
        }
        Ok(())
    }

    fn next_message(&mut self) -> Message {
        if self.role == Role::Streamer {
            return Message {
                topic: format!("flow/{}", self.rng.random_range(0..2)),
                qos: 1,
                retain: true,
                ..Message::default()
            };
        }
        let qos = match self.role {
            Role::CleanPublisher => 1,
            _ => self.rng.random_range(1..=2),
        };
        let (name, round) = (self.name, self.session.published / TOPICS_LAST);
        self.session.published += 1;
        let has_addressee = self.world.record().roles.contains_key(ADDRESSEE);
        let topic = match self.rng.random_range(0..5 + i32::from(has_addressee)) {
            0 => format!("jobs/{name}/{qos}"),
            1 => format!("last/{name}/{qos}/{round}"),
            2 => format!("load/{name}/{qos}/secret"),
            5 => format!("cmd/{ADDRESSEE}/{name}/{qos}/{round}"),
            _ => format!("load/{name}/{qos}/{round}"),
        };
        let padding = match self.world.length {
            _ if self.world.orders().wants_huge => {
                // A job does not count, because the subscribers have to get such a message, too.
                self.world
                    .order(|orders| orders.wants_huge = topic.starts_with("jobs/"));
                HUGE_BYTES
            }
            Length::Long if self.rng.random_ratio(1, 100) => LARGE_BYTES,
            _ => 300,
        };
        Message {
            retain: topic.starts_with("last/"),
            topic,
            qos,
            padding,
            ..Message::default()
        }
    }

    async fn publish(&mut self, link: &mut Link, message: Message) -> Result<(), End> {
        let flight = self.launch(message);
        self.transmit(link, flight).await
    }

    /// Uses the lowest free packet id. If the broker holds an id for too long, the quick reuse shows up as a lost message.
    fn launch(&mut self, message: Message) -> Flight {
        let is_free = |id: &u16| self.session.flights.iter().all(|flight| flight.id != *id);
        let flight = Flight {
            id: (1..=u16::MAX).find(is_free).expect("few are in flight"),
            message: self.world.add(message),
            is_received: false,
        };
        self.session.flights.push(flight);
        flight
    }

    async fn transmit(&self, link: &mut Link, flight: Flight) -> Result<(), End> {
        if flight.is_received {
            return link.send(pubrel(flight.id)).await;
        }
        link.send(self.packet(link.number, flight)).await
    }

    /// The PUBLISH of a message. Records that the message is sent on this connection.
    fn packet(&self, connection: usize, flight: Flight) -> Publish {
        let message = &mut self.world.record().messages[flight.message];
        let mut packet = publish(&message.topic).qos_bits(message.qos, flight.id);
        if message.retain {
            packet = packet.retain();
        }
        if !message.sent_on.is_empty() && self.role.is_durable() {
            packet = packet.dup();
        }
        message.sent_on.push(connection);
        packet.payload(message.payload(flight.message))
    }
}

/// Reads an abandoned connection without answering. P4: the broker must close it, and must not send it messages that were
/// published long after the client's next connection was accepted.
async fn wait_closed(world: Arc<World>, mut link: Link, end: End) {
    link.client.patience = FOR_EVER;
    while let Ok(Some(packet)) = link.client.next_or_end().await {
        let Some(message) = packet
            .is_publish()
            .then(|| number(&packet.payload()))
            .flatten()
        else {
            continue;
        };
        let began = world.record().messages[message].began;
        let succeeded = world.record().succeeded(link.number);
        if succeeded.is_some_and(|at| began > at + 2 * NODE_DOWN_AFTER_MS) {
            world.complain(
                link.number,
                format!("P4: got message {message} after the takeover"),
            );
        }
    }
    if end == End::LeftOpen {
        world.end(link.number, End::Closed);
    }
}
