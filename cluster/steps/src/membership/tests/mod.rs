//! Tests the planner together with the real meta state. A model stands for the session groups: a move takes two steps.

mod cases;
mod properties;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster_state::meta::{Effects, MetaState, ReplicaSet};
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_types::replica::GroupStatus;
use flotte_proto::meta_command::Command;
use flotte_proto::{
    Batch, ClusterSettings, Down, EntryReply, Forget, Found, GroupEntry, Join, Leaving, Member,
    Placement, RefusedReply, Reshape, Settled, Up, batch_reply,
};
use prost::Message;

use super::*;

const REPLACE_AFTER: Duration = Duration::from_secs(600);

struct Cluster {
    meta: MetaState,
    index: u64,
    now_ms: u64,
    /// The last batch of each node's current incarnation.
    sequences: BTreeMap<NodeId, u64>,
    /// The actual voters of each group, the meta group included.
    voters: BTreeMap<GroupId, Vec<NodeId>>,
    /// The number of replicas that have been copied.
    copies: usize,
}

impl Cluster {
    /// Founds a cluster of nodes 1, 2, ..., all Up. Each letter is the zone of a node, and `-` is a node without one.
    fn new(zones: &str, groups: u32, factor: u32) -> Cluster {
        let founder = |(zone, id): (char, u64)| Member {
            node_id: id,
            name: format!("n{id}"),
            feature_level: FeatureLevel::KNOWN.number(),
            zone: zone_name(zone),
            ..Member::default()
        };
        let founders: Vec<Member> = zones.chars().zip(1..).map(founder).collect();
        let mut voters = first_placement(&founders, groups, factor);
        let placement = voters.iter().map(|(group, members)| Placement {
            group: group.0,
            members: numbers(members),
            ..Placement::default()
        });
        let found = Found {
            cluster_id: 1,
            members: founders.clone(),
            settings: Some(ClusterSettings {
                voters: 3,
                session_groups: groups,
                replication_factor: factor,
            }),
            placement: placement.collect(),
            ..Found::default()
        };
        voters.insert(GroupId::META, first_voters(&founders, NodeId(1), 3));
        let mut cluster = Cluster {
            meta: MetaState::default(),
            index: 0,
            now_ms: 1,
            sequences: BTreeMap::new(),
            voters,
            copies: 0,
        };
        cluster.commit(NodeId(1), 0, Command::Found(found));
        founders.iter().for_each(|one| cluster.start(one.node_id));
        cluster
    }

    /// Returns the reason if the command is refused, else an empty string.
    fn commit(&mut self, from: NodeId, incarnation: u64, command: Command) -> String {
        let sequence = self.sequences.entry(from).or_default();
        *sequence += 1;
        let batch = Batch {
            node_id: from.0,
            incarnation,
            sequence: *sequence,
            commands: vec![command.into_bytes()],
            ..Batch::default()
        };
        let entry = GroupEntry {
            time_ms: self.now_ms,
            batches: vec![batch],
            feature_level: self.meta.feature_level().number(),
            ..GroupEntry::default()
        };
        self.index += 1;
        let (entry, mut effects) = (entry.encode_to_vec(), Effects::default());
        let reply = self
            .meta
            .apply(self.index, 1, &entry, &mut effects)
            .unwrap();
        let result = EntryReply::decode(reply).unwrap().batches.remove(0).result;
        let Some(batch_reply::Result::Replies(mut replies)) = result else {
            panic!("{result:?}");
        };
        let reply: Bytes = replies.replies.remove(0);
        RefusedReply::decode(reply).unwrap_or_default().reason
    }

    fn propose(&mut self, command: Command) -> String {
        let leader = self.leader();
        self.commit(leader, self.member(leader.0).incarnation, command)
    }

    fn leader(&self) -> NodeId {
        let mut voters = self.voters[&GroupId::META].iter().copied();
        voters.find(|id| self.is_up(*id)).expect("a voter is up")
    }

    fn member(&self, id: u64) -> &Member {
        &self.meta.members()[&NodeId(id)]
    }

