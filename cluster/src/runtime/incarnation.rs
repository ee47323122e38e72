//! One incarnation of this node, from its Up to its end. Every part that names the incarnation is created anew with it.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotte_proto::{
    Batch, BatchReply, MetaCommand, ProposeRequest, ProposeResponse, SessionCommand, envelope,
    meta_command, propose_response, session_command,
};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::error;

use super::ack_batching::Settling;
use super::barriers::Barriers;
use super::enqueuing::Enqueuing;
use super::kicks::Kicks;
use super::large_messages::Parting;
use super::links::Links;
use super::node::Node;
use super::read_index::Reads;
use crate::group::Users;
use crate::id::{GroupId, NodeId, NodeRef};
use crate::leader::{Leader, check, refusal, reply_response};
use crate::link::{Receiver, Settlements};
use crate::meta::{MetaMachine, check as check_command};
use crate::port::Refused;
use crate::proposer::{Pending, Proposer, Refusal, Reply, Route};
use crate::raft::Death;

/// How long a proposal may take before it counts as lost and is sent again.
const PROPOSE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// One incarnation of this node.
pub struct Life {
    /// This node and its incarnation.
    pub me: NodeRef,
    /// The meta index of this incarnation's Up.
    pub up_index: u64,
    pub(crate) links: Links,
    pub(crate) barrier: Barriers,
    pub(crate) reads: Reads,
    pub(crate) kicks: Kicks,
    /// Retained messages that are sent in parts.
    pub(super) retaining: Parting,
    pub(super) enqueuing: Enqueuing,
    /// Receiving ends of the links from all nodes; held while a frame is delivered.
    pub(super) receiver: Mutex<Receiver>,
    /// Tracks the shared messages that each other node keeps for this node. Holds only a sender's newest incarnation.
    pub(super) keeps: Mutex<BTreeMap<NodeId, (u64, Arc<Settlements>)>>,
    /// One proposer for each group; proposals for groups that do not exist yet are refused.
    pub(super) proposers: BTreeMap<GroupId, Proposer>,
    /// A second proposer for each session group, used for messages.
    pub(super) messages: BTreeMap<GroupId, Proposer>,
    pub(super) settling: Settling,
    pub(super) session_groups: u32,
    /// The quota that Opens in flight may use, by group.
    pub(super) opening: BTreeMap<GroupId, Arc<Users>>,
    /// The groups whose local replica has caught up at least once in this incarnation.
    pub(super) caught_up: watch::Sender<BTreeSet<GroupId>>,
    pub(super) shutdown: CancellationToken,
}

impl Life {
    /// The shared messages that `sender` keeps for this node. Returns `None` if the sender has a newer incarnation.
    pub(super) fn keeps_of(&self, sender: NodeRef) -> Option<Arc<Settlements>> {
        let mut all = self.keeps.lock();
        let known = all.get(&sender.node);
        match known.map(|(incarnation, keeps)| (incarnation.cmp(&sender.incarnation), keeps)) {
            Some((Ordering::Equal, keeps)) => return Some(Arc::clone(keeps)),
            Some((Ordering::Greater, _)) => return None,
            Some((Ordering::Less, older)) => older.handle_gone(),
            None => {}
        }
        let keeps = Arc::new(Settlements::default());
        all.insert(sender.node, (sender.incarnation, Arc::clone(&keeps)));
        Some(keeps)
    }

    /// Handles a membership change: closes the links to and from gone nodes, and drops their partly received messages.
    pub(super) fn handle_members(&self, meta: &MetaMachine) {
        self.links.handle_members();
        // Take one lock at a time to avoid a deadlock: delivery holds the receiver lock and then reads the routes.
        let mut senders = self.receiver.lock().senders();
        {
            let meta = meta.read();
            senders.retain(|sender| meta.is_gone(*sender));
        }
        let mut receiver = self.receiver.lock();
        senders
            .into_iter()
            .for_each(|gone| receiver.handle_gone(gone));
        drop(receiver);
        let keeps = self.keeps.lock().clone();
        let meta = meta.read();
        for (node, (incarnation, keeps)) in keeps {
            if meta.is_gone(NodeRef { node, incarnation }) {
                keeps.handle_gone();
            }
        }
    }

    pub(crate) fn propose_meta(
        &self,
        command: meta_command::Command,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        if let Err(why) = check_command(&command) {
            error!(why, "a command that cannot be applied: not proposed");
            return Box::pin(async { Err(Refused::NotServing) });
        }
        self.propose(
            GroupId::META,
            MetaCommand {
                command: Some(command),
            }
            .encode_to_vec()
            .into(),
        )
    }

    pub(crate) fn propose_session(
        &self,
        group: GroupId,
        command: session_command::Command,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        self.propose(
            group,
            SessionCommand {
                command: Some(command),
            }
            .encode_to_vec()
            .into(),
        )
    }

    /// Proposes a session command with a callback. `done` is called once the command is applied, or never.
    pub(crate) fn propose_session_then(
        &self,
        group: GroupId,
        command: session_command::Command,
        done: impl FnOnce() + Send + 'static,
    ) {
        let command = SessionCommand {
            command: Some(command),
        };
        if let Some(proposer) = self.proposers.get(&group) {
            proposer.propose_then(command.encode_to_vec().into(), |_| done());
        }
    }

    /// Proposes a message through the group's separate message proposer. Works like [`Proposer::propose_then`].
    pub(super) fn propose_message(
        &self,
        group: GroupId,
        command: session_command::Command,
        done: impl FnOnce(Bytes) + Send + 'static,
    ) -> bool {
        let Some(proposer) = self.messages.get(&group) else {
            return false;
        };
        let command = SessionCommand {
            command: Some(command),
        };
        proposer.propose_then(command.encode_to_vec().into(), |(_, reply)| done(reply))
    }

