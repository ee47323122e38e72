//! The clients that publish and receive jobs. They keep the rules of MQTT, but they change nodes at any moment, lose the packets
//! that they have not read, and acknowledge late and out of order.

use std::collections::BTreeSet;

use flotte_mqtt::{PacketId, QoS};

use super::{FILTERS, IN_TURN, Job, Packet};
use crate::sim::world::ctx::{Conn, Ctx, Event};
use crate::sim::world::message::{Action, Input};
use crate::sim::world::net::MS;
use crate::sim::world::run::QUIET_FROM;

pub const CLIENTS: usize = 9;
/// The clients below this number publish.
const PUBLISHERS: usize = 3;
/// This member sometimes ends its session with a clean start.
const FORGETFUL: usize = 7;
/// A publisher has this many packet ids, so it soon reuses each of them.
const IDS: u16 = 4;
/// In this stretch all members are connected and equally fast.
const STEADY_FROM: u64 = QUIET_FROM + 1_500 * MS;
const STEADY_UNTIL: u64 = QUIET_FROM + 3_500 * MS;

#[derive(Debug, Default)]
pub struct Client {
    me: usize,
    /// The connection in use.
    conn: Option<usize>,
    /// A connection that waits for its CONNACK. The client uses `conn` until then.
    next: Option<usize>,
    /// The unread packets, each with its connection.
    unread: Vec<(usize, Packet)>,
    /// The client asks for a new session until it gets a CONNACK.
    is_clean: bool,
    /// The client has left its shares for good.
    has_quit: bool,
    /// The unfinished publishes in order: the id, and the job until its PUBREC.
    publishes: Vec<(PacketId, Option<usize>)>,
    /// The ids of the received QoS 2 messages that wait for PUBREL.
    received: BTreeSet<PacketId>,
    /// The acknowledgements to send, each with its time.
    answers: Vec<(u64, Packet)>,
    /// The filters for which the last answer was a SUBACK.
    subscribed: BTreeSet<usize>,
    /// The unanswered requests on this connection, each with its filter.
    asked: Vec<(usize, Packet)>,
}

/// A node writes a packet to a connection.
pub fn send(ctx: &mut Ctx, conn: usize, packet: Packet) {
    ctx.note(|| format!("conn {conn} is sent {packet:?}"));
    if let Packet::Publish { job, .. } = packet {
        ctx.oracle.jobs.written.insert(job);
    }
    let client = ctx.conns[conn].client;
    ctx.job_clients[client].unread.push((conn, packet));
}

/// One turn of a client.
pub fn take_turn(ctx: &mut Ctx, me: usize) {
    if me >= CLIENTS {
        return;
    }
    let pause = ctx.rng.range(2, 50) * MS;
    ctx.after(pause, Event::Client(me));
    let mut client = std::mem::take(&mut ctx.job_clients[me]);
    client.me = me;
    client.read(ctx);
    client.act(ctx);
    client.move_on(ctx);
    ctx.job_clients[me] = client;
}

impl Client {
    /// Describes a handshake that is not finished.
    pub fn unfinished(&self) -> Option<String> {
        let (publishes, received) = (&self.publishes, &self.received);
        let is_done = publishes.is_empty() && received.is_empty() && self.asked.is_empty();
        (!is_done || self.conn.is_none()).then(|| format!("a client is not done: {self:?}"))
    }

    fn read(&mut self, ctx: &mut Ctx) {
        for (conn, packet) in std::mem::take(&mut self.unread) {
            if packet == Packet::ConnAck && self.next == Some(conn) {
                self.resume(ctx);
            } else if self.conn == Some(conn) {
                self.handle(ctx, conn, packet);
            }
        }
        self.conn.take_if(|conn| !ctx.conns[*conn].is_open);
        self.next.take_if(|conn| !ctx.conns[*conn].is_open);
    }