    fn is_up(&self, id: NodeId) -> bool {
        self.meta.members().get(&id).is_some_and(|one| one.up)
    }

    fn has_majority(&self, voters: &[NodeId]) -> bool {
        voters.iter().filter(|id| self.is_up(**id)).count() * 2 > voters.len()
    }

    fn placed(&self, group: u32) -> &ReplicaSet {
        &self.meta.placement()[&GroupId(group)]
    }

    fn status(&self, group: GroupId) -> GroupStatus {
        let voters = &self.voters[&group];
        let others = self.meta.members().keys().filter(|id| !voters.contains(id));
        GroupStatus {
            voters: voters.iter().copied().collect(),
            learners: others.copied().filter(|_| group == GroupId::META).collect(),
            ..GroupStatus::default()
        }
    }

    // ---- what happens to the cluster ----

    fn start(&mut self, id: u64) {
        self.start_in(id, self.member(id).zone.clone());
    }

    fn start_in(&mut self, id: u64, zone: String) {
        let up = Up {
            name: format!("n{id}"),
            feature_level: FeatureLevel::KNOWN.number(),
            zone,
            ..Up::default()
        };
        self.sequences.remove(&NodeId(id));
        self.commit(NodeId(id), self.member(id).incarnation + 1, Command::Up(up));
    }

    fn stop(&mut self, id: u64) {
        self.propose(Command::Down(Down {
            node_id: id,
            incarnation: self.member(id).incarnation,
            term: 1,
            ..Down::default()
        }));
    }

    fn join(&mut self, zone: char) -> u64 {
        let id = self.index + 100;
        self.propose(Command::Join(Join {
            node_id: id,
            name: format!("n{id}"),
            feature_level: FeatureLevel::KNOWN.number(),
            zone: zone_name(zone),
            ..Join::default()
        }));
        self.start(id);
        id
    }

    fn leave(&mut self, id: u64) -> String {
        self.propose(Command::Leaving(Leaving {
            node_id: id,
            ..Leaving::default()
        }))
    }

    fn reshape(&mut self, voters: u32, replication_factor: u32) -> String {
        self.propose(Command::Reshape(Reshape {
            voters,
            replication_factor,
        }))
    }

    fn wait(&mut self, time: Duration) {
        self.now_ms += time.as_millis() as u64;
    }

    // ---- what the cluster does ----

    /// The meta leader changes its voters and begins moves, and members leave. Returns whether anything has changed.
    fn plan(&mut self) -> bool {
        let (index, status) = (self.index, self.status(GroupId::META));
        let ready = self.meta.members().keys().copied().collect();
        let goal = Goal::of_meta(&self.meta, &status, &ready);
        let has_new_voters = !goal.voters.iter().eq(status.voters.iter());
        self.set_voters(GroupId::META, goal.voters.into_iter().collect());
        let mut targets = BTreeSet::new();
        for moved in next_moves(self.leader(), &self.meta, self.now_ms, REPLACE_AFTER) {
            self.propose(Command::Place(moved.clone().into()));
            let placed = self.placed(moved.group.0);
            assert!(placed.moving && placed.members == moved.to, "{moved:?}");
            assert!(placed.incoming().all(|id| targets.insert(id)), "{moved:?}");
        }
        for (id, member) in self.meta.members().clone() {
            let votes = self.voters[&GroupId::META].contains(&id);
            if member.up && member.leaving && !votes && holds_nothing(id, self.meta.placement()) {
                let forget = Command::Forget(Forget { node_id: id.0 });
                assert_eq!(self.commit(id, member.incarnation, forget), "");
            }
        }
        has_new_voters || self.index > index
    }

    /// The leader of a moving group takes one step. Returns whether it could.
    fn follow(&mut self, group: GroupId) -> bool {
        let placed = self.placed(group.0).clone();
        if !placed.moving || !self.has_majority(&self.voters[&group]) {
            return false;
        }
        if let Some(back) = taken_back(group, &self.meta, &self.status(group)) {
            self.propose(Command::Place(back.into()));
        } else if self.voters[&group] == placed.members {
            self.propose(settled(group.0, &placed));
        } else {
            self.copies += placed.incoming().count();
            self.set_voters(group, placed.members);
        }
        true
    }

