//! One incarnation of a simulated node: its start and its end. Also interprets the orders of its barrier and of its kicks.

use std::collections::BTreeMap;

use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_proto::envelope::Body;
use flotte_proto::{AppliedRequest, AppliedResponse, Kick, KickRequest, Up, meta_command};

use super::links::Links;
use super::members::Standing;
use super::process::{Asker, Callback, Process, Then, ms};
use super::proposals::Proposer;
use super::remote::RemoteReads;
use super::replicas::Replica;
use crate::barrier::{self, Barrier, barrier_max};
use crate::clients::kicks::{self, Answer, Kicks, Order};
use crate::duties::Duties;
use crate::lease::Renewer;
use crate::sim::broker::sessions::{Ack, PendingSub, Sessions};
use crate::sim::world::ctx::{Ctx, id_of};

/// Who waits at the barrier.
pub enum Waiter {
    Subscriber(PendingSub),
    /// Another node, for this index.
    Node(Asker, u64),
    /// A task of this node.
    Task(Callback<()>),
}

pub struct Incarnation {
    pub me: NodeRef,
    /// The meta index of the Up and the time at which it was applied here. `None` before that.
    pub up: Option<(u64, u64)>,
    pub proposers: BTreeMap<(GroupId, BatchStream), Proposer>,
    pub renewer: Renewer,
    barrier: Barrier<Waiter>,
    kicks: Kicks<Callback<Answer>>,
    pub duties: BTreeMap<GroupId, Duties>,
    pub links: Links,
    pub sessions: Sessions,
    pub standing: Standing,
    pub remote: BTreeMap<GroupId, RemoteReads>,
}

impl Process {
    /// This node's incarnation, if it is Up.
    pub fn me(&self) -> Option<NodeRef> {
        let incarnation = self.incarnation.as_ref()?;
        incarnation.up.map(|_| incarnation.me)
    }

    /// The current incarnation, for code that ends with it.
    pub fn incarnation(&mut self) -> &mut Incarnation {
        self.incarnation_and_meta().0
    }

    pub fn incarnation_and_meta(&mut self) -> (&mut Incarnation, &MetaState) {
        let incarnation = self
            .incarnation
            .as_mut()
            .expect("the caller is part of an incarnation");
        (incarnation, self.replicas[&GroupId::META].meta())
    }

    /// Proposes the Up of the next incarnation.
    pub fn begin(&mut self, ctx: &mut Ctx) {
        let (id, meta) = (id_of(self.idx), self.meta());
        let is_whole = |node| self.reaches(ctx, node) && !ctx.net.bars(ctx.node_of(node), self.idx);
        let awaited = meta.awaited_by(id, is_whole);
        if meta.cluster_id() == 0 || awaited.is_some() {
            return self.after(ctx, ms(200), Self::begin);
        }
        let disk = &mut ctx.machines[self.idx].disk;
        disk.incarnation += 1;
        let (me, down_after) = (
            NodeRef::new(id.0, disk.incarnation),
            ctx.down_after(self.idx),
        );
        ctx.note(|| format!("{me} proposes its Up"));
        self.incarnation = Some(Incarnation {
            me,
            up: None,
            proposers: BTreeMap::new(),
            renewer: Renewer::new(me, down_after),
            barrier: Barrier::new(me).shared_from(3),
            kicks: Kicks::new(me),
            duties: BTreeMap::new(),
            links: Links::new(),
            sessions: Sessions::default(),
            standing: Standing::new(id, ctx.logs.len() as u32 - 1),
            remote: BTreeMap::new(),
        });
        let up = Up {
            name: format!("n{}", ctx.machines[self.idx].name),
            feature_level: ctx.machines[self.idx].level,
            down_after_ms: down_after.as_millis() as u32,
            zone: ctx.zone(self.idx).into(),
            ..Up::default()
        };
        self.propose_meta(ctx, meta_command::Command::Up(up), Self::came_up);
    }

    fn came_up(&mut self, ctx: &mut Ctx, index: u64) {
        let (me, settled_ms) = (
            self.incarnation().me,
            barrier_max(ctx.down_after(self.idx)).as_millis() as u64,
        );
        let groups = self.replicas.keys().filter(|id| **id != GroupId::META);
        self.incarnation().duties = groups
            .map(|id| (*id, Duties::new(*id, me, settled_ms)))
            .collect();
        self.incarnation().up = Some((index, ctx.now));
        ctx.note(|| format!("{me} is up, index {index}"));
        self.membership_changed = true;
        self.renew_tick(ctx);
        self.restart_polls(ctx);
    }

    /// Ends the incarnation with its connections and callbacks.
    pub fn end_incarnation(&mut self, ctx: &mut Ctx, why: &str) {
        let Some(incarnation) = self.incarnation.take() else {
            return;
        };
        ctx.note(|| format!("{} has ended: {why}", incarnation.me));
        self.lease = 0;
        ctx.oracle.lease(self.idx, incarnation.me, 0);
        for conn in incarnation.sessions.all_conns() {
            ctx.closed(conn);
        }
        self.after(ctx, ms(incarnation.up.map_or(200, |_| 1)), Self::begin);
    }

    pub fn members_changed(&mut self, ctx: &mut Ctx) {
        self.hold_replicas(ctx);
        let meta = self.replicas[&GroupId::META].meta();
        self.lease_leader.handle_meta(meta, ctx.boot_ns(self.idx));
        let Some(me) = self.me() else { return };
        if !meta.is_up(me) {
            return self.end_incarnation(ctx, "its own replica shows it Down");
        }
        for group in self.groups() {
            self.step_duties(ctx, group, |duties, _| duties.handle_members());
        }
        self.step_barrier(ctx, Barrier::handle_meta);
        self.end_links(ctx);
    }

