//! Injects faults, and generates the actions of the clients.

use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;

use super::ctx::{Conn, Ctx, Event, Msg, Undo, id_of};
use super::message::{Action, Input};
use super::net::{Cut, MS};
use super::run::{QUIET_FROM, World};
use super::topics::{ALL, FILTERS, WILLS};
use crate::sim::node::process::Process;

/// The probability, on each turn, that a client stops waiting for its CONNACK.
const GIVE_UP_PERCENT: u64 = 15;

impl World {
    /// Injects one fault and schedules the next.
    pub fn fault(&mut self) {
        if self.ctx.healed {
            return;
        }
        if self.isolates {
            return self.isolate_for_long();
        }
        let ctx = &mut self.ctx;
        let (gap, duration) = (ctx.rng.range(100, 1_200), ctx.rng.range(50, 3_500));
        // An operator acts only while all nodes are ready, so that must happen more often.
        let calm = if ctx.operator.is_some() { 2 } else { 1 };
        let (gap, duration) = (gap * calm, duration / calm);
        ctx.after(gap * MS, Event::Fault);
        ctx.calm_since = ctx.now;
        let nodes = self.processes.len();
        let (node, other) = (ctx.rng.index(nodes), ctx.rng.index(nodes));
        let duration = duration * MS;
        match ctx.rng.below(100) {
            0..=17 => self.crash(node, duration),
            18..=20 => (0..nodes).for_each(|node| self.crash(node, duration)),
            21..=38 => self.pause(node, duration),
            39..=54 => self.cut(&[(node, other), (other, node)], duration),
            55..=66 => self.cut(&[(node, other)], duration),
            67..=76 => self.isolate(node, duration),
            77..=80 => {
                let paths: Vec<(usize, usize)> = (0..nodes).map(|other| (other, node)).collect();
                self.cut(&paths, duration);
            }
            81..=86 => self.end_streams(node, other),
            87..=91 => {
                let step = ctx.rng.below(7_200_000) as i64 - 3_600_000;
                ctx.note(|| format!("fault: the wall clock of node {node} steps by {step} ms"));
                ctx.machines[node].wall_offset_ms += step;
            }
            92..=95 => {
                ctx.note(|| format!("fault: node {node} applies slowly"));
                ctx.machines[node].apply_delay = ctx.rng.range(20, 600) * MS;
                ctx.after(duration, Event::Undo(Undo::Speed));
            }
            _ => {
                ctx.note(|| "fault: the network and commits are slow".into());
                ctx.net.slowness = ctx.rng.range(10, 150) * MS;
                ctx.commit_max = ctx.rng.range(20, 200) * MS;
                ctx.after(duration, Event::Undo(Undo::Speed));
            }
        }
    }

    /// Isolates one node for longer than T, often the meta leader. No other fault prevents the majority from declaring it Down.
    fn isolate_for_long(&mut self) {
        let ctx = &mut self.ctx;
        let (node, duration) = (
            ctx.rng.index(self.processes.len()),
            ctx.rng.range(3_000, 4_500) * MS,
        );
        let leader = ctx.logs[&GroupId::META].truth.leader;
        let node = leader.filter(|_| ctx.rng.percent(50)).unwrap_or(node);
        ctx.after(duration + 500 * MS, Event::Fault);
        ctx.calm_since = ctx.now;
        self.isolate(node, duration);
    }

    fn isolate(&mut self, node: usize, duration: u64) {
        let paths = (0..self.processes.len()).flat_map(|other| [(node, other), (other, node)]);
        self.cut(&paths.collect::<Vec<_>>(), duration);
    }

    pub fn undo(&mut self, undo: Undo) {
        self.ctx.calm_since = self.ctx.now;
        match undo {
            Undo::Start(node) => self.start(node),
            Undo::Continue(node) => self.resume(node),
            Undo::Heal(from, to) => self.heal_path(from, to),
            Undo::Speed => {
                self.ctx.net.slowness = 0;
                self.ctx.commit_max = 8 * MS;
                for machine in &mut self.ctx.machines {
                    machine.apply_delay = 0;
                }
            }
        }
    }

    /// All faults end.
    pub fn heal(&mut self) {
        self.ctx.healed = true;
        self.ctx.note(|| "healed".into());
        for log in self.ctx.logs.values_mut() {
            log.goal = log.replicas.iter().map(|node| id_of(*node)).collect();
        }
        self.undo(Undo::Speed);
        for node in 0..self.processes.len() {
            for other in 0..self.processes.len() {
                self.heal_path(node, other);
            }
            self.resume(node);
            self.start(node);
        }
    }

