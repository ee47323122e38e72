//! Repairs, dead targets, refusals and late commands, one at a time.

use flotte_proto::{Draining, Place, SetUnfitGroups};

use super::*;

const NINE: &str = "aaabbbccc";

/// Four nodes and one group, which begins to move from a leaving node to the only other place. Returns these two nodes.
fn moving() -> (Cluster, u64, u64) {
    let mut cluster = Cluster::new("----", 1, 3);
    let source = cluster.placed(1).members[0].0;
    assert_eq!(cluster.leave(source), "");
    cluster.plan();
    let target = cluster.placed(1).incoming().next().unwrap().0;
    (cluster, source, target)
}

#[test]
fn a_cluster_whose_nodes_name_their_zones_in_turn_becomes_safe() {
    let mut cluster = Cluster::new("---------", 8, 3);
    for (id, zone) in (1..).zip(NINE.chars()) {
        cluster.start_in(id, zone_name(zone));
        cluster.plan();
    }
    cluster.settle();
    cluster.assert_safe();
    cluster.assert_even();
}

#[test]
fn a_rolling_restart_moves_no_replica() {
    let mut cluster = Cluster::new(NINE, 8, 3);
    for id in 1..=9 {
        cluster.stop(id);
        cluster.settle_checking(Cluster::assert_safe);
        cluster.start(id);
        cluster.settle_checking(Cluster::assert_safe);
    }
    assert_eq!(cluster.copies, 0);
}

#[test]
fn a_join_moves_only_the_share_of_the_new_node() {
    let mut cluster = Cluster::new(NINE, 24, 3);
    let new = cluster.join('b');
    cluster.settle();
    assert_eq!((cluster.replicas(NodeId(new)), cluster.copies), (6, 6));
}

#[test]
fn the_meta_leader_leads_no_session_group_while_others_are_idle() {
    let cluster = Cluster::new(NINE, 8, 3);
    let (members, placement) = (cluster.meta.members(), cluster.meta.placement());
    for id in members.keys() {
        let leaders = preferred_leaders(members, placement, Some(*id));
        let all: BTreeSet<_> = leaders.values().chain([id]).collect();
        assert_eq!(all.len(), 9, "{id}: {leaders:?}");
    }
}

#[test]
fn a_node_that_stays_down_is_replaced_and_may_return() {
    let mut cluster = Cluster::new(NINE, 9, 3);
    cluster.stop(5);
    cluster.wait(REPLACE_AFTER / 2);
    cluster.settle();
    assert_eq!(cluster.copies, 0);
    cluster.wait(REPLACE_AFTER / 2);
    cluster.settle_checking(Cluster::assert_safe);
    assert_eq!((cluster.replicas(NodeId(5)), cluster.copies), (0, 3));
    cluster.start(5);
    cluster.settle_checking(Cluster::assert_safe);
    assert_eq!((cluster.replicas(NodeId(5)), cluster.copies), (3, 6));
}

#[test]
fn the_time_in_which_the_cluster_was_stopped_makes_no_node_overdue() {
    let mut cluster = Cluster::new(NINE, 8, 3);
    cluster.stop(5);
    cluster.wait(REPLACE_AFTER * 2);
    cluster.start(cluster.leader().0);
    cluster.settle();
    assert_eq!(cluster.copies, 0);
}

#[test]
fn a_lost_zone_is_replaced_only_by_another_zone() {
    let mut cluster = Cluster::new(NINE, 8, 3);
    (7..=9).for_each(|id| cluster.stop(id));
    cluster.wait(REPLACE_AFTER);
    cluster.settle_checking(Cluster::assert_safe);
    assert_eq!(cluster.copies, 0);
    let new = cluster.join('d');
    cluster.settle_checking(Cluster::assert_safe);
    assert_eq!(cluster.replicas(NodeId(new)), 8);
    assert!(cluster.voters[&GroupId::META].contains(&NodeId(new)));
}

#[test]
fn a_group_without_a_majority_stays_where_it_is() {
    let mut cluster = Cluster::new("-------", 1, 3);
    let before = cluster.placed(1).clone();
    for id in &before.members[..2] {
        cluster.stop(id.0);
        cluster.plan();
    }
    cluster.wait(REPLACE_AFTER);
    cluster.settle();
    assert_eq!(*cluster.placed(1), before);
}

