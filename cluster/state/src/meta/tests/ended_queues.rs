//! Tests of the routes of shared queues that have ended.

use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::{SetGroupRoute, Wants};

use super::*;
use crate::group::parse_filter;

fn at(level: FeatureLevel) -> Rig {
    let mut rig = Rig::new();
    (rig.state.level, rig.entry_level) = (level, level.number());
    rig
}

impl Rig {
    /// Sets or withdraws the route of `$share/g/FILTER` to four lanes. Returns the version of its route afterwards.
    fn route_queue(&mut self, filter: &str, wants: Wants, version: u64) -> Option<u64> {
        self.route_lanes(filter, wants, version, 4)
    }

    fn route_lanes(&mut self, filter: &str, wants: Wants, version: u64, lanes: u32) -> Option<u64> {
        self.route_added(filter, wants, version, (lanes, 0))
    }

    fn route_added(
        &mut self,
        filter: &str,
        wants: Wants,
        version: u64,
        (lanes, added): (u32, u64),
    ) -> Option<u64> {
        let route = SetGroupRoute {
            group: 1,
            filter: filter.to_owned().into(),
            share: Some("g".into()),
            wants: wants.into(),
            version,
            lanes,
            added,
        };
        self.run(node(1, 1), Command::SetGroupRoute(route));
        let share = parse_filter(format!("$share/g/{filter}").into()).unwrap();
        let queue_route = self.state.routes.queue_route(&share.share?, &share.filter);
        queue_route.map(|queue_route| queue_route.version)
    }
}

#[test]
fn the_route_of_an_ended_queue_cannot_be_set_again() {
    let mut rig = at(FeatureLevel::LANES);
    // The withdrawal overtakes the route.
    rig.route_queue("a", Wants::Nothing, 7);
    assert_eq!(rig.route_queue("a", Wants::Reliable, 5), None);
    assert_eq!(rig.route_queue("b", Wants::Reliable, 5), Some(5));
    assert_eq!(rig.route_queue("a", Wants::Reliable, 8), Some(8));
    assert_eq!(rig.route_queue("a", Wants::Nothing, 7), Some(8));
    assert_eq!(rig.route_queue("a", Wants::Nothing, 8), None);
    rig.route_queue("a", Wants::Nothing, 7);
    assert_eq!(rig.route_queue("a", Wants::Reliable, 8), None);
}

#[test]
fn a_queue_that_begins_again_with_other_lanes_names_the_groups_that_know_its_keys() {
    let share = parse_filter("$share/g/a".into()).unwrap();
    let publisher = (0..)
        .map(|id: u8| [id])
        .find(|id| GroupId::of(id, 4).0 == 3);
    let former = |rig: &Rig| {
        let groups = rig.state.former_lanes(&share, &publisher.unwrap());
        Vec::from_iter(groups.into_iter().map(|group| group.0))
    };
    let mut rig = at(FeatureLevel::LANES);
    rig.route_queue("a", Wants::Reliable, 5);
    rig.route_queue("a", Wants::Nothing, 7);
    rig.route_queue("a", Wants::Reliable, 8);
    assert_eq!(former(&rig), [0; 0]);
    // This route overtakes the withdrawal.
    rig.route_lanes("a", Wants::Reliable, 10, 0);
    assert_eq!(former(&rig), [3]);
    rig.route_queue("a", Wants::Nothing, 11);
    rig.route_queue("a", Wants::Reliable, 12);
    assert_eq!(former(&rig), [1]);
}

/// After a recovery, the route has a higher version than its queue.
#[test]
fn added_lanes_keep_the_version_of_the_route_and_leave_a_later_queue_alone() {
    let share = parse_filter("$share/g/a".into()).unwrap();
    let publisher = (0..)
        .map(|id: u8| [id])
        .find(|id| GroupId::of(id, 4).0 == 3);
    for (routed, has_lanes) in [(5, true), (100, true), (102, false)] {
        let mut rig = at(FeatureLevel::ADDED_LANES);
        rig.route_lanes("a", Wants::Reliable, routed, 0);
        assert_eq!(
            rig.route_added("a", Wants::Reliable, 5, (4, 101)),
            Some(routed)
        );
        rig.route_lanes("a", Wants::Reliable, routed, 0);
        let former = rig.state.former_lanes(&share, &publisher.unwrap());
        assert_eq!(former.contains(&GroupId(1)), has_lanes, "{routed}");
    }
}

#[test]
fn only_the_latest_ended_queues_are_remembered_and_none_while_an_older_node_runs() {
    let remembered = |mut rig: Rig| {
        for number in 0..40 {
            rig.route_queue(&format!("{number:010000}"), Wants::Nothing, number);
        }
        Vec::from_iter(rig.state.ended_queues.records().map(|one| one.version))
    };
    assert_eq!(remembered(at(FeatureLevel::LANES)), Vec::from_iter(14..40));
    assert!(remembered(at(FeatureLevel::EXACT_QUEUES)).is_empty());
}