    pub fn start(&mut self, node: usize) {
        if self.processes[node].is_none() && !self.ctx.machines[node].is_destroyed {
            // Some nodes restart with a newer version.
            let newer = u32::from(self.ctx.rng.percent(30));
            // Some nodes restart with a different T.
            let is_fixed = self.ctx.operator.as_ref().is_some_and(|one| one.has_one_t);
            let t_times = 1 + u64::from(!is_fixed && self.ctx.rng.percent(25));
            let machine = &mut self.ctx.machines[node];
            machine.level = (machine.level + newer).min(FeatureLevel::KNOWN.number());
            machine.t_times = t_times;
            machine.running = true;
            let level = machine.level;
            self.ctx
                .note(|| format!("node {node} starts at level {level}"));
            self.processes[node] = Some(Process::start(&mut self.ctx, node));
        }
    }

    pub fn crash(&mut self, node: usize, duration: u64) {
        if self.processes[node].take().is_none() {
            return;
        }
        let ctx = &mut self.ctx;
        ctx.note(|| format!("fault: node {node} is killed"));
        let machine = &mut ctx.machines[node];
        machine.generation += 1;
        (machine.running, machine.paused) = (false, false);
        self.held[node].clear();
        for log in ctx.logs.values_mut() {
            log.ended(node);
        }
        ctx.oracle.process_ended(node);
        ctx.after(duration, Event::Undo(Undo::Start(node)));
        for conn in 0..ctx.conns.len() {
            if ctx.conns[conn].node == node && ctx.conns[conn].is_open {
                ctx.closed(conn);
            }
        }
        for other in 0..self.processes.len() {
            self.end_streams(node, other);
        }
    }

    fn pause(&mut self, node: usize, duration: u64) {
        let machine = &mut self.ctx.machines[node];
        if machine.works() {
            machine.paused = true;
            self.ctx.note(|| format!("fault: node {node} is paused"));
            self.ctx.after(duration, Event::Undo(Undo::Continue(node)));
        }
    }

    fn resume(&mut self, node: usize) {
        if std::mem::take(&mut self.ctx.machines[node].paused) {
            self.ctx.note(|| format!("node {node} continues"));
            for input in std::mem::take(&mut self.held[node]) {
                self.input(node, input);
            }
        }
    }

    pub fn cut(&mut self, paths: &[(usize, usize)], duration: u64) {
        let cut = match self.ctx.rng.percent(60) {
            true => Cut::Dropping,
            false => Cut::Stalling,
        };
        self.ctx.note(|| format!("fault: {cut:?} {paths:?}"));
        for &(from, to) in paths.iter().filter(|(from, to)| from != to) {
            self.ctx.net.cut(from, to, cut, self.ctx.now);
            self.ctx.after(duration, Event::Undo(Undo::Heal(from, to)));
            if cut == Cut::Dropping {
                self.notify_broken(from, to);
            }
        }
    }

    pub fn end_streams(&mut self, a: usize, b: usize) {
        if a != b {
            self.ctx.net.end_streams(a, b);
            self.notify_broken(a, b);
        }
    }

    fn notify_broken(&mut self, a: usize, b: usize) {
        for (node, other) in [(a, b), (b, a)] {
            self.input(node, Input::LinkBroken(other));
        }
    }

    fn heal_path(&mut self, from: usize, to: usize) {
        for packet in self.ctx.net.heal(from, to) {
            self.ctx.after(0, Event::Arrive { from, to, packet });
        }
    }

    // ---- clients ----

    pub fn client_acts(&mut self, client: usize) {
        let ctx = &mut self.ctx;
        let pause = ctx.rng.range(10, 150) * MS;
        ctx.after(pause, Event::Client(client));
        let of_client = |conn: &&Conn| conn.client == client && conn.is_open;
        let open: Vec<usize> = (0..ctx.conns.len())
            .filter(|conn| of_client(&&ctx.conns[*conn]))
            .collect();
        if client >= self.clients {
            return durable_acts(ctx, client, &open);
        }
        // The last client only subscribes, and never disconnects by itself.
        let listens = client + 1 == self.clients;
        let Some(conn) = ctx.rng.pick(&open) else {
            return connect(ctx, client, listens);
        };
        if !ctx.conns[conn].is_connected {
            if !listens && ctx.rng.percent(GIVE_UP_PERCENT) {
                act(ctx, conn, Action::Vanish);
                ctx.conns[conn].is_open = false;
            }
            return;
        }
        let roll = ctx.rng.below(100);
        let filter = ctx.rng.index(FILTERS.len());
        match roll {
            0..=2 if listens => act(ctx, conn, Action::Subscribe(ALL)),
            _ if listens => {}
            0..=17 => act(ctx, conn, Action::Subscribe(filter)),
            18..=22 => act(ctx, conn, Action::Unsubscribe(filter)),
            23..=26 => act(ctx, conn, Action::Leave),
            27..=30 => act(ctx, conn, Action::Vanish),
            31..=37 if open.len() < 3 => connect(ctx, client, false),
            _ => publish(ctx, conn),
        }
    }
}

