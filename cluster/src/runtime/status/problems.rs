//! Describes the cluster's problems for the operator on call, the most urgent first. Each sentence says what is the matter and
//! what to do. This module is pure. Its input is this node's view, which may be outdated if the node is cut off.

use std::collections::{BTreeMap, BTreeSet};

use flotte_cluster_state::meta::ReplicaSet;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::problem::{Kind, Problem};

use super::absence::Absence;
use super::model::{GroupStatus, NodeStatus, State};

/// The advice for a lost quorum.
const WAY_OUT: &str = "bring the missing voters back; only if their data is lost for good, see `flotte ctl recover --dry-run`";

/// A node's current view of the cluster.
#[derive(Debug)]
pub struct View<'a> {
    pub me: NodeId,
    /// Wall clock.
    pub now_ms: u64,
    pub state: State,
    /// What the node is doing or waiting for before it comes Up.
    pub progress: String,
    /// The discovery error, if any.
    pub trouble: Option<String>,
    /// The time since the node lost its lease, in ms.
    pub unleased_ms: Option<u64>,
    pub nodes: &'a [NodeStatus],
    pub groups: &'a [GroupStatus],
    /// The groups whose local replica has not caught up in this incarnation.
    pub behind: &'a [GroupId],
    /// Lagging replicas of the groups that this node leads, each with its number of missing entries.
    pub lagging: &'a [(GroupId, NodeId, u64)],
    /// The groups that are getting a missing voter.
    pub growing: &'a [GroupId],
    /// The session groups for which no node confirms a quorum.
    pub without_quorum: &'a [GroupId],
    pub placement: &'a BTreeMap<GroupId, ReplicaSet>,
    /// The leaving members that cannot go on, each with the reason.
    pub held_back: &'a [(NodeId, String)],
    /// Set if this node's disk is full: the free bytes and the required free bytes.
    pub full: Option<(u64, u64)>,
    /// The groups in which no majority has space.
    pub full_groups: &'a [GroupId],
}

