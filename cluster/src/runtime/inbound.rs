//! Handles requests from other nodes.

use std::sync::{Arc, OnceLock};

use flotte_cluster_net::{Handler, InboundLink, PeerIdentity, Priority};
use flotte_cluster_steps::barrier::GATHER_TIMEOUT;
use flotte_cluster_steps::clients::kicks::target;
use flotte_cluster_types::id::{GroupId, NodeId, NodeRef};
use flotte_proto::envelope::Body;
use flotte_proto::{
    AppliedRequest, AppliedResponse, KickRequest, KickResponse, LoadResponse, OrderResponse,
    ProbeRequest, ProbeResponse, ProposeRequest, RaftRequest, ReadIndexRequest, ReadIndexResponse,
    RenewRequest, RenewResponse, read_index_response, renew_response,
};
use futures::future::BoxFuture;
use tracing::warn;

use super::backup::replica::serve_backup;
use super::callers::{Access, CallerKind, STRANGER, accept, becomes_member, caller_kind, judge};
use super::clients::remote_read_server::read_sessions;
use super::incoming_links::receive;
use super::lifecycle::Runtime;
use super::node::Node;
use super::proposals::submit;
use super::time_sync::time_of;
use crate::local::Shed;

/// The request handler. It is created before the node and rejects requests until the node is set.
#[derive(Default)]
pub struct Inbound {
    runtime: OnceLock<Arc<Runtime>>,
}

impl Inbound {
    pub fn set(&self, runtime: Arc<Runtime>) {
        let _ = self.runtime.set(runtime);
    }
}

fn error(what: impl Into<String>) -> Body {
    Body::Error(what.into())
}

fn no_replica(id: GroupId) -> Body {
    error(format!("no replica of {id} here"))
}

impl Handler for Inbound {
    fn accept(&self, hello: &flotte_proto::Hello) -> Result<(), String> {
        let Some(runtime) = self.runtime.get() else {
            return Err("starting".into());
        };
        accept(&runtime.node, &runtime.membership, hello)
    }

    fn stream_broke(&self, id: NodeId, incarnation: u64) {
        if let Some(runtime) = self.runtime.get() {
            let (node, of) = (&runtime.node, NodeRef::new(id.0, incarnation));
            node.devices.ends.note_break(of, node.meta.time().now_ms());
        }
    }

    fn check_incarnation(&self, hello: &flotte_proto::Hello) -> Result<(), String> {
        match self.runtime.get() {
            Some(runtime) => runtime.membership.check_incarnation(hello),
            None => Ok(()),
        }
    }

    fn handle(&self, from: &PeerIdentity, request: Body) -> BoxFuture<'static, Body> {
        let Some(runtime) = self.runtime.get().cloned() else {
            return Box::pin(async { error("starting") });
        };
        match judge(&runtime.node, from, &request) {
            Access::Allowed => answer(runtime, from, request),
            Access::Refused(why) => Box::pin(async move { error(why) }),
            Access::Waits => {
                let from = from.clone();
                Box::pin(async move {
                    match becomes_member(&runtime.node, from.node_id).await {
                        true => answer(runtime, &from, request).await,
                        false => error(STRANGER),
                    }
                })
            }
        }
    }

    fn is_member(&self, id: NodeId) -> bool {
        let runtime = self.runtime.get();
        runtime.is_some_and(|runtime| caller_kind(&runtime.node, id) == CallerKind::Member)
    }

    fn link(&self, from: PeerIdentity, link: InboundLink) -> BoxFuture<'static, ()> {
        let Some(runtime) = self.runtime.get().cloned() else {
            return Box::pin(async {});
        };
        Box::pin(receive(Arc::clone(&runtime.node), from, link))
    }

    fn probe(&self, request: ProbeRequest) -> BoxFuture<'static, ProbeResponse> {
        let Some(runtime) = self.runtime.get().cloned() else {
            return Box::pin(async { ProbeResponse::default() });
        };
        Box::pin(async move { runtime.membership.answer_probe(request).await })
    }
}

