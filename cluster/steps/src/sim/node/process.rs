//! One process of a simulated node: its inputs, timers and calls. A callback stands where the runtime would await a future.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotte_cluster_state::outbox_keys::OutboxKeys;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::envelope::Body;
use flotte_proto::{
    AppliedResponse, KickRequest, KickResponse, ReadIndexResponse, read_index_response,
};

use super::incarnation::Incarnation;
use super::leading::Leading;
use super::replicas::Replica;
use super::times::Syncing;
use crate::clients::kicks::target;
use crate::lease::LeaseLeader;
use crate::sim::world::ctx::{Ctx, id_of};
use crate::sim::world::message::{Input, Message};
use crate::sim::world::net::{MS, Stream};

/// Continues an operation with its result.
pub trait Then<T>: FnOnce(&mut Process, &mut Ctx, T) + 'static {}
impl<T, F: FnOnce(&mut Process, &mut Ctx, T) + 'static> Then<T> for F {}
pub type Callback<T> = Box<dyn Then<T>>;

/// A node that waits for a response, and the number of its call.
pub type Asker = (usize, u64);

pub struct Process {
    pub idx: usize,
    pub replicas: BTreeMap<GroupId, Replica>,
    pub leaders: BTreeMap<GroupId, Leading>,
    pub lease_leader: LeaseLeader<Asker>,
    /// The number of the ReadIndex that the lease leader waits for.
    pub lease_read: u64,
    /// The end of the lease on the boot clock, or 0.
    pub lease: u64,
    pub time_syncs: BTreeMap<GroupId, Syncing>,
    pub incarnation: Option<Incarnation>,
    /// The keys of the wills that were delivered here.
    pub outbox_keys: OutboxKeys,
    pub membership_changed: bool,
    /// The calls that carry a batch, each with its group and its target.
    pub proposals: BTreeMap<u64, (GroupId, NodeId)>,
    timers: BTreeMap<u64, Callback<()>>,
    /// The calls in flight, each with its target.
    calls: BTreeMap<u64, (NodeId, Callback<Option<Body>>)>,
    /// The groups whose leader checks their placement with a ReadIndex.
    pub following: BTreeSet<GroupId>,
    pub applied_waits: Vec<(GroupId, u64, Callback<u64>)>,
}

impl Process {
    pub fn start(ctx: &mut Ctx, idx: usize) -> Process {
        let mut process = Process {
            idx,
            replicas: BTreeMap::new(),
            leaders: BTreeMap::new(),
            lease_leader: LeaseLeader::new(id_of(idx), ctx.down_after(idx)),
            lease_read: 0,
            lease: 0,
            time_syncs: BTreeMap::new(),
            incarnation: None,
            outbox_keys: OutboxKeys::default(),
            membership_changed: true,
            proposals: BTreeMap::new(),
            timers: BTreeMap::new(),
            calls: BTreeMap::new(),
            following: BTreeSet::new(),
            applied_waits: Vec::new(),
        };
        for group in (0..ctx.logs.len() as u32).map(GroupId) {
            let is_fixed = ctx.operator.is_none() && ctx.logs[&group].replicas.contains(&idx);
            if is_fixed || group == GroupId::META {
                process.open_replica(ctx, group);
            }
        }
        for tick in [
            Self::lease_tick,
            Self::duty_tick,
            Self::voters_tick,
            Self::begin,
        ] {
            let delay = Duration::from_nanos(ctx.rng.below(100 * MS));
            process.after(ctx, delay, tick);
        }
        process
    }

    pub fn handle(&mut self, ctx: &mut Ctx, input: Input) {
        match input {
            Input::Message { from, message } => match message {
                Message::Request(call, body) => self.serve(ctx, (from, call), *body),
                Message::Response(call, body) => self.end_call(ctx, call, body.map(|body| *body)),
                Message::Connect(link, sender, first) => {
                    self.accept_link(ctx, link, sender, &first)
                }
                Message::Frame(link, frame) => self.take_frame(ctx, (from, link), frame),
                Message::LinkReply(link, reply) => self.link_replied(ctx, link, reply),
            },
            Input::Timer(number) => match self.timers.remove(&number) {
                Some(then) => then(self, ctx, ()),
                None if self.calls.contains_key(&number) => self.end_call(ctx, number, None),
                None => return,
            },
            Input::Advance(group) | Input::Status(group) if !self.replicas.contains_key(&group) => {
            }
            Input::Advance(group) => self.advance(ctx, group),
            Input::Status(group) => self.leader_changed(ctx, group),
            Input::LinkBroken(node) => {
                self.link_broken(ctx, node);
                self.fail_calls(ctx, id_of(node));
            }
            Input::Client { conn, action } => self.handle_client(ctx, conn, action),
        }
        self.pump(ctx);
    }

    /// Polls all steps, and runs their orders.
    pub fn pump(&mut self, ctx: &mut Ctx) {
        self.applied_waits
            .retain(|(group, ..)| self.replicas.contains_key(group));
        while let Some(at) = self
            .applied_waits
            .iter()
            .position(|(group, index, _)| *index <= self.replicas[group].applied)
        {
            let (_, index, then) = self.applied_waits.remove(at);
            then(self, ctx, index);
        }
        if std::mem::take(&mut self.membership_changed) {
            self.members_changed(ctx);
        }
        self.answer_polls(ctx);
        self.pump_leases(ctx);
        self.pump_sessions(ctx);
        self.pump_links(ctx);
        self.send_batches(ctx);
    }

