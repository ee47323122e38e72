//! An operator who changes the members, one change at a time, and waits no longer than the documentation asks for.
//! Also injects the faults that depend on the membership: restarts inside moves, and a port that nobody can call.

use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::ClusterSettings;

use super::ctx::{Ctx, Event, Machine, id_of};
use super::log::Log;
use super::net::MS;
use super::run::World;
use super::zones::{ZONED_FROM, Zoned};
use crate::membership::first_placement;
use crate::sim::oracle::members::Situation;

/// The seeds from this one on have an operator.
pub const CHANGING_FROM: u64 = 1_000_000;
const LOOK_EVERY: u64 = 20 * MS;
/// The probability, on each look, that a replica of a moving group is restarted.
const RESTART_PERCENT: u64 = 4;
const MEMBERS_MIN: usize = 3;
const MEMBERS_MAX: usize = 6;

#[derive(Debug)]
pub struct Operator {
    pub founders: usize,
    pub settings: ClusterSettings,
    /// The level of the founders. Below that of zones, restarts upgrade the cluster while its replicas move.
    level: FeatureLevel,
    /// Set if the nodes have zones.
    pub zoned: Option<Zoned>,
    /// The only fault is a barred port, and the members stay.
    pub bars: bool,
    /// The barred port is that of the meta leader.
    bars_leader: bool,
    /// All nodes have the same T.
    pub has_one_t: bool,
    /// The first change is a power failure that destroys one disk.
    awaits_blackout: bool,
    /// The incarnations that were Up when the port was barred.
    healthy: Vec<NodeRef>,
    /// The node that is asked to go, until its replicas are replaced.
    departure: Option<Departure>,
}

#[derive(Debug, Clone, Copy)]
struct Departure {
    node: usize,
    is_forced: bool,
}

impl Operator {
    pub fn new(seed: u64) -> Operator {
        let zoned = (seed >= ZONED_FROM).then(|| Zoned::new(seed));
        let kind = zoned.is_none().then_some(seed % 16);
        let (bars, awaits_blackout) = (matches!(kind, Some(7 | 15)), matches!(kind, Some(5 | 13)));
        Operator {
            founders: match zoned {
                Some(_) => 5 + (seed % 2) as usize,
                None if awaits_blackout => 5,
                None => 3 + (seed % 3) as usize,
            },
            settings: ClusterSettings {
                replication_factor: match kind {
                    Some(2 | 6 | 10 | 14) => 2,
                    _ => 3,
                },
                voters: if seed % 5 < 2 && zoned.is_none() {
                    5
                } else {
                    3
                },
                ..ClusterSettings::default()
            },
            level: match kind {
                Some(0 | 3 | 9 | 10) => FeatureLevel::EXACT_QUEUES,
                _ => FeatureLevel::KNOWN,
            },
            zoned,
            bars,
            bars_leader: seed % 32 != 31,
            has_one_t: bars || awaits_blackout,
            awaits_blackout,
            healthy: Vec::new(),
            departure: None,
        }
    }

    /// Places the groups as a founder does.
    pub fn begin(self, ctx: &mut Ctx) {
        for machine in &mut ctx.machines {
            machine.level = self.level.number();
        }
        ctx.after(1_000 * MS, Event::Operator);
        let (groups, factor) = (ctx.logs.len() as u32 - 1, self.settings.replication_factor);
        ctx.operator = Some(self);
        for (group, placed) in first_placement(&ctx.founders(), groups, factor) {
            let replicas: Vec<usize> = placed.iter().map(|id| ctx.node_of(*id)).collect();
            for node in &replicas {
                ctx.machines[*node].disk.logs.insert(group);
            }
            let mut log = Log::new(replicas);
            log.applied.clear();
            ctx.logs.insert(group, log);
        }
    }
}

impl World {
    pub fn operate(&mut self) {
        let pause = if self.ctx.healed { 10 } else { 1 } * LOOK_EVERY;
        self.ctx.after(pause, Event::Operator);
        self.check_majorities();
        self.check_zones();
        if self.operator().bars {
            return self.bar();
        }
        if !self.ctx.healed && self.ctx.rng.percent(RESTART_PERCENT) {
            self.restart_in_move();
        }
        let zoned = self.ctx.zoned();
        if let Some(zoned) = zoned.filter(|_| !self.ctx.healed) {
            self.disturb_zones(zoned);
        }
        let departure = self.operator().departure;
        match departure {
            Some(departure) => self.await_departure(departure),
            None if zoned.is_some() => {}
            None if !self.ctx.healed && self.are_all_ready() => self.change_members(),
            None => {}
        }
    }

    pub fn operator(&mut self) -> &mut Operator {
        self.ctx
            .operator
            .as_mut()
            .expect("this seed has an operator")
    }

    pub fn departing(&self) -> Option<usize> {
        let departure = self.ctx.operator.as_ref()?.departure;
        departure.map(|one| one.node)
    }

    /// The machines that are not destroyed.
    pub fn present(&self) -> Vec<usize> {
        let all = 0..self.ctx.machines.len();
        all.filter(|node| !self.ctx.machines[*node].is_destroyed)
            .collect()
    }

    pub fn are_all_ready(&mut self) -> bool {
        self.present().into_iter().all(|node| {
            let process = self.processes[node].as_mut();
            self.ctx.machines[node].works() && process.is_some_and(|one| one.is_ready(&self.ctx))
        })
    }

