//! Interprets the steps of a cluster whose members change: which replicas run, how they move, who joins and leaves, and when the
//! node is ready.

use std::collections::BTreeSet;
use std::time::Duration;

use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::envelope::Body;
use flotte_proto::meta_command::Command;
use flotte_proto::{
    Forget, Join, Leaving, ReadIndexRequest, ReadIndexResponse, Reshape, SetZone, Settled,
    read_index_response,
};

use super::process::{Process, Then, ignore, ms};
use crate::barrier::barrier_max;
use crate::duties::Duties;
use crate::membership::{
    Goal, Readiness, holds_nothing, member_to_forget, needed_by, next_moves, starts_replica,
    stops_replica, taken_back,
};
use crate::sim::oracle::members::Situation;
use crate::sim::world::ctx::{Ctx, id_of};

/// A replica counts as caught up if it lags by at most this many entries.
const LAG_MAX: u64 = 30;
/// So short that many faults cause a repair.
const REPLACE_AFTER: Duration = Duration::from_millis(500);

/// What one incarnation knows about its own place in the cluster.
pub struct Standing {
    readiness: Readiness,
    pub caught_up: BTreeSet<GroupId>,
    /// The groups whose replica waits for the commit index of its leader.
    catching_up: BTreeSet<GroupId>,
    /// A command that changes the membership is in flight.
    is_proposing: bool,
    /// The node is about to leave, and takes no more leases.
    pub is_retired: bool,
}

impl Standing {
    pub fn new(me: NodeId, session_groups: u32) -> Standing {
        Standing {
            readiness: Readiness::new(me, session_groups),
            caught_up: BTreeSet::new(),
            catching_up: BTreeSet::new(),
            is_proposing: false,
            is_retired: false,
        }
    }
}

impl Ctx {
    /// The replicas that the leader of a group knows to have nearly all of the log.
    fn caught_up(&self, group: GroupId) -> BTreeSet<NodeId> {
        let log = &self.logs[&group];
        let is_near = |applied: &u64| *applied > 0 && applied + LAG_MAX >= log.committed;
        let near = log
            .replicas
            .iter()
            .filter(|node| log.applied.get(node).is_some_and(is_near));
        near.copied().map(id_of).collect()
    }
}

impl Process {
    pub fn members_tick(&mut self, ctx: &mut Ctx) {
        self.after(ctx, ms(50), Self::members_tick);
        if self.me().is_none() {
            return;
        }
        for group in self.groups() {
            match self.term_led(ctx, group) {
                Some(term) if group == GroupId::META => self.maintain(ctx, term),
                Some(_) => self.follow(ctx, group),
                None => {}
            }
        }
        self.name_zone(ctx);
        self.catch_up(ctx);
        self.leave(ctx);
        self.check_readers(ctx);
    }

    fn name_zone(&mut self, ctx: &mut Ctx) {
        let (meta, zone) = (self.meta(), ctx.zone(self.idx));
        let named = meta.zone_of(id_of(self.idx)).unwrap_or_default();
        if meta.feature_level() >= FeatureLevel::ZONES && named != zone {
            self.propose_changes(ctx, [Command::SetZone(SetZone { zone: zone.into() })]);
        }
    }

    // ---- the local replicas ----

    /// Starts and stops replicas as the placement says.
    pub fn hold_replicas(&mut self, ctx: &mut Ctx) {
        if ctx.operator.is_none() {
            return;
        }
        let (idx, me) = (self.idx, id_of(self.idx));
        for (group, assigned) in self.meta().placement().clone() {
            let runs = self.replicas.contains_key(&group);
            let has_log = || ctx.machines[idx].disk.logs.contains(&group);
            if !runs && starts_replica(me, &assigned, has_log) {
                ctx.note(|| format!("node {idx} starts its replica of group {group}"));
                if !assigned.members.contains(&me) && ctx.logs[&group].voters().1.all.contains(&me)
                {
                    ctx.oracle.note(Situation::OutgoingRestart);
                }
                self.open_replica(ctx, group);
                if let Some(me) = self.me() {
                    let settled_ms = barrier_max(ctx.down_after(idx)).as_millis() as u64;
                    self.incarnation()
                        .duties
                        .insert(group, Duties::new(group, me, settled_ms));
                }
            } else if runs && stops_replica(me, &assigned) {
                self.stop_replica(ctx, group);
            }
        }
        self.check_replicas(ctx);
    }

