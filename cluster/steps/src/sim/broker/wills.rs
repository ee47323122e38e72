//! Interprets the orders of [`OutboxFirst`]: the wills of a client's previous connections precede its new publishes.

use std::time::Instant;

use flotte_proto::session_command::Command;

use crate::clients::kicks::Answer;
use crate::clients::outbox::{Order, OutboxFirst};
use crate::sim::node::process::{Process, ignore};
use crate::sim::world::ctx::{Broken, Ctx};

/// The share of attempts to publish a will that fail. In the product, this happens if a retained will is not committed in time.
const FAILURE_PERCENT: u64 = 5;

pub struct Returning {
    pub core: OutboxFirst,
    pub kick: KickState,
}

/// The kick of the previous connection.
#[derive(Clone, Copy, PartialEq)]
pub enum KickState {
    Running,
    Awaited,
    Finished(Option<Answer>),
}

impl Process {
    pub fn step_wills(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        event: impl FnOnce(&mut OutboxFirst, Instant) -> Order,
    ) {
        let order = {
            let now = ctx.instant(self.idx);
            event(&mut self.returning(conn).core, now)
        };
        self.run_will_order(ctx, conn, order);
    }

    fn run_will_order(&mut self, ctx: &mut Ctx, conn: usize, order: Order) {
        match order {
            Order::AwaitKick(limit) => {
                if let KickState::Finished(answer) = self.returning(conn).kick {
                    return self.step_wills(ctx, conn, |core, now| core.handle_kick(answer, now));
                }
                self.returning(conn).kick = KickState::Awaited;
                self.later(ctx, limit, move |this, ctx| {
                    this.kick_finished(ctx, conn, Answer::Gone);
                });
            }
            Order::Ask(delay, take) => self.later(ctx, delay, move |this, ctx| {
                let (group, take) = (
                    ctx.group_of(ctx.conns[conn].client),
                    Command::TakeOutbox(take),
                );
                this.propose_session(ctx, group, take, move |this, ctx, page| {
                    this.step_wills(ctx, conn, |core, now| core.handle_page(page, now));
                });
            }),
            Order::Publish(..) if ctx.rng.percent(FAILURE_PERCENT) => {
                self.step_wills(ctx, conn, |core, _| core.handle_failed());
            }
            Order::Publish(key, entry, _) => {
                let routed = move |this: &mut Process, ctx: &mut Ctx, ()| {
                    if this.incarnation().sessions.returning.contains_key(&conn) {
                        this.step_wills(ctx, conn, OutboxFirst::handle_routed);
                    }
                };
                self.publish_outbox(ctx, &entry, key, routed, ignore);
            }
            Order::Finish(Ok(())) => {
                self.incarnation().sessions.returning.remove(&conn);
                self.unblock(ctx, conn);
            }
            // The publishes stay blocked until a kick ends the connection.
            Order::Finish(Err(_)) => {}
        }
    }

    pub fn kick_finished(&mut self, ctx: &mut Ctx, conn: usize, answer: Answer) {
        let (answer, returning) = (
            Some(answer),
            self.incarnation().sessions.returning.get_mut(&conn),
        );
        let before =
            returning.map(|one| std::mem::replace(&mut one.kick, KickState::Finished(answer)));
        if before == Some(KickState::Awaited) {
            self.step_wills(ctx, conn, |core, now| core.handle_kick(answer, now));
        }
    }

    fn returning(&mut self, conn: usize) -> &mut Returning {
        let returning = self.incarnation().sessions.returning.get_mut(&conn);
        returning.expect("the state exists until the last order")
    }

    /// Whether the publishes of a connection have to wait for wills.
    pub fn is_behind_wills(&mut self, ctx: &Ctx, conn: usize) -> bool {
        let waits = |s: &mut super::sessions::Sessions| s.returning.contains_key(&conn);
        self.sessions().is_some_and(waits) && ctx.broken != Some(Broken::OutboxFirst)
    }
}
