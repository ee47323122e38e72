//! Plans the moves of session groups from feature level 9 on. It keeps what is placed. It first mends groups, then evens out the
//! replicas of the nodes. Pure: call it again after each change.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_state::meta::{Layout, ReplicaSet, can_take, can_take_group};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::Member;

use super::choice::{Choice, Claim, has_majority, has_space, is_up};
use super::placement::score;
use super::{Move, place, voter_count};

/// One round of planning. It counts a replica at the node that it moves to.
#[derive(Debug)]
pub struct Planner<'a> {
    members: &'a BTreeMap<NodeId, Member>,
    placement: &'a BTreeMap<GroupId, ReplicaSet>,
    layout: Layout<'a>,
    /// The number of replicas that each group should have.
    size: usize,
    /// The members that have been Down for so long that their replicas are made anew.
    overdue: BTreeSet<NodeId>,
    /// The number of replicas of each node.
    loads: BTreeMap<NodeId, usize>,
    /// The nodes that are receiving a replica. Each receives one at a time.
    busy: BTreeSet<NodeId>,
}

impl<'a> Planner<'a> {
    pub fn new(
        members: &'a BTreeMap<NodeId, Member>,
        placement: &'a BTreeMap<GroupId, ReplicaSet>,
        factor: u32,
    ) -> Self {
        let layout = Layout::new(members);
        let mut loads = BTreeMap::new();
        for id in placement.values().flat_map(|assigned| &assigned.members) {
            *loads.entry(*id).or_default() += 1;
        }
        // A group without a majority sends nothing, so its target is free for other groups.
        let sending = placement.values();
        let sending = sending.filter(|assigned| has_majority(&assigned.former, members));
        Planner {
            members,
            placement,
            size: layout.size(factor.max(1) as usize),
            layout,
            overdue: BTreeSet::new(),
            loads,
            busy: sending.flat_map(ReplicaSet::incoming).collect(),
        }
    }

    /// Also replaces the replicas of these members, which are Down.
    pub fn replacing(self, overdue: BTreeSet<NodeId>) -> Self {
        Planner { overdue, ..self }
    }

    /// The number of replicas that each group should have.
    pub fn size(&self) -> usize {
        self.size
    }

    /// Tells whether a group on these nodes has all its replicas. Some of them may be Down.
    pub fn is_whole(&self, ids: &[NodeId]) -> bool {
        ids.len() >= self.size && ids.iter().all(|id| self.members.contains_key(id))
    }

    /// The moves that can begin now.
    pub fn moves(mut self) -> Vec<Move> {
        let placement = self.placement;
        let mut resting: Vec<_> = placement.iter().filter(|(_, one)| !one.moving).collect();
        // The groups with the fewest replicas that are Up get the free nodes.
        let up = |all: &[NodeId]| all.iter().filter(|id| is_up(id, self.members)).count();
        resting.sort_by_key(|(_, assigned)| up(&assigned.members));
        let (mut moves, mut is_whole) = (Vec::new(), true);
        for (group, assigned) in &resting {
            let Some(to) = self.mend(**group, &assigned.members) else {
                continue;
            };
            is_whole = false;
            // A group waits for its best node. With the second best, the replica would have to move again.
            let mut new = to.iter().filter(|id| !assigned.members.contains(id));
            let must_wait = new.any(|id| self.busy.contains(id));
            self.count(&assigned.members, &to);
            if !must_wait {
                moves.push(self.begin(**group, to));
            }
        }
        while is_whole && let Some((group, to)) = self.even_out(&resting) {
            resting.retain(|(other, _)| **other != group);
            self.count(&placement[&group].members, &to);
            moves.push(self.begin(group, to));
        }
        moves
    }

    /// Better members for a group that is on the nodes `now`. They correct its size and its zones, and replace the members that
    /// are leaving, removed or overdue, as far as the nodes that are Up allow.
    pub fn mend(&self, group: GroupId, now: &[NodeId]) -> Option<Vec<NodeId>> {
        let claim = |id: &NodeId, member: &Member| match now.contains(id) {
            false => can_take_group(member, group).then_some(Claim::Newcomer),
            true if member.leaving => Some(Claim::Leaving),
            true if member.up => Some(Claim::Voter),
            true if self.overdue.contains(id) => Some(Claim::Overdue),
            true => Some(Claim::Away),
        };
        let ranked = self.members.iter().filter_map(|(id, member)| {
            Some((claim(id, member)?, self.load(*id), score(group, *id), *id))
        });
        let ranked: BTreeSet<_> = ranked.collect();
        let choice = Choice {
            members: self.members,
            layout: &self.layout,
            now,
            ranked: ranked.into_iter().map(|(.., id)| id).collect(),
        };
        choice.next(self.size, |_| true)
    }

