//! The steps for incoming links, without IO. Messages are accepted only from the newest connection of a node that is not gone.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::{Forward, LinkFrame, LinkReply};
use tracing::warn;

use super::receiver::{Arrival, Receiver};
use super::settlements::{Connection, Settlements, Unsettled};

/// The receiving ends of all links to one incarnation.
#[derive(Default)]
pub struct Inbox {
    pub receiver: Receiver,
    /// The shared messages that each other node keeps for this node. Holds only a sender's newest incarnation.
    settlements: BTreeMap<NodeId, (NodeRef, Arc<Settlements>)>,
}

/// What a node has done with a message of another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivered {
    Enqueued,
    /// A shared subscription has no member here.
    NoMember,
    /// It was dropped, because this node has seen a newer connection of its publisher.
    Overtaken,
}

/// One link connection from another node.
pub struct Caller {
    pub sender: NodeRef,
    pub connection: Connection,
    name: String,
    settlements: Arc<Settlements>,
}

impl Inbox {
    /// Handles the first frame of a connection to `me`. The reply reports the outcome of the messages from earlier connections.
    pub fn handle_connect(
        &mut self,
        me: NodeRef,
        sender: NodeRef,
        first: &LinkFrame,
        meta: &MetaState,
    ) -> Result<(Caller, LinkReply), String> {
        let (to, current) = (first.to_incarnation, me.incarnation);
        if to != current {
            return Err(format!("it is for incarnation {to}, this is {current}"));
        }
        if !meta.members().contains_key(&sender.node) {
            return Err("it is from no member".to_owned());
        }
        let known = self.settlements.entry(sender.node).or_default();
        // An incarnation above the recorded one is not gone: the local replica has not applied its Up yet.
        if meta.is_gone(sender) || known.0 > sender {
            return Err("it is from a node that is down or superseded".to_owned());
        }
        if known.0 != sender {
            known.1.handle_gone();
            *known = (sender, Arc::default());
        }
        let resumed = known.1.handle_connected();
        let reply = LinkReply {
            acked: self.receiver.last(sender),
            taken: self.receiver.taken(sender),
            overtaken: known.1.overtaken(&resumed.not_enqueued),
            not_enqueued: resumed.not_enqueued,
            open: resumed.open,
            ..LinkReply::default()
        };
        let caller = Caller {
            sender,
            connection: resumed.connection,
            name: meta.name_of(sender.node),
            settlements: Arc::clone(&known.1),
        };
        Ok((caller, reply))
    }

    /// Ends the connections of gone nodes, and drops their partly received messages.
    pub fn handle_meta(&mut self, meta: &MetaState) {
        for (sender, settlements) in self.settlements.values() {
            if meta.is_gone(*sender) {
                self.receiver.handle_gone(*sender);
                settlements.handle_gone();
            }
        }
    }

    /// Passes the new messages of a frame to `deliver`, which tells whether it enqueued them. Call it only under the lease.
    /// Returns `None` if the stream must close: a newer connection exists, the sender is gone, or data is missing.
    pub fn handle_frame(
        &mut self,
        from: &Caller,
        frame: LinkFrame,
        mut deliver: impl FnMut(Forward, Option<Unsettled>) -> Delivered,
    ) -> Option<LinkReply> {
        let (receiver, settlements) = (&mut self.receiver, &from.settlements);
        // The frame may have waited for the lease. A newer connection knows what was delivered, and resends the rest.
        if !settlements.handle_frame(&from.connection, frame.confirmed)
            || !receiver.takes_from(from.sender)
        {
            return None;
        }
        let mut reply = LinkReply::default();
        for part in frame.parts {
            match receiver.handle_part(from.sender, &part) {
                Ok(taken) => reply.taken.extend(taken),
                Err(why) => {
                    warn!(from = from.name, %why, "link broken");
                    return None;
                }
            }
        }
        let mut numbered = false;
        for mut message in frame.messages {
            let sequence = message.sequence;
            if sequence == 0 && message.large.is_none() {
                deliver(message, None);
                continue;
            }
            numbered = true;
            match receiver.handle(from.sender, &mut message) {
                Arrival::New => {
                    let is_shared = !message.shares.is_empty();
                    let unsettled = is_shared.then(|| settlements.keep(sequence));
                    let delivered = deliver(message, unsettled);
                    if delivered != Delivered::Enqueued {
                        settlements.note_not_enqueued(sequence, delivered);
                        reply.not_enqueued.push(sequence);
                    }
                }
                Arrival::Repeat => {
                    // The duplicate is acknowledged again below, so `not_enqueued` must be repeated too.
                    if settlements.is_not_enqueued(sequence) {
                        reply.not_enqueued.push(sequence);
                    }
                }
                Arrival::Gap | Arrival::Gone => return None,
            }
        }
        if numbered {
            reply.acked = receiver.last(from.sender);
            reply.overtaken = settlements.overtaken(&reply.not_enqueued);
        }
        Some(reply)
    }
}