impl View<'_> {
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        self.this_node(&mut problems);
        if let Some((free, needed)) = self.full {
            problems.push(Kind::DiskFull.says(format!(
                "the disk of this node is full: {} MiB are free and {} MiB are needed; retained messages and new clients are refused \
                 until you make room on the volume of its data directory, or delete retained messages",
                free >> 20,
                needed >> 20
            )));
        } else if !self.full_groups.is_empty() {
            problems.push(Kind::GroupFull.says(format!(
                "most replicas of {} are on nodes without free disk space or memory, so their new clients and messages are refused: \
                 `flotte ctl doctor` names those nodes",
                groups_named(self.full_groups)
            )));
        }
        self.quorums(&mut problems);
        self.changing(&mut problems);
        self.other_nodes(&mut problems);
        self.lags(&mut problems);
        if !self.growing.is_empty() {
            problems.push(Kind::ReplicasMissing.says(format!(
                "replicas of {} are still being placed: do not stop another node before that is finished",
                groups_named(self.growing)
            )));
        }
        self.departures(&mut problems);
        self.times(&mut problems);
        if self.nodes.len() == 2 {
            problems.push(Kind::NoNodeToSpare.says("two nodes tolerate no failure: add a third"));
        }
        problems
    }

    fn this_node(&self, problems: &mut Vec<Problem>) {
        match self.state {
            State::Up | State::Left => return,
            State::Joining => problems.push(Kind::NotUp.says(format!(
                "this node is not up: {}; if this lasts, see its log, and check the network with `flotte ctl doctor`",
                self.progress
            ))),
            State::NoQuorum => {
                let since = self.unleased_ms.map(|ms| format!(" for {}", duration(ms)));
                problems.push(Kind::NoLease.says(format!(
                    "this node has had no lease to serve{}, as {}: it does not read from clients until it reaches a \
                     majority again; check the other nodes and the network with `flotte ctl doctor`, as a restart does not help",
                    since.unwrap_or_default(),
                    self.why_unleased()
                )));
            }
        }
        problems.extend(self.trouble.iter().map(|trouble| {
            Kind::Discovery.says(format!(
                "{trouble}; check `cluster.discover_dns` and the records in DNS"
            ))
        }));
        if !self.nodes.is_empty() {
            problems.push(Kind::OldView.says(
                "this node's information about other nodes may be old: ask a node that is up",
            ));
        }
    }

    /// The reason why this node has no lease, as part of a sentence.
    pub fn why_unleased(&self) -> String {
        let meta = self.groups.iter().find(|group| group.id == GroupId::META);
        if meta.is_some_and(|meta| self.lacks_quorum(meta)) {
            return "the meta group has no quorum from here".into();
        }
        match meta.and_then(|meta| meta.leader) {
            Some(leader) if leader != self.me => {
                format!(
                    "node {}, which leads the meta group, does not renew it",
                    self.name(leader)
                )
            }
            Some(_) => "the voters of the meta group do not answer this node in time".into(),
            None => "the meta group has no leader".into(),
        }
    }

    /// Tells whether this node reaches too few of the group's voters.
    pub fn lacks_quorum(&self, group: &GroupStatus) -> bool {
        let missing = self.missing(group);
        match &group.joint {
            Some(joint) => !joint.has_quorum(|id| !missing.contains(id)),
            None => !group.voters.is_empty() && missing.len() * 2 >= group.voters.len(),
        }
    }

    /// Reports voter changes. They are normally short, but an interrupted change reduces the group's fault tolerance.
    fn changing(&self, problems: &mut Vec<Problem>) {
        let names = |ids: &BTreeSet<NodeId>| {
            let names: Vec<String> = ids.iter().map(|id| self.name(*id)).collect();
            names.join(", ")
        };
        for group in self.groups {
            let Some(joint) = &group.joint else { continue };
            problems.push(Kind::VotersChange.says(format!(
                "the voters of {} change from {} to {}: until that is finished it needs a majority of both, so do not \
                 stop any of them",
                groups_named(&[group.id]),
                names(&joint.old),
                names(&joint.new)
            )));
        }
    }

    /// Reports groups without a reachable quorum or without a leader.
    fn quorums(&self, problems: &mut Vec<Problem>) {
        let effect = match self.state {
            State::Up => "clients whose sessions are in a group without a quorum cannot connect: ",
            _ => "",
        };
        let lost = self.lost_quorums(|_| true).into_iter();
        problems.extend(lost.map(|lost| Kind::NoQuorum.says(format!("{lost}; {effect}{WAY_OUT}"))));
        let groups = self.groups.iter().filter(|group| group.leader.is_none());
        let leaderless =
            groups.filter(|group| !group.voters.is_empty() && !self.lacks_quorum(group));
        let mut leaderless: Vec<GroupId> = leaderless.map(|group| group.id).collect();
        leaderless.retain(|id| !self.without_quorum.contains(id));
        if !leaderless.is_empty() {
            problems.push(Kind::NoLeader.says(format!(
                "no leader of {}: an election is in progress; if it takes more than some seconds, check the network and the \
                 disks with `flotte ctl doctor`",
                groups_named(&leaderless)
            )));
        }
    }

    /// Describes the lost quorums of the groups that `meant` selects. Groups that miss the same voters share a sentence.
    pub fn lost_quorums(&self, meant: impl Fn(GroupId) -> bool) -> Vec<String> {
        let mut lacking: BTreeMap<(Vec<NodeId>, Vec<NodeId>), Vec<GroupId>> = BTreeMap::new();
        for group in self.groups.iter().filter(|group| meant(group.id)) {
            if self.lacks_quorum(group) {
                let key = (group.voters.clone(), self.missing(group));
                lacking.entry(key).or_default().push(group.id);
            }
        }
        let sentence = |((voters, missing), groups): ((Vec<NodeId>, Vec<NodeId>), Vec<GroupId>)| {
            let missing: Vec<String> = missing.iter().map(|id| self.whereabouts(*id)).collect();
            format!(
                "no quorum of {} from here: of {} voters {} missing: {}",
                groups_named(&groups),
                voters.len(),
                match missing.len() {
                    1 => "1 is".into(),
                    more => format!("{more} are"),
                },
                missing.join(", ")
            )
        };
        // A local replica knows the voters. For the other groups, only the placement is known.
        let is_named = |id: &GroupId| lacking.values().any(|groups| groups.contains(id));
        let others = self.without_quorum.iter();
        let others = others.filter(|id| meant(**id) && !is_named(id));
        let others = others.map(|id| self.unconfirmed(*id));
        let others: Vec<String> = others.collect();
        lacking.into_iter().map(sentence).chain(others).collect()
    }

    fn unconfirmed(&self, id: GroupId) -> String {
        let assigned = self.placement.get(&id).into_iter();
        let holders = assigned.flat_map(|assigned| &assigned.members);
        let holder = |id: &NodeId| match self.is_reached(*id) {
            true => self.name(*id),
            false => self.whereabouts(*id),
        };
        format!(
            "no quorum of group {id}: no node confirms one; its replicas belong on {}",
            holders.map(holder).collect::<Vec<_>>().join(", ")
        )
    }

    fn is_reached(&self, id: NodeId) -> bool {
        let node = self.nodes.iter().find(|node| node.id == id);
        id == self.me || node.is_some_and(|node| node.connected)
    }

    /// The voters of a group that this node does not reach.
    fn missing(&self, group: &GroupStatus) -> Vec<NodeId> {
        let voters = group.voters.iter().copied();
        voters.filter(|id| !self.is_reached(*id)).collect()
    }

    fn other_nodes(&self, problems: &mut Vec<Problem>) {
        for absence in Absence::all(self.nodes, |node| node.id != self.me) {
            let (since, advice) = (self.since(absence.latest()), absence.advice(self.now_ms));
            problems.push(
                Kind::NodeDown
                    .says_of(absence.name(), format!("{absence} since {since}: {advice}")),
            );
        }
        for node in self.nodes.iter().filter(|node| node.id != self.me) {
            let NodeStatus { name, address, .. } = node;
            if node.up && !node.connected {
                problems.push(Kind::NodeUnreached.says_of(name, format!(
                    "node {name} ({address}) counts as up, but this node does not reach it: check that it runs, and find \
                     out why its port does not answer with `flotte ctl doctor`"
                )));
            }
        }
    }

    fn lags(&self, problems: &mut Vec<Problem>) {
        let behind = self.behind.iter().map(|id| {
            let group = self.groups.iter().find(|group| group.id == *id);
            let group = group.map(|group| (group.committed, group.applied));
            let lag = group.map_or(0, |(committed, applied)| committed.saturating_sub(applied));
            (*id, self.me, lag)
        });
        let mut by_node: BTreeMap<NodeId, (Vec<GroupId>, u64)> = BTreeMap::new();
        for (group, node, lag) in behind.chain(self.lagging.iter().copied()) {
            let (groups, most) = by_node.entry(node).or_default();
            groups.push(group);
            *most = lag.max(*most);
        }
        for (node, (groups, most)) in by_node {
            let down = self.nodes.iter().any(|one| one.id == node && !one.up);
            let who = match node == self.me {
                true => "this node".to_owned(),
                false if down => continue,
                false => format!("node {}", self.name(node)),
            };
            let how_far = match most {
                0 => String::new(),
                most => format!(", by up to {most} entries"),
            };
            problems.push(Kind::ReplicaBehind.says(format!(
                "{who} has not caught up in {}{how_far}: do not stop another node before it has",
                groups_named(&groups)
            )));
        }
    }

    /// Reports nodes with a different T. This only costs time, because the leader uses the longer of its T and the node's T.
    fn times(&self, problems: &mut Vec<Problem>) {
        let mine = self.nodes.iter().find(|node| node.id == self.me);
        let Some(mine) = mine.map(|me| me.down_after_ms).filter(|ms| *ms > 0) else {
            return;
        };
        let others = self.nodes.iter().filter(|node| node.down_after_ms > 0);
        for node in others.filter(|node| node.down_after_ms != mine) {
            problems.push(Kind::TimeoutsDiffer.says(format!(
                "node {} has `cluster.node_down_after_ms` = {}, this one {mine}: it should be the same on all nodes, so \
                 change it and restart them one by one",
                node.name, node.down_after_ms
            )));
        }
    }

    fn departures(&self, problems: &mut Vec<Problem>) {
        for node in self.nodes {
            let name = &node.name;
            if node.leaving {
                let sets = self.placement.values();
                let left = sets.filter(|set| set.names(node.id)).count();
                let held_back = self.held_back.iter().find(|(id, _)| *id == node.id);
                let how_far = match (held_back, left) {
                    (Some((_, why)), _) => why.clone(),
                    (None, 0) => {
                        "it holds no replica any more, and ends when its clients are gone".into()
                    }
                    (None, _) => format!("{left} of its replicas have to move first"),
                };
                problems.push(Kind::NodeLeaving.says_of(name, format!(
                    "node {name} is leaving the cluster: {how_far}; keep it running, or cancel with `flotte ctl leave --stay {name}`"
                )));
            }
            if node.draining && node.up {
                problems.push(Kind::NodeDraining.says_of(name, format!(
                    "node {name} is draining: its clients go to other nodes, and it takes no new ones; end that with \
                     `flotte ctl drain --undo --node {name}` or a restart, or make room if its disk is full"
                )));
            }
        }
    }

    fn name(&self, id: NodeId) -> String {
        let node = self.nodes.iter().find(|node| node.id == id);
        node.map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    fn whereabouts(&self, id: NodeId) -> String {
        match self.nodes.iter().find(|node| node.id == id) {
            Some(node) if !node.up => format!("{} (down since {})", node.name, self.since(node)),
            Some(node) => format!("{} (not reached at {})", node.name, node.address),
            None => format!("{id} (no member)"),
        }
    }

    fn since(&self, node: &NodeStatus) -> String {
        match node.since_ms {
            0 => "the beginning".into(),
            since => duration(self.now_ms.saturating_sub(since)),
        }
    }
}

