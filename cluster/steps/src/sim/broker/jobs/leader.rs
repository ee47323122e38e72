//! Interprets the decisions of a group's leader about its shares.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use flotte_cluster_state::group::Unwanted;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::lanes::Lanes;
use flotte_proto::session_command::Command;
use flotte_proto::{AddLanes, AskLane, EnqueueReply, Moved, SetLane, SetLaneReply, meta_command};

use super::{filter_of, group_count, home_of};
use crate::duties::lanes::{doubtful, lane_command, stale_routes};
use crate::duties::shares::{self, ShareDuties};
use crate::sim::node::process::{Process, ignore};
use crate::sim::world::ctx::Ctx;
use crate::sim::world::net::MS;
use crate::sim::world::topics::client_of;

/// How often offline members and routes are checked. The product waits longer, so it meets fewer races.
const LOOK_EVERY: u64 = 200 * MS;

#[derive(Default)]
pub(super) struct Leading {
    duties: ShareDuties,
    leads: bool,
    /// The log index at which the leader last looked for moves.
    index: u64,
    next_look: u64,
    ended: Vec<Unwanted>,
    /// The shares whose lanes are being mended.
    mended: BTreeSet<Bytes>,
}

impl Process {
    /// The local replica has ended these shares.
    pub fn shares_ended(&mut self, group: GroupId, ended: Vec<Unwanted>) {
        if self.incarnation.is_some() && !ended.is_empty() {
            self.share_duties(group).ended.extend(ended);
        }
    }

    pub(super) fn lead_shares(&mut self, ctx: &mut Ctx, group: GroupId) -> Option<()> {
        let leads = self.term_led(ctx, group).is_some();
        let led = std::mem::replace(&mut self.share_duties(group).leads, leads);
        self.group(group).filter(|_| leads)?;
        let mut leading = std::mem::take(self.share_duties(group));
        let (state, routes) = (self.group(group)?, self.meta().routes());
        let all = state.sessions().shares();
        let (mut moves, mut former, mut changes) = (Vec::new(), Vec::new(), Vec::new());
        let (mut unrouted, mut asked, mut unheard) = (Vec::new(), Vec::new(), None);
        let mut begun = Vec::new();
        if std::mem::replace(&mut leading.index, state.index()) != state.index() {
            moves = leading
                .duties
                .poll_moves(group, state.sessions(), state.time_ms(), |client| {
                    group_of(ctx, client)
                });
        }
        for ended in leading.ended.drain(..) {
            changes.extend(shares::withdrawal(group, &ended.filter, state));
        }
        if !led {
            for share in shares::routed(group, routes) {
                changes.extend(shares::withdrawal(group, &share, state));
            }
        }
        if leading.next_look <= ctx.now {
            leading.next_look = ctx.now + LOOK_EVERY;
            unheard = leading.duties.poll_unheard(state.sessions());
            former = leading.duties.poll_absent(all);
            former.retain(|member| {
                let its_group = self.readable(ctx, group_of(ctx, &member.client));
                its_group.is_some_and(|state| shares::has_ended(member, state))
            });
            for (share, wants) in all.iter() {
                let route = shares::missing_route(group, share, wants, routes);
                match wants.lanes {
                    0 => changes.extend(route),
                    _ => {
                        let order = || state.lane_order(share.as_bytes());
                        unrouted.extend(route.map(|one| (order(), Some(one))))
                    }
                }
            }
            changes.extend(stale_routes(group, state, routes));
            asked = doubtful(group, state, routes);
            let awaited = all.shut_lanes().filter(|(_, is_awaited)| *is_awaited);
            asked.extend(awaited.map(|(share, _)| share.to_owned().into()));
            let orders = all
                .awaiting_cut()
                .flat_map(|one| all.creation_orders(one.as_bytes()));
            unrouted.extend(orders.map(|order| (order, None)));
            if ctx.oracle.jobs.grows_at.is_some_and(|at| at <= ctx.now) && group_count(ctx) > 1 {
                let plain = all.iter().filter(|(_, wants)| wants.lanes == 0);
                begun.extend(plain.map(|(share, _)| AddLanes {
                    share: share.to_owned().into(),
                    count: group_count(ctx),
                    cut: None,
                }));
            }
        }
        *self.share_duties(group) = leading;
        for one in moves {
            self.move_job(ctx, group, one);
        }
        if let Some(dropped) = unheard {
            ctx.oracle.jobs.counts.given_up += dropped.copies.len() as u64;
            self.propose_session::<()>(ctx, group, Command::Moved(dropped), ignore);
        }
        for add in begun {
            self.propose_session::<()>(ctx, group, Command::AddLanes(add), ignore);
        }
        for (order, route) in unrouted {
            self.create_lanes(ctx, group, &order, route.as_ref());
        }
        for share in asked {
            self.follow_home(ctx, group, share);
        }
        for member in former {
            ctx.oracle.jobs.counts.members_removed += 1;
            self.propose_session::<()>(ctx, group, Command::LeaveShare(member.ends()), ignore);
        }
        for change in changes {
            self.propose_meta(ctx, change, ignore);
        }
        Some(())
    }

