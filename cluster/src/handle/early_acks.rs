//! Lets a client that changes nodes wait for its messages that were acknowledged before their commit.

use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_steps::clients::kicks::{CALL_TIMEOUT, target};
use flotte_cluster_types::id::NodeRef;
use flotte_proto::envelope::Body;
use flotte_proto::{Kick, KickRequest};
use futures::future::join_all;

use super::{Cluster, Uncommitted};

/// The longest pause between two requests to a node.
const PAUSE_MAX: Duration = Duration::from_millis(256);

impl Cluster {
    /// Tells other nodes that a connection may have uncommitted messages, until the result is dropped.
    pub fn hold_uncommitted(&self, client: Bytes) -> Option<Uncommitted> {
        let incarnation = self.node.incarnation()?;
        Some(incarnation.kicks.handovers.hold_uncommitted(client))
    }

    /// Tells whether this node holds an [`Uncommitted`] of the client.
    pub fn has_uncommitted(&self, client: &[u8]) -> bool {
        let incarnation = self.node.incarnation();
        incarnation.is_some_and(|one| one.kicks.handovers.answer(client).uncommitted)
    }

    /// Waits until no other node that is Up has such a message from a connection before `epoch`. It asks all nodes, because the
    /// client may have moved several times. Returns `false` if some are stuck.
    pub async fn await_uncommitted(&self, client: Bytes, epoch: u64) -> bool {
        let Some(incarnation) = self.node.incarnation() else {
            return false;
        };
        let mut others: Vec<NodeRef> = (self.node.meta.read().up_members())
            .map(|(node, _)| node)
            .collect();
        others.retain(|one| one.node != self.node.id);
        let all = join_all(others.into_iter().map(|node| {
            self.await_node(Kick {
                group: incarnation.group_of(&client).0,
                client: client.clone(),
                epoch: epoch - 1,
                node_id: node.node.0,
                incarnation: node.incarnation,
                session: false,
            })
        }));
        !all.await.contains(&false)
    }

    /// The request is a kick, so that the previous connection acknowledges nothing after the answer.
    async fn await_node(&self, kick: Kick) -> bool {
        let (node, mut pause) = (target(&kick), Duration::from_millis(2));
        while !self.node.meta.read().is_gone(node) {
            let request = Body::KickRequest(KickRequest {
                kick: Some(kick.clone()),
            });
            let answer = self
                .node
                .network
                .call(node.node, request, CALL_TIMEOUT)
                .await;
            if let Ok(Body::KickResponse(answer)) = answer
                && (answer.stuck || !answer.uncommitted)
            {
                return !answer.uncommitted;
            }
            tokio::time::sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
        true
    }
}
