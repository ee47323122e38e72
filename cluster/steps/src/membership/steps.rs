//! Chooses the next commit that moves a consensus group towards its target members. Pure: the leader calls it after each commit.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::replica::{GroupStatus, Joint};
use flotte_proto::Member;

/// The members of a group as its leader knows them.
#[derive(Debug, Clone, Copy)]
pub struct Members<'a> {
    /// The leader.
    pub me: NodeId,
    /// The voters. During a change of voters, this is the union of both configurations.
    pub voters: &'a BTreeSet<NodeId>,
    /// The two configurations, while the voters change.
    pub joint: Option<&'a Joint>,
    /// The nodes that receive the log but do not vote.
    pub learners: &'a BTreeSet<NodeId>,
    /// The nodes that have nearly caught up with the log.
    pub ready: &'a BTreeSet<NodeId>,
    /// The last change is not committed.
    pub is_changing: bool,
}

/// The members that a group should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Goal {
    pub voters: BTreeSet<NodeId>,
    /// The target learners: nodes that receive the log but do not vote.
    pub learners: BTreeSet<NodeId>,
}

/// What the leader does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    /// Nothing: the group has the members that it should have.
    Done,
    /// Nothing yet: new voters do not have the log, or the last change is not committed.
    Wait,
    /// Add a learner.
    Add(NodeId),
    /// Make these nodes the voters. This takes one commit from a joint configuration, otherwise up to two.
    Vote(BTreeSet<NodeId>),
    /// Transfer leadership, because this node will lose its vote. The new leader continues. `None` means any suitable voter.
    HandOver(Option<NodeId>),
    /// Remove these learners.
    Remove(BTreeSet<NodeId>),
}

impl Members<'_> {
    /// The next step to the goal.
    pub fn next(&self, goal: &Goal, is_up: impl Fn(&NodeId) -> bool) -> Next {
        if self.is_changing {
            return Next::Wait;
        }
        // Leave the joint configuration first. Until then, the loss of one more node could cost the quorum.
        if let Some(joint) = self.joint {
            return self.vote(joint.way_out(&is_up), &is_up);
        }
        let is_member = |id: &NodeId| self.voters.contains(id) || self.learners.contains(id);
        let mut wanted = goal.voters.union(&goal.learners);
        if let Some(new) = wanted.find(|id| !is_member(id)) {
            return Next::Add(*new);
        }
        if *self.voters != goal.voters {
            let mut new = goal.voters.difference(self.voters);
            // A node that is down still looks caught up for a while, and the group would wait for its vote.
            return match new.all(|id| self.ready.contains(id) && is_up(id)) {
                true => self.vote(&goal.voters, &is_up),
                false => Next::Wait,
            };
        }
        let gone: BTreeSet<NodeId> = self.learners.difference(&goal.learners).copied().collect();
        match gone.is_empty() {
            true => Next::Done,
            false => Next::Remove(gone),
        }
    }

    fn vote(&self, voters: &BTreeSet<NodeId>, is_up: impl Fn(&NodeId) -> bool) -> Next {
        if voters.contains(&self.me) {
            return Next::Vote(voters.clone());
        }
        // Only a voter can take over. If none of them stays, the new voters first get their votes beside the old ones.
        if voters.is_disjoint(self.voters) {
            return Next::Vote(voters | self.voters);
        }
        // In a quiet group, a voter that is down looks caught up for ever.
        let heirs = voters.intersection(self.voters);
        let ready = heirs.filter(|id| self.ready.contains(id));
        Next::HandOver(ready.min_by_key(|id| !is_up(id)).copied())
    }
}