    fn stop_replica(&mut self, ctx: &mut Ctx, group: GroupId) {
        let idx = self.idx;
        ctx.note(|| format!("node {idx} stops its replica of group {group}"));
        ctx.logs.entry(group).and_modify(|log| log.ended(idx));
        ctx.oracle.carriers.remove(&(group, idx));
        self.leaders.remove(&group);
        self.time_syncs.remove(&group);
        if let Some(replica) = self.replicas.remove(&group) {
            self.retire_replica(ctx, group, replica);
        }
        if let Some(incarnation) = &mut self.incarnation {
            incarnation.duties.remove(&group);
            incarnation.standing.catching_up.remove(&group);
            if incarnation.standing.caught_up.remove(&group) {
                self.restart_polls(ctx);
            }
        }
    }

    // ---- readiness ----

    pub fn is_ready(&mut self, ctx: &Ctx) -> bool {
        self.me().is_some()
            && self.has_lease(ctx)
            && self.growing(ctx).is_empty()
            && self.behind().is_empty()
    }

    fn growing(&mut self, ctx: &Ctx) -> Vec<GroupId> {
        let status = ctx.status(GroupId::META, self.idx);
        let (incarnation, meta) = self.incarnation_and_meta();
        incarnation.standing.readiness.growing(meta, &status)
    }

    fn behind(&mut self) -> Vec<GroupId> {
        let (incarnation, meta) = self.incarnation_and_meta();
        incarnation
            .standing
            .readiness
            .behind(meta, &incarnation.standing.caught_up)
    }

    fn catch_up(&mut self, ctx: &mut Ctx) {
        if !self.growing(ctx).is_empty() && self.has_lease(ctx) {
            ctx.oracle.note(Situation::Growing);
        }
        for group in self.behind() {
            if self.incarnation().standing.catching_up.insert(group) {
                let then = self.scoped(move |this, ctx, is_current: bool| {
                    let standing = &mut this.incarnation().standing;
                    if standing.catching_up.remove(&group) && is_current {
                        standing.caught_up.insert(group);
                        this.notify(group, None);
                        this.restart_polls(ctx);
                    }
                });
                self.await_commits(ctx, group, then);
            }
        }
    }

    /// Asks the leader for a ReadIndex, and waits until it is applied here. `then` learns whether the leader gave one.
    fn await_commits(&mut self, ctx: &mut Ctx, group: GroupId, then: impl Then<bool>) {
        let Some(leader) = self.leader(ctx, group) else {
            return then(self, ctx, false);
        };
        let request = Body::ReadIndexRequest(ReadIndexRequest { group: group.0 });
        self.call(
            ctx,
            leader,
            request,
            ms(2_000),
            move |this, ctx, response| match response {
                Some(Body::ReadIndexResponse(ReadIndexResponse {
                    result: Some(read_index_response::Result::Index(index)),
                })) => this.when_applied(group, index, |this, ctx, _| then(this, ctx, true)),
                _ => then(this, ctx, false),
            },
        );
    }

    // ---- the leaders ----

    fn maintain(&mut self, ctx: &mut Ctx, term: u64) {
        let (status, ready) = (
            ctx.status(GroupId::META, self.idx),
            ctx.caught_up(GroupId::META),
        );
        let goal = Goal::of_meta(self.meta(), &status, &ready);
        self.step_to(ctx, GroupId::META, term, &ready, &goal);
        let (meta, time) = (self.meta(), &self.replicas[&GroupId::META].time);
        let (now_ms, down_after) = (time.at_ms(ctx.instant(self.idx)), ctx.down_after(self.idx));
        let gone = member_to_forget(id_of(self.idx), meta, &status, now_ms, down_after, None);
        let moves = next_moves(id_of(self.idx), meta, now_ms, REPLACE_AFTER).into_iter();
        let moves = moves.map(|moved| Command::Place(moved.into()));
        let joins = self.newcomer(ctx).map(Command::Join).into_iter();
        let gone = gone.map(|id| Command::Forget(Forget { node_id: id.0 }));
        self.propose_changes(ctx, joins.chain(moves).chain(gone));
    }