#[test]
fn a_move_to_a_dead_node_is_taken_back_and_the_leave_goes_on() {
    let (mut cluster, source, target) = moving();
    cluster.stop(target);
    cluster.settle();
    assert!(!cluster.placed(1).moving && cluster.placed(1).names(NodeId(source)));
    let why = leave_waits(
        NodeId(source),
        &cluster.meta,
        &cluster.status(GroupId::META),
    );
    assert!(why.unwrap().ends_with(&format!("for n{target} (down)")));
    cluster.join('-');
    cluster.settle();
    assert!(!cluster.meta.members().contains_key(&NodeId(source)));
}

#[test]
fn both_sets_of_a_move_run_their_replicas_and_may_not_leave() {
    let (cluster, source, target) = moving();
    for id in [source, target].map(NodeId) {
        assert!(starts_replica(id, cluster.placed(1), || false));
        assert!(!stops_replica(id, cluster.placed(1)));
        assert!(!holds_nothing(id, cluster.meta.placement()));
    }
    let of_old_version = ReplicaSet {
        former: Vec::new(),
        ..cluster.placed(1).clone()
    };
    assert!(starts_replica(NodeId(source), &of_old_version, || true));
    assert!(!starts_replica(NodeId(source), &of_old_version, || false));
}

/// The second move has the same members as the first. A report that it is done would stop a replica that still votes.
#[test]
fn commands_for_an_earlier_move_change_nothing() {
    let (mut cluster, _, target) = moving();
    let first = cluster.placed(1).clone();
    cluster.stop(target);
    let back = taken_back(GroupId(1), &cluster.meta, &cluster.status(GroupId(1))).unwrap();
    cluster.settle();
    cluster.start(target);
    cluster.plan();
    let second = cluster.placed(1).clone();
    assert!(second.moving && second.members == first.members);
    cluster.propose(settled(1, &first));
    cluster.propose(Command::Place(back.into()));
    assert_eq!(*cluster.placed(1), second);
}

#[test]
fn no_move_begins_to_a_node_that_has_begun_to_drain() {
    let mut cluster = Cluster::new("---", 4, 3);
    let (new, before) = (cluster.join('-'), cluster.meta.placement().clone());
    let moves = next_moves(
        cluster.leader(),
        &cluster.meta,
        cluster.now_ms,
        REPLACE_AFTER,
    );
    cluster.commit(
        NodeId(new),
        1,
        Command::Draining(Draining { draining: true }),
    );
    cluster.propose(Command::Place(Place::from(moves[0].clone())));
    cluster.settle();
    assert_eq!(*cluster.meta.placement(), before);
}

fn report_unfit(cluster: &mut Cluster, id: u64, groups: &[u32]) {
    let groups = groups.to_vec();
    let unfit = Command::SetUnfitGroups(SetUnfitGroups { groups });
    cluster.commit(NodeId(id), 1, unfit);
}

#[test]
fn a_move_that_does_not_fit_is_taken_back_and_goes_to_another_node() {
    let (mut cluster, source, target) = moving();
    report_unfit(&mut cluster, target, &[1]);
    cluster.settle();
    assert!(!cluster.placed(1).names(NodeId(target)));
    let status = cluster.status(GroupId::META);
    let why = leave_waits(NodeId(source), &cluster.meta, &status).unwrap();
    let awaited = format!("n{target} (too little memory or disk)");
    assert!(why.contains(&awaited), "{why}");
    let new = cluster.join('-');
    cluster.settle();
    assert!(cluster.placed(1).names(NodeId(new)));
    assert!(!cluster.meta.members().contains_key(&NodeId(source)));
}

#[test]
fn a_new_node_gets_only_the_groups_that_fit_until_it_has_room() {
    let mut cluster = Cluster::new("---", 4, 3);
    let new = cluster.join('-');
    report_unfit(&mut cluster, new, &[1, 2, 3]);
    cluster.settle();
    assert!(cluster.placed(4).names(NodeId(new)));
    assert_eq!(cluster.replicas(NodeId(new)), 1);
    report_unfit(&mut cluster, new, &[]);
    cluster.settle();
    assert_eq!(cluster.replicas(NodeId(new)), 3);
}

#[test]
fn voters_and_replicas_follow_a_reshape() {
    let mut cluster = Cluster::new(NINE, 8, 3);
    for size in [5, 3] {
        assert_eq!(cluster.reshape(size, size), "");
        cluster.settle_checking(Cluster::assert_safe);
        assert!(
            cluster
                .voters
                .values()
                .all(|voters| voters.len() == size as usize)
        );
        cluster.assert_even();
    }
}