    /// Continues the session on the new connection [MQTT-4.4.0-1].
    fn resume(&mut self, ctx: &mut Ctx) {
        self.abandon(ctx);
        self.conn = self.next.take();
        self.asked.clear();
        if std::mem::take(&mut self.is_clean) {
            self.received.clear();
            self.answers.clear();
            ctx.oracle.jobs.session_began(self.me);
        }
        // Some clients still send the acknowledgements that they owe from the previous connection.
        if ctx.rng.percent(50) {
            self.answers.clear();
        }
        // A QoS 1 job is not repeated, so each queue gets at most one copy of a job.
        let is_exact = |job: usize| ctx.oracle.jobs.job(job).qos == QoS::ExactlyOnce;
        self.publishes.retain(|(_, job)| job.is_none_or(is_exact));
        for (id, job) in self.publishes.clone() {
            let repeat = |job| Packet::Publish { job, id, dup: true };
            self.write(ctx, job.map_or(Packet::PubRel(id), repeat));
        }
    }

    fn handle(&mut self, ctx: &mut Ctx, conn: usize, packet: Packet) {
        match packet {
            Packet::Publish { job, id, dup } => {
                let is_exact = ctx.oracle.jobs.job(job).qos == QoS::ExactlyOnce;
                ctx.oracle.job_sent(conn, job);
                // [MQTT-4.3.3-10]
                if is_exact && !self.received.insert(id) {
                    ctx.oracle.jobs.counts.qos2_resent += 1;
                } else {
                    ctx.note(|| format!("c{} gets job {job}", self.me));
                    ctx.oracle.job_received(self.me, job, id, dup);
                }
                let answer = if is_exact {
                    Packet::PubRec
                } else {
                    Packet::PubAck
                };
                self.answer(ctx, answer(id));
            }
            Packet::PubRel(id) => {
                self.received.remove(&id);
                self.answer(ctx, Packet::PubComp(id));
            }
            Packet::PubAck(id) | Packet::PubRec(id) | Packet::PubComp(id) => {
                let at = self.publishes.iter().position(|(one, _)| *one == id);
                let at = at.expect("a node answers each packet once");
                if let Some(job) = self.publishes[at].1.take() {
                    ctx.oracle.jobs.acked(job);
                }
                if packet == Packet::PubRec(id) {
                    self.write(ctx, Packet::PubRel(id));
                } else {
                    self.publishes.remove(at);
                }
            }
            Packet::SubAck(filter) => {
                self.asked
                    .retain(|one| *one != (filter, Packet::Subscribe(filter)));
                self.subscribed.insert(filter);
                ctx.oracle.jobs.subscribed(self.me, filter);
            }
            Packet::UnsubAck(filter) => {
                self.asked
                    .retain(|one| *one != (filter, Packet::Unsubscribe(filter)));
            }
            Packet::ConnAck | Packet::Subscribe(_) | Packet::Unsubscribe(_) => {
                unreachable!("no node sends {packet:?} here");
            }
        }
    }

    fn answer(&mut self, ctx: &mut Ctx, packet: Packet) {
        let is_late = ctx.now < QUIET_FROM && ctx.rng.percent(15);
        let delay = ctx.rng.below(if is_late { 400 * MS } else { 0 });
        self.answers.push((ctx.now + delay, packet));
    }

    fn act(&mut self, ctx: &mut Ctx) {
        let Some(conn) = self.conn else { return };
        let (due, later) = self.answers.iter().partition(|(at, _)| *at <= ctx.now);
        self.answers = later;
        for (_, packet) in Vec::into_iter(due) {
            self.write(ctx, packet);
        }
        if self.me < PUBLISHERS && ctx.now < STEADY_UNTIL && ctx.rng.percent(20) {
            (0..ctx.rng.range(1, 4)).for_each(|_| self.publish(ctx, conn));
        }
        for (filter, one) in FILTERS.iter().enumerate() {
            let is_mine = one.subscribers.contains(&self.me) && !self.has_quit;
            if !is_mine || self.asked.iter().any(|(one, _)| *one == filter) {
                continue;
            }
            let is_restless = ctx.now < QUIET_FROM && ctx.rng.percent(1);
            if is_restless && one.strategy.is_some() && ctx.rng.percent(50) {
                self.forget(ctx, filter);
                self.ask(ctx, filter, Packet::Unsubscribe(filter));
                // Some clients subscribe again without waiting for the UNSUBACK.
                if ctx.rng.percent(70) {
                    self.ask(ctx, filter, Packet::Subscribe(filter));
                }
            } else if is_restless || !self.subscribed.contains(&filter) {
                self.ask(ctx, filter, Packet::Subscribe(filter));
            }
        }
    }

