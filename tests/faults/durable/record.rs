//! The record of a run with durable sessions. This module checks nothing. Times are milliseconds since the run began. The number
//! of a message or connection is its index in the list.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::RangeInclusive;

use super::plan::Fault;
use crate::checker::shared::shared_filter;
use crate::checker::view::matches;

/// The padding of the largest messages.
pub const HUGE_BYTES: usize = 4_000_000;

/// The client id of the [`Role::Addressee`].
pub const ADDRESSEE: &str = "addressee";

/// What a client does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Publishes at QoS 1 and 2: plain, retained, and for the members.
    Publisher,
    /// Publishes at QoS 1 with a clean session. It also resends unacknowledged messages.
    CleanPublisher,
    /// Publishes bursts of retained messages at QoS 1, on two topics.
    Streamer,
    /// Subscribes to the topics of the publishers except the members' jobs, and to those of mortals and devices.
    Subscriber,
    /// Subscribes only to its own device topics, so it needs no route. If it exists, the publishers send it commands.
    Addressee,
    /// Subscribes to the topics of the streamer, and repeats its SUBSCRIBE at each tick.
    Resubscriber,
    /// Subscribes to the plain topics. It sends PUBACKs late and out of order, and leaves one message open for long.
    Laggard,
    /// Sends CONNECT, a SUBSCRIBE to a new topic and a PUBLISH to that topic in one write.
    Pipeliner,
    /// A subscriber that is sometimes denied the topics that end in `secret`.
    Guarded,
    /// Subscribes to the retained topics, at this QoS, in the middle of the run.
    Latecomer(u8),
    /// A member of the shared subscription.
    Member,
    /// A member that acknowledges as a laggard does, and its longest open message on the next connection.
    LateMember,
    /// As `LateMember`, but alone in another shared subscription. So its open messages return to it.
    SoleMember,
    /// Publishes to the topic of its will after each connect, both at this QoS.
    Mortal(u8),
    /// As `Mortal`, with retained messages.
    Device(u8),
    /// A device with a new client id at each connect. It stays until it loses its connection. Its retained will has the topic
    /// `nomad/CONNECTION`, and the next connection retains "online" there. So the store keeps the outcome of each return.
    Nomad,
}

impl Role {
    pub fn is_durable(self) -> bool {
        !matches!(self, Self::CleanPublisher | Self::Nomad)
    }

    pub fn acknowledges_late(self) -> bool {
        matches!(self, Self::Laggard | Self::LateMember | Self::SoleMember)
    }

    /// The filters with which the client subscribes, and their QoS.
    pub fn filters(self) -> (&'static [&'static str], u8) {
        match self {
            Self::Subscriber | Self::Guarded => (&["load/#", "last/#", "state/#", "cmd/#"], 2),
            Self::Addressee => (&["cmd/addressee/#"], 2),
            Self::Resubscriber => (&["flow/#"], 1),
            Self::Laggard => (&["load/#"], 2),
            Self::Latecomer(qos) => (&["last/#"], qos),
            Self::Member | Self::LateMember => (&["$share/workers/jobs/#"], 2),
            Self::SoleMember => (&["$share/sole/jobs/#"], 2),
            Self::Pipeliner => (&[], 1),
            _ => (&[], 0),
        }
    }

    /// Whether one of the filters matches the message.
    pub fn reads(self, message: &Message) -> bool {
        let mut filters = self.filters().0.iter();
        filters.any(|filter| matches(shared_filter(filter).unwrap_or(filter), &message.topic))
    }
}

/// Something unusual that only the client can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Situation {
    AckOutOfOrder,
    /// A PUBACK for a message that came on an earlier connection.
    AckByOldId,
    /// More messages than the receive maximum came on one connection, while one message stayed open.
    WindowPassesOpenMessage,
}