    /// The request of a node that asks to join, and that the local replica admits.
    fn newcomer(&self, ctx: &Ctx) -> Option<Join> {
        let machines = ctx.machines.iter().enumerate();
        let asking = machines.filter(|(node, machine)| {
            let is_member = self.meta().members().contains_key(&id_of(*node));
            !is_member && machine.works() && ctx.net.is_intact(self.idx, *node)
        });
        let mut joins = asking.map(|(node, machine)| Join {
            node_id: id_of(node).0,
            name: format!("n{}", machine.name),
            feature_level: machine.level,
            zone: ctx.zone(node).into(),
            ..Join::default()
        });
        joins.find(|join| self.meta().refuses_join(join).is_none())
    }

    /// Takes one step towards the placement, once a ReadIndex has shown that it is still the committed one.
    fn follow(&mut self, ctx: &mut Ctx, group: GroupId) {
        let assigned = self.meta().placement()[&group].clone();
        let goal = Goal::of_sessions(&assigned, &ctx.status(group, self.idx));
        let Some(goal) = goal.filter(|_| self.following.insert(group)) else {
            return;
        };
        self.await_commits(ctx, GroupId::META, move |this, ctx, is_current| {
            this.following.remove(&group);
            let is_current = is_current && this.meta().placement()[&group] == assigned;
            let Some(term) = this.term_led(ctx, group).filter(|_| is_current) else {
                return;
            };
            // This stands for the ReadIndex with which a leader confirms what it reports.
            let leads =
                ctx.logs[&group].is_led_by(this.idx, term) && ctx.has_quorum(group, this.idx);
            if let Some(back) = taken_back(group, this.meta(), &ctx.status(group, this.idx)) {
                ctx.oracle.note(Situation::TakenBack);
                return this.propose_changes(ctx, leads.then(|| Command::Place(back.into())));
            }
            let ready = ctx.caught_up(group);
            if this.step_to(ctx, group, term, &ready, &goal) && assigned.moving && leads {
                let settled = Settled {
                    group: group.0,
                    members: assigned.members.iter().map(|id| id.0).collect(),
                    number: assigned.number,
                };
                ctx.oracle.note(Situation::Move);
                if assigned.members.len() == 5 {
                    ctx.oracle.note(Situation::FiveReplicas);
                }
                this.propose_changes(ctx, [Command::Settled(settled)]);
            }
        });
    }

    /// Proposes commands, unless earlier ones are in flight. The callers repeat them.
    fn propose_changes(&mut self, ctx: &mut Ctx, commands: impl IntoIterator<Item = Command>) {
        if self.me().is_none() || self.incarnation().standing.is_proposing {
            return;
        }
        for command in commands {
            let idx = self.idx;
            ctx.note(|| format!("node {idx} proposes {command:?}"));
            self.incarnation().standing.is_proposing = true;
            self.propose_meta(ctx, command, |this, _, _| {
                this.incarnation().standing.is_proposing = false
            });
        }
    }

    // ---- the operator's requests ----

    pub fn ask_to_reshape(&mut self, ctx: &mut Ctx, reshape: Reshape) {
        if self.meta().refuses_reshape(reshape).is_none() {
            self.propose_changes(ctx, [Command::Reshape(reshape)]);
            self.pump(ctx);
        }
    }

    /// An operator's request. A removal by force is refused if a group needs the node.
    pub fn ask_to_leave(&mut self, ctx: &mut Ctx, node: NodeId, expel: bool) {
        let (meta, status) = (self.meta(), ctx.status(GroupId::META, self.idx));
        let voters = status.voters.iter().copied().collect();
        let needed = needed_by(node, meta.members(), &voters, meta.placement());
        if !expel || status.joint.is_none() && needed.is_none() {
            let leaving = Leaving {
                node_id: node.0,
                stays: false,
                expel,
            };
            self.propose_changes(ctx, [Command::Leaving(leaving)]);
            self.pump(ctx);
        }
    }

    /// Gives up the lease and the membership, once this node is leaving and has neither a replica nor a vote.
    fn leave(&mut self, ctx: &mut Ctx) {
        let (me, meta) = (id_of(self.idx), self.meta());
        let is_leaving = meta.members().get(&me).is_some_and(|one| one.leaving);
        let votes = ctx.logs[&GroupId::META].voters().1.all.contains(&me);
        if is_leaving
            && !votes
            && holds_nothing(me, meta.placement())
            && !std::mem::replace(&mut self.incarnation().standing.is_retired, true)
        {
            self.lease = 0;
            ctx.oracle.lease(self.idx, self.incarnation().me, 0);
            self.propose_meta(ctx, Command::Forget(Forget { node_id: me.0 }), ignore);
        }
    }
}
