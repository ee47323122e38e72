//! Receives messages on the links from other nodes. Messages are accepted only while this node holds its lease, and only from the
//! newest connection of a node that is not gone.

use std::sync::Arc;
use std::time::Duration;

use flotte_proto::{LinkFrame, LinkReply};
use tokio::time::timeout;
use tracing::{info, warn};

use super::incarnation::Life;
use super::node::{Line, Node};
use crate::id::NodeRef;
use crate::link::{Arrival, Connection, Receiver, Resumed, Settlements, bytes_of, received_bytes};
use crate::net::{InboundLink, PeerIdentity};
use crate::port::Local;

/// The timeout for a link's first frame, which the sender writes right after the handshake.
const FIRST_FRAME_MAX: Duration = Duration::from_secs(10);

/// Receives publishes from one node until the stream ends, or the node is gone or opens a newer connection.
pub(super) async fn receive(node: Arc<Node>, from: PeerIdentity, mut link: InboundLink) {
    let refuse = |why: String| LinkReply {
        refused: why,
        ..LinkReply::default()
    };
    let Ok(Ok(Some(first))) = timeout(FIRST_FRAME_MAX, link.frames.next()).await else {
        return;
    };
    let Some(life) = node.life() else {
        let _ = link.replies.send(refuse("not up".into())).await;
        return;
    };
    let sender = NodeRef {
        node: from.node_id,
        incarnation: from.incarnation,
    };
    let accepted = match judge_link(&node, &life, sender, first.to_incarnation) {
        Ok(()) => accept(&node, &life, sender),
        Err(why) => Err(why),
    };
    let from = match accepted {
        Ok((from, first)) => {
            if link.replies.send(first).await.is_err() {
                return;
            }
            from
        }
        Err(why) => {
            if let Some(times) = node.is_due(Line::LinkRefused(sender.node)) {
                info!(from = from.name, times, %why, "link refused");
            }
            let _ = link.replies.send(refuse(why)).await;
            return;
        }
    };
    let received = received_bytes(sender.node);
    loop {
        let mut reply = tokio::select! {
            frame = link.frames.next() => {
                let Ok(Some(frame)) = frame else { return };
                received.increment(bytes_of(&frame));
                if !under_lease(&node, &life).await {
                    return;
                }
                let Some(reply) = deliver(&node, &life, &from, frame) else {
                    return;
                };
                reply
            }
            () = from.connection.due() => LinkReply::default(),
        };
        let Some(settled) = from.keeps.poll_settled(&from.connection) else {
            return;
        };
        if !settled.is_empty() {
            // The settled messages were all delivered earlier, so this acknowledgement covers them.
            reply.acked = life.receiver.lock().last(sender);
            reply.settled = settled;
        }
        let says_something = reply.acked > 0 || !reply.taken.is_empty();
        if says_something && link.replies.send(reply).await.is_err() {
            return;
        }
    }
}

/// Waits while this node has no lease. Its clients may have moved and must get no more messages here, especially not those that
/// waited in a socket while the node was frozen. Returns false if this incarnation has ended.
async fn under_lease(node: &Node, life: &Life) -> bool {
    if !node.lease.held() {
        tokio::select! {
            biased;
            () = life.shutdown.cancelled() => {}
            () = node.up() => {}
        }
    }
    !life.shutdown.is_cancelled()
}

fn judge_link(node: &Node, life: &Life, sender: NodeRef, to: u64) -> Result<(), String> {
    if to != life.me.incarnation {
        return Err(format!(
            "it is for incarnation {to}, this is {}",
            life.me.incarnation
        ));
    }
    let meta = node.meta.read();
    if !meta.members().contains_key(&sender.node) {
        return Err("it is from no member".to_owned());
    }
    // An incarnation above the recorded one is not gone: the local replica has not applied its Up yet.
    if meta.is_gone(sender) {
        return Err(gone());
    }
    Ok(())
}