    /// The move that best evens out two nodes. It takes only groups whose members are all Up, and keeps the limits of the zones.
    /// Within a zone such a move always exists while two nodes differ by more than one replica.
    fn even_out(&self, resting: &[(&GroupId, &ReplicaSet)]) -> Option<(GroupId, Vec<NodeId>)> {
        let free = self.members.iter();
        let free = free.filter(|(id, member)| can_take(member) && !self.busy.contains(id));
        let free: Vec<(NodeId, usize)> = free.map(|(id, _)| (*id, self.load(*id))).collect();
        let whole = resting.iter().map(|(group, one)| (**group, &one.members));
        let whole = whole.filter(|(_, now)| now.iter().all(|id| is_up(id, self.members)));
        let replicas = whole.flat_map(|(group, now)| now.iter().map(move |id| (group, now, *id)));
        let mut options = Vec::new();
        for (group, now, from) in replicas {
            let load = self.load(from);
            let lighter = free
                .iter()
                .filter(|(to, less)| less + 2 <= load && !now.contains(to));
            let able = lighter.filter(|(to, _)| can_take_group(&self.members[to], group));
            for (to, less) in able.copied() {
                let mut next: Vec<NodeId> = now.iter().copied().filter(|id| *id != from).collect();
                let is_near = self.layout.zone(from) == self.layout.zone(to);
                if is_near || has_space(&self.layout, &next, to, now.len()) {
                    next.push(to);
                    options.push((Reverse(load - less), score(group, to), group, next));
                }
            }
        }
        let (.., group, mut next) = options.into_iter().min()?;
        next.sort_unstable();
        Some((group, next))
    }

    fn load(&self, id: NodeId) -> usize {
        self.loads.get(&id).copied().unwrap_or(0)
    }

    fn count(&mut self, from: &[NodeId], to: &[NodeId]) {
        for id in from {
            self.loads.entry(*id).and_modify(|load| *load -= 1);
        }
        for id in to {
            *self.loads.entry(*id).or_default() += 1;
        }
    }

    fn begin(&mut self, group: GroupId, to: Vec<NodeId>) -> Move {
        let assigned = &self.placement[&group];
        let new = to.iter().filter(|id| !assigned.members.contains(id));
        self.busy.extend(new);
        Move::numbered(group, assigned, to)
    }
}

/// The placement of a new cluster with these founders.
pub fn first_placement(
    founders: &[Member],
    groups: u32,
    factor: u32,
) -> BTreeMap<GroupId, Vec<NodeId>> {
    let (members, groups) = (as_up(founders), (1..=groups).map(GroupId));
    if !has_zones(founders) {
        let ids: Vec<NodeId> = members.into_keys().collect();
        return groups.map(|id| (id, place(id, &ids, factor))).collect();
    }
    let mut placement = groups.map(|id| (id, ReplicaSet::default())).collect();
    loop {
        let moves = Planner::new(&members, &placement, factor).moves();
        if moves.is_empty() {
            let placed = placement.into_iter();
            return placed.map(|(id, one)| (id, one.members)).collect();
        }
        for moved in moves {
            placement.entry(moved.group).or_default().members = moved.to;
        }
    }
}

/// The meta voters of a new cluster that node `me` founds with these founders, itself included.
pub fn first_voters(founders: &[Member], me: NodeId, voters_max: u32) -> Vec<NodeId> {
    let members = as_up(founders);
    let count = voter_count(members.len(), voters_max);
    let mut ranked: Vec<NodeId> = members.keys().copied().collect();
    ranked.sort_by_key(|id| *id != me);
    let layout = Layout::new(&members);
    let choice = Choice {
        members: &members,
        layout: &layout,
        now: &[],
        ranked,
    };
    let voters = choice.next(layout.size(count), |_| true);
    voters.unwrap_or_else(|| vec![me])
}

/// Tells whether a cluster of these founders begins at the level of zones. Below it, the leader would undo this planner's work.
fn has_zones(founders: &[Member]) -> bool {
    let mut levels = founders.iter().map(|one| one.feature_level);
    levels.all(|level| FeatureLevel::from_wire(level) >= FeatureLevel::ZONES)
}

fn as_up(founders: &[Member]) -> BTreeMap<NodeId, Member> {
    let up = |one: &Member| Member {
        up: true,
        ..one.clone()
    };
    let founders = founders.iter();
    founders.map(|one| (NodeId(one.node_id), up(one))).collect()
}