/// Formats a duration with its two largest units.
fn duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0..60 => format!("{seconds} s"),
        60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{} h {} min", seconds / 3_600, seconds / 60 % 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds / 3_600 % 24),
    }
}

/// Formats a list of groups, for example "the meta group and groups 1-3, 7".
pub fn groups_named(groups: &[GroupId]) -> String {
    let all: BTreeSet<u32> = groups.iter().map(|group| group.0).collect();
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for number in all.iter().copied().filter(|number| *number != 0) {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == number => *last = number,
            _ => ranges.push((number, number)),
        }
    }
    let shown: Vec<String> = ranges
        .iter()
        .map(|(first, last)| match last - first {
            0 => first.to_string(),
            1 => format!("{first}, {last}"),
            _ => format!("{first}-{last}"),
        })
        .collect();
    let sessions = match all.iter().filter(|number| **number != 0).count() {
        0 => None,
        1 => Some(format!("group {}", shown.join(", "))),
        _ => Some(format!("groups {}", shown.join(", "))),
    };
    let meta = all.contains(&0).then(|| "the meta group".to_owned());
    meta.into_iter()
        .chain(sessions)
        .collect::<Vec<_>>()
        .join(" and ")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use flotte_cluster_types::replica::{Joint, Role};

    use super::*;

    const NOW: u64 = 1_700_000_000_000;

    fn node(id: u64) -> NodeStatus {
        NodeStatus {
            id: NodeId(id),
            name: format!("n{id}"),
            address: format!("n{id}.example:7883"),
            zone: None,
            incarnation: 1,
            up: true,
            since_ms: NOW - 3_723_000,
            leaving: false,
            draining: false,
            leader: id == 1,
            voter: true,
            connected: true,
            feature_level: flotte_cluster_types::level::FeatureLevel::KNOWN,
            down_after_ms: 2_000,
        }
    }

    fn group(id: u32) -> GroupStatus {
        GroupStatus {
            id: GroupId(id),
            role: Role::Follower,
            term: 1,
            leader: Some(NodeId(1)),
            committed: 20,
            applied: 20,
            voters: [1, 2, 3].map(NodeId).to_vec(),
            joint: None,
        }
    }

    struct Known {
        nodes: Vec<NodeStatus>,
        groups: Vec<GroupStatus>,
        state: State,
        behind: Vec<GroupId>,
        lagging: Vec<(GroupId, NodeId, u64)>,
        full: Option<(u64, u64)>,
        full_groups: Vec<GroupId>,
        /// The placement of each of five groups.
        placed: ReplicaSet,
    }

    fn known() -> Known {
        Known {
            nodes: (1..=3).map(node).collect(),
            groups: (0..=2).map(group).collect(),
            state: State::Up,
            behind: Vec::new(),
            lagging: Vec::new(),
            full: None,
            full_groups: Vec::new(),
            placed: ReplicaSet {
                members: vec![NodeId(1)],
                ..ReplicaSet::default()
            },
        }
    }

    impl Known {
        /// The problems as node 3 reports them.
        fn problems(&self) -> Vec<String> {
            let view = View {
                held_back: &[],
                me: NodeId(3),
                now_ms: NOW,
                state: self.state,
                progress: "asking to join the cluster".into(),
                trouble: None,
                unleased_ms: Some(35_000),
                nodes: &self.nodes,
                groups: &self.groups,
                behind: &self.behind,
                lagging: &self.lagging,
                growing: &[],
                without_quorum: &[],
                placement: &(1..=5)
                    .map(|id| (GroupId(id), self.placed.clone()))
                    .collect(),
                full: self.full,
                full_groups: &self.full_groups,
            };
            view.problems().into_iter().map(|one| one.text).collect()
        }
    }

    #[test]
    fn a_whole_cluster_has_no_problems() {
        assert_eq!(known().problems(), Vec::<String>::new());
    }

    #[test]
    fn full_disks_of_other_nodes_are_reported_when_they_refuse_messages() {
        let mut known = known();
        known.full_groups = vec![GroupId(2)];
        let problems = known.problems();
        assert!(
            problems[0].contains("group 2 are on nodes without free disk space"),
            "{problems:?}"
        );
    }

    #[test]
    fn a_full_disk_is_reported_with_sizes_and_consequences() {
        let mut known = known();
        known.full = Some((3 << 20, 64 << 20));
        let words = "is full: 3 MiB are free and 64 MiB are needed; retained messages and new";
        let problems = known.problems();
        assert!(problems[0].contains(words), "{problems:?}");
    }

    #[test]
    fn nodes_with_another_t_are_named() {
        let mut known = known();
        known.nodes[0].down_after_ms = 5_000;
        known.nodes[1].down_after_ms = 0;
        let said = known.problems().join("; ");
        let words = "node n1 has `cluster.node_down_after_ms` = 5000, this one 2000: it should";
        assert!(said.starts_with(words) && !said.contains("n2"), "{said}");
    }

    #[test]
    fn one_down_node_is_reported_with_its_downtime() {
        let mut known = known();
        (known.nodes[0].up, known.nodes[0].connected) = (false, false);
        assert_eq!(
            known.problems(),
            [
                "node n1 (n1.example:7883) is down since 1 h 2 min: start it again, or check the network if it runs; if it is \
                 gone for good, remove it with `flotte ctl leave --force n1`"
            ]
        );
    }

    #[test]
    fn a_minority_reports_the_missing_nodes_and_its_stale_view() {
        let mut known = known();
        known.state = State::NoQuorum;
        (known.nodes[0].up, known.nodes[0].connected) = (false, false);
        known.nodes[1].connected = false;
        let problems = known.problems();
        assert!(
            problems[0].contains("no lease to serve for 35 s, as the meta group has no quorum"),
            "{problems:?}"
        );
        assert!(problems[1].contains("may be old"), "{problems:?}");
        assert_eq!(
            problems[2],
            format!(
                "no quorum of the meta group and groups 1, 2 from here: of 3 voters 2 are missing: \
                 n1 (down since 1 h 2 min), n2 (not reached at n2.example:7883); {WAY_OUT}"
            )
        );
        assert!(
            problems[4].contains("n2.example:7883) counts as up, but"),
            "{problems:?}"
        );
    }

    #[test]
    fn a_leader_that_does_not_renew_is_named() {
        let mut known = known();
        known.state = State::NoQuorum;
        let problems = known.problems();
        assert!(
            problems[0].contains("as node n1, which leads the meta group, does not renew it"),
            "{problems:?}"
        );
    }

    #[test]
    fn a_lost_session_group_is_reported_with_its_effect_on_clients() {
        let mut known = known();
        (known.nodes[0].up, known.nodes[0].connected) = (false, false);
        known.groups[2].voters.pop();
        let problems = known.problems();
        assert!(
            problems[0].starts_with("no quorum of group 2 from here: of 2 voters 1 is missing: n1"),
            "{problems:?}"
        );
        assert!(problems[0].contains("cannot connect"), "{problems:?}");
    }

    /// With node 1 down, the three new voters still have a majority, but the two old voters do not.
    #[test]
    fn voters_that_change_are_named_and_both_have_to_have_a_majority() {
        let mut known = known();
        known.groups[2].joint = Some(Arc::new(Joint {
            old: [1, 2].map(NodeId).into(),
            new: [1, 2, 3].map(NodeId).into(),
        }));
        let changes = "the voters of group 2 change from n1, n2 to n1, n2, n3: until that is finished it needs a majority of both, \
                       so do not stop any of them";
        assert_eq!(known.problems(), [changes]);
        (known.nodes[0].up, known.nodes[0].connected) = (false, false);
        let problems = known.problems();
        assert!(
            problems[0].starts_with("no quorum of group 2 from here"),
            "{problems:?}"
        );
    }

    #[test]
    fn an_election_is_no_lost_quorum() {
        let mut known = known();
        known.groups[1].leader = None;
        let problems = known.problems();
        let words = "no leader of group 1: an election is in progress; if it takes";
        assert!(
            problems.len() == 1 && problems[0].starts_with(words),
            "{problems:?}"
        );
    }

    #[test]
    fn lags_name_node_groups_and_distance() {
        let mut known = known();
        known.behind = vec![GroupId(1)];
        known.groups[1].committed = 5_020;
        known.lagging = vec![(GroupId(1), NodeId(2), 9), (GroupId(2), NodeId(2), 7_000)];
        assert_eq!(
            known.problems(),
            [
                "node n2 has not caught up in groups 1, 2, by up to 7000 entries: do not stop another node before it has",
                "this node has not caught up in group 1, by up to 5000 entries: do not stop another node before it has",
            ]
        );
        known.nodes[1].up = false;
        let problems = known.problems();
        assert!(
            problems[0].contains("n2.example:7883) is down"),
            "{problems:?}"
        );
        assert_eq!(
            problems.len(),
            2,
            "that a dead node lags goes without saying"
        );
    }

    #[test]
    fn leaving_and_draining_nodes_are_reported() {
        let mut known = known();
        known.nodes[0].leaving = true;
        known.nodes[1].draining = true;
        let problems = known.problems();
        assert!(
            problems[0].contains("n1 is leaving the cluster: 5 of its replicas"),
            "{problems:?}"
        );
        assert!(problems[1].contains("n2 is draining"), "{problems:?}");
        known.placed.former = std::mem::replace(&mut known.placed.members, vec![NodeId(2)]);
        assert_eq!(known.problems(), problems, "its replicas are still moving");
    }

    #[test]
    fn a_pair_of_nodes_and_a_joining_node_are_reported() {
        let mut known = known();
        known.nodes.pop();
        known.groups.clear();
        known.state = State::Joining;
        let problems = known.problems();
        let words = "this node is not up: asking to join the cluster; if this lasts";
        assert!(problems[0].starts_with(words), "{problems:?}");
        assert_eq!(
            problems.last().map(String::as_str),
            Some("two nodes tolerate no failure: add a third")
        );
    }

    #[test]
    fn groups_are_listed_as_ranges() {
        let named =
            |all: &[u32]| groups_named(&all.iter().map(|id| GroupId(*id)).collect::<Vec<_>>());
        assert_eq!(named(&[0, 1, 2, 3, 7]), "the meta group and groups 1-3, 7");
        assert_eq!(named(&[5]), "group 5");
        assert_eq!(named(&[0]), "the meta group");
    }
}