    pub fn groups(&self) -> Vec<GroupId> {
        self.replicas.keys().copied().collect()
    }

    pub fn step_barrier(
        &mut self,
        ctx: &mut Ctx,
        event: impl FnOnce(&mut Barrier<Waiter>, &MetaState),
    ) {
        let (incarnation, meta) = self.incarnation_and_meta();
        event(&mut incarnation.barrier, meta);
        self.run_barrier(ctx);
    }

    /// Passes the barrier for another node.
    pub fn gather(&mut self, ctx: &mut Ctx, asker: Asker, index: u64) {
        if self.me().is_none() {
            return self.respond(ctx, asker, None);
        }
        let then = self.scoped(move |this, ctx, _| {
            this.step_barrier(ctx, |core, meta| {
                core.handle_meta(meta);
                core.handle_gather(index, Waiter::Node(asker, index));
            });
        });
        self.when_applied(GroupId::META, index, then);
    }

    fn run_barrier(&mut self, ctx: &mut Ctx) {
        for waiter in self.incarnation().barrier.poll_passed() {
            match waiter {
                Waiter::Subscriber(sub) => self
                    .incarnation()
                    .sessions
                    .acks
                    .extend([Ack::Subscribe(sub)]),
                Waiter::Task(then) => then(self, ctx, ()),
                Waiter::Node(asker, index) => {
                    ctx.oracle.counts.gathered += 1;
                    self.respond(ctx, asker, Body::AppliedResponse(AppliedResponse { index }));
                }
            }
        }
        if let Some((node, index)) = self.incarnation().barrier.poll_gatherer() {
            let then = self.scoped(move |this, ctx, response| {
                let answer = match response {
                    Some(Body::AppliedResponse(applied)) => Some(applied.index),
                    _ => None,
                };
                this.step_barrier(ctx, |core, _| core.handle_gathered(answer));
            });
            let request = Body::BarrierRequest(AppliedRequest {
                index,
                routed: false,
            });
            self.call(ctx, node.node, request, barrier::GATHER_TIMEOUT, then);
        }
        for (node, index) in self.incarnation().barrier.poll_asks() {
            let then = self.scoped(move |this, ctx, response| match response {
                Some(Body::AppliedResponse(applied)) => {
                    this.step_barrier(ctx, |core, _| core.handle_applied(node, applied.index));
                }
                _ => this.later(ctx, barrier::RETRY, move |this, ctx| {
                    this.step_barrier(ctx, |core, _| core.handle_unanswered(node));
                }),
            });
            let request = Body::AppliedRequest(AppliedRequest {
                index,
                routed: false,
            });
            self.call(ctx, node.node, request, barrier::ASK_TIMEOUT, then);
        }
    }

    pub fn kick(&mut self, ctx: &mut Ctx, kick: Kick, then: impl Then<Answer>) {
        self.step_kicks(ctx, |core, meta| {
            core.handle_kick(kick, Box::new(then), meta)
        });
    }

    pub fn step_kicks(
        &mut self,
        ctx: &mut Ctx,
        event: impl FnOnce(&mut Kicks<Callback<Answer>>, &MetaState),
    ) {
        let (incarnation, meta) = self.incarnation_and_meta();
        event(&mut incarnation.kicks, meta);
        self.run_kicks(ctx);
    }

    fn run_kicks(&mut self, ctx: &mut Ctx) {
        for order in std::mem::take(&mut self.incarnation().kicks.orders) {
            match order {
                Order::Execute(kick) => {
                    self.kicked(ctx, &kick);
                    self.step_kicks(ctx, |core, _| core.handle_done(&kick));
                }
                Order::Send(kick) => {
                    let to = kicks::target(&kick).node;
                    let request = Body::KickRequest(KickRequest {
                        kick: Some(kick.clone()),
                    });
                    let then = self.scoped(|this, ctx, response| {
                        this.step_kicks(ctx, |core, _| match response {
                            Some(_) => core.handle_done(&kick),
                            None => core.handle_unanswered(kick),
                        });
                    });
                    self.call(ctx, to, request, kicks::CALL_TIMEOUT, then);
                }
                Order::Retry(delay, kick) => self.later(ctx, delay, |this, ctx| {
                    this.step_kicks(ctx, |core, meta| core.handle_retry(kick, meta));
                }),
                Order::Notify(then, answer) => then(self, ctx, answer),
            }
        }
    }

    /// Describes the work that is still pending at the end of a simulation.
    pub fn unfinished(&self, ctx: &Ctx) -> Vec<String> {
        let Some(incarnation) = self
            .incarnation
            .as_ref()
            .filter(|incarnation| incarnation.up.is_some())
        else {
            return vec!["the node is not up".into()];
        };
        let proposals = incarnation
            .proposers
            .values()
            .map(|one| one.core.pending().commands);
        let groups = self.replicas.values().filter_map(Replica::group);
        let counts = [
            ("lease", usize::from(!self.has_lease(ctx))),
            ("proposals", proposals.sum()),
            ("barriers", incarnation.barrier.waiting()),
            ("kicks", incarnation.kicks.unfinished()),
            ("indexes", self.applied_waits.len()),
            ("frames", incarnation.links.held.len()),
            (
                "kicks to previous homes",
                groups
                    .map(|state| state.pending_kicks().iter().count())
                    .sum(),
            ),
        ];
        let pending = counts.into_iter().filter(|(_, count)| *count > 0);
        let pending = pending.map(|(what, count)| format!("waits for {count} {what}"));
        pending.chain(incarnation.sessions.unfinished()).collect()
    }
}
