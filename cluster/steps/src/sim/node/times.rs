//! Interprets the steps of [`TimeSync`], and checks that state time jumps only if no reachable replica carries it.

use std::collections::BTreeSet;

use flotte_cluster_state::state_time::Stamp;
use flotte_cluster_state::state_time::sync::{CALL_TIMEOUT, Event, Order, TimeSync};
use flotte_cluster_types::id::GroupId;
use flotte_proto::TimeRequest;
use flotte_proto::envelope::Body;

use super::process::{Asker, Process};
use crate::sim::world::ctx::{Ctx, id_of};

/// A group, and the number of an attempt to obtain its time.
type Attempt = (GroupId, u64);

pub struct Syncing {
    core: TimeSync,
    number: u64,
    /// When the attempt began, and the nodes that carried the time and could be asked then.
    began: u64,
    carriers: BTreeSet<usize>,
}

impl Ctx {
    /// Other nodes that carry a group's time and would answer if they were asked now.
    fn carriers(&self, group: GroupId, me: usize) -> BTreeSet<usize> {
        let others = self.logs[&group].replicas.iter().copied();
        let answers = |node: &usize| self.answers(group, me, *node);
        let carries = |node: &usize| self.oracle.carriers.contains(&(group, *node));
        others
            .filter(|node| *node != me && answers(node) && carries(node))
            .collect()
    }
}

impl Process {
    pub fn sync_time(&mut self, ctx: &mut Ctx, group: GroupId) {
        let status = ctx.status(group, self.idx);
        let is_outdated = |syncing: &Syncing| syncing.core.is_outdated(&status);
        if self.replicas[&group].time.carried().is_none()
            && self.time_syncs.get(&group).is_none_or(is_outdated)
        {
            let number = ctx.next_id();
            let syncing = Syncing {
                core: TimeSync::new(id_of(self.idx), status, ctx.down_after(self.idx)),
                number,
                began: ctx.now,
                carriers: ctx.carriers(group, self.idx),
            };
            self.time_syncs.insert(group, syncing);
            self.step_time(ctx, (group, number), Event::Start);
        }
    }

    pub fn answer_time(&self, ctx: &mut Ctx, asker: Asker, group: GroupId) {
        let Some(replica) = self.replicas.get(&group) else {
            return self.respond(ctx, asker, None);
        };
        let wall_ms = ctx.machines[self.idx].wall_ms(ctx.now);
        let response = replica
            .time
            .response(replica.applied, wall_ms, ctx.instant(self.idx));
        self.respond(ctx, asker, Body::TimeResponse(response));
    }

    fn step_time(&mut self, ctx: &mut Ctx, id @ (group, number): Attempt, event: Event) {
        let syncing = self.time_syncs.get_mut(&group);
        let Some(syncing) = syncing.filter(|syncing| syncing.number == number) else {
            return;
        };
        let wall_ms = ctx.machines[self.idx].wall_ms(ctx.now);
        for order in syncing.core.handle(event, wall_ms, ctx.instant(self.idx)) {
            self.run_time_order(ctx, id, order);
        }
    }

    fn run_time_order(&mut self, ctx: &mut Ctx, id @ (group, _): Attempt, order: Order) {
        match order {
            Order::CatchUp => self.read_index(ctx, group, move |this, ctx, index| {
                let event = Event::CaughtUp(index.is_some());
                this.run_time_order(ctx, id, Order::WhenApplied(index.unwrap_or(0), event));
            }),
            Order::Ask(node) => {
                let request = Body::TimeRequest(TimeRequest { group: group.0 });
                self.call(ctx, node, request, CALL_TIMEOUT, move |this, ctx, body| {
                    let answer = match body {
                        Some(Body::TimeResponse(response)) => Some(response),
                        _ => None,
                    };
                    this.step_time(ctx, id, Event::Answer(node, answer));
                });
            }
            Order::After(delay, event) => {
                self.after(ctx, delay, move |this, ctx| this.step_time(ctx, id, event))
            }
            Order::WhenApplied(index, event) => {
                self.when_applied(group, index, move |this, ctx, _| {
                    this.step_time(ctx, id, event)
                })
            }
            Order::Carry(stamp) => self.carry(ctx, group, stamp),
            Order::Jump(stamp, _) => {
                let (syncing, me) = (&self.time_syncs[&group], self.idx);
                let carriers = ctx.carriers(group, me);
                if let Some(node) = carriers.intersection(&syncing.carriers).next()
                    && ctx.calm_since < syncing.began
                {
                    let what = format!("group {group} jumps at node {me}; node {node} carried it");
                    ctx.oracle.fail("state time", what);
                }
                self.carry(ctx, group, stamp);
                let time_ms = self.replicas[&group].time.at_ms(ctx.instant(me));
                ctx.oracle.time_jumped(group, time_ms, ctx.now);
            }
        }
    }

    fn carry(&mut self, ctx: &mut Ctx, group: GroupId, stamp: Stamp) {
        let idx = self.idx;
        self.replicas[&group].time.carry(stamp);
        ctx.oracle.carriers.insert((group, idx));
        ctx.note(|| format!("node {idx} carries the time of group {group}"));
        self.time_syncs.remove(&group);
        self.submit(ctx, group);
    }
}
