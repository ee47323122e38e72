//! Changes the voters during faults, by interpreting [`next_step`]. A change takes two commits and may be interrupted between
//! them. In production, this happens if the leader dies or a commit takes too long.

use std::collections::BTreeSet;

use flotte_cluster_types::id::{GroupId, NodeId};

use super::process::{Process, ms};
use crate::membership::{Goal, Next, next_step};
use crate::sim::world::ctx::{Ctx, Event, id_of};
use crate::sim::world::log::Voters;
use crate::sim::world::net::MS;

/// The probability that a leader abandons a change between its two commits.
const CUT_PERCENT: u64 = 30;

impl Ctx {
    /// Removes one replica from the desired voters, or restores it. The replica is restored soon, because until then the loss of
    /// another voter may cost the quorum.
    pub fn pick_voters(&mut self, group: GroupId) {
        if self.healed || self.operator.is_some() {
            return;
        }
        let log = &self.logs[&group];
        let mut goal: BTreeSet<NodeId> = log.replicas.iter().map(|node| id_of(*node)).collect();
        let again = match log.goal == goal {
            true => {
                let gone: Vec<NodeId> = goal.iter().copied().collect();
                self.rng.pick(&gone).map(|gone| goal.remove(&gone));
                self.rng.range(50, 500)
            }
            false => self.rng.range(500, 4_000),
        };
        self.after(again * MS, Event::Voters(group));
        self.note(|| format!("group {group}: {goal:?} should vote"));
        if let Some(log) = self.logs.get_mut(&group) {
            log.goal = goal;
        }
    }

    /// Appends a change of learners, under the same conditions as a change of voters.
    fn change_learners(&mut self, group: GroupId, node: usize, term: u64, replicas: Vec<usize>) {
        let voters = self.logs[&group].voters().1.clone();
        if self.change_voters(group, node, term, voters).is_some() {
            self.note(|| format!("group {group}: nodes {replicas:?} get the log"));
            self.logs
                .entry(group)
                .and_modify(|log| log.set_replicas(replicas));
        }
    }

    /// Appends a change of voters. Returns `None` if the node does not lead, or if the previous change is not committed.
    fn change_voters(
        &mut self,
        group: GroupId,
        node: usize,
        term: u64,
        voters: Voters,
    ) -> Option<u64> {
        let (now, delay) = (self.now, self.rng.range(MS / 2, self.commit_max));
        let log = self.logs.get_mut(&group)?;
        if !log.is_led_by(node, term) || log.voters().0 > log.committed {
            return None;
        }
        let index = log.change_voters(voters.clone(), now);
        self.note(|| format!("group {group}: entry {index} sets {voters:?}"));
        self.after(delay, Event::Commit { group, term, index });
        Some(index)
    }
}

impl Process {
    /// Takes the next step in each group that this node leads.
    pub fn voters_tick(&mut self, ctx: &mut Ctx) {
        if ctx.operator.is_some() {
            return self.members_tick(ctx);
        }
        self.after(ctx, ms(100), Self::voters_tick);
        for group in self.groups() {
            if let Some(term) = self.term_led(ctx, group) {
                self.step_to_voters(ctx, group, term);
            }
        }
    }

    fn step_to_voters(&mut self, ctx: &mut Ctx, group: GroupId, term: u64) {
        let log = &ctx.logs[&group];
        let replicas: BTreeSet<NodeId> = log.replicas.iter().map(|node| id_of(*node)).collect();
        let goal = Goal {
            voters: log.goal.clone(),
            learners: replicas.difference(&log.goal).copied().collect(),
        };
        self.step_to(ctx, group, term, &replicas, &goal);
    }

    /// Takes one step as the leader of a group. The `ready` replicas have caught up. Returns true if no step was left.
    pub fn step_to(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        term: u64,
        ready: &BTreeSet<NodeId>,
        goal: &Goal,
    ) -> bool {
        let log = &ctx.logs[&group];
        let (voters, mut replicas) = (log.voters().1.clone(), log.replicas.clone());
        let (status, members) = (ctx.status(group, self.idx), self.meta().members());
        match next_step(id_of(self.idx), &status, ready, goal, members) {
            Next::Done => return true,
            Next::Wait => {}
            Next::Add(new) => {
                replicas.push(ctx.node_of(new));
                ctx.change_learners(group, self.idx, term, replicas);
            }
            Next::Remove(gone) => {
                replicas.retain(|node| !gone.contains(&id_of(*node)));
                ctx.change_learners(group, self.idx, term, replicas);
            }
            Next::Vote(to) => {
                let is_last = |joint: &flotte_cluster_types::replica::Joint| {
                    joint.old == to || joint.new == to
                };
                match voters.joint {
                    Some(joint) if is_last(&joint) => {
                        ctx.change_voters(group, self.idx, term, Voters::uniform(to));
                    }
                    // Every old majority overlaps every new one. A leader of an earlier release still takes two commits.
                    None if voters.all.symmetric_difference(&to).count() == 1
                        && self.idx.is_multiple_of(2) =>
                    {
                        ctx.change_voters(group, self.idx, term, Voters::uniform(to));
                    }
                    Some(joint) => self.begin_change(ctx, group, term, joint.new, to),
                    None => self.begin_change(ctx, group, term, voters.all, to),
                }
            }
            Next::HandOver(to) => {
                let mut others = voters.all.iter().filter(|id| **id != id_of(self.idx));
                if let Some(to) = to.or_else(|| others.rfind(|id| ready.contains(id)).copied()) {
                    ctx.hand_over(group, self.idx, term, ctx.node_of(to));
                }
            }
        }
        false
    }

    fn begin_change(
        &mut self,
        ctx: &mut Ctx,
        group: GroupId,
        term: u64,
        old: BTreeSet<NodeId>,
        new: BTreeSet<NodeId>,
    ) {
        let joint = Voters::between(old, new);
        let Some(index) = ctx.change_voters(group, self.idx, term, joint) else {
            return;
        };
        if ctx.rng.percent(CUT_PERCENT) {
            return ctx.note(|| format!("fault: group {group} abandons the change at {index}"));
        }
        self.after(ctx, ms(5), move |this, ctx| {
            this.finish_change(ctx, group, term, index)
        });
    }

    /// Appends the final voters once the joint entry is committed, if this node still leads.
    pub fn finish_change(&mut self, ctx: &mut Ctx, group: GroupId, term: u64, index: u64) {
        let log = &ctx.logs[&group];
        let (at, voters) = log.voters().clone();
        let Some(joint) = voters.joint.filter(|_| at == index) else {
            return;
        };
        if !log.is_led_by(self.idx, term) {
            return;
        }
        if log.committed < index {
            return self.after(ctx, ms(5), move |this, ctx| {
                this.finish_change(ctx, group, term, index)
            });
        }
        ctx.change_voters(group, self.idx, term, Voters::uniform(joint.new));
    }
}
