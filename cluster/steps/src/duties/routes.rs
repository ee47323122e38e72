//! Keeps the routes to a session group consistent with the group's subscriptions. A client's node sets the routes that its SUBACK
//! needs. The group's leader withdraws unused routes. It also compares all routes periodically, because nodes can fail between
//! two steps and commands can overtake each other.

use std::collections::VecDeque;
use std::sync::Arc;

use flotte_cluster_state::group::{GroupState, Unwanted, parse_filter};
use flotte_cluster_state::meta::{DeviceGroups, Routes};
use flotte_cluster_types::id::GroupId;
use flotte_mqtt::topic::TopicFilter;
use flotte_proto::{SetGroupRoute, Wants};

/// How long a route stays after its last subscriber has left. Many clients subscribe again soon.
const LINGER_MS: u64 = 1_000;
/// The maximum number of filters queued for withdrawal. The next comparison finds the rest.
const UNWANTED_MAX: usize = 100_000;
/// Filters per step. A step holds the locks of the group state and the meta state.
const STEP: usize = 1_000;
/// The minimum pause between comparisons. It is also at least ten ticks for each step of the last comparison.
/// Do not measure that comparison in state time, which jumps when a group begins, and after an outage.
const PAUSE_MS: u64 = 5_000;
const PAUSE_PER_STEP_MS: u64 = 1_000;

#[derive(Debug)]
pub(super) struct RouteSync {
    group: GroupId,
    /// The active patterns of device topics.
    pub devices: Arc<DeviceGroups>,
    /// Filters without subscribers, each with the state time at which it was queued.
    unwanted: VecDeque<(u64, Unwanted)>,
    /// Filters that lost their subscribers since the last step.
    came: Vec<Unwanted>,
    comparison: Comparison,
    /// The steps of the present comparison.
    steps: u64,
    /// Route proposals are in flight.
    sets: bool,
}

/// The progress of a full comparison.
#[derive(Debug, Clone, Copy)]
enum Comparison {
    /// The next comparison starts at this state time.
    Pause(u64),
    /// Checks that every subscribed filter has a route. Holds the position in the group's tree.
    Wanted(usize),
    /// Checks that every route has a subscriber. Holds the position in the meta group's tree.
    Routed(usize),
}

impl RouteSync {
    pub fn new(group: GroupId) -> Self {
        RouteSync {
            group,
            devices: Arc::default(),
            unwanted: VecDeque::new(),
            came: Vec::new(),
            comparison: Comparison::Pause(0),
            steps: 0,
            sets: false,
        }
    }

    /// Restarts the work when this node becomes the leader.
    pub fn begin(&mut self) {
        self.unwanted.clear();
        self.comparison = Comparison::Pause(0);
    }

    pub fn handle_unwanted(&mut self, unwanted: Vec<Unwanted>) {
        let capacity = UNWANTED_MAX.saturating_sub(self.unwanted.len() + self.came.len());
        self.came.extend(unwanted.into_iter().take(capacity));
    }

    pub fn handle_routed(&mut self) {
        self.sets = false;
    }

    /// Runs the next step and returns the routes to set or withdraw.
    pub fn poll(&mut self, state: &GroupState, routes: &Routes, now_ms: u64) -> Vec<SetGroupRoute> {
        let came = self.came.drain(..).map(|unwanted| (now_ms, unwanted));
        self.unwanted.extend(came);
        if self.sets {
            return Vec::new();
        }
        let mut set = Vec::new();
        while let Some((since_ms, _)) = self.unwanted.front()
            && since_ms + LINGER_MS <= now_ms
            && set.len() < STEP
            && let Some((_, unwanted)) = self.unwanted.pop_front()
        {
            set.extend(difference(
                self.group,
                &unwanted.filter,
                state,
                routes,
                &self.devices,
            ));
        }
        if set.is_empty() {
            self.compare(state, routes, now_ms, &mut set);
        }
        self.sets = !set.is_empty();
        set
    }

    pub fn is_busy(&self) -> bool {
        let withdraws = !self.unwanted.is_empty() || !self.came.is_empty();
        withdraws || !matches!(self.comparison, Comparison::Pause(_))
    }

    fn compare(
        &mut self,
        state: &GroupState,
        routes: &Routes,
        now_ms: u64,
        set: &mut Vec<SetGroupRoute>,
    ) {
        let (group, devices) = (self.group, &self.devices);
        self.steps += 1;
        self.comparison = match self.comparison {
            Comparison::Pause(until_ms) if now_ms < until_ms => return,
            Comparison::Pause(_) => {
                self.steps = 0;
                Comparison::Wanted(0)
            }
            Comparison::Wanted(from) => {
                let sessions = state.sessions();
                let next = sessions.for_some_wanted(from, STEP, |filter, _| {
                    if !devices.leads_to(filter.as_bytes(), group) {
                        set.extend(difference(group, filter, state, routes, devices));
                    }
                });
                next.map_or(Comparison::Routed(0), Comparison::Wanted)
            }
            Comparison::Routed(from) => {
                let next = routes.for_some_of_group(group, from, STEP, |filter, _| {
                    set.extend(difference(group, filter, state, routes, devices));
                });
                let pause =
                    Comparison::Pause(now_ms + PAUSE_MS.max(PAUSE_PER_STEP_MS * self.steps));
                next.map_or(pause, Comparison::Routed)
            }
        };
    }
}

/// Returns the command that corrects a filter's route, if the route differs from the subscriptions.
fn difference(
    group: GroupId,
    filter: &str,
    state: &GroupState,
    routes: &Routes,
    devices: &DeviceGroups,
) -> Option<SetGroupRoute> {
    let text = bytes::Bytes::copy_from_slice(filter.as_bytes());
    let parsed: TopicFilter = parse_filter(text.clone()).ok()?.filter;
    let wants = match devices.leads_to(&text, group) {
        true => Wants::Nothing,
        false => state.sessions().wanted(&parsed).wants,
    };
    let (known, version) = match routes.group_route(&parsed, group) {
        Some((wants, version, _)) => (wants, version),
        None => (Wants::Nothing, 0),
    };
    // Keep a route with a higher version: it reflects entries that this replica has not applied yet.
    let version_here = state.index();
    (known != wants && version <= version_here).then_some(SetGroupRoute {
        group: group.0,
        filter: text,
        share: None,
        lanes: 0,
        added: 0,
        wants: wants.into(),
        version: version_here,
    })
}