    fn serve(&mut self, ctx: &mut Ctx, asker: Asker, request: Body) {
        match request {
            Body::ProposeRequest(request) => self.take_batch(ctx, asker, request),
            Body::RenewRequest(request) => self.lease_leader.handle_request(request, asker),
            Body::TimeRequest(request) => self.answer_time(ctx, asker, GroupId(request.group)),
            Body::AppliedRequest(request) => {
                self.when_applied(GroupId::META, request.index, move |this, ctx, _| {
                    let index = this.meta_applied();
                    this.respond(ctx, asker, Body::AppliedResponse(AppliedResponse { index }));
                })
            }
            Body::BarrierRequest(request) => self.gather(ctx, asker, request.index),
            Body::KickRequest(KickRequest { kick: Some(kick) }) => {
                if self.me() == Some(target(&kick)) {
                    self.kicked(ctx, &kick);
                }
                self.respond(ctx, asker, Body::KickResponse(KickResponse::default()));
            }
            Body::SessionsRequest(request) => self.serve_read(ctx, asker, request),
            Body::ReadIndexRequest(request) => {
                self.read_index(ctx, GroupId(request.group), move |this, ctx, index| {
                    let result = index.map(read_index_response::Result::Index);
                    this.respond(
                        ctx,
                        asker,
                        Body::ReadIndexResponse(ReadIndexResponse { result }),
                    );
                })
            }
            other => unreachable!("no simulated node sends {other:?}"),
        }
    }

    pub fn after(
        &mut self,
        ctx: &mut Ctx,
        delay: Duration,
        then: impl FnOnce(&mut Process, &mut Ctx) + 'static,
    ) {
        let number = self.start_timer(ctx, delay);
        self.timers.insert(
            number,
            Box::new(|this: &mut Process, ctx: &mut Ctx, ()| then(this, ctx)),
        );
    }

    /// Like `after`, but the timer ends with the current incarnation.
    pub fn later(
        &mut self,
        ctx: &mut Ctx,
        delay: Duration,
        then: impl FnOnce(&mut Process, &mut Ctx) + 'static,
    ) {
        let then = self.scoped(|this, ctx, ()| then(this, ctx));
        self.after(ctx, delay, |this, ctx| then(this, ctx, ()));
    }

    /// Wraps a callback, so that it does nothing once the current incarnation has ended.
    pub fn scoped<T: 'static>(&self, then: impl Then<T>) -> Callback<T> {
        let current = |this: &Process| this.incarnation.as_ref().map(|incarnation| incarnation.me);
        let me = current(self);
        Box::new(move |this: &mut Process, ctx: &mut Ctx, value| {
            if me.is_some() && current(this) == me {
                then(this, ctx, value);
            }
        })
    }

    pub fn when_applied(&mut self, group: GroupId, index: u64, then: impl Then<u64>) {
        self.applied_waits.push((group, index, Box::new(then)));
    }

    /// Returns the number of the call. A call to a node that is known to be unreachable fails at once.
    pub fn call(
        &mut self,
        ctx: &mut Ctx,
        to: NodeId,
        request: Body,
        timeout: Duration,
        then: impl Then<Option<Body>>,
    ) -> u64 {
        let is_reached = self.reaches(ctx, to);
        let number = self.start_timer(ctx, if is_reached { timeout } else { ms(1) });
        self.calls.insert(number, (to, Box::new(then)));
        if is_reached {
            self.send(
                ctx,
                ctx.node_of(to),
                Message::Request(number, request.into()),
            );
        }
        number
    }

    pub fn end_call(&mut self, ctx: &mut Ctx, number: u64, response: Option<Body>) {
        self.proposals.remove(&number);
        if let Some((_, then)) = self.calls.remove(&number) {
            then(self, ctx, response);
        }
    }

    /// Ends the calls to a node whose streams have ended. With fixed members, the calls wait for their timeouts instead.
    fn fail_calls(&mut self, ctx: &mut Ctx, node: NodeId) {
        let calls = self
            .calls
            .iter()
            .filter(|(_, (to, _))| *to == node && ctx.operator.is_some());
        for number in calls.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.end_call(ctx, number, None);
        }
    }

    pub fn respond(&self, ctx: &mut Ctx, (to, call): Asker, response: impl Into<Option<Body>>) {
        self.send(
            ctx,
            to,
            Message::Response(call, response.into().map(Box::new)),
        );
    }

    pub fn reaches(&self, ctx: &Ctx, node: NodeId) -> bool {
        let node = ctx.node_of(node);
        let is_there = ctx.machines[node].running || ctx.operator.is_none();
        is_there && !ctx.net.bars(self.idx, node) && ctx.net.seems_reached(self.idx, node, ctx.now)
    }

    fn send(&self, ctx: &mut Ctx, to: usize, message: Message) {
        match to == self.idx {
            true => ctx.input(to, 0, Input::Message { from: to, message }),
            false => ctx.send(self.idx, to, Stream::Control, message),
        }
    }

    fn start_timer(&self, ctx: &mut Ctx, delay: Duration) -> u64 {
        let (number, delay) = (ctx.next_id(), ctx.machines[self.idx].true_ns(delay));
        ctx.input(self.idx, delay, Input::Timer(number));
        number
    }
}

pub fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// The callback of an operation that nothing waits for.
pub fn ignore<T>(_: &mut Process, _: &mut Ctx, _: T) {}
