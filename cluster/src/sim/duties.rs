//! What the leaders of session groups do in a simulation: the same steps as in production, and what they order done by its means.

use flotte_proto::session_command::Command as Session;
use flotte_proto::{WillDone, WillKey, meta_command};

use super::ctx::{Broken, Ctx};
use super::life::Ticket;
use super::message::{Input, Kick};
use super::net::MS;
use super::process::Process;
use super::topics::{client_id, client_of, group_of, message_of};
use crate::duties::{Done, Duties, Order, View};
use crate::group::{Applied, Ended};
use crate::id::{GroupId, NodeRef};

/// The duties for one group during one start of a node.
#[derive(Debug)]
pub struct Duty {
    core: Duties,
    /// Proposals of one order without an answer: to the group, and to meta.
    commands: usize,
    routes: usize,
}

impl Duty {
    pub fn new(ctx: &Ctx, node: usize, (group, me): (GroupId, NodeRef)) -> Duty {
        let settled_after_ms = 2 * ctx.t_ns(node) / MS + 1_000;
        Duty {
            core: Duties::new(group, me, settled_after_ms),
            commands: 0,
            routes: 0,
        }
    }
}

impl Process {
    /// Hands the duties of a group over with the rest of the process beside them.
    fn with_duties<R>(
        &mut self,
        group: GroupId,
        step: impl FnOnce(&mut Duties, &Process) -> R,
    ) -> Option<R> {
        let mut duty = self.duties.remove(&group)?;
        let result = step(&mut duty.core, self);
        self.duties.insert(group, duty);
        Some(result)
    }

    pub fn duty_tick(&mut self, ctx: &mut Ctx) {
        ctx.input(self.idx, 100 * MS, Input::DutyTick);
        let groups: Vec<GroupId> = self.replicas.keys().copied().collect();
        groups.iter().for_each(|group| self.keep_time(ctx, *group));
        for group in groups {
            self.serve_group(ctx, group);
            let at = ctx.instant(self.idx);
            let orders = self.with_duties(group, |duties, process| {
                let state = process.group(group)?;
                let now_ms = process.replicas[&group].time.at_ms(at);
                Some(duties.poll_tick(state, process.meta().routes(), now_ms))
            });
            self.obey(ctx, group, orders.flatten());
        }
    }

    /// Something happened that the duties of a group may have waited for.
    pub fn serve_group(&mut self, ctx: &mut Ctx, group: GroupId) {
        let leads = self.me().is_some() && self.leads(ctx, group) && self.has_lease(ctx);
        let at = ctx.instant(self.idx);
        let up_ms = self.life.as_ref().map_or(0, |life| ctx.now - life.up_at) / MS;
        let orders = self.with_duties(group, |duties, process| {
            duties.handle_leadership(leads);
            let meta_now_ms = process.replicas[&GroupId::META].time.at_ms(at);
            Some(duties.poll(&View {
                state: process.group(group)?,
                now_ms: process.replicas[&group].time.at_ms(at),
                up_ms,
                open_ms: meta_now_ms.saturating_sub(process.meta().open_since_ms()),
                is_gone: &|node| process.meta().is_gone(node),
            }))
        });
        self.obey(ctx, group, orders.flatten());
    }

    pub fn duties_applied(&mut self, ctx: &mut Ctx, group: GroupId, applied: Applied) {
        self.with_duties(group, |duties, process| {
            duties.handle_applied(applied, |node| process.meta().is_gone(node));
        });
        ctx.input(self.idx, 0, Input::Duties(group));
    }

    pub fn duties_members(&mut self, ctx: &mut Ctx) {
        for (group, duty) in &mut self.duties {
            duty.core.handle_members();
            ctx.input(self.idx, 0, Input::Duties(*group));
        }
    }

    fn duties_done(&mut self, ctx: &mut Ctx, group: GroupId, done: Done) {
        if let Some(duty) = self.duties.get_mut(&group) {
            duty.core.handle_done(done);
            ctx.input(self.idx, 0, Input::Duties(group));
        }
    }

    fn obey(&mut self, ctx: &mut Ctx, group: GroupId, orders: Option<Vec<Order>>) {
        for order in orders.into_iter().flatten() {
            match order {
                Order::Propose(commands) => {
                    if let Some(duty) = self.duties.get_mut(&group) {
                        duty.commands = commands.len();
                    }
                    for command in commands {
                        self.propose_session(ctx, group, command, Ticket::Duty(group));
                    }
                }
                Order::Route(_) if ctx.broken == Some(Broken::Routes) => {}
                Order::Route(routes) => {
                    if let Some(duty) = self.duties.get_mut(&group) {
                        duty.routes = routes.len();
                    }
                    for route in routes {
                        let route = meta_command::Command::SetGroupRoute(route);
                        self.propose_meta(ctx, route, Ticket::DutyRoute(group));
                    }
                }
                Order::Publish(key, fired) => {
                    if let Some(message) = message_of(&fired.will.payload) {
                        self.fan_out_will(ctx, message, key);
                    }
                    self.duties_done(ctx, group, Done::Sent(key.key));
                }
                Order::Tell(_) if ctx.broken == Some(Broken::PendingKicks) => {}
                Order::Tell(ended) | Order::End(ended) => self.kick(ctx, kick_of(&ended)),
            }
        }
    }

    /// One proposal of an order has its answer.
    pub fn duty_proposed(&mut self, ctx: &mut Ctx, group: GroupId) {
        let Some(duty) = self.duties.get_mut(&group) else {
            return;
        };
        duty.commands = duty.commands.saturating_sub(1);
        if duty.commands == 0 {
            self.duties_done(ctx, group, Done::Proposed);
        }
    }

    pub fn duty_routed(&mut self, ctx: &mut Ctx, group: GroupId) {
        let Some(duty) = self.duties.get_mut(&group) else {
            return;
        };
        duty.routes = duty.routes.saturating_sub(1);
        if duty.routes == 0 {
            self.duties_done(ctx, group, Done::Routed);
        }
    }

    /// It is where it is to be, whoever published it.
    pub fn will_placed(&mut self, ctx: &mut Ctx, key: WillKey) {
        let (group, key) = (GroupId(key.group), key.key);
        let done = Session::WillDone(WillDone { key });
        self.propose_session(ctx, group, done, Ticket::WillDone(group, key));
    }

    pub fn will_done(&mut self, ctx: &mut Ctx, group: GroupId, key: u64) {
        self.duties_done(ctx, group, Done::Published(key));
    }

    /// A home has ended what it was told, or is no more.
    pub fn home_told(&mut self, ctx: &mut Ctx, kick: Kick) {
        let ended = Ended {
            home: kick.node,
            client: client_id(kick.client),
            epoch: kick.epoch,
        };
        let group = group_of(kick.client, ctx.logs.len() as u32 - 1);
        self.duties_done(ctx, group, Done::Told(ended));
    }

    /// Former homes that have not heard what is over, for the end of a simulation.
    pub fn untold(&self) -> usize {
        let groups = self.replicas.keys().filter_map(|group| self.group(*group));
        groups.map(|state| state.untold().iter().count()).sum()
    }
}

fn kick_of(ended: &Ended) -> Kick {
    Kick {
        client: client_of(&ended.client).expect("it was made here"),
        epoch: ended.epoch,
        node: ended.home,
    }
}
