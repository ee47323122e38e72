//! What a session group's leader decides about the lanes of shared subscriptions. The routes tell it which lanes may be wrong, but
//! they can be stale. So it asks the home group of each such lane, and commits the answer.

use bytes::Bytes;
use flotte_cluster_state::group::{GroupState, Growing, parse_filter};
use flotte_cluster_state::meta::{MetaState, Routes};
use flotte_cluster_types::id::GroupId;
use flotte_proto::meta_command::Command;
use flotte_proto::{AddLanes, SetLane, session_command};

use super::shares::withdrawal;

/// The most queues that begin to get lanes at one check. All their members join again.
const ADDED_MAX: usize = 16;

/// The queues of this home group that get lanes by themselves now. More nodes than replicas must have been Up for `after_ms`, so the
/// replacement of a node changes nothing.
pub fn due_lanes(
    state: &GroupState,
    meta: &MetaState,
    now_ms: u64,
    after_ms: u64,
) -> Vec<AddLanes> {
    let (settings, members) = (meta.settings(), meta.members().values());
    let lasting = members.filter(|one| one.up && !one.leaving && now_ms >= one.since_ms + after_ms);
    if lasting.count() <= settings.replication_factor as usize || settings.session_groups < 2 {
        return Vec::new();
    }
    let lacking = state.sessions().shares().lacking_lanes();
    let due = lacking.filter(|(_, growing)| *growing == Growing::Automatic);
    let commands = due.take(ADDED_MAX).map(|(text, _)| AddLanes {
        share: text.to_owned().into(),
        count: settings.session_groups,
        cut: None,
    });
    commands.collect()
}

/// The shares whose home groups must be asked: the group has a lane without members or without a route, or a route without a lane.
pub fn doubtful(group: GroupId, state: &GroupState, routes: &Routes) -> Vec<Bytes> {
    let shares = state.sessions().shares();
    let has_route = |text: &str| {
        let filter = parse_filter(Bytes::copy_from_slice(text.as_bytes())).ok()?;
        let queue_route = routes.queue_route(filter.share.as_ref()?, &filter.filter)?;
        Some(queue_route.lanes.count >= group.0)
    };
    let lanes = shares.other_lanes();
    let lanes =
        lanes.filter(|(text, lacks_members)| *lacks_members || has_route(text) != Some(true));
    let mut found: Vec<String> = lanes.map(|(text, _)| text.to_owned()).collect();
    routes.for_each_durable_share(|name, filter, lanes| {
        if lanes.home != group && lanes.count >= group.0 {
            let text = format!("$share/{}/{filter}", name.as_str());
            found.extend(shares.wanted(&text).is_none().then_some(text));
        }
    });
    found.into_iter().map(Bytes::from).collect()
}

/// The command for the answer of the home group. An added lane gives away no job before a route has named it. Otherwise nobody would
/// ask it for the key of a repeat after the queue has ended.
pub fn lane_command(mut order: SetLane, routes: &Routes) -> session_command::Command {
    let has_lanes = || {
        let filter = parse_filter(order.share.as_ref()?.share.clone()).ok()?;
        let route = routes.queue_route(filter.share.as_ref()?, &filter.filter)?;
        (route.lanes.count > 0).then_some(())
    };
    if has_lanes().is_none() {
        order.gate = None;
    }
    session_command::Command::SetLane(order)
}

/// Withdraws the routes to the lanes of this home group's ended shares. The meta group refuses a late route only while it
/// remembers the withdrawal.
pub fn stale_routes(group: GroupId, state: &GroupState, routes: &Routes) -> Vec<Command> {
    let mut commands = Vec::new();
    routes.for_each_durable_share(|name, filter, lanes| {
        if lanes.home == group && lanes.count > 0 {
            let text = format!("$share/{}/{filter}", name.as_str());
            commands.extend(withdrawal(group, &text, state));
        }
    });
    commands
}

#[cfg(test)]
mod tests {
    use flotte_cluster_state::meta::QueueRoute;
    use flotte_cluster_types::lanes::Lanes;
    use flotte_proto::{JoinShareReply, Wants};

    use super::*;
    use crate::clients::member::withdrawal_of_lanes;

    const SHARE: &str = "$share/g/t";
    const HOME: GroupId = GroupId(2);

    /// Sets or withdraws the route to four lanes. Returns whether that changed the routes.
    fn set(routes: &mut Routes, wants: Wants, version: u64) -> bool {
        let filter = parse_filter(SHARE.into()).unwrap();
        let lanes = Lanes {
            home: HOME,
            count: 4,
        };
        let queue_route = QueueRoute {
            lanes,
            wants,
            version,
            index: 1,
            added_ms: 0,
        };
        routes.set_queue_route(&filter.share.unwrap(), &filter.filter, queue_route)
    }

    #[test]
    fn a_route_to_ended_lanes_is_withdrawn_but_not_that_of_the_next_queue() {
        let (mut routes, filter) = (Routes::default(), parse_filter(SHARE.into()).unwrap());
        let absent = |ended_below| JoinShareReply {
            absent: true,
            ended_below,
            ..JoinShareReply::default()
        };
        assert_eq!(withdrawal_of_lanes(&filter, &absent(9), &routes), None);
        set(&mut routes, Wants::Reliable, 5);
        let while_restoring = absent(0);
        assert_eq!(
            withdrawal_of_lanes(&filter, &while_restoring, &routes),
            None
        );
        assert_eq!(stale_routes(HOME, &GroupState::default(), &routes).len(), 1);
        let Some(Command::SetGroupRoute(order)) = withdrawal_of_lanes(&filter, &absent(9), &routes)
        else {
            panic!("no withdrawal")
        };
        assert!(set(&mut routes, order.wants(), order.version));
        set(&mut routes, Wants::Reliable, 9);
        assert!(!set(&mut routes, order.wants(), order.version));
    }

    /// A recovery sets the routes of the surviving groups, although the survivor's replica of another group may lack the lane.
    #[test]
    fn a_group_asks_for_a_lane_that_it_lacks() {
        let (mut routes, empty) = (Routes::default(), GroupState::default());
        set(&mut routes, Wants::Reliable, 5);
        let asks = |group: &u32| doubtful(GroupId(*group), &empty, &routes) == [SHARE];
        assert!((1..=6).filter(asks).eq([1, 3, 4]));
    }
}