    fn follow_home(&mut self, ctx: &mut Ctx, group: GroupId, share: Bytes) -> Option<()> {
        self.share_duties(group)
            .mended
            .insert(share.clone())
            .then_some(())?;
        let home = home_of(ctx, filter_of(&share)?);
        let ask = Command::AskLane(AskLane {
            share: share.clone(),
        });
        self.propose_session(ctx, home, ask, move |this, ctx, order: SetLane| {
            let command = lane_command(order, this.meta().routes());
            this.propose_session(ctx, group, command, move |this, _, ()| {
                this.share_duties(group).mended.remove(&share);
            });
        });
        Some(())
    }

    /// Then proposes the route, or without one the cut.
    fn create_lanes(
        &mut self,
        ctx: &mut Ctx,
        home: GroupId,
        order: &SetLane,
        route: Option<&meta_command::Command>,
    ) -> Option<()> {
        let head = order.share.as_ref()?;
        let lanes = Lanes {
            home,
            count: head.lane?.count,
        };
        self.share_duties(home)
            .mended
            .insert(head.share.clone())
            .then_some(())?;
        // The number of missing replies, and whether all lanes so far exist.
        let left = Rc::new(Cell::new((lanes.others().count(), true)));
        for group in lanes.others() {
            let (left, share, route) = (Rc::clone(&left), head.share.clone(), route.cloned());
            let cut = Command::AddLanes(AddLanes {
                share: share.clone(),
                count: 0,
                cut: Some(order.generation),
            });
            let set = Command::SetLane(order.clone());
            self.propose_session(ctx, group, set, move |this, ctx, reply: SetLaneReply| {
                left.set((left.get().0 - 1, left.get().1 && reply.exists));
                if left.get() == (0, true) {
                    match route {
                        Some(route) => this.propose_meta(ctx, route, ignore),
                        None => _ = this.propose_session::<()>(ctx, home, cut, ignore),
                    }
                }
                if left.get().0 == 0 {
                    this.share_duties(home).mended.remove(&share);
                }
            });
        }
        Some(())
    }

    fn move_job(&mut self, ctx: &mut Ctx, group: GroupId, one: shares::Move) {
        let shares::Move {
            report,
            to,
            command,
        } = one;
        self.propose_session(
            ctx,
            to,
            Command::Enqueue(command),
            move |this, ctx, reply: EnqueueReply| {
                let copies = vec![shares::outcome(report, &reply)];
                this.propose_session(
                    ctx,
                    group,
                    Command::Moved(Moved { copies }),
                    move |this, _, ()| {
                        this.share_duties(group).duties.handle_reported(report);
                    },
                );
            },
        );
    }

    fn share_duties(&mut self, group: GroupId) -> &mut Leading {
        self.jobs().leading.entry(group).or_default()
    }
}

fn group_of(ctx: &Ctx, client: &[u8]) -> GroupId {
    ctx.group_of(client_of(client).expect("a simulated client has this id"))
}
