//! Reads the link streams of other nodes and passes their frames to the inbox, only while this node holds its lease.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_net::{InboundLink, PeerIdentity};
use flotte_cluster_steps::link::{Caller, bytes_of};
use flotte_cluster_types::id::NodeRef;
use flotte_proto::{LinkFrame, LinkReply};
use tokio::time::timeout;
use tracing::info;

use super::incarnation::Incarnation;
use super::node::{LogKey, Node};
use crate::link::received_bytes;

/// The timeout for a link's first frame, which the sender writes right after the handshake.
const FIRST_FRAME_MAX: Duration = Duration::from_secs(10);

/// Receives publishes from one node until the stream ends, or the node is gone or opens a newer connection.
pub async fn receive(node: Arc<Node>, from: PeerIdentity, mut link: InboundLink) {
    let refuse = |why: String| LinkReply {
        refused: why,
        ..LinkReply::default()
    };
    let Ok(Ok(Some(first))) = timeout(FIRST_FRAME_MAX, link.frames.next()).await else {
        return;
    };
    let Some(incarnation) = node.incarnation() else {
        let _ = link.replies.send(refuse("not up".into())).await;
        return;
    };
    let sender = NodeRef {
        node: from.node_id,
        incarnation: from.incarnation,
    };
    let accepted = {
        let mut inbox = incarnation.inbox.lock();
        inbox.handle_connect(incarnation.me, sender, &first, &node.meta.read())
    };
    let from = match accepted {
        Ok((from, first)) => {
            if link.replies.send(first).await.is_err() {
                return;
            }
            from
        }
        Err(why) => {
            if let Some(times) = node.is_due(LogKey::LinkRefused(sender.node)) {
                info!(from = from.name, times, %why, "link refused");
            }
            let _ = link.replies.send(refuse(why)).await;
            return;
        }
    };
    let received = received_bytes(sender.node);
    loop {
        let reply = tokio::select! {
            frame = link.frames.next() => {
                let Ok(Some(frame)) = frame else { return };
                received.increment(bytes_of(&frame));
                if !under_lease(&node, &incarnation).await {
                    return;
                }
                let Some(reply) = deliver(&node, &incarnation, &from, frame) else {
                    return;
                };
                reply
            }
            () = from.connection.due() => LinkReply::default(),
        };
        let last = || incarnation.inbox.lock().receiver.last(sender);
        let Some(reply) = from.complete(reply, last) else {
            return;
        };
        let says_something = reply.acked > 0 || !reply.taken.is_empty();
        if says_something && link.replies.send(reply).await.is_err() {
            return;
        }
    }
}

/// Waits while this node has no lease. Its clients may have moved and must get no more messages here, especially not those that
/// waited in a socket while the node was frozen. Returns false if this incarnation has ended.
async fn under_lease(node: &Node, incarnation: &Incarnation) -> bool {
    if !node.lease.held() {
        tokio::select! {
            biased;
            () = incarnation.tasks.end.cancelled() => {}
            () = node.up() => {}
        }
    }
    !incarnation.tasks.end.is_cancelled()
}

/// Delivers a frame. Returns `None` if the stream must close.
fn deliver(
    node: &Node,
    incarnation: &Incarnation,
    from: &Caller,
    frame: LinkFrame,
) -> Option<LinkReply> {
    let mut inbox = incarnation.inbox.lock();
    // The inbox may not have seen the Down yet, and the wills of the clients of a gone node may already be published.
    if node.meta.read().is_gone(from.sender) {
        return None;
    }
    let reply = inbox.handle_frame(from, frame, |one, unsettled| {
        node.local.deliver(one, unsettled)
    });
    node.local.flush();
    reply
}