#[derive(Clone, Debug, Default)]
pub struct Record {
    pub roles: BTreeMap<&'static str, Role>,
    pub connections: Vec<Connection>,
    pub messages: Vec<Message>,
    /// In arrival order. A QoS 2 message that is repeated before its PUBREL counts only once.
    pub deliveries: Vec<Delivery>,
    /// Each fault, with the time from its start until the cluster had recovered.
    pub faults: Vec<(Fault, RangeInclusive<u64>)>,
    /// Nodes that were killed, and a time at which they were dead.
    pub deaths: Vec<(u8, u64)>,
    /// When all nodes had the rules that forbid the secrets.
    pub forbidden: Vec<RangeInclusive<u64>>,
    /// Describes what each client is waiting for. Idle clients have no entry.
    pub waiting: BTreeMap<&'static str, String>,
    pub situations: Vec<(Role, Situation)>,
    /// Invalid or unexpected packets.
    pub complaints: Vec<String>,
    /// The retained message of each topic, as each node gave it at the end.
    pub retained: Vec<BTreeMap<String, usize>>,
}

#[derive(Clone, Debug, Default)]
pub struct Connection {
    pub client: &'static str,
    pub node: u8,
    pub began: u64,
    pub accepted: Option<u64>,
    pub session_present: bool,
    /// When the last packet came.
    pub heard: u64,
    pub end: Option<(End, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The client sent DISCONNECT.
    Goodbye,
    /// The client closed the socket.
    Cut,
    /// The client went to another node and left the socket open. The broker has not closed it yet.
    LeftOpen,
    /// The broker closed the socket.
    Closed,
    /// The broker sent DISCONNECT, or refused the CONNECT, for this reason.
    SentAway(u8),
}

#[derive(Clone, Debug, Default)]
pub struct Message {
    pub topic: String,
    pub qos: u8,
    pub retain: bool,
    pub is_will: bool,
    /// Payload bytes after the message number.
    pub padding: usize,
    pub began: u64,
    /// The connections on which it was sent.
    pub sent_on: Vec<usize>,
    /// The reason code of its PUBACK or PUBREC, and when that came.
    pub answer: Option<(u8, u64)>,
}

#[derive(Clone, Debug, Default)]
pub struct Delivery {
    pub message: usize,
    pub connection: usize,
    pub at: u64,
    pub packet_id: u16,
    pub dup: bool,
    /// It came with the retain flag.
    pub is_replay: bool,
}

impl Message {
    pub fn is_acked(&self) -> bool {
        self.answer.is_some_and(|(reason, _)| reason < 0x80)
    }

    pub fn is_job(&self) -> bool {
        self.topic.starts_with("jobs/")
    }

    pub fn is_secret(&self) -> bool {
        self.topic.ends_with("/secret")
    }

    /// The payload of the message with this number.
    pub fn payload(&self, number: usize) -> Vec<u8> {
        let word = format!("{number} ");
        word.repeat(1 + self.padding / word.len()).into_bytes()
    }
}

/// The number with which a payload begins.
pub fn number(payload: &[u8]) -> Option<usize> {
    let word = payload.split(|byte| *byte == b' ').next()?;
    str::from_utf8(word).ok()?.parse().ok()
}

impl Record {
    /// The deliveries to a client, in order.
    pub fn deliveries_to(&self, client: &str) -> impl Iterator<Item = &Delivery> {
        self.deliveries
            .iter()
            .filter(move |delivery| self.connections[delivery.connection].client == client)
    }

    /// When the next connection of the same client was accepted.
    pub fn succeeded(&self, connection: usize) -> Option<u64> {
        let client = self.connections[connection].client;
        let later = self.connections[connection + 1..].iter();
        later
            .filter(|next| next.client == client)
            .find_map(|next| next.accepted)
    }

    /// Whether a fault that matches `pick` was active at any moment of `time`.
    pub fn suffered(&self, time: RangeInclusive<u64>, pick: impl Fn(Fault) -> bool) -> bool {
        self.faults.iter().any(|(fault, span)| {
            pick(*fault) && span.start() <= time.end() && time.start() <= span.end()
        })
    }

    /// The record as text, one line for each item.
    pub fn text(&self) -> String {
        fn lines(name: &str, items: &[impl Debug]) -> String {
            let line = |(number, item)| format!("{name} {number}: {item:?}\n");
            items.iter().enumerate().map(line).collect()
        }
        [
            lines("fault", &self.faults),
            lines("death", &self.deaths),
            lines("connection", &self.connections),
            lines("message", &self.messages),
            lines("delivery", &self.deliveries),
            lines("waiting", &Vec::from_iter(&self.waiting)),
        ]
        .concat()
    }
}
