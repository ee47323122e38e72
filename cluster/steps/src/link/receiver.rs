//! The receiving ends of links, as a pure state machine. Each numbered message is accepted once and in order. Only the newest
//! incarnation of a node may send, and only until it is gone.

use std::collections::BTreeMap;

use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::{Forward, Part, Taken};

use super::parts::{PartError, Parts};

/// What to do with a numbered message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// The message is next in sequence.
    New,
    /// The message was already enqueued.
    Repeat,
    /// An earlier message or a part is missing. The sender must reconnect.
    Gap,
    /// The sender is gone or has restarted. All its messages are rejected.
    Gone,
}

/// The receiving ends of all nodes that send to this one.
#[derive(Debug, Default)]
pub struct Receiver {
    senders: BTreeMap<NodeId, Incoming>,
}

/// The receive state for the newest incarnation of a node.
#[derive(Debug, Default)]
struct Incoming {
    incarnation: u64,
    /// Last sequence enqueued.
    last: u64,
    parts: Parts,
    /// Whether this incarnation has ended.
    is_gone: bool,
}

impl Receiver {
    /// Classifies a message by its sequence and records a new one. Fills a large message with its reassembled parts.
    pub fn handle(&mut self, from: NodeRef, message: &mut Forward) -> Arrival {
        let Some(incoming) = self.incoming(from) else {
            return Arrival::Gone;
        };
        if message.sequence <= incoming.last {
            return Arrival::Repeat;
        }
        if message.sequence != incoming.last + 1 {
            return Arrival::Gap;
        }
        if let Some(large) = message.large.take() {
            let Some((properties, payload)) = incoming.parts.take(&large) else {
                return Arrival::Gap;
            };
            (message.properties, message.payload) = (properties, payload);
        }
        incoming.last = message.sequence;
        Arrival::New
    }

    /// Whether messages from `from` are accepted: it is the node's newest incarnation and is not known to be gone.
    pub fn takes_from(&mut self, from: NodeRef) -> bool {
        self.incoming(from).is_some()
    }

    /// Adds a part of a large message. Returns how much of the message has arrived.
    pub fn handle_part(&mut self, from: NodeRef, part: &Part) -> Result<Option<Taken>, PartError> {
        let Some(incoming) = self.incoming(from) else {
            return Ok(None);
        };
        incoming.parts.handle(part)?;
        Ok(incoming.parts.taken_of(part.id))
    }

    /// The sequence of the last enqueued message from a node.
    pub fn last(&self, from: NodeRef) -> u64 {
        self.known(from).map_or(0, |incoming| incoming.last)
    }

    /// How much of each large message has arrived, so the sender can resume there.
    pub fn taken(&self, from: NodeRef) -> Vec<Taken> {
        let incoming = self.known(from);
        incoming.map_or_else(Vec::new, |incoming| incoming.parts.taken().collect())
    }

    /// Bytes held for incomplete large messages, by sender.
    pub fn held_in_parts(&self) -> Vec<(NodeId, usize)> {
        let senders = self.senders.iter();
        let held = senders.map(|(node, incoming)| (*node, incoming.parts.held_bytes()));
        held.collect()
    }

    /// Marks an incarnation as gone. Drops its incomplete messages, because the remaining parts will never arrive.
    pub fn handle_gone(&mut self, from: NodeRef) {
        if let Some(incoming) = self.incoming(from) {
            incoming.is_gone = true;
            incoming.parts.clear();
        }
    }

    fn known(&self, from: NodeRef) -> Option<&Incoming> {
        let incoming = self.senders.get(&from.node);
        incoming.filter(|incoming| incoming.incarnation == from.incarnation)
    }

    /// Returns `None` if the incarnation is gone or superseded.
    fn incoming(&mut self, from: NodeRef) -> Option<&mut Incoming> {
        let incoming = self.senders.entry(from.node).or_default();
        if from.incarnation > incoming.incarnation {
            *incoming = Incoming {
                incarnation: from.incarnation,
                ..Incoming::default()
            };
        }
        let is_current = from.incarnation == incoming.incarnation && !incoming.is_gone;
        is_current.then_some(incoming)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM: NodeRef = NodeRef {
        node: NodeId(1),
        incarnation: 1,
    };

    fn numbered(sequence: u64) -> Forward {
        Forward {
            sequence,
            ..Forward::default()
        }
    }

    #[test]
    fn the_receiver_takes_each_once_in_order() {
        let mut receiver = Receiver::default();
        assert_eq!(receiver.handle(FROM, &mut numbered(1)), Arrival::New);
        assert_eq!(receiver.handle(FROM, &mut numbered(1)), Arrival::Repeat);
        assert_eq!(receiver.handle(FROM, &mut numbered(3)), Arrival::Gap);
        assert_eq!(receiver.handle(FROM, &mut numbered(2)), Arrival::New);
        assert_eq!(receiver.last(FROM), 2);
    }

    #[test]
    fn a_new_incarnation_counts_from_one_and_ends_the_older() {
        let mut receiver = Receiver::default();
        receiver.handle(FROM, &mut numbered(1));
        let newer = NodeRef {
            incarnation: 2,
            ..FROM
        };
        assert_eq!(receiver.handle(newer, &mut numbered(1)), Arrival::New);
        assert_eq!(receiver.handle(FROM, &mut numbered(2)), Arrival::Gone);
        assert!(receiver.takes_from(newer) && !receiver.takes_from(FROM));
        assert_eq!(receiver.last(FROM), 0);
    }

    #[test]
    fn a_gone_node_is_rejected_until_it_restarts() {
        let mut receiver = Receiver::default();
        assert!(receiver.takes_from(FROM), "not known yet");
        receiver.handle(FROM, &mut numbered(1));
        receiver.handle_gone(FROM);
        assert_eq!(receiver.handle(FROM, &mut numbered(2)), Arrival::Gone);
        assert!(!receiver.takes_from(FROM));
        let newer = NodeRef {
            incarnation: 2,
            ..FROM
        };
        assert_eq!(receiver.handle(newer, &mut numbered(1)), Arrival::New);
        receiver.handle_gone(FROM);
        assert!(receiver.takes_from(newer), "it was not this one that went");
    }
}