/// One turn of a client with a durable session. It connects and disconnects until `QUIET_FROM`, and then stays connected.
fn durable_acts(ctx: &mut Ctx, client: usize, open: &[usize]) {
    let stays = ctx.now >= QUIET_FROM;
    let Some(conn) = ctx.rng.pick(open) else {
        let is_clean = !stays && ctx.rng.percent(25);
        return connect_durable(ctx, client, is_clean);
    };
    let roll = ctx.rng.below(100);
    let filter = ctx.rng.index(FILTERS.len());
    if stays {
        return;
    }
    if !ctx.conns[conn].is_connected {
        if roll < GIVE_UP_PERCENT {
            act(ctx, conn, Action::Vanish);
            ctx.conns[conn].is_open = false;
        }
        return;
    }
    match roll {
        0..=17 => act(ctx, conn, Action::Subscribe(filter)),
        18..=21 => act(ctx, conn, Action::Unsubscribe(filter)),
        22..=29 => act(ctx, conn, Action::Leave),
        30..=37 => act(ctx, conn, Action::Vanish),
        38..=45 if open.len() < 3 => connect_durable(ctx, client, roll <= 40),
        _ => {}
    }
}

/// While the members are fixed, connects to a node that has a replica of the client's group. Otherwise connects to any node.
fn connect_durable(ctx: &mut Ctx, client: usize, is_clean: bool) {
    let group: GroupId = ctx.group_of(client);
    let node = match ctx.operator {
        Some(_) => Some(ctx.rng.index(ctx.machines.len())),
        None => ctx.rng.pick(&ctx.logs[&group].replicas),
    };
    let Some(node) = node.filter(|node| ctx.machines[*node].works()) else {
        return;
    };
    let conn = ctx.conns.len();
    ctx.conns.push(Conn {
        client,
        node,
        is_open: true,
        is_connected: false,
        will: None,
        expiry_s: 1_000_000,
        is_clean,
        durable: true,
        numbers: 0,
    });
    ctx.oracle.began(conn, ctx.now);
    act(ctx, conn, Action::Connect);
}

fn act(ctx: &mut Ctx, conn: usize, action: Action) {
    let delay = ctx.rng.below(MS);
    if matches!(action, Action::Leave | Action::Vanish) {
        ctx.oracle.gone(conn, ctx.now);
    }
    // The delay is far shorter than a client's turn, so its actions arrive in order.
    let node = ctx.conns[conn].node;
    ctx.input(node, delay / 1_000, Input::Client { conn, action });
}

fn publish(ctx: &mut Ctx, conn: usize) {
    let (topic, retain) = (ctx.rng.index(WILLS), ctx.rng.percent(20));
    // The first retained messages race with a new pattern. Earlier ones would always prevent it.
    let retain = retain && ctx.adds_pattern_at.is_none_or(|at| ctx.now > at + 120 * MS);
    let message = ctx.messages.len() as u64;
    ctx.conns[conn].numbers += 1;
    ctx.messages.push(Msg {
        conn,
        topic,
        number: ctx.conns[conn].numbers,
        retain,
        is_will: false,
    });
    act(ctx, conn, Action::Publish(message));
}

fn connect(ctx: &mut Ctx, client: usize, listens: bool) {
    let node = ctx.rng.index(ctx.machines.len());
    if !ctx.machines[node].works() {
        return;
    }
    let conn = ctx.conns.len();
    let has_will = !listens && ctx.rng.percent(60);
    let delay_s = ctx.rng.pick(&[0, 0, 1]).unwrap_or(0);
    let expiry_s = ctx.rng.pick(&[0, 0, 1, 20]).unwrap_or(0);
    let will = has_will.then(|| {
        ctx.messages.push(Msg {
            conn,
            topic: WILLS,
            number: 0,
            retain: false,
            is_will: true,
        });
        (delay_s, ctx.messages.len() as u64 - 1)
    });
    ctx.conns.push(Conn {
        client,
        node,
        is_open: true,
        is_connected: false,
        will,
        expiry_s: if listens { 0 } else { expiry_s },
        is_clean: listens || expiry_s == 0,
        durable: false,
        numbers: 0,
    });
    ctx.oracle.began(conn, ctx.now);
    act(ctx, conn, Action::Connect);
}