    fn publish(&mut self, ctx: &mut Ctx, conn: usize) {
        let mut ids = (1..=IDS).filter_map(PacketId::new);
        let is_free = |id: &PacketId| self.publishes.iter().all(|(one, _)| one != id);
        let Some(id) = ids.find(is_free) else { return };
        let is_steady = ctx.now >= STEADY_FROM;
        let (filter, is_exact) = (ctx.rng.index(FILTERS.len()), ctx.rng.percent(55));
        let job = Job {
            publisher: self.me,
            conn,
            filter: if is_steady && ctx.rng.percent(50) {
                IN_TURN
            } else {
                filter
            },
            topic: ctx.rng.index(3),
            qos: if is_exact {
                QoS::ExactlyOnce
            } else {
                QoS::AtLeastOnce
            },
        };
        let job = ctx.oracle.jobs.published(job);
        if is_steady {
            ctx.oracle.jobs.steady_from.get_or_insert(job);
        }
        self.publishes.push((id, Some(job)));
        self.write(
            ctx,
            Packet::Publish {
                job,
                id,
                dup: false,
            },
        );
    }

    fn ask(&mut self, ctx: &mut Ctx, filter: usize, request: Packet) {
        self.asked.push((filter, request));
        self.write(ctx, request);
    }

    fn forget(&mut self, ctx: &mut Ctx, filter: usize) {
        self.subscribed.remove(&filter);
        // A new queue reuses the packet ids, so a PUBACK on a later connection could name another job.
        self.answers.iter_mut().for_each(|(at, _)| *at = 0);
        ctx.oracle.jobs.unsubscribed(self.me, filter);
    }

    /// Drops the connection or opens the next one.
    fn move_on(&mut self, ctx: &mut Ctx) {
        let roll = if ctx.now < QUIET_FROM {
            ctx.rng.below(1_000)
        } else {
            1_000
        };
        if let Some(next) = self.next {
            if roll < 30 {
                self.next = None;
                vanish(ctx, next);
            }
            return;
        }
        if roll < 20 {
            self.abandon(ctx);
        }
        if roll < 5 && self.me == FORGETFUL {
            self.is_clean = true;
            self.has_quit = ctx.now > QUIET_FROM / 2 && ctx.rng.percent(50);
            (0..FILTERS.len()).for_each(|filter| self.forget(ctx, filter));
        }
        if roll < 40 || self.conn.is_none() && ctx.rng.percent(40) {
            self.connect(ctx);
        }
    }

    /// Stops using the connection. Its node may not notice that.
    fn abandon(&mut self, ctx: &mut Ctx) {
        if let Some(conn) = self.conn.take()
            && ctx.rng.percent(50)
        {
            vanish(ctx, conn);
        }
    }

    fn connect(&mut self, ctx: &mut Ctx) {
        let (conn, node) = (ctx.conns.len(), ctx.rng.index(ctx.machines.len()));
        if !ctx.machines[node].works() {
            return;
        }
        ctx.conns.push(Conn {
            client: self.me,
            node,
            is_open: true,
            is_connected: false,
            will: None,
            expiry_s: 1_000_000,
            is_clean: self.is_clean,
            durable: true,
            numbers: 0,
        });
        ctx.oracle.began(conn, ctx.now);
        self.next = Some(conn);
        input(ctx, conn, Action::Connect);
    }

    fn write(&self, ctx: &mut Ctx, packet: Packet) {
        if let Some(conn) = self.conn {
            input(ctx, conn, Action::Packet(packet));
        }
    }
}

fn vanish(ctx: &mut Ctx, conn: usize) {
    ctx.oracle.gone(conn, ctx.now);
    input(ctx, conn, Action::Vanish);
}

fn input(ctx: &mut Ctx, conn: usize, action: Action) {
    ctx.input(ctx.conns[conn].node, 0, Input::Client { conn, action });
}
