//! Handles requests from other nodes.

use std::sync::{Arc, OnceLock};

use flotte_proto::{
    AppliedRequest, AppliedResponse, KickRequest, KickResponse, LoadResponse, Member, ProbeRequest,
    ProbeResponse, ProposeRequest, ProposeResponse, RaftRequest, ReadIndexRequest,
    ReadIndexResponse, RenewRequest, RenewResponse, envelope, probe_request, propose_response,
    read_index_response, renew_response,
};
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::callers::{Judged, STRANGER, Standing};
use super::node::Node;
use super::receiving::receive;
use super::remote_read_server::read_sessions;
use crate::id::{GroupId, NodeId};
use crate::membership::{Bootstrap, Grant};
use crate::net::{Handler, InboundLink, PeerIdentity, Priority, check};
use crate::port::{Kick, Shed};
use crate::raft::Death;

/// The request handler. It is created before the node and rejects requests until the node is set.
#[derive(Default)]
pub(super) struct Inbound {
    node: OnceLock<Arc<Node>>,
}

impl Inbound {
    pub fn set(&self, node: Arc<Node>) {
        let _ = self.node.set(node);
    }
}

fn error(what: impl Into<String>) -> envelope::Body {
    envelope::Body::Error(what.into())
}

impl Handler for Inbound {
    fn accept(&self, hello: &flotte_proto::Hello) -> Result<(), String> {
        let Some(node) = self.node.get() else {
            return Err("starting".into());
        };
        node.accept(hello)
    }

    fn judge_start(&self, hello: &flotte_proto::Hello) -> Result<(), String> {
        match self.node.get() {
            Some(node) => node.judge_start(hello),
            None => Ok(()),
        }
    }

    fn handle(
        &self,
        from: &PeerIdentity,
        request: envelope::Body,
    ) -> BoxFuture<'static, envelope::Body> {
        let Some(node) = self.node.get().cloned() else {
            return Box::pin(async { error("starting") });
        };
        match node.judge(from, &request) {
            Judged::Allowed => answer(node, from, request),
            Judged::Refused(why) => Box::pin(async move { error(why) }),
            Judged::Waits => {
                let from = from.clone();
                Box::pin(async move {
                    match node.becomes_member(from.node_id).await {
                        true => answer(node, &from, request).await,
                        false => error(STRANGER),
                    }
                })
            }
        }
    }

    fn is_member(&self, id: NodeId) -> bool {
        let node = self.node.get();
        node.is_some_and(|node| node.standing(id) == Standing::Member)
    }

    fn link(&self, from: PeerIdentity, link: InboundLink) -> BoxFuture<'static, ()> {
        let Some(node) = self.node.get().cloned() else {
            return Box::pin(async {});
        };
        Box::pin(receive(node, from, link))
    }

    fn probe(&self, request: ProbeRequest) -> BoxFuture<'static, ProbeResponse> {
        let Some(node) = self.node.get().cloned() else {
            return Box::pin(async { ProbeResponse::default() });
        };
        Box::pin(async move { node.answer_probe(request).await })
    }
}

fn answer(
    node: Arc<Node>,
    from: &PeerIdentity,
    request: envelope::Body,
) -> BoxFuture<'static, envelope::Body> {
    use envelope::Body as B;
    match request {
        // These two calls submit the request before they return, which preserves the request order.
        B::RaftRequest(request) => raft(&node, from.node_id, request),
        B::ProposeRequest(request) => propose(&node, request),
        B::RenewRequest(request) => Box::pin(renew(node, request)),
        B::AppliedRequest(request) => Box::pin(applied(node, request)),
        B::KickRequest(request) => Box::pin(kick(node, request)),
        B::ReadIndexRequest(request) => Box::pin(read_index(node, request)),
        B::TimeRequest(request) => {
            let answer = node.tell_time(GroupId(request.group));
            Box::pin(async { answer })
        }
        B::LoadRequest(request) => Box::pin(async move {
            let load = node.local.load(request.shed.map(Shed::from));
            B::LoadResponse(LoadResponse {
                clients: load.clients,
                closing: load.closing,
                sheds: load.sheds,
                full: node.disk.is_full(),
            })
        }),
        B::ClientsRequest(request) => {
            Box::pin(async move { B::ClientsResponse(node.local.clients(request).await) })
        }
        B::SessionsRequest(request) => Box::pin(read_sessions(node, from.node_id, request)),
        other => {
            warn!(
                peer = from.name,
                ?other,
                "a request of a kind that this version does not know"
            );
            Box::pin(async { error("unknown kind of request") })
        }
    }
}

fn raft(node: &Node, from: NodeId, request: RaftRequest) -> BoxFuture<'static, envelope::Body> {
    let id = GroupId(request.group);
    if id == GroupId::META {
        let response = node.meta_group.handle(from, request);
        return Box::pin(async move { envelope::Body::RaftResponse(response.await) });
    }
    let replica = node
        .groups
        .read()
        .get(&id)
        .map(|replica| replica.group.clone());
    match replica {
        Some(group) => {
            let response = group.handle(from, request);
            Box::pin(async move { envelope::Body::RaftResponse(response.await) })
        }
        None => Box::pin(async move { error(format!("no replica of {id} here")) }),
    }
}

fn propose(node: &Node, request: ProposeRequest) -> BoxFuture<'static, envelope::Body> {
    let Some(batch) = request.batch else {
        return Box::pin(async { error("a proposal without a batch") });
    };
    let group = GroupId(request.group);
    let (leader, here) = node.leader_of(group);
    let response = match here {
        Some(here) => node.take_batch(group, &here, batch),
        None => {
            let result = propose_response::Result::NotLeader(leader.map_or(0, |leader| leader.0));
            Box::pin(async move {
                Some(ProposeResponse {
                    result: Some(result),
                })
            })
        }
    };
    Box::pin(async move {
        response.await.map_or_else(
            || error("no answer can come"),
            envelope::Body::ProposeResponse,
        )
    })
}