/// Registers a new connection and returns it with the first reply.
fn accept(node: &Node, life: &Life, sender: NodeRef) -> Result<(Caller, LinkReply), String> {
    let keeps = life.keeps_of(sender).ok_or_else(gone)?;
    let name = node.name_of(sender.node);
    let (from, first) = Caller::begin((sender, name), keeps, &life.receiver.lock());
    // Check again: a Down just before the registration found no connection to close.
    if node.meta.read().is_gone(sender) {
        return Err(gone());
    }
    Ok((from, first))
}

fn gone() -> String {
    "it is from a node that is down or superseded".to_owned()
}

/// Delivers a frame. Returns `None` if the stream must close.
fn deliver(node: &Node, life: &Life, from: &Caller, frame: LinkFrame) -> Option<LinkReply> {
    let mut receiver = life.receiver.lock();
    // Drop late frames from a gone node, because the wills of its clients may already be published.
    if node.meta.read().is_gone(from.sender) {
        return None;
    }
    from.deliver(&mut receiver, &*node.local, frame)
}

/// One link connection from another node.
struct Caller {
    sender: NodeRef,
    name: String,
    keeps: Arc<Settlements>,
    connection: Connection,
}

impl Caller {
    /// Starts a connection. The first reply reports the outcome of the messages from earlier connections.
    fn begin(
        (sender, name): (NodeRef, String),
        keeps: Arc<Settlements>,
        receiver: &Receiver,
    ) -> (Caller, LinkReply) {
        let Resumed {
            connection,
            open,
            not_placed,
        } = keeps.handle_connected();
        let first = LinkReply {
            acked: receiver.last(sender),
            taken: receiver.taken(sender),
            not_placed,
            open,
            ..LinkReply::default()
        };
        let from = Caller {
            sender,
            name,
            keeps,
            connection,
        };
        (from, first)
    }