    /// Checks what each change of voters must keep.
    fn set_voters(&mut self, group: GroupId, next: Vec<NodeId>) {
        let now = &self.voters[&group];
        let new = next.iter().filter(|id| !now.contains(id));
        assert!(new.copied().all(|id| self.is_up(id)), "{group}: {next:?}");
        assert!(
            *now == next || self.has_majority(&next),
            "{group}: {next:?}"
        );
        self.voters.insert(group, next);
    }

    /// Runs until nothing moves. `check` sees each state on the way.
    fn settle_checking(&mut self, check: impl Fn(&Cluster)) {
        for _ in 0..1_000 {
            let mut has_changed = self.plan();
            for group in self.groups() {
                has_changed |= self.follow(group);
            }
            check(self);
            if !has_changed {
                return;
            }
        }
        panic!("the moves never end: {}", self.described());
    }

    fn settle(&mut self) {
        self.settle_checking(|_| {});
    }

    // ---- checks, which use none of the planner's rules ----

    fn groups(&self) -> Vec<GroupId> {
        self.meta.placement().keys().copied().collect()
    }

    /// The members of each zone. A node without a zone is alone in one.
    fn zones(&self) -> Vec<Vec<NodeId>> {
        let mut zones: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
        for (id, member) in self.meta.members() {
            let zone = self.meta.zone_of(*id).unwrap_or(&member.name);
            zones.entry(zone).or_default().push(*id);
        }
        zones.into_values().collect()
    }

    /// Tells whether each group keeps its majority without these nodes.
    fn survives(&self, lost: &[NodeId]) -> bool {
        self.voters.values().all(|voters| {
            let left = voters.iter().filter(|id| !lost.contains(id));
            left.count() * 2 > voters.len()
        })
    }

    fn assert_safe(&self) {
        let is_safe = self.zones().iter().all(|zone| self.survives(zone));
        assert!(is_safe, "{}", self.described());
    }

    fn replicas(&self, id: NodeId) -> usize {
        let placed = self.meta.placement().values();
        placed.filter(|one| one.members.contains(&id)).count()
    }

    /// Two nodes of a zone differ by one replica and one leader at most. So do all nodes, if none names a zone.
    fn assert_even(&self) {
        let members = self.meta.members();
        let mut zones = self.zones();
        if members.values().all(|one| one.zone.is_empty()) {
            zones = vec![members.keys().copied().collect()];
        }
        let leaders = preferred_leaders(members, self.meta.placement(), Some(self.leader()));
        assert!(
            self.groups()
                .iter()
                .all(|group| self.voters[group].contains(&leaders[group]))
        );
        let led = |id: NodeId| leaders.values().filter(|leader| **leader == id).count();
        for zone in zones {
            let counts = zone.iter().map(|id| (self.replicas(*id), led(*id)));
            let counts: Vec<(usize, usize)> = counts.collect();
            let is_near =
                |a: &(usize, usize)| counts.iter().all(|b| a.0 <= b.0 + 1 && a.1 <= b.1 + 1);
            assert!(
                counts.iter().all(is_near),
                "{counts:?}: {}",
                self.described()
            );
        }
    }

    fn described(&self) -> String {
        let members = self.meta.members().values();
        let members = members.map(|one| (one.node_id, &one.zone, one.up, one.leaving));
        let voters = self.voters.values().map(|ids| numbers(ids));
        let (members, voters): (Vec<_>, Vec<_>) = (members.collect(), voters.collect());
        format!("{:?} {members:?} {voters:?}", self.meta.settings())
    }
}

fn zone_name(letter: char) -> String {
    letter.to_string().replace('-', "")
}

fn numbers(ids: &[NodeId]) -> Vec<u64> {
    ids.iter().map(|id| id.0).collect()
}

fn settled(group: u32, placed: &ReplicaSet) -> Command {
    Command::Settled(Settled {
        group,
        members: numbers(&placed.members),
        number: placed.number,
    })
}