#[test]
fn a_bad_shape_is_refused_with_the_reason_and_changes_nothing() {
    for (zones, down, voters, factor, reason) in [
        (NINE, &[][..], 4, 5, "must be 3 or 5, not 4"),
        (NINE, &[], 5, 8, "must be 1 to 7, not 8"),
        (NINE, &[], 0, 2, "the loss of a zone would cost"),
        (NINE, &[], 0, 4, "needs more zones"),
        ("aaabc", &[], 5, 0, "needs more zones"),
        ("----", &[], 0, 5, "needs 5 nodes, and the cluster has 4"),
        ("-----", &[5], 5, 0, "that are up and not draining"),
        ("-----", &[4, 5], 0, 1, "which is no majority"),
    ] {
        let mut cluster = Cluster::new(zones, 16, 3);
        down.iter().for_each(|id| cluster.stop(*id));
        let before = *cluster.meta.settings();
        let why = cluster.reshape(voters, factor);
        assert!(why.contains(reason), "{zones}, {voters}, {factor}: {why:?}");
        assert_eq!(*cluster.meta.settings(), before);
    }
}

#[test]
fn the_last_node_of_the_third_zone_may_not_leave() {
    let mut cluster = Cluster::new("aabc", 8, 3);
    let why = cluster.leave(4);
    assert!(why.contains("in zone \"c\""), "{why}");
    assert!(!cluster.member(4).leaving);
    cluster.join('c');
    assert_eq!(cluster.leave(4), "");
    cluster.settle_checking(Cluster::assert_safe);
    assert!(!cluster.meta.members().contains_key(&NodeId(4)));
}

#[test]
fn an_outage_of_the_whole_cluster_does_not_count_towards_forgetting() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let mut cluster = Cluster::new("-----", 1, 5);
    let forgotten = |cluster: &Cluster| {
        let (status, down_after) = (cluster.status(GroupId::META), Duration::from_secs(2));
        let (meta, now_ms) = (&cluster.meta, cluster.now_ms);
        member_to_forget(NodeId(1), meta, &status, now_ms, down_after, Some(HOUR))
    };
    cluster.stop(5);
    cluster.wait(2 * HOUR);
    for id in 1..=4 {
        cluster.start(id);
        assert_eq!(forgotten(&cluster), None);
    }
    cluster.wait(HOUR / 2);
    assert_eq!(forgotten(&cluster), None);
    cluster.wait(HOUR / 2);
    cluster.start(1);
    cluster.wait(HOUR / 60);
    assert_eq!(forgotten(&cluster), Some(NodeId(5)), "the others stayed up");
}

#[test]
fn a_cluster_is_not_done_while_a_group_waits_for_its_third_zone() {
    let mut cluster = Cluster::new("aab", 2, 3);
    let new = cluster.join('c');
    let progress = |cluster: &Cluster| Progress::new(&cluster.meta, &cluster.status(GroupId::META));
    report_unfit(&mut cluster, new, &[2]);
    cluster.settle();
    let waiting = progress(&cluster);
    assert_eq!((waiting.is_done, waiting.groups_done), (false, 1));
    assert!(waiting.waits.unwrap().contains("too little memory or disk"));
    report_unfit(&mut cluster, new, &[]);
    cluster.settle();
    assert!(progress(&cluster).is_done);
}

#[test]
fn a_move_delays_a_rolling_restart_but_not_the_start_of_all_nodes() {
    let (mut cluster, source, target) = moving();
    let mut holders = cluster.placed(1).members.iter().copied();
    let holder = holders.find(|id| id.0 != target).unwrap();
    let waits_for = |cluster: &Cluster| {
        let mut readiness = Readiness::new(holder, 1);
        let mut growing = readiness.growing(&cluster.meta, &cluster.status(GroupId::META));
        growing.retain(|id| *id != GroupId::META);
        (growing, readiness.behind(&cluster.meta, &BTreeSet::new()))
    };
    cluster.wait(REPLACE_AFTER);
    cluster.start(holder.0);
    assert_eq!(waits_for(&cluster), (vec![GroupId(1)], vec![GroupId(1)]));
    (1..=4).for_each(|id| cluster.start(id));
    assert!(cluster.placed(1).names(NodeId(source)), "it still moves");
    assert_eq!(waits_for(&cluster), (vec![], vec![GroupId(1)]));
}