fn answer(runtime: Arc<Runtime>, from: &PeerIdentity, request: Body) -> BoxFuture<'static, Body> {
    let node = Arc::clone(&runtime.node);
    match request {
        // These two calls submit the request before they return, which preserves the request order.
        Body::RaftRequest(request) => raft(&node, from.node_id, request),
        Body::ProposeRequest(request) => propose(&node, request),
        Body::RenewRequest(request) => Box::pin(renew(runtime, request)),
        Body::AppliedRequest(request) => Box::pin(applied(node, request)),
        Body::BarrierRequest(request) => Box::pin(barrier(node, request)),
        Body::KickRequest(request) => Box::pin(kick(node, request)),
        Body::ReadIndexRequest(request) => Box::pin(read_index(node, request)),
        Body::TimeRequest(request) => {
            let id = GroupId(request.group);
            let answer = time_of(&node, id).map_or_else(|| no_replica(id), Body::TimeResponse);
            Box::pin(async { answer })
        }
        Body::AliveRequest(request) => {
            let answer = Body::AliveResponse(super::devices::ends::answer(&node, request));
            Box::pin(async { answer })
        }
        Body::OrderRequest(order) => Box::pin(async move {
            let overtaken = !node.local.order_topic(&order);
            Body::OrderResponse(OrderResponse { overtaken })
        }),
        Body::LoadRequest(request) => Box::pin(async move {
            let load = node.local.load(request.shed.map(Shed::from));
            Body::LoadResponse(LoadResponse {
                clients: load.clients,
                closing: load.closing,
                sheds: load.sheds,
                full: node.disk.is_full(),
                size: Some(node.size()),
            })
        }),
        Body::ClientsRequest(request) => {
            Box::pin(async move { Body::ClientsResponse(node.local.clients(request).await) })
        }
        Body::LoginsRequest(request) => Box::pin(async move {
            match node.network.requires_tls() {
                true => Body::LoginsResponse(node.local.logins(&request)),
                false => error("this node allows plain connections, so it shares no logins"),
            }
        }),
        Body::SessionsRequest(request) => Box::pin(read_sessions(node, from.node_id, request)),
        Body::BackupRequest(request) => Box::pin(async move {
            let answer = serve_backup(&node, request).await;
            answer.map_or_else(Body::Error, Body::BackupResponse)
        }),
        other => {
            warn!(peer = from.name, ?other, "received an unsupported request");
            Box::pin(async { error("unknown kind of request") })
        }
    }
}

fn raft(node: &Node, from: NodeId, request: RaftRequest) -> BoxFuture<'static, Body> {
    let id = GroupId(request.group);
    let Some(group) = node.group(id) else {
        return Box::pin(async move { no_replica(id) });
    };
    let response = group.handle(from, request);
    Box::pin(async move { Body::RaftResponse(response.await) })
}

fn propose(node: &Node, request: ProposeRequest) -> BoxFuture<'static, Body> {
    if request.batch.is_none() {
        return Box::pin(async { error("a proposal without a batch") });
    }
    let response = submit(node, request);
    Box::pin(async move {
        response
            .await
            .map_or_else(|| error("the proposal got no reply"), Body::ProposeResponse)
    })
}

async fn renew(runtime: Arc<Runtime>, request: RenewRequest) -> Body {
    let not_leader = RenewResponse {
        result: Some(renew_response::Result::NotLeader(0)),
    };
    Body::RenewResponse(runtime.leases.answer(request).await.unwrap_or(not_leader))
}

async fn applied(node: Arc<Node>, request: AppliedRequest) -> Body {
    node.meta_applied(request.index).await;
    // Read the index first. Each routing of an entry up to it has begun by then.
    let index = node.meta_group.applied();
    if let Some(incarnation) = node.incarnation().filter(|_| request.routed) {
        incarnation.routings.wait().await;
    }
    Body::AppliedResponse(AppliedResponse { index })
}

/// Passes the barrier for another node.
async fn barrier(node: Arc<Node>, request: AppliedRequest) -> Body {
    let (Some(incarnation), index) = (node.incarnation(), request.index) else {
        return error("this node is not up");
    };
    let barrier = if request.routed {
        &incarnation.routed
    } else {
        &incarnation.barrier
    };
    let passed = async {
        node.meta_applied(index).await;
        barrier.gather(index).await
    };
    match tokio::time::timeout(GATHER_TIMEOUT, passed).await {
        Ok(Ok(())) => Body::AppliedResponse(AppliedResponse { index }),
        Ok(Err(_)) | Err(_) => error("not all nodes have answered"),
    }
}

async fn kick(node: Arc<Node>, request: KickRequest) -> Body {
    let Some(kick) = request.kick else {
        return error("a kick without its order");
    };
    let mut answer = KickResponse::default();
    if let Some(incarnation) = node.incarnation()
        && incarnation.me == target(&kick)
    {
        incarnation.kicks.execute(&kick).await;
        answer = incarnation.kicks.handovers.answer(&kick.client);
    }
    Body::KickResponse(answer)
}

async fn read_index(node: Arc<Node>, request: ReadIndexRequest) -> Body {
    let Some(group) = node.group(GroupId(request.group)) else {
        return error("the group is not here");
    };
    let leader = group.status().leader;
    let result = match group.read_index(Priority::Now).await {
        Ok(index) => read_index_response::Result::Index(index),
        Err(_) => read_index_response::Result::NotLeader(
            leader.filter(|l| *l != node.id).map_or(0, |l| l.0),
        ),
    };
    Body::ReadIndexResponse(ReadIndexResponse {
        result: Some(result),
    })
}
