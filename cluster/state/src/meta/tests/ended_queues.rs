//! Tests of the routes of shared queues that have ended.

use flotte_cluster_base::level::FeatureLevel;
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
        let route = SetGroupRoute {
            group: 1,
            filter: filter.to_owned().into(),
            share: Some("g".into()),
            wants: wants.into(),
            version,
            lanes: 4,
        };
        self.run(node(1, 1), Command::SetGroupRoute(route));
        let share = parse_filter(format!("$share/g/{filter}").into()).unwrap();
        let keeper = self.state.routes.keeper(&share.share?, &share.filter);
        keeper.map(|keeper| keeper.version)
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
fn a_queue_that_begins_again_soon_keeps_its_number_of_lanes() {
    let (mut rig, share) = (
        at(FeatureLevel::LANES),
        parse_filter("$share/g/a".into()).unwrap(),
    );
    rig.route_queue("a", Wants::Nothing, 1);
    assert_eq!(rig.state.fixed_lanes(&share, 0), None);
    rig.route_queue("a", Wants::Reliable, 5);
    assert_eq!(rig.state.fixed_lanes(&share, 100_000), Some(4));
    rig.route_queue("a", Wants::Nothing, 7);
    rig.route_queue("a", Wants::Nothing, 9);
    assert_eq!(rig.state.fixed_lanes(&share, 50_000), Some(4));
    assert_eq!(rig.state.fixed_lanes(&share, 100_000), None);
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