    /// Works like [`Life::propose_session`], but uses the group's separate message proposer.
    pub(super) fn propose_payload(
        &self,
        group: GroupId,
        command: session_command::Command,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        let command = SessionCommand {
            command: Some(command),
        };
        match self.messages.get(&group) {
            Some(proposer) => proposer.propose(command.encode_to_vec().into()),
            None => Box::pin(async { Err(Refused::NotServing) }),
        }
    }

    /// Resolves when a session group takes messages again.
    pub(crate) async fn message_room(&self, group: GroupId) {
        if let Some(proposer) = self.messages.get(&group) {
            proposer.room().await;
        }
    }

    /// Whether publishers should wait for [`Life::message_room`].
    pub(crate) fn is_full(&self, group: GroupId) -> bool {
        self.messages.get(&group).is_some_and(Proposer::is_full)
    }

    /// Tells whether there is a message backlog for a session group that is still making progress.
    pub(crate) fn has_moving_backlog(&self) -> bool {
        self.messages.values().any(Proposer::has_moving_backlog)
    }

    pub(crate) fn settling(&self) -> &Settling {
        &self.settling
    }

    fn propose(
        &self,
        group: GroupId,
        command: Bytes,
    ) -> BoxFuture<'static, Result<Reply, Refused>> {
        match self.proposers.get(&group) {
            Some(proposer) => proposer.propose(command),
            None => Box::pin(async { Err(Refused::NotServing) }),
        }
    }

    /// The unanswered proposals of each group, for metrics.
    pub(super) fn proposals(&self) -> Vec<(GroupId, Pending)> {
        let proposers = self.proposers.iter();
        let pending = proposers.map(|(group, one)| {
            let messages = self.messages.get(group).map(Proposer::pending);
            (*group, one.pending() + messages.unwrap_or_default())
        });
        pending.collect()
    }

    /// The session group of a client; the same on all nodes and in all versions.
    pub(crate) fn group_of(&self, client: &[u8]) -> GroupId {
        GroupId(1 + crc32fast::hash(client) % self.session_groups.max(1))
    }
}

impl Node {
    /// Passes a batch to the local leader. Rejects it if its incarnation has ended or some replica could not apply it.
    pub(super) fn take_batch(
        &self,
        group: GroupId,
        leader: &Leader,
        batch: Batch,
    ) -> BoxFuture<'static, Option<ProposeResponse>> {
        let (refused, level) = {
            let meta = self.meta.read();
            (refusal(group, &batch, &meta), meta.feature_level())
        };
        let answer = refused.or_else(|| self.stored_reply(group, &batch).map(reply_response));
        if answer.is_some() {
            return Box::pin(async { answer });
        }
        match check(group, &batch, level) {
            Ok(()) => leader.propose(batch),
            Err(reply) => Box::pin(async { reply.map(reply_response) }),
        }
    }

    /// The reply to a batch that a session group has applied already. Its payloads need not enter the log again.
    fn stored_reply(&self, group: GroupId, batch: &Batch) -> Option<BatchReply> {
        let machine = Arc::clone(&self.groups.read().get(&group)?.machine);
        machine.stored_reply(batch)
    }
}

/// Sends one proposer's batches to the leader of its group.
pub(super) struct ToLeader {
    pub node: Arc<Node>,
    pub group: GroupId,
    /// The leader named in an earlier response. Used if no local replica knows the leader.
    pub hint: Arc<Mutex<Option<NodeId>>>,
    /// Cancelling this token ends the proposer's incarnation.
    pub life: CancellationToken,
}

impl Route for ToLeader {
    fn send(&self, batch: Batch) -> BoxFuture<'static, Option<BatchReply>> {
        let (known, leader) = self.node.leader_of(self.group);
        let hint = Arc::clone(&self.hint);
        let target = known
            .or(*hint.lock())
            .or_else(|| self.node.any_replica_of(self.group));
        let Some(target) = target else {
            return Box::pin(async { None });
        };
        let response: BoxFuture<'static, _> = if target == self.node.id() {
            match leader {
                Some(leader) => self.node.take_batch(self.group, &leader, batch),
                // The hint names this node, and its replica has moved away. The hint is cleared below.
                None => Box::pin(async { None }),
            }
        } else {
            let request = envelope::Body::ProposeRequest(ProposeRequest {
                group: self.group.0,
                batch: Some(batch),
            });
            let network = self.node.network().clone();
            let succeeded = self.node.succeeded(self.group, target);
            Box::pin(async move {
                let call = network.call(target, request, PROPOSE_TIMEOUT);
                tokio::select! {
                    answer = call => match answer {
                        Ok(envelope::Body::ProposeResponse(response)) => Some(response),
                        _ => None,
                    },
                    // The group has a new leader, so stop waiting for the previous one.
                    () = succeeded => None,
                }
            })
        };
        Box::pin(async move {
            match response.await.and_then(|response| response.result) {
                Some(propose_response::Result::Reply(reply)) => Some(reply),
                Some(propose_response::Result::NotLeader(leader)) => {
                    *hint.lock() = Some(NodeId(leader)).filter(|id| id.0 != 0);
                    None
                }
                None => {
                    *hint.lock() = None;
                    None
                }
            }
        })
    }

    fn ended(&self, refusal: Option<Refusal>) {
        match refusal {
            Some(Refusal::ForEver(why)) => self.node.die_banned(why),
            Some(Refusal::Now(why)) => self.node.die(Death::Refused(why)),
            None => {}
        }
        self.life.cancel();
    }
}