/// The next step of the leader `me` towards `goal`. The `ready` replicas have caught up; `members` are those of the cluster.
pub fn next_step(
    me: NodeId,
    status: &GroupStatus,
    ready: &BTreeSet<NodeId>,
    goal: &Goal,
    members: &BTreeMap<NodeId, Member>,
) -> Next {
    let group = Members {
        me,
        voters: &status.voters.iter().copied().collect(),
        joint: status.joint.as_deref(),
        learners: &status.learners.iter().copied().collect(),
        ready,
        is_changing: status.is_changing,
    };
    group.next(goal, |id| members.get(id).is_some_and(|member| member.up))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId(*id)).collect()
    }

    fn goal(voters: &[u64]) -> Goal {
        Goal {
            voters: set(voters),
            learners: BTreeSet::new(),
        }
    }

    /// A group led by node 1 in which all nodes have caught up.
    struct Group {
        voters: BTreeSet<NodeId>,
        joint: Option<Joint>,
        learners: BTreeSet<NodeId>,
    }

    impl Group {
        fn new(voters: &[u64], learners: &[u64]) -> Group {
            Group {
                voters: set(voters),
                joint: None,
                learners: set(learners),
            }
        }

        fn between(old: &[u64], new: &[u64]) -> Group {
            let (old, new) = (set(old), set(new));
            Group {
                voters: old.union(&new).copied().collect(),
                joint: Some(Joint { old, new }),
                learners: BTreeSet::new(),
            }
        }

        fn next(&self, goal: &Goal, up: &[u64]) -> Next {
            let ready = self.voters.union(&self.learners).copied().collect();
            let members = Members {
                me: NodeId(1),
                voters: &self.voters,
                joint: self.joint.as_ref(),
                learners: &self.learners,
                ready: &ready,
                is_changing: false,
            };
            members.next(goal, |id| up.contains(&id.0))
        }
    }

    #[test]
    fn a_replica_moves_in_four_steps() {
        let (goal, up) = (goal(&[1, 2, 4]), [1, 2, 3, 4]);
        let steps = [
            (Group::new(&[1, 2, 3], &[]), Next::Add(NodeId(4))),
            (Group::new(&[1, 2, 3], &[4]), Next::Vote(set(&[1, 2, 4]))),
            (Group::new(&[1, 2, 4], &[3]), Next::Remove(set(&[3]))),
            (Group::new(&[1, 2, 4], &[]), Next::Done),
        ];
        for (group, next) in steps {
            assert_eq!(group.next(&goal, &up), next);
        }
    }

    /// The union of the voters already equals the goal, so comparing only the voters would find nothing to do.
    #[test]
    fn a_change_that_was_cut_is_finished_though_the_voters_are_the_right_ones() {
        let group = Group::between(&[1, 2], &[1, 2, 3]);
        let next = group.next(&goal(&[1, 2, 3]), &[1, 2, 3]);
        assert_eq!(next, Next::Vote(set(&[1, 2, 3])));
    }

    #[test]
    fn a_change_that_was_cut_goes_back_where_only_the_old_voters_have_a_majority() {
        let group = Group::between(&[1], &[1, 2]);
        assert_eq!(group.next(&goal(&[1, 2]), &[1]), Next::Vote(set(&[1])));
    }

    #[test]
    fn a_down_voter_is_not_added_again_before_it_is_up() {
        let (group, goal) = (Group::new(&[1], &[2]), goal(&[1, 2]));
        assert_eq!(group.next(&goal, &[1]), Next::Wait);
        assert_eq!(group.next(&goal, &[1, 2]), Next::Vote(set(&[1, 2])));
    }

    #[test]
    fn the_only_voter_shares_the_vote_before_it_hands_over() {
        let (goal, up) = (goal(&[2]), [1, 2]);
        let next = Group::new(&[1], &[2]).next(&goal, &up);
        assert_eq!(next, Next::Vote(set(&[1, 2])));
        let next = Group::new(&[1, 2], &[]).next(&goal, &up);
        assert_eq!(next, Next::HandOver(Some(NodeId(2))));
    }

    #[test]
    fn a_leader_without_a_vote_in_the_end_hands_over_first() {
        let group = Group::new(&[1, 2, 3], &[4]);
        let next = group.next(&goal(&[2, 3, 4]), &[1, 2, 3, 4]);
        assert_eq!(next, Next::HandOver(Some(NodeId(2))));
        let group = Group::between(&[1, 2, 3], &[2, 3, 4]);
        let next = group.next(&goal(&[2, 3, 4]), &[1, 2, 3, 4]);
        assert_eq!(next, Next::HandOver(Some(NodeId(2))));
    }

    #[test]
    fn a_voter_that_is_down_is_not_the_successor() {
        let next = Group::new(&[1, 2, 3], &[4]).next(&goal(&[2, 3, 4]), &[1, 3, 4]);
        assert_eq!(next, Next::HandOver(Some(NodeId(3))));
    }
}
