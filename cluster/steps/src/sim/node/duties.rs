//! Interprets the orders of a session group's [`Duties`].

use std::rc::Rc;

use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::GroupId;
use flotte_proto::meta_command;

use super::process::{Process, Then, ignore, ms};
use crate::clients::kicks::end_session;
use crate::duties::{Done, Duties, Order, View};
use crate::sim::world::ctx::Ctx;
use crate::sim::world::net::MS;

impl Process {
    pub fn duty_tick(&mut self, ctx: &mut Ctx) {
        self.after(ctx, ms(100), Self::duty_tick);
        self.add_pattern(ctx);
        for group in self.groups() {
            self.poll_duties(ctx, group, |duties, view, meta| {
                let mut orders = duties.poll(view);
                duties.handle_device_topics(meta.device_patterns().active());
                orders.extend(duties.poll_tick(view.state, meta.routes(), view.now_ms));
                orders
            });
        }
    }

    /// Passes an event to the duties of a group, if they run on this node.
    pub fn step_duties(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        event: impl FnOnce(&mut Duties, &MetaState),
    ) {
        if let Some(incarnation) = &mut self.incarnation
            && let Some(duties) = incarnation.duties.get_mut(&group)
        {
            event(duties, self.replicas[&GroupId::META].meta());
            self.later(ctx, ms(0), move |this, ctx| {
                this.poll_duties(ctx, group, |duties, view, _| duties.poll(view));
            });
        }
    }

    fn poll_duties(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        poll: fn(&mut Duties, &View<'_>, &MetaState) -> Vec<Order>,
    ) -> Option<()> {
        let leads = self.term_led(ctx, group).is_some() && self.has_lease(ctx);
        let incarnation = self.incarnation.as_mut()?;
        let duties = incarnation.duties.get_mut(&group)?;
        let now_ms = |id| self.replicas[&id].time.at_ms(ctx.instant(self.idx));
        let meta = self.replicas[&GroupId::META].meta();
        let view = View {
            state: self.replicas[&group].group()?,
            now_ms: now_ms(group),
            up_ms: (ctx.now - incarnation.up?.1) / MS,
            open_ms: now_ms(GroupId::META).saturating_sub(meta.open_since_ms()),
            is_gone: &|node| meta.is_gone(node),
            ended_index: &|node| meta.ended_index(node),
            ended_ms: &|_| Some(0),
        };
        duties.handle_leadership(leads);
        for order in poll(duties, &view, meta) {
            self.run_duty(ctx, group, order);
        }
        Some(())
    }

    fn run_duty(&mut self, ctx: &mut Ctx, group: GroupId, order: Order) {
        match order {
            Order::Propose(commands) => {
                let done = Rc::new(Done::Proposed);
                for command in commands {
                    self.propose_session::<()>(
                        ctx,
                        group,
                        command,
                        report(group, Rc::clone(&done)),
                    );
                }
            }
            Order::Route(routes) => {
                let done = Rc::new(Done::Routed);
                for route in routes.into_iter().map(meta_command::Command::SetGroupRoute) {
                    self.propose_meta(ctx, route, report(group, Rc::clone(&done)));
                }
            }
            Order::Publish(key, entry) => {
                self.publish_outbox(
                    ctx,
                    &entry,
                    key,
                    report(group, Done::Sent(key.key).into()),
                    report(group, Done::Published(key.key).into()),
                );
            }
            Order::Notify(ended) => {
                let kick = end_session(group, &ended);
                self.kick(ctx, kick, report(group, Done::Notified(ended).into()));
            }
            Order::End(ended) => self.kick(ctx, end_session(group, &ended), ignore),
        }
    }
}

/// Reports the completion of an order. If several callbacks share `done`, the last one reports it.
fn report<T>(group: GroupId, done: Rc<Done>) -> impl Then<T> {
    move |this: &mut Process, ctx: &mut Ctx, _| {
        if let Some(done) = Rc::into_inner(done) {
            this.step_duties(ctx, group, |duties, _| duties.handle_done(done));
        }
    }
}
