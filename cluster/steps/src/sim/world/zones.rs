//! What happens to a cluster with three zones: a zone is lost or cut off, a node dies for good, and the operator changes the shape.

use flotte_cluster_state::meta::ReplicaSet;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{Member, Reshape};

use super::ctx::{Ctx, id_of};
use super::net::MS;
use super::run::World;
use crate::sim::oracle::members::Situation;

/// The seeds from this one on have zones.
pub const ZONED_FROM: u64 = 2_000_000;
pub const ZONES: [&str; 3] = ["a", "b", "c"];
const MEMBERS_MAX: usize = 7;

#[derive(Debug, Clone, Copy)]
pub struct Zoned {
    /// The founders know the zones. Otherwise the cluster begins as one of an older version, and must move its replicas.
    pub is_founded_so: bool,
    /// The operator changes the numbers of voters and replicas. No node goes then, because five replicas need them all.
    pub reshapes: bool,
    /// The node that has died for good. Nobody removes it.
    pub abandoned: Option<usize>,
}

impl Zoned {
    pub fn new(seed: u64) -> Zoned {
        Zoned {
            is_founded_so: seed % 4 < 2,
            reshapes: seed.is_multiple_of(3),
            abandoned: None,
        }
    }
}

impl Ctx {
    pub fn zoned(&self) -> Option<Zoned> {
        self.operator.as_ref()?.zoned
    }

    /// Empty in a run without zones.
    pub fn zone(&self, node: usize) -> &'static str {
        self.zoned().map_or("", |_| ZONES[node % ZONES.len()])
    }

    /// The members of the founding entry. Without a level, a member counts as one of the first version until it is Up.
    pub fn founders(&self) -> Vec<Member> {
        let knows_zones = self.zoned().is_some_and(|zoned| zoned.is_founded_so);
        let founder = |node: usize| Member {
            node_id: id_of(node).0,
            name: format!("n{node}"),
            zone: self.zone(node).into(),
            feature_level: if knows_zones {
                self.machines[node].level
            } else {
                0
            },
            ..Member::default()
        };
        (0..self.machines.len()).map(founder).collect()
    }
}

impl World {
    /// The operator does not wait for readiness here, so changes overlap with faults and with each other.
    pub fn disturb_zones(&mut self, zoned: Zoned) {
        let (meta, present) = (&self.ctx.oracle.meta, self.present());
        if meta.feature_level() < FeatureLevel::ZONES {
            return;
        }
        let target = meta
            .placement()
            .values()
            .flat_map(ReplicaSet::incoming)
            .next();
        let node = present[self.ctx.rng.index(present.len())];
        let may_abandon = !zoned.reshapes && zoned.abandoned.is_none();
        if let Some(target) = target.map(|id| self.ctx.node_of(id))
            && self.ctx.rng.percent(10)
        {
            if may_abandon && self.is_spare(target) {
                return self.abandon(target);
            }
            if self.ctx.rng.percent(30) {
                self.ctx.calm_since = self.ctx.now;
                return self.crash(target, 3_000 * MS);
            }
        }
        match self.ctx.rng.below(500) {
            0 => self.lose_zone(node),
            1 if self.ctx.machines.len() < MEMBERS_MAX => {
                self.ctx.oracle.note(Situation::Join);
                self.add_machine(self.ctx.machines.len());
            }
            2..=7 if zoned.reshapes => self.reshape(node),
            2..=4 if self.departing().is_none() && self.is_spare(node) => self.depart(node, false),
            5 if may_abandon && self.is_spare(node) => self.abandon(node),
            _ => {}
        }
    }

    /// Tells whether a node is a member that stays, and its zone has another such node.
    fn is_spare(&self, node: usize) -> bool {
        let (ctx, mut staying) = (&self.ctx, self.present());
        let members = ctx.oracle.meta.members();
        staying.retain(|one| members.contains_key(&id_of(*one)) && self.departing() != Some(*one));
        staying.retain(|one| ctx.zone(*one) == ctx.zone(node));
        staying.contains(&node) && staying.len() > 1
    }

    fn abandon(&mut self, node: usize) {
        self.ctx.oracle.note(Situation::Abandoned);
        self.destroy(node);
        if let Some(zoned) = &mut self.operator().zoned {
            zoned.abandoned = Some(node);
        }
    }

    /// Kills the zone of a node, or cuts it off from one other zone or from both, for longer than T.
    fn lose_zone(&mut self, node: usize) {
        let ctx = &mut self.ctx;
        ctx.oracle.note(Situation::ZoneLost);
        ctx.calm_since = ctx.now;
        let (duration, how) = (ctx.rng.range(2_500, 4_000) * MS, ctx.rng.below(3));
        let all = 0..ctx.machines.len();
        let (inside, mut outside): (Vec<_>, Vec<_>) =
            all.partition(|one| ctx.zone(*one) == ctx.zone(node));
        if how == 0 {
            return inside.into_iter().for_each(|one| self.crash(one, duration));
        }
        let other = ctx.zone(outside[0]);
        outside.retain(|one| how == 1 || ctx.zone(*one) == other);
        let pairs = inside
            .iter()
            .flat_map(|a| outside.iter().map(move |b| (*a, *b)));
        let paths: Vec<_> = pairs.flat_map(|(a, b)| [(a, b), (b, a)]).collect();
        self.cut(&paths, duration);
    }

    fn reshape(&mut self, asked: usize) {
        let [voters, replication_factor] = [0; 2].map(|_| 3 + 2 * self.ctx.rng.below(2) as u32);
        let works = self.ctx.machines[asked].works();
        if let Some(process) = self.processes[asked].as_mut().filter(|_| works) {
            let reshape = Reshape {
                voters,
                replication_factor,
            };
            process.ask_to_reshape(&mut self.ctx, reshape);
        }
    }
}
