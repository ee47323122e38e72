//! Interprets the steps of a node that reads durable sessions from other nodes, and answers such reads.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::group::{GroupState, PageSize, QueuedCopy, RemotePolls};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::envelope::Body;
use flotte_proto::sessions_request::Ask;
use flotte_proto::{CopiesAsked, OpenReply, SessionsRequest, SessionsResponse};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use prost::Message;

use super::process::{Asker, Process, Then};
use super::replicas::Replica;
use crate::clients::remote::{
    AGAIN, ANSWER_WITHIN, APPLIED_WITHIN, Fetched, Reading, Rest, Source, UPDATES_EVERY,
    decode_copy, encode_copy,
};
use crate::sim::oracle::members::Situation;
use crate::sim::world::ctx::{Ctx, id_of};
use crate::sim::world::net::MS;
use crate::sim::world::topics::client_id;

/// The limits of one response: copies and bytes.
const PAGE: PageSize = PageSize::new(3, u64::MAX);

/// What one incarnation reads of one group.
#[derive(Default)]
pub struct RemoteReads {
    source: Source,
    /// The number of the current poll. The answers to other polls are dropped, as for a cancelled future.
    poll: u64,
    /// The highest index that came with updates. Only the oracle reads it.
    heard: u64,
    /// The highest epoch that the group has named to this node.
    pub last_epoch: u64,
    /// The log index of each Open, by epoch.
    opens: BTreeMap<u64, u64>,
    /// The durable connections, by epoch.
    readers: BTreeMap<u64, Reader>,
}

#[derive(Default)]
struct Reader {
    client: usize,
    core: Reading,
    notifications: u64,
    /// The first sequence that the connection has not sent.
    from: u64,
    /// The notification count at which the connection has last found nothing to send.
    idle_at: Option<u64>,
}

/// The polls of other nodes at one replica.
#[derive(Default)]
pub struct Polls {
    pub core: Rc<RemotePolls>,
    waiting: BTreeMap<Asker, LocalBoxFuture<'static, SessionsResponse>>,
}

impl Polls {
    pub fn note(&self, state: &GroupState, updates: &[Arc<[u8]>]) {
        let home = |client: &Arc<[u8]>| Some((state.home_of(client)?.node, Arc::clone(client)));
        self.core.note(updates.iter().filter_map(home));
    }
}

impl Process {
    // ---- pages ----

    pub fn note_open(&mut self, group: GroupId, index: u64, reply: Bytes) {
        let reply = OpenReply::decode(reply).expect("a replica encoded it");
        let reads = self.reads(group);
        reads.opens.insert(reply.epoch, index);
        reads.last_epoch = reads.last_epoch.max(reply.epoch).max(reply.conflict);
    }

    /// The fetched copies of a connection, or `None` if it must read the local replica.
    pub fn remote_page(
        &mut self,
        ctx: &mut Ctx,
        client: usize,
        epoch: u64,
        from: u64,
    ) -> Option<Vec<QueuedCopy>> {
        ctx.operator.as_ref()?;
        let group = ctx.group_of(client);
        let is_local = self.is_local(group, epoch);
        let reader = self.reads(group).readers.entry(epoch).or_default();
        (reader.client, reader.from) = (client, from);
        if is_local {
            reader.idle_at = Some(reader.notifications);
            return None;
        }
        let fetches = reader.core.poll_fetch(from, reader.notifications);
        let copies = reader.core.copies().to_vec();
        if fetches {
            reader.idle_at = None;
            self.fetch(ctx, group, epoch, from);
        } else if copies.is_empty() && reader.core.has_ended(reader.notifications) {
            reader.idle_at = Some(reader.notifications);
        }
        Some(copies)
    }

    /// Whether the local replica has applied the Open of a connection.
    pub fn is_local(&mut self, group: GroupId, epoch: u64) -> bool {
        let opened = self.reads(group).opens[&epoch];
        self.replicas
            .get(&group)
            .is_some_and(|replica| replica.applied >= opened)
    }

