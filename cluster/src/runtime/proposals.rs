//! Carries batches to the leader of their group, on this node or on another one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use flotte_cluster_datadir::quarantine::{Cause, Quarantine};
use flotte_cluster_net::Priority;
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_raft::Group;
use flotte_cluster_state::leader::{Screening, not_leader};
use flotte_cluster_steps::proposer::{CALL_TIMEOUT, Refusal, Target};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::envelope::Body;
use flotte_proto::{Batch, BatchReply, ProposeRequest, ProposeResponse};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::random;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::node::{Node, Replica};
use crate::proposer::Route;

/// A group seldom has more.
const FOLLOWERS_MAX: u32 = 4;

type Response = BoxFuture<'static, Option<ProposeResponse>>;

/// Sends one proposer's batches to the leader of its group.
pub struct ToLeader {
    node: Arc<Node>,
    group: GroupId,
    target: Arc<Mutex<Target>>,
    /// The highest sequence that was sent.
    sent: AtomicU64,
    /// A batch holds it until the stream has taken all of it. Otherwise a small batch would pass a large one.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Cancelling this token ends the proposer's incarnation.
    end: CancellationToken,
}

impl ToLeader {
    pub fn new(node: &Arc<Node>, group: GroupId, end: CancellationToken) -> Self {
        ToLeader {
            node: Arc::clone(node),
            group,
            target: Arc::default(),
            sent: AtomicU64::new(0),
            turn: Arc::default(),
            end,
        }
    }

    fn call(&self, to: NodeId, request: ProposeRequest, replica: Option<Group>) -> Response {
        // The batches that a window releases for several groups share a frame.
        let sent = self.node.network.send(
            to,
            Body::ProposeRequest(request),
            CALL_TIMEOUT,
            Priority::MayWait,
        );
        let replaced = async move {
            let mut status = replica?.watch();
            let replaced = status.wait_for(|status| Target::is_replaced(to, status.leader));
            replaced.await.ok().map(drop)
        };
        let turn = Arc::clone(&self.turn);
        Box::pin(async move {
            let call = async {
                let began = Instant::now();
                let turn = turn.lock().await;
                let answer = sent.await.ok()?;
                drop(turn);
                // On slow links, the leader needs as long again for each follower. A repeat would only delay it.
                let limit = CALL_TIMEOUT + FOLLOWERS_MAX * began.elapsed();
                timeout(limit, answer.wait()).await.ok()
            };
            tokio::select! {
                answer = call => match answer {
                    Some(Ok(Body::ProposeResponse(response))) => Some(response),
                    _ => None,
                },
                Some(()) = replaced => None,
            }
        })
    }
}

impl Route for ToLeader {
    fn send(&self, batch: Batch) -> BoxFuture<'static, Option<BatchReply>> {
        let (node, id, target) = (&self.node, self.group, Arc::clone(&self.target));
        let replica = node.group(id);
        let request = ProposeRequest {
            group: id.0,
            first: self.sent.fetch_max(batch.sequence, Ordering::Relaxed) < batch.sequence,
            batch: Some(batch),
        };
        let guess = || {
            target
                .lock()
                .guess(node.id, id, &node.meta.read(), random())
        };
        let response = match replica.as_ref().and_then(Group::leader).or_else(guess) {
            Some(to) if to == node.id => submit(node, request),
            Some(to) => self.call(to, request, replica),
            None => return Box::pin(async { None }),
        };
        Box::pin(response.map(move |response| target.lock().handle_response(response)))
    }

    fn ended(&self, refusal: Option<Refusal>) {
        match refusal {
            Some(Refusal::OlderCopy(why)) => self.node.die_in_quarantine(&Quarantine {
                cause: Cause::Outdated,
                why,
            }),
            Some(Refusal::ForEver(why)) => self.node.die_banned(why),
            Some(Refusal::Now(why)) => self.node.die(FatalError::Refused(why)),
            None => {}
        }
        self.end.cancel();
    }
}

/// Passes a batch to the local replica of its group, in call order.
pub fn submit(node: &Node, request: ProposeRequest) -> Response {
    let (group, Some(batch)) = (GroupId(request.group), request.batch) else {
        return Box::pin(async { None });
    };
    let parts = |replica: &Replica| (replica.leader.clone(), Arc::clone(&replica.machine));
    let replica = node.groups.read().get(&group).map(parts);
    let (leader, stored) = match replica {
        // A busy replica is locked most of the time. Waiting for it would delay all that the caller sends, also its renewals.
        Some((leader, _)) if request.first => (leader, None),
        Some((leader, machine)) => (leader, machine.read().stored_reply(&batch)),
        None if group == GroupId::META => (node.meta_leader.clone(), None),
        None => return Box::pin(async { Some(not_leader(None)) }),
    };
    let screening = Screening::new(group, &batch, &node.meta.read());
    match screening.finish(&batch, stored) {
        Ok(()) => leader.propose(batch),
        Err(response) => Box::pin(async { response }),
    }
}