impl Caller {
    /// Adds the settled shared deliveries to a reply. `last` reads `Receiver::last`. Returns `None` if the stream must close.
    pub fn complete(&self, mut reply: LinkReply, last: impl FnOnce() -> u64) -> Option<LinkReply> {
        reply.settled = self.settlements.poll_settled(&self.connection)?;
        if !reply.settled.is_empty() {
            // The settled messages were all delivered earlier, so this acknowledgement covers them.
            reply.acked = last();
        }
        Some(reply)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_cluster_state::meta::a_founded_machine;

    use super::*;

    const SENDER: NodeRef = NodeRef {
        node: NodeId(1),
        incarnation: 1,
    };

    /// An inbox with a broker that places every message except shared ones.
    #[derive(Default)]
    struct Rig {
        inbox: Inbox,
        delivered: Vec<String>,
    }

    impl Rig {
        fn connect(&mut self) -> (Caller, LinkReply) {
            let (me, first, meta) = (
                NodeRef::new(2, 0),
                LinkFrame::default(),
                a_founded_machine(2),
            );
            self.inbox
                .handle_connect(me, SENDER, &first, &meta.read())
                .unwrap()
        }

        fn deliver(&mut self, from: &Caller, messages: Vec<Forward>) -> Option<LinkReply> {
            let frame = LinkFrame {
                messages,
                ..LinkFrame::default()
            };
            self.inbox.handle_frame(from, frame, |publish, _| {
                self.delivered
                    .push(String::from_utf8(publish.payload.to_vec()).unwrap());
                match (&*publish.payload, publish.shares.is_empty()) {
                    (b"fenced", _) => Delivered::Overtaken,
                    (_, true) => Delivered::Enqueued,
                    (_, false) => Delivered::NoMember,
                }
            })
        }

        fn delivered(&mut self) -> Vec<String> {
            std::mem::take(&mut self.delivered)
        }
    }

    /// Sequence 0 is QoS 0.
    fn message(sequence: u64, payload: &'static str) -> Forward {
        Forward {
            sequence,
            payload: payload.into(),
            ..Forward::default()
        }
    }

    fn shared(sequence: u64, payload: &'static str) -> Forward {
        Forward {
            shares: vec![Default::default()],
            ..message(sequence, payload)
        }
    }

    #[test]
    fn a_replaced_connection_delivers_nothing() {
        let mut rig = Rig::default();
        let (old, _) = rig.connect();
        // This frame waits for the lease. Meanwhile the sender loses the connection.
        let frame = || vec![shared(1, "share"), message(2, "plain"), message(0, "zero")];
        let (new, first) = rig.connect();
        assert_eq!(first.acked, 0);
        assert!(rig.deliver(&old, frame()).is_none());
        assert!(rig.delivered().is_empty(), "it all comes again");
        let reply = rig.deliver(&new, frame()).unwrap();
        assert_eq!((reply.acked, reply.not_enqueued), (2, vec![1]));
        assert_eq!(rig.delivered(), ["share", "plain", "zero"]);
    }

    /// Its publisher would otherwise get an acknowledgement for a message that nobody has.
    #[test]
    fn the_sender_learns_that_a_message_was_overtaken_also_after_a_reconnect() {
        use crate::link::{Forwarded, LIMITS, Sender};

        for is_reply_lost in [false, true] {
            let (mut rig, mut sender) = (Rig::default(), Sender::new(LIMITS));
            let (from, _) = rig.connect();
            for (ticket, payload) in [(1, "a"), (2, "fenced")] {
                let forward = Forward {
                    qos: 1,
                    ..message(0, payload)
                };
                sender.push(forward, Some(ticket));
            }
            let reply = rig.deliver(&from, sender.poll_frame()).unwrap();
            let (forwarded, _) = if is_reply_lost {
                sender.handle_first_reply(&rig.connect().1)
            } else {
                sender.handle_reply(&reply)
            };
            assert_eq!(
                forwarded,
                [(2, Forwarded::Overtaken), (1, Forwarded::Queued)]
            );
        }
    }

    #[test]
    fn a_duplicate_is_reported_as_not_placed_again() {
        let mut rig = Rig::default();
        let (from, _) = rig.connect();
        rig.deliver(&from, vec![shared(1, "a"), message(2, "b")]);
        let reply = rig.deliver(&from, vec![shared(1, "a"), message(2, "b")]);
        let reply = reply.unwrap();
        assert_eq!((reply.acked, reply.not_enqueued), (2, vec![1]));
        assert_eq!(rig.delivered(), ["a", "b"], "once");
    }

    #[test]
    fn a_gone_node_delivers_nothing_not_even_qos_0() {
        let mut rig = Rig::default();
        let (from, _) = rig.connect();
        rig.deliver(&from, vec![message(1, "before")]);
        rig.inbox.receiver.handle_gone(SENDER);
        for late in [message(2, "late"), message(0, "late zero")] {
            assert!(rig.deliver(&from, vec![late]).is_none());
        }
        assert_eq!(rig.delivered(), ["before"]);
    }

    #[test]
    fn a_superseded_incarnation_delivers_nothing_not_even_qos_0() {
        let mut rig = Rig::default();
        let (from, _) = rig.connect();
        let newer = NodeRef {
            incarnation: 2,
            ..SENDER
        };
        rig.inbox.receiver.handle(newer, &mut message(1, "newer"));
        assert!(rig.deliver(&from, vec![message(0, "late zero")]).is_none());
        assert!(rig.delivered().is_empty());
    }
}