async fn renew(node: Arc<Node>, request: RenewRequest) -> envelope::Body {
    let not_leader = RenewResponse {
        result: Some(renew_response::Result::NotLeader(0)),
    };
    envelope::Body::RenewResponse(node.leases.renew(request).await.unwrap_or(not_leader))
}

async fn applied(node: Arc<Node>, request: AppliedRequest) -> envelope::Body {
    node.meta_applied(request.index).await;
    envelope::Body::AppliedResponse(AppliedResponse {
        index: node.meta_group.applied(),
    })
}

async fn kick(node: Arc<Node>, request: KickRequest) -> envelope::Body {
    let Some(kick) = request.kick else {
        return error("a kick without its order");
    };
    let current = node
        .life()
        .is_some_and(|life| life.me.incarnation == kick.incarnation);
    if current {
        let (done, closed) = oneshot::channel();
        let order = Kick {
            client: kick.client,
            epoch: kick.epoch,
            session: kick.session,
        };
        node.local.kick(
            order,
            Box::new(move || {
                let _ = done.send(());
            }),
        );
        let _ = closed.await;
    }
    envelope::Body::KickResponse(KickResponse {})
}

async fn read_index(node: Arc<Node>, request: ReadIndexRequest) -> envelope::Body {
    let group = match GroupId(request.group) {
        GroupId::META => node.meta_group.clone(),
        id => match node.groups.read().get(&id) {
            Some(replica) => replica.group.clone(),
            None => return error("the group is not here"),
        },
    };
    let leader = group.status().leader;
    let result = match group.read_index(Priority::Now).await {
        Ok(index) => read_index_response::Result::Index(index),
        Err(_) => read_index_response::Result::NotLeader(
            leader.filter(|l| *l != node.id).map_or(0, |l| l.0),
        ),
    };
    envelope::Body::ReadIndexResponse(ReadIndexResponse {
        result: Some(result),
    })
}

impl Node {
    /// Saves the id of the cluster that this node now belongs to.
    pub(super) fn adopt(&self, cluster_id: u64) -> Result<(), crate::store::StoreError> {
        info!(
            cluster = format_args!("{cluster_id:016x}"),
            "belongs to a cluster now"
        );
        self.store.set_cluster_id(cluster_id)?;
        self.identity.set_cluster_id(cluster_id);
        Ok(())
    }

    async fn answer_probe(&self, request: ProbeRequest) -> ProbeResponse {
        let Some(hello) = &request.hello else {
            return ProbeResponse::default();
        };
        if hello.node_id != self.id.0
            && let Err(why) = check(&self.identity.hello(), hello)
        {
            self.discovery.complain(why.clone());
            return ProbeResponse {
                hello: Some(self.identity.hello()),
                refused: why,
                ..ProbeResponse::default()
            };
        }
        if self.identity.cluster_id() == 0 && hello.cluster_id == 0 && hello.node_id != self.id.0 {
            self.discovery.hear(std::iter::once(&hello.advertise));
        }
        let grant = Grant {
            holder: NodeId(hello.node_id),
            attempt: request.attempt,
        };
        let refused = match request.ask() {
            probe_request::Ask::Nothing => String::new(),
            probe_request::Ask::Grant => self
                .grant(grant, request.bootstrap_expect)
                .err()
                .unwrap_or_default(),
            probe_request::Ask::Release => self.release(grant).err().unwrap_or_default(),
            probe_request::Ask::Join => self.let_join(hello).await.err().unwrap_or_default(),
        };
        let members: Vec<Member> = self.meta.read().members().values().cloned().collect();
        let given = self.bootstrap.lock().grant();
        let is_empty = self.identity.cluster_id() == 0;
        ProbeResponse {
            hello: Some(self.identity.hello()),
            members,
            grant_holder: given.map_or(0, |grant| grant.holder.0),
            grant_attempt: given.map_or(0, |grant| grant.attempt),
            refused,
            meta_leader: self.meta_group.status().leader.map_or(0, |id| id.0),
            bootstrap_expect: self.config.expect(),
            banned: self.is_gone(hello),
            heard: if is_empty {
                self.discovery.heard().into_iter().collect()
            } else {
                Vec::new()
            },
        }
    }

    /// Grants this node's bootstrap.
    pub(super) fn grant(&self, asked: Grant, expect: u32) -> Result<(), String> {
        if self.identity.cluster_id() != 0 {
            return Err("this node belongs to a cluster".into());
        }
        self.change_grant(|bootstrap| bootstrap.handle_ask(asked, expect).map(drop))
    }

    /// Handles a returned grant. Grants no longer matter once this node is in a cluster.
    fn release(&self, grant: Grant) -> Result<(), String> {
        if self.identity.cluster_id() != 0 {
            return Ok(());
        }
        self.change_grant(|bootstrap| {
            bootstrap.handle_release(grant);
            Ok(())
        })
    }

    /// Writes a grant change to disk before any other node learns of it. If the disk is full, nothing changes.
    fn change_grant(
        &self,
        change: impl FnOnce(&mut Bootstrap) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut bootstrap = self.bootstrap.lock();
        let mut changed = bootstrap.clone();
        change(&mut changed)?;
        if changed.grant() != bootstrap.grant() {
            self.store.set_grant(changed.grant()).map_err(|e| {
                if !e.is_full() {
                    self.die(Death::Disk(e.to_string()));
                }
                e.to_string()
            })?;
        }
        *bootstrap = changed;
        Ok(())
    }
}