    /// Returns `None` if the stream must close: a newer connection exists, the sender is gone, or data is missing.
    fn deliver(
        &self,
        receiver: &mut Receiver,
        local: &dyn Local,
        frame: LinkFrame,
    ) -> Option<LinkReply> {
        // The frame may have waited for the lease. A newer connection knows what was delivered, and resends the rest.
        if !self.keeps.handle_frame(&self.connection, frame.confirmed)
            || !receiver.takes_from(self.sender)
        {
            return None;
        }
        let mut reply = LinkReply::default();
        for part in frame.parts {
            match receiver.handle_part(self.sender, &part) {
                Ok(taken) => reply.taken.extend(taken),
                Err(why) => {
                    warn!(from = self.name, %why, "link broken");
                    return None;
                }
            }
        }
        let mut numbered = false;
        for mut message in frame.messages {
            let sequence = message.sequence;
            if sequence == 0 && message.large.is_none() {
                local.deliver(message, None);
                continue;
            }
            numbered = true;
            match receiver.handle(self.sender, &mut message) {
                Arrival::New => {
                    let is_shared = !message.shares.is_empty();
                    let kept = is_shared.then(|| self.keeps.keep(sequence));
                    if !local.deliver(message, kept) {
                        self.keeps.note_not_placed(sequence);
                        reply.not_placed.push(sequence);
                    }
                }
                Arrival::Repeat => {
                    // The duplicate is acknowledged again below, so `not_placed` must be repeated too.
                    if self.keeps.is_not_placed(sequence) {
                        reply.not_placed.push(sequence);
                    }
                }
                Arrival::Gap | Arrival::Gone => {
                    local.flush();
                    return None;
                }
            }
        }
        local.flush();
        if numbered {
            reply.acked = receiver.last(self.sender);
        }
        Some(reply)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use flotte_proto::{ClientsRequest, ClientsResponse, Forward, WillKey};
    use futures::future::BoxFuture;
    use parking_lot::Mutex;

    use super::*;
    use crate::group::FiredWill;
    use crate::id::NodeId;
    use crate::link::Kept;
    use crate::port::{Kick, Load, Shed, Wanted, WillPlaced};

    const SENDER: NodeRef = NodeRef {
        node: NodeId(1),
        incarnation: 1,
    };

    /// A fake broker that places every message except shared ones.
    #[derive(Default)]
    struct Clients(Mutex<Vec<String>>);

    impl Local for Clients {
        fn deliver(&self, publish: Forward, _kept: Option<Kept>) -> bool {
            let payload = String::from_utf8(publish.payload.to_vec()).unwrap();
            self.0.lock().push(payload);
            publish.shares.is_empty()
        }
        fn flush(&self) {}
        fn kick(&self, _: Kick, done: Box<dyn FnOnce() + Send>) {
            done();
        }
        fn publish_will(
            &self,
            _: FiredWill,
            _: WillKey,
            _: Wanted,
        ) -> BoxFuture<'static, Option<WillPlaced>> {
            Box::pin(async { None })
        }
        fn reset(&self) -> BoxFuture<'static, ()> {
            Box::pin(async {})
        }
        fn clients(&self, _: ClientsRequest) -> BoxFuture<'static, ClientsResponse> {
            Box::pin(async { ClientsResponse::default() })
        }
        fn load(&self, _: Option<Shed>) -> Load {
            Load {
                clients: 0,
                closing: 0,
                sheds: false,
            }
        }
    }

    #[derive(Default)]
    struct Rig {
        receiver: Receiver,
        keeps: Arc<Settlements>,
        clients: Clients,
    }

    impl Rig {
        fn connect(&self) -> (Caller, LinkReply) {
            Caller::begin(
                (SENDER, "n2".to_owned()),
                Arc::clone(&self.keeps),
                &self.receiver,
            )
        }

        fn deliver(&mut self, from: &Caller, messages: Vec<Forward>) -> Option<LinkReply> {
            let frame = LinkFrame {
                messages,
                ..LinkFrame::default()
            };
            from.deliver(&mut self.receiver, &self.clients, frame)
        }

        fn delivered(&self) -> Vec<String> {
            std::mem::take(&mut *self.clients.0.lock())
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
    fn a_former_connection_delivers_nothing_once_the_next_has_begun() {
        let mut rig = Rig::default();
        let (old, _) = rig.connect();
        // This frame waits for the lease. Meanwhile the sender loses the connection.
        let frame = || vec![shared(1, "share"), message(2, "plain"), message(0, "zero")];
        let (new, first) = rig.connect();
        assert_eq!(first.acked, 0);
        assert!(rig.deliver(&old, frame()).is_none());
        assert!(rig.delivered().is_empty(), "it all comes again");
        let reply = rig.deliver(&new, frame()).unwrap();
        assert_eq!((reply.acked, reply.not_placed), (2, vec![1]));
        assert_eq!(rig.delivered(), ["share", "plain", "zero"]);
    }

    #[test]
    fn a_repeat_is_not_acknowledged_as_placed_where_it_was_not() {
        let mut rig = Rig::default();
        let (from, _) = rig.connect();
        rig.deliver(&from, vec![shared(1, "a"), message(2, "b")]);
        let reply = rig.deliver(&from, vec![shared(1, "a"), message(2, "b")]);
        let reply = reply.unwrap();
        assert_eq!((reply.acked, reply.not_placed), (2, vec![1]));
        assert_eq!(rig.delivered(), ["a", "b"], "once");
    }

    #[test]
    fn nothing_of_a_node_that_is_gone_is_delivered_not_even_qos_0() {
        let mut rig = Rig::default();
        let (from, _) = rig.connect();
        rig.deliver(&from, vec![message(1, "before")]);
        rig.receiver.handle_gone(SENDER);
        for late in [message(2, "late"), message(0, "late zero")] {
            assert!(rig.deliver(&from, vec![late]).is_none());
        }
        assert_eq!(rig.delivered(), ["before"]);
    }

    #[test]
    fn nothing_of_a_superseded_start_is_delivered_not_even_qos_0() {
        let mut rig = Rig::default();
        let (from, _) = rig.connect();
        let newer = NodeRef {
            incarnation: 2,
            ..SENDER
        };
        rig.receiver.handle(newer, &mut message(1, "newer"));
        assert!(rig.deliver(&from, vec![message(0, "late zero")]).is_none());
        assert!(rig.delivered().is_empty());
    }
}
