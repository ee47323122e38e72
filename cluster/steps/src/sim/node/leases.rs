//! Interprets the steps of both sides of the lease.

use flotte_cluster_types::id::GroupId;
use flotte_proto::envelope::Body;
use flotte_proto::{RenewResponse, meta_command};

use super::process::{Process, ignore};
use crate::lease::Renewed;
use crate::sim::oracle::members::Situation;
use crate::sim::world::ctx::{Broken, Ctx, id_of};

impl Process {
    pub fn has_lease(&self, ctx: &Ctx) -> bool {
        self.lease > ctx.boot_ns(self.idx) || ctx.broken == Some(Broken::Lease)
    }

    pub fn lease_tick(&mut self, ctx: &mut Ctx) {
        self.after(ctx, self.lease_leader.tick, Self::lease_tick);
        self.resign(ctx);
        let me = self.me();
        for down in self.lease_leader.handle_tick(me, ctx.boot_ns(self.idx)) {
            ctx.note(|| format!("{me:?} declares {down:?}"));
            self.propose_meta(ctx, meta_command::Command::Down(down), ignore);
        }
    }

    /// Hands over all groups if the other nodes cannot call this one.
    fn resign(&mut self, ctx: &mut Ctx) {
        if ctx.operator.is_none() || self.term_led(ctx, GroupId::META).is_none() {
            return;
        }
        let (voters, now) = (
            ctx.status(GroupId::META, self.idx).voters,
            ctx.boot_ns(self.idx),
        );
        let all = (0..ctx.machines.len()).map(id_of);
        let reached: Vec<_> = all
            .filter(|id| *id != id_of(self.idx) && self.reaches(ctx, *id))
            .collect();
        if !self
            .lease_leader
            .poll_resign(&voters, |id| reached.contains(&id), now)
        {
            return;
        }
        ctx.oracle.note(Situation::Resignation);
        for group in self.groups() {
            let mut voters = ctx.status(group, self.idx).voters.to_vec();
            voters.retain(|id| reached.contains(id));
            if let (Some(term), Some(to)) = (self.term_led(ctx, group), ctx.rng.pick(&voters)) {
                ctx.hand_over(group, self.idx, term, ctx.node_of(to));
            }
        }
    }

    pub fn renew_tick(&mut self, ctx: &mut Ctx) {
        let tick = self.incarnation().renewer.tick;
        self.later(ctx, tick, Self::renew_tick);
        let (leader, applied) = (self.leader(ctx, GroupId::META), self.meta_applied());
        let unreached = self
            .meta()
            .unreached(id_of(self.idx), |node| self.reaches(ctx, node));
        let renewer = &mut self.incarnation().renewer;
        let Some((to, mut request)) = renewer.poll_request(leader, applied, &unreached) else {
            return;
        };
        self.step_kicks(ctx, |kicks, _| kicks.attach_to(&mut request));
        let (sent_ns, timeout) = (ctx.boot_ns(self.idx), ctx.down_after(self.idx));
        let then = self.scoped(move |this, ctx, response| match response {
            Some(Body::RenewResponse(response)) => this.renewed(ctx, sent_ns, Some(response)),
            _ => this.renewed(ctx, sent_ns, None),
        });
        self.call(ctx, to, Body::RenewRequest(request), timeout, then);
    }

    fn renewed(&mut self, ctx: &mut Ctx, sent_ns: u64, response: Option<RenewResponse>) {
        let (incarnation, meta) = self.incarnation_and_meta();
        let is_up = || meta.is_up(incarnation.me);
        match incarnation
            .renewer
            .handle_response(sent_ns, response, is_up)
        {
            Renewed::Granted(lease) => {
                self.step_barrier(ctx, |core, _| core.handle_lowest(lease.lowest_applied));
                self.step_kicks(ctx, |core, _| core.handle_lease(lease));
            }
            Renewed::Down => self.end_incarnation(ctx, "the leader reports it Down"),
            Renewed::Nothing => {}
        }
    }

    pub fn pump_leases(&mut self, ctx: &mut Ctx) {
        let (view, now) = (ctx.view(GroupId::META, self.idx), ctx.boot_ns(self.idx));
        self.lease_leader
            .handle_leader(view.leader.map(id_of), view.term, now);
        if self.lease_leader.poll_read(now) {
            let number = ctx.next_id();
            self.lease_read = number;
            self.read_index(ctx, GroupId::META, move |this, ctx, index| {
                if this.lease_read == number {
                    let (meta, now) = (this.replicas[&GroupId::META].meta(), ctx.boot_ns(this.idx));
                    this.lease_leader.handle_read(index, meta, now);
                }
            });
        }
        for (asker, response) in self.lease_leader.poll_responses() {
            self.respond(ctx, asker, Body::RenewResponse(response));
        }
        let (Some(me), applied) = (self.me(), self.meta_applied()) else {
            return;
        };
        let (incarnation, meta) = self.incarnation_and_meta();
        if let Some(deadline) = incarnation
            .renewer
            .poll_deadline(applied, || meta.is_up(me))
            && !incarnation.standing.is_retired
        {
            self.lease = self.lease.max(deadline);
            ctx.oracle.lease(self.idx, me, self.lease);
        }
    }
}
