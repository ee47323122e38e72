//! Handles CONNECT: interprets the orders of [`OpenAttempt`], and displaces the client's previous connection.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Close, Open, OpenReply, OutboxMessage};

use super::durable::{DurableConn, limits};
use super::jobs;
use super::sessions::{Connected, End};
use super::wills::{KickState, Returning};
use crate::clients::open::{Arrived, LOOK_AFTER, OpenAttempt, Order};
use crate::clients::outbox::OutboxFirst;
use crate::clients::publisher::limits::KICK_WAIT;
use crate::sim::node::process::{Process, ignore};
use crate::sim::world::ctx::Ctx;
use crate::sim::world::topics::{TOPICS, client_id, payload};

impl Process {
    pub fn open(&mut self, ctx: &mut Ctx, conn: usize) {
        let client = ctx.conns[conn].client;
        let (will, expiry_s) = (ctx.conns[conn].will, ctx.conns[conn].expiry_s);
        let groups = ctx.logs.len() as u32 - 1;
        let queue = ctx.conns[conn].durable.then(|| limits(client, groups));
        let queue = ctx.oracle.jobs.is_on.then(jobs::limits).or(queue);
        if queue.is_some() && self.meta().feature_level() < FeatureLevel::DURABLE_SESSIONS {
            return ctx.closed(conn);
        }
        let Some(incarnation) = &mut self.incarnation else {
            return;
        };
        incarnation.sessions.pending.entry(client).or_default().0 += 1;
        let up_index = incarnation.up.map_or(0, |(index, _)| index);
        incarnation.sessions.opening.insert(conn, None);
        let will = will.map(|(delay_s, message)| OutboxMessage {
            topic: TOPICS[crate::sim::world::topics::WILLS].into(),
            qos: 1,
            payload: payload(message),
            delay_s,
            ..OutboxMessage::default()
        });
        let open = Open {
            client: client_id(client),
            clean: ctx.conns[conn].is_clean,
            queue,
            expiry_s,
            will,
            up_index,

            ..Open::default()
        };
        let group = ctx.group_of(client);
        let arrived = Arrived {
            displaces: self.last_epoch(group),
            at: Some(ctx.instant(self.idx)),
        };
        let attempt = OpenAttempt::new(group, open, arrived, self.meta().feature_level(), || true);
        self.propose_open(ctx, conn, attempt);
    }

    fn last_epoch(&mut self, group: GroupId) -> u64 {
        let local = self.group(group).map_or(0, |state| state.last_epoch());
        local.max(self.reads(group).last_epoch)
    }

    fn propose_open(&mut self, ctx: &mut Ctx, conn: usize, mut attempt: OpenAttempt) {
        let group = ctx.group_of(ctx.conns[conn].client);
        let seen = Rc::new(Cell::new(None));
        let look = Rc::clone(&seen);
        self.later(ctx, LOOK_AFTER, move |this, ctx| {
            look.set(Some((this.last_epoch(group), ctx.instant(this.idx))));
        });
        let ordinal =
            self.propose_session(ctx, group, attempt.command(), move |this, ctx, reply| {
                if let Some((epoch, at)) = seen.get() {
                    attempt.handle_epoch(epoch, at);
                }
                this.open_committed(ctx, conn, attempt, reply);
            });
        let proposer = (group, BatchStream::Usual, self.incarnation().me);
        ctx.oracle.opens.insert((proposer, ordinal), conn);
    }

    fn open_committed(
        &mut self,
        ctx: &mut Ctx,
        conn: usize,
        mut attempt: OpenAttempt,
        reply: OpenReply,
    ) {
        let (client, now) = (ctx.conns[conn].client, ctx.instant(self.idx));
        let sessions = &mut self.incarnation().sessions;
        let is_later = |other: &usize| *other > conn && ctx.conns[*other].client == client;
        let is_wanted =
            || !sessions.all_conns().iter().any(is_later) && !sessions.vanished.contains(&conn);
        match attempt.handle_reply(&reply, is_wanted, now) {
            Order::Propose => self.propose_open(ctx, conn, attempt),
            Order::Refuse(why) => {
                ctx.note(|| format!("c{client}, conn {conn} is refused: {why}"));
                sessions.opening.remove(&conn);
                sessions.vanished.remove(&conn);
                sessions.settle(client);
                ctx.closed(conn);
            }
            Order::Accept {
                connection,
                session,
            } => {
                sessions.opening.insert(conn, Some(reply));
                if let Some(kick) = session {
                    self.kick(ctx, kick, ignore);
                }
                let Some(kick) = connection else {
                    return self.accept(ctx, conn, KickState::Finished(None));
                };
                self.later(ctx, KICK_WAIT, move |this, ctx| {
                    this.accept(ctx, conn, KickState::Running);
                });
                self.kick(ctx, kick, move |this, ctx, answer| {
                    this.accept(ctx, conn, KickState::Finished(Some(answer)));
                    this.kick_finished(ctx, conn, answer);
                });
            }
        }
    }

    /// Completes a CONNECT after the previous connection has closed, or the wait for it has timed out.
    fn accept(&mut self, ctx: &mut Ctx, conn: usize, kick: KickState) {
        let Some(Some(reply)) = self.incarnation().sessions.opening.remove(&conn) else {
            return;
        };
        let (client, epoch, durable) = (ctx.conns[conn].client, reply.epoch, reply.durable);
        if let Some(page) = reply.outbox {
            let core = OutboxFirst::new(
                ctx.group_of(client),
                client_id(client),
                epoch,
                ctx.instant(self.idx),
            );
            self.incarnation()
                .sessions
                .returning
                .insert(conn, Returning { core, kick });
            self.step_wills(ctx, conn, |core, now| core.handle_page(page, now));
        }
        let (me, sessions) = (self.incarnation().me, &mut self.incarnation().sessions);
        let kicked = sessions.settle(client) >= epoch;
        let previous = sessions.by_client.get(&client).copied();
        let newer = previous.and_then(|previous| sessions.connected.get(&previous));
        if kicked || newer.is_some_and(|newer| newer.epoch > epoch) {
            sessions.vanished.remove(&conn);
            ctx.closed(conn);
            let close = Close {
                epoch,
                discard_will: true,
                sent_end: Some(0),
                ..Close::default()
            };
            return self.commit_close(ctx, client, close);
        }
        if let Some(previous) = previous {
            self.close(ctx, previous, End::TakenOver);
        }
        let Some(sessions) = self.sessions() else {
            return;
        };
        let connected = Connected {
            client,
            epoch,
            filters: BTreeMap::new(),
            durable: (durable && !ctx.oracle.jobs.is_on).then(DurableConn::begin),
            inbox: VecDeque::new(),
            retaining: false,
            blocked: VecDeque::new(),
        };
        sessions.connected.insert(conn, connected);
        sessions.by_client.insert(client, conn);
        if sessions.vanished.remove(&conn) {
            return self.close(ctx, conn, End::Vanished);
        }
        ctx.note(|| format!("{me}: c{client} is connected, conn {conn}, epoch {epoch}"));
        ctx.conns[conn].is_connected = true;
        ctx.oracle.opened(conn, client, me, epoch);
    }
}