    fn fetch(&mut self, ctx: &mut Ctx, group: GroupId, epoch: u64, from: u64) {
        let reads = self.reads(group);
        let Some(reader) = reads.readers.get(&epoch) else {
            return;
        };
        let (index, before) = (
            reads.source.page_index(reads.opens[&epoch]),
            reader.notifications,
        );
        let client = client_id(reader.client);
        let asked = CopiesAsked {
            client: client.clone(),
            epoch,
            from,
            ..CopiesAsked::default()
        };
        let again = move |this: &mut Process, ctx: &mut Ctx| this.fetch(ctx, group, epoch, from);
        let Some(to) = self.choose_source(ctx, group) else {
            return self.later(ctx, AGAIN, again);
        };
        let request = request(group, index, Ask::Copies(asked));
        self.ask_replica(
            ctx,
            to,
            request,
            APPLIED_WITHIN,
            move |this, ctx, response| {
                let reader = this.reads(group).readers.get_mut(&epoch);
                let (Some(reader), Some(response)) = (reader, response) else {
                    return this.later(ctx, AGAIN, again);
                };
                let rest = Rest::of(&response);
                let copies = response
                    .copies
                    .into_iter()
                    .map(|copy| decode_copy(copy, &Default::default()))
                    .collect();
                match reader
                    .core
                    .handle_page(copies, rest, before, reader.notifications)
                {
                    Fetched::Outdated => again(this, ctx),
                    Fetched::Nothing => {
                        reader.idle_at = Some(reader.notifications);
                        this.check_readers(ctx);
                    }
                    Fetched::Copies => {
                        ctx.oracle.note(Situation::RemotePage);
                        this.queues_changed(Some(&[(*client).into()]));
                    }
                }
            },
        );
    }

    /// Forgets the readers of closed connections, and checks those that wait for updates from other nodes.
    pub fn check_readers(&mut self, ctx: &mut Ctx) {
        for group in (1..ctx.logs.len() as u32).map(GroupId) {
            let connected = self.incarnation().sessions.connected.values();
            let open: Vec<_> = connected.map(|one| (one.client, one.epoch)).collect();
            let readers = &mut self.reads(group).readers;
            readers.retain(|epoch, reader| open.contains(&(reader.client, *epoch)));
            let idle = readers
                .iter()
                .filter(|(_, one)| one.idle_at == Some(one.notifications));
            let idle: Vec<_> = idle
                .map(|(epoch, one)| (one.client, *epoch, one.from))
                .collect();
            for (client, epoch, from) in idle {
                if !self.is_local(group, epoch) {
                    let heard = self.reads(group).heard;
                    ctx.oracle.check_idle(group, client, epoch, from, heard);
                }
            }
        }
    }

    // ---- updates ----

    /// Notifies the connections of these clients of a group. `None` notifies all.
    pub fn notify(&mut self, group: GroupId, clients: Option<&[Arc<[u8]>]>) {
        let reads = self
            .incarnation
            .as_mut()
            .and_then(|incarnation| incarnation.remote.get_mut(&group));
        for reader in reads
            .into_iter()
            .flat_map(|reads| reads.readers.values_mut())
        {
            let id = client_id(reader.client);
            let is_target = clients.is_none_or(|all| all.iter().any(|one| **one == *id));
            reader.notifications += u64::from(is_target);
        }
        self.queues_changed(clients);
    }

    /// Polls each group whose local replica has not caught up. Cancels the polls in flight.
    pub fn restart_polls(&mut self, ctx: &mut Ctx) {
        if ctx.operator.is_some() {
            (1..ctx.logs.len() as u32).for_each(|group| self.poll_updates(ctx, GroupId(group)));
        }
    }

    fn poll_updates(&mut self, ctx: &mut Ctx, group: GroupId) {
        let number = ctx.next_id();
        self.reads(group).poll = number;
        if self.incarnation().standing.caught_up.contains(&group) {
            return;
        }
        let again = move |this: &mut Process, ctx: &mut Ctx| {
            if this.reads(group).poll == number {
                this.poll_updates(ctx, group);
            }
        };
        let Some(to) = self.choose_source(ctx, group) else {
            return self.later(ctx, AGAIN, again);
        };
        let request = request(
            group,
            0,
            Ask::Updates(self.reads(group).source.begin_poll(to)),
        );
        self.ask_replica(
            ctx,
            to,
            request,
            UPDATES_EVERY,
            move |this, ctx, updates| {
                let reads = this.reads(group);
                let Some(updates) = updates.filter(|_| reads.poll == number) else {
                    return this.later(ctx, AGAIN, again);
                };
                reads.source.handle_updates(to, updates.index);
                reads.heard = reads.heard.max(updates.index);
                let clients: Vec<Arc<[u8]>> =
                    updates.clients.iter().map(|id| (**id).into()).collect();
                this.notify(group, (!updates.all).then_some(&clients));
                again(this, ctx);
            },
        );
    }

    fn choose_source(&mut self, ctx: &Ctx, group: GroupId) -> Option<NodeId> {
        let (me, replicas) = (id_of(self.idx), self.reached_replicas(ctx, group));
        self.reads(group).source.choose(me, replicas)
    }

    fn reached_replicas(&self, ctx: &Ctx, group: GroupId) -> Vec<NodeId> {
        let named = self.meta().placement()[&group].named();
        named.filter(|id| self.reaches(ctx, *id)).collect()
    }

