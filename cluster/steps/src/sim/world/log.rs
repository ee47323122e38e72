//! A model of a consensus group: one log with a committed prefix, its leader, and each node's view of the leader.
//! The guarantees of consensus hold by construction. The rest is random: which uncommitted entries survive an election, when each
//! node learns of the election, and how far each replica lags.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::replica::Joint;

use super::ctx::id_of;

/// The term and the leader of a group, as one node sees them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaderView {
    pub term: u64,
    pub leader: Option<usize>,
}

#[derive(Debug, Clone)]
pub struct Entry {
    pub term: u64,
    /// `None` for the first entry of a term, and for a change of voters.
    pub data: Option<Bytes>,
    /// The simulated time at which the leader stamped the entry.
    pub stamped: u64,
}

/// The voters that a log entry sets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Voters {
    /// During a change, the voters of both configurations.
    pub all: BTreeSet<NodeId>,
    pub joint: Option<Joint>,
}

impl Voters {
    pub fn uniform(all: BTreeSet<NodeId>) -> Voters {
        Voters { all, joint: None }
    }

    pub fn between(old: BTreeSet<NodeId>, new: BTreeSet<NodeId>) -> Voters {
        Voters {
            all: old.union(&new).copied().collect(),
            joint: Some(Joint { old, new }),
        }
    }

    pub fn has_quorum(&self, answers: impl Fn(&NodeId) -> bool) -> bool {
        match &self.joint {
            Some(joint) => joint.has_quorum(answers),
            None => self.all.iter().filter(|id| answers(id)).count() * 2 > self.all.len(),
        }
    }
}

#[derive(Debug)]
pub struct Log {
    /// The voters and the learners.
    pub replicas: Vec<usize>,
    /// The entries that changed `replicas`, each with the previous value.
    former_replicas: Vec<(u64, Vec<usize>)>,
    /// The desired voters.
    pub goal: BTreeSet<NodeId>,
    /// The actual voters, each set with the index of its entry.
    voters: Vec<(u64, Voters)>,
    pub truth: LeaderView,
    entries: Vec<Entry>,
    pub committed: u64,
    /// First index of the term.
    pub first_of_term: u64,
    pub views: BTreeMap<usize, LeaderView>,
    /// The applied index of each replica that runs.
    pub applied: BTreeMap<usize, u64>,
    /// The time since which no leader has had a quorum, and the election timeout.
    pub leaderless: Option<(u64, u64)>,
}

impl Log {
    pub fn new(replicas: Vec<usize>) -> Log {
        let views = replicas
            .iter()
            .map(|node| (*node, LeaderView::default()))
            .collect();
        let applied = replicas.iter().map(|node| (*node, 0)).collect();
        let everyone: BTreeSet<NodeId> = replicas.iter().map(|node| id_of(*node)).collect();
        Log {
            replicas,
            former_replicas: Vec::new(),
            voters: vec![(0, Voters::uniform(everyone.clone()))],
            goal: everyone,
            truth: LeaderView::default(),
            entries: Vec::new(),
            committed: 0,
            first_of_term: 1,
            views,
            applied,
            leaderless: None,
        }
    }

    pub fn last(&self) -> u64 {
        self.entries.len() as u64
    }

    pub fn entry(&self, index: u64) -> &Entry {
        &self.entries[index as usize - 1]
    }

    pub fn view(&self, node: usize) -> LeaderView {
        self.views.get(&node).copied().unwrap_or_default()
    }

    /// The current voters and the index of their entry. An entry takes effect when it is appended, even before its commit.
    pub fn voters(&self) -> &(u64, Voters) {
        self.voters_at(self.last())
    }

    /// Like `voters`, for a log that ends at `last`.
    pub fn voters_at(&self, last: u64) -> &(u64, Voters) {
        let mut known = self.voters.iter().rev();
        let known = known.find(|(index, _)| *index <= last);
        known.expect("the initial voters have index 0")
    }

    /// Appends a change of voters. Returns its index.
    pub fn change_voters(&mut self, voters: Voters, now: u64) -> u64 {
        let index = self.append(None, now);
        self.voters.push((index, voters));
        index
    }

    /// Makes the last entry, a change of voters, also add or remove learners.
    pub fn set_replicas(&mut self, replicas: Vec<usize>) {
        let former = std::mem::replace(&mut self.replicas, replicas);
        self.former_replicas.push((self.last(), former));
    }

    /// Whether a node is the actual leader, regardless of its own view.
    pub fn is_led_by(&self, node: usize, term: u64) -> bool {
        self.truth.leader == Some(node) && self.truth.term == term
    }

    /// Appends an entry of the leader. Returns its index.
    pub fn append(&mut self, data: Option<Bytes>, stamped: u64) -> u64 {
        self.entries.push(Entry {
            term: self.truth.term,
            data,
            stamped,
        });
        self.last()
    }

    /// The replica of a node has stopped. After a restart it needs a new election to lead, as with `enable_leader_restore: false`.
    pub fn ended(&mut self, node: usize) {
        self.applied.remove(&node);
        self.views.remove(&node);
        if self.truth.leader == Some(node) {
            self.truth.leader = None;
        }
    }

    /// Makes a node the leader. The first `kept` uncommitted entries survive.
    pub fn elect(&mut self, node: usize, kept: u64, now: u64) {
        let last = self.committed + kept;
        self.entries.truncate(last as usize);
        self.voters.retain(|(index, _)| *index <= last);
        while let Some((_, former)) = self.former_replicas.pop_if(|(index, _)| *index > last) {
            self.replicas = former;
        }
        self.truth = LeaderView {
            term: self.truth.term + 1,
            leader: Some(node),
        };
        self.first_of_term = self.append(None, now);
        self.leaderless = None;
    }
}
