//! What the client does in one seed, and what is slow meanwhile.

use flotte_mqtt::{PacketType, QoS};

use super::world::Way;
use crate::sim::world::rng::Rng;

pub const NODES: usize = 3;
pub const TOPICS: [&str; 2] = ["state", "data"];
pub const PUBLISH_TIMEOUT_MS: u64 = 10_000;
/// How long a publish waits for early messages.
pub const STUCK_MS: u64 = PUBLISH_TIMEOUT_MS * 3 / 4;

#[derive(Debug)]
pub struct Plan {
    pub is_durable: bool,
    /// `durability.ack` is "local".
    pub acks_early: bool,
    /// A live session subscribes, beside the durable one. Both are at a node of their own.
    pub has_live: bool,
    /// The node that leads the client's group.
    pub leader: usize,
    pub stall: Option<Stall>,
    pub visits: Vec<Visit>,
    /// A message is known by its position here.
    pub messages: Vec<Drawn>,
}

/// Nothing arrives on a stream of one node from the moment that a visit begins.
#[derive(Debug, Clone, Copy)]
pub struct Stall {
    pub visit: usize,
    pub ms: u64,
    /// `None` stands for all streams of the node.
    pub way: Option<Way>,
}

/// One connection.
#[derive(Debug, Clone)]
pub struct Visit {
    pub node: usize,
    pub will: Option<usize>,
    /// Without a last packet that ends it, the next connection takes it over.
    pub packets: Vec<Packet>,
    /// The time from its last packet to the next CONNECT.
    pub pause_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packet {
    Publish(usize),
    Subscribe,
    Disconnect,
    /// The socket closes.
    Lost,
}

#[derive(Debug, Clone, Copy)]
pub struct Drawn {
    pub visit: usize,
    pub topic: usize,
    pub qos: QoS,
    pub retain: bool,
    pub is_large: bool,
    pub is_will: bool,
}

impl Plan {
    pub fn draw(rng: &mut Rng) -> Self {
        let mut plan = Self {
            is_durable: rng.percent(70),
            acks_early: rng.percent(30),
            has_live: rng.percent(50),
            leader: rng.index(NODES),
            stall: None,
            visits: Vec::new(),
            messages: Vec::new(),
        };
        for _ in 0..rng.range(1, 5) {
            plan.add_visit(rng);
        }
        let ways = [
            None,
            None,
            Some(Way::Link),
            Some(Way::Messages),
            Some(Way::Meta),
            Some(Way::Commands),
        ];
        plan.stall = rng.percent(40).then(|| Stall {
            visit: rng.index(plan.visits.len()),
            // The longer ones outlast the time after which the leader repeats an outbox message.
            ms: match rng.percent(80) {
                true => rng.range(300, 5_000),
                false => rng.range(5_000, 14_000),
            },
            way: ways[rng.index(ways.len())],
        });
        plan
    }

    fn add_visit(&mut self, rng: &mut Rng) {
        let mut packets = Vec::from_iter((0..rng.below(7)).map(|_| match rng.percent(10) {
            true => Packet::Subscribe,
            false => Packet::Publish(self.add_message(rng, false)),
        }));
        packets.extend([Some(Packet::Disconnect), Some(Packet::Lost), None][rng.index(3)]);
        let will = rng.percent(50).then(|| self.add_message(rng, true));
        let pause_max = if rng.percent(80) { 30 } else { 1_500 };
        self.visits.push(Visit {
            node: rng.index(NODES),
            will,
            packets,
            pause_ms: rng.below(pause_max),
        });
    }

    fn add_message(&mut self, rng: &mut Rng, is_will: bool) -> usize {
        let qos = [
            QoS::AtMostOnce,
            QoS::AtMostOnce,
            QoS::AtLeastOnce,
            QoS::AtLeastOnce,
            QoS::ExactlyOnce,
        ][rng.index(5)];
        self.messages.push(Drawn {
            visit: self.visits.len(),
            topic: usize::from(rng.percent(30)),
            qos,
            retain: rng.percent(50),
            is_large: !is_will && rng.percent(5),
            is_will,
        });
        self.messages.len() - 1
    }
}

impl Packet {
    pub fn kind(self) -> Option<PacketType> {
        match self {
            Self::Publish(_) => Some(PacketType::Publish),
            Self::Subscribe => Some(PacketType::Subscribe),
            Self::Disconnect => Some(PacketType::Disconnect),
            Self::Lost => None,
        }
    }
}
