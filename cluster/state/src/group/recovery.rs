//! Prepares the state of a session group for a new cluster, after the old cluster has lost its majority. Pure.

use bytes::Bytes;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::replica::INDEX_STEP;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::{SetLane, ShareLane, Wants};

use super::machine::GroupMachine;
use super::sessions::{SessionNo, parse};
use super::state::GroupState;

impl GroupMachine {
    /// Makes the state go on at `index`. Epochs and keys go on there too, so they are above all that the lost majority gave out.
    pub fn recover(&self, index: u64) {
        let state = &mut *self.state.write();
        state.index = index;
        state.last_epoch = state.last_epoch.max(index);
        state.outbox.last_key = state.outbox.last_key.max(index);
        state.sessions.shares_mut().0.raise_keys(index);
        state.sessions.shares_mut().0.reset_generations();
        // The groups may disagree on how far a restore is. A group that stayed closed would refuse its clients for ever.
        state.gate = Default::default();
    }

    /// Creates the lanes that the group lacks, because it was lost or its replica was behind. A message for a missing lane would
    /// pass the queue by, and a missing home would end all lanes. Call it after [`GroupMachine::recover`], with the
    /// [`GroupState::wanted_lanes`] of all groups.
    pub fn recover_lanes(&self, group: GroupId, groups: u32, orders: &[SetLane]) {
        let state = &mut *self.state.write();
        let (index, now_ms) = (state.index, state.time_ms);
        for mut order in orders.iter().cloned() {
            let Some(head) = &mut order.share else {
                continue;
            };
            let home = GroupId::of(&head.share, groups) == group;
            if let Some(lane) = head.lane.filter(|lane| home || lane.count >= group.0) {
                let (lane, shares) = (ShareLane { home, ..lane }, state.sessions.shares_mut().0);
                head.lane = Some(lane);
                if home {
                    shares.recover_home(&head.share, lane, now_ms);
                }
                shares.open_lane(&order, index);
            }
        }
    }
}

impl GroupState {
    /// Tells whether a session is older than the last recovery, or comes from a backup. Its client may then know more than the
    /// group.
    pub fn is_recovered(&self, session: SessionNo) -> bool {
        let since = self.sessions.since(session);
        let is_older = |epoch: u64| epoch / INDEX_STEP < self.last_epoch / INDEX_STEP;
        since.is_some_and(|epoch| is_older(epoch) || self.gate.has_loaded(epoch))
    }

    /// All nodes that have proposed to the group. Every owner of a client is among them.
    pub fn proposers(&self) -> Vec<NodeId> {
        let records = self.ledger.records();
        records.map(|record| NodeId(record.node_id)).collect()
    }

    /// The lanes that the shared queues of this group need in other groups.
    pub fn wanted_lanes(&self) -> Vec<SetLane> {
        self.sessions.shares().recovery_orders().collect()
    }

    /// The routes that the group's sessions and shared queues need, each with its number of lanes.
    pub fn wanted_routes(&self) -> Vec<(SubscriptionFilter, Wants, u32)> {
        let mut routes = Vec::new();
        let mut add = |text: &str, wants, lanes| {
            let filter = parse(Bytes::copy_from_slice(text.as_bytes()));
            routes.extend(filter.map(|filter| (filter, wants, lanes)));
        };
        let sessions = &self.sessions;
        sessions.for_some_wanted(0, usize::MAX, |text, wanted| add(text, wanted.wants, 0));
        for (text, wanted) in sessions.shares().iter() {
            add(text, wanted.wants(), wanted.lanes);
        }
        routes
    }
}