    fn change_members(&mut self) {
        let present = self.present();
        let node = present[self.ctx.rng.index(present.len())];
        if std::mem::take(&mut self.operator().awaits_blackout) {
            self.ctx.oracle.note(Situation::Blackout);
            for other in present {
                self.crash(other, 200 * MS);
            }
            return self.replace_disk(node);
        }
        let survives_loss = self.operator().settings.replication_factor > 2;
        let can_shrink = present.len() > MEMBERS_MIN;
        match self.ctx.rng.below(12) {
            0..=1 if present.len() < MEMBERS_MAX => {
                self.ctx.oracle.note(Situation::Join);
                self.add_machine(self.ctx.machines.len());
            }
            2..=3 if can_shrink => self.depart(node, false),
            4..=6 if can_shrink && survives_loss => self.depart(node, true),
            7..=11 if survives_loss => self.replace_disk(node),
            _ => {}
        }
    }

    fn replace_disk(&mut self, node: usize) {
        self.ctx.oracle.note(Situation::NewDisk);
        self.destroy(node);
        self.add_machine(self.ctx.machines[node].name);
    }

    pub fn add_machine(&mut self, name: usize) {
        let (node, ctx) = (self.processes.len(), &mut self.ctx);
        ctx.note(|| format!("operator: node {node} is new, with the name n{name}"));
        let machine = Machine::new(&mut ctx.rng, name, FeatureLevel::KNOWN);
        ctx.machines.push(machine);
        self.processes.push(None);
        self.held.push(Vec::new());
        self.start(node);
    }

    pub fn destroy(&mut self, node: usize) {
        self.ctx
            .note(|| format!("operator: node {node} loses its disk"));
        self.ctx.calm_since = self.ctx.now;
        self.crash(node, 0);
        let machine = &mut self.ctx.machines[node];
        machine.is_destroyed = true;
        machine.disk.snapshots.clear();
    }

    pub fn depart(&mut self, node: usize, is_forced: bool) {
        self.ctx
            .note(|| format!("operator: node {node} must go, by force: {is_forced}"));
        self.operator().departure = Some(Departure { node, is_forced });
        if is_forced && self.ctx.rng.percent(50) {
            self.destroy(node);
        }
    }

    /// Repeats the request until it is committed. A removal makes no node unready, so the operator waits for the moves.
    fn await_departure(&mut self, Departure { node, is_forced }: Departure) {
        let member = self.ctx.oracle.meta.members().get(&id_of(node));
        match member.map(|member| member.leaving) {
            Some(false) => {
                let asked = self.ctx.rng.index(self.processes.len());
                let works = asked != node && self.ctx.machines[asked].works();
                if let Some(process) = self.processes[asked].as_mut().filter(|_| works) {
                    process.ask_to_leave(&mut self.ctx, id_of(node), is_forced);
                }
            }
            Some(true) => {}
            None if !self.ctx.machines[node].is_destroyed => self.destroy(node),
            None if self.incomplete().is_none() => {
                let situation = if is_forced {
                    Situation::Removal
                } else {
                    Situation::Leave
                };
                self.ctx.oracle.note(situation);
                self.operator().departure = None;
            }
            None => {}
        }
    }

    fn restart_in_move(&mut self) {
        let placement = self.ctx.oracle.meta.placement();
        let Some((group, _)) = placement.iter().find(|(_, assigned)| assigned.moving) else {
            return;
        };
        if let Some(node) = self.ctx.rng.pick(&self.ctx.logs[group].replicas) {
            // An older placement would start the replica anyway. A group of two cannot finish its move without it.
            if self.operator().settings.replication_factor == 2
                && let Some(process) = &self.processes[node]
            {
                process.save_snapshot(&mut self.ctx, GroupId::META);
            }
            let duration = self.ctx.rng.range(20, 400) * MS;
            self.ctx.calm_since = self.ctx.now;
            self.crash(node, duration);
        }
    }

    /// Bars one port until the faults end. No other node may go Down meanwhile.
    fn bar(&mut self) {
        let Some(barred) = self.ctx.net.barred else {
            if !self.ctx.healed && self.are_all_ready() {
                self.begin_bar();
            }
            return;
        };
        let healthy = self.operator().healthy.clone();
        let oracle = &mut self.ctx.oracle;
        if let Some(down) = healthy.iter().find(|one| !oracle.meta.is_up(**one)) {
            oracle.fail(
                "barred port",
                format!("{down} is Down, but it is node {barred} that cannot be called"),
            );
        }
        let is_up = oracle.meta.members()[&id_of(barred)].up;
        if self.ctx.healed {
            self.ctx.net.barred = None;
            if !is_up {
                oracle.note(Situation::BarredIsDown);
            }
        }
    }

    fn begin_bar(&mut self) {
        let any = self.ctx.rng.index(self.processes.len());
        let leader = self.ctx.logs[&GroupId::META].truth.leader;
        let node = leader
            .filter(|_| self.operator().bars_leader)
            .unwrap_or(any);
        self.ctx
            .note(|| format!("fault: nobody can call node {node}"));
        let up = self.ctx.oracle.meta.up_members().map(|(one, _)| one);
        self.operator().healthy = up.filter(|one| one.node != id_of(node)).collect();
        self.ctx.net.barred = Some(node);
        self.ctx.calm_since = self.ctx.now;
        for other in 0..self.processes.len() {
            self.end_streams(node, other);
        }
    }
}