    fn ask_replica(
        &mut self,
        ctx: &mut Ctx,
        to: NodeId,
        request: SessionsRequest,
        patience: Duration,
        then: impl Then<Option<SessionsResponse>>,
    ) {
        let group = GroupId(request.group);
        let then = self.scoped(move |this, ctx, response| {
            if let Some(Body::SessionsResponse(response)) = response {
                return then(this, ctx, Some(response));
            }
            let (me, replicas) = (id_of(this.idx), this.reached_replicas(ctx, group));
            this.reads(group).source.handle_unanswered(me, to, replicas);
            then(this, ctx, None);
        });
        self.call(
            ctx,
            to,
            Body::SessionsRequest(request),
            patience + ANSWER_WITHIN,
            then,
        );
    }

    pub fn reads(&mut self, group: GroupId) -> &mut RemoteReads {
        self.incarnation().remote.entry(group).or_default()
    }

    // ---- the replica's side ----

    pub fn serve_read(&mut self, ctx: &mut Ctx, asker: Asker, request: SessionsRequest) {
        let group = GroupId(request.group);
        let Some(replica) = self.replicas.get_mut(&group) else {
            return self.respond(ctx, asker, None);
        };
        match request.ask {
            Some(Ask::Updates(asked)) => {
                let polls = Rc::clone(&replica.polls.core);
                let updates =
                    async move { polls.updates(id_of(asker.0), asked.begins).await.into() };
                replica.polls.waiting.insert(asker, updates.boxed_local());
                self.after(ctx, UPDATES_EVERY, move |this, ctx| {
                    this.answer_poll(ctx, group, asker, SessionsResponse::default());
                });
            }
            Some(Ask::Copies(asked)) => {
                if replica.applied < request.index {
                    self.after(ctx, APPLIED_WITHIN, move |this, ctx| {
                        this.respond(ctx, asker, None)
                    });
                }
                self.when_applied(group, request.index, move |this, ctx, _| {
                    let response = this.group(group).map(|state| copies(state, &asked));
                    this.respond_late(ctx, asker, response);
                });
            }
            other => unreachable!("no simulated node asks {other:?}"),
        }
    }

    pub fn answer_polls(&mut self, ctx: &mut Ctx) {
        let mut answers = Vec::new();
        for (group, replica) in &mut self.replicas {
            for (asker, updates) in &mut replica.polls.waiting {
                answers.extend(
                    updates
                        .now_or_never()
                        .map(|updates| (*group, *asker, updates)),
                );
            }
        }
        for (group, asker, updates) in answers {
            self.answer_poll(ctx, group, asker, updates);
        }
    }

    fn answer_poll(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        asker: Asker,
        updates: SessionsResponse,
    ) {
        if let Some(replica) = self.replicas.get_mut(&group)
            && replica.polls.waiting.remove(&asker).is_some()
        {
            let index = replica.applied;
            self.respond_late(ctx, asker, Some(SessionsResponse { index, ..updates }));
        }
    }

    /// Each request has its own task, so updates and pages may overtake each other.
    fn respond_late(&mut self, ctx: &mut Ctx, asker: Asker, response: Option<SessionsResponse>) {
        let delay = Duration::from_nanos(ctx.rng.below(30 * MS));
        self.after(ctx, delay, move |this, ctx| {
            this.respond(ctx, asker, response.map(Body::SessionsResponse));
        });
    }

    /// Ends the polls at a replica that has stopped. Its local connections go on with a replica on another node.
    pub fn retire_replica(&mut self, ctx: &mut Ctx, group: GroupId, replica: Replica) {
        for asker in replica.polls.waiting.into_keys() {
            self.respond(ctx, asker, None);
        }
        let reads = self
            .incarnation
            .as_ref()
            .and_then(|incarnation| incarnation.remote.get(&group));
        if reads.is_some_and(|reads| !reads.readers.is_empty()) {
            ctx.oracle.note(Situation::MovedUnderConnection);
        }
        self.notify(group, None);
    }
}

fn request(group: GroupId, index: u64, ask: Ask) -> SessionsRequest {
    SessionsRequest {
        group: group.0,
        index,
        ask: Some(ask),
    }
}

fn copies(state: &GroupState, asked: &CopiesAsked) -> SessionsResponse {
    let session = state.session_of(&asked.client, asked.epoch);
    let page = session.map_or(Vec::new(), |one| {
        state.sessions().page(one, asked.from, PAGE)
    });
    let encode = |copy| encode_copy(copy, state.time_ms()).expect("the payload is in memory");
    let after = page.last().map_or(asked.from, |last| last.sequence + 1);
    SessionsResponse {
        drained: session.is_none_or(|one| state.sessions().page(one, after, PAGE).is_empty()),
        copies: page.into_iter().map(encode).collect(),
        more: session.is_some_and(|one| state.sessions().holds_back(one)),
        ..SessionsResponse::default()
    }
}
