//! What the node of a member of a shared subscription tells the group that keeps the queue, and what it may read.

use flotte_cluster_state::group::{GroupState, PageSize, QueuedCopy};
use flotte_cluster_state::meta::Routes;
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_proto::meta_command::Command;
use flotte_proto::{
    Fate, GroupWants, JoinShare, JoinShareReply, LaneWish, QueueLimits, ShareLane, ShareStrategy,
    Wants,
};

use super::acks::QueueKey;
use super::commands::set_group_route;

/// The log index of a join that is not committed yet.
pub const NOT_JOINED: u64 = u64::MAX;
/// A window up to this size runs out quickly, so the member's acknowledgements are proposed without delay.
const FEW: u32 = 32;

/// The parameters with which a client joins a shared subscription.
#[derive(Debug, Clone, Copy)]
pub struct ShareTerms {
    /// The granted subscription options.
    pub options: SubscribeOptions,
    /// The subscription identifier, or 0 for none.
    pub id: u32,
    /// The maximum number of messages in flight to this member.
    pub window: u32,
    /// The client has a durable session in a session group.
    pub is_durable: bool,
    /// What each lane may assign at first. `None` below [`FeatureLevel::TAKEN_JOBS`].
    pub credit: Option<u32>,
    /// The session had the subscription before this join.
    pub is_known: bool,
    pub limits: QueueLimits,
    /// How the shared queue chooses a member.
    pub strategy: ShareStrategy,
    /// The number of lanes of the queue, if this join creates it.
    pub lanes: u32,
    pub lane_wish: LaneWish,
    /// How many packet ids the member has for this subscription.
    pub ids: u32,
    /// How many it has for added lanes.
    pub added_ids: u32,
}

impl ShareTerms {
    /// The command that joins with these terms. It leaves out what some node does not understand yet.
    pub fn join(&self, member: QueueKey, level: FeatureLevel) -> JoinShare {
        let strategy = match self.strategy {
            ShareStrategy::ByTopic => ShareStrategy::WaitByTopic,
            ShareStrategy::Sticky => ShareStrategy::WaitSticky,
            other => other,
        };
        let mut join = JoinShare {
            share: member.share,
            client: member.client,
            epoch: member.epoch,
            options: u32::from(self.options.to_byte()),
            id: self.id,
            window: self.window,
            durable: self.is_durable,
            limits: Some(self.limits),
            strategy: strategy.into(),
            // No QoS 2 message moves before the node has taken it.
            restricted: true,
            remembers: self.is_durable,
            resumes: self.is_durable && self.is_known,
            counts_open: true,
            lanes: self.lanes,
            lane: None,
            ids: self.ids,
            credit: self.credit,
            turn: 0,
            ..JoinShare::default()
        };
        if level >= FeatureLevel::ADDED_LANES {
            join.set_lane_wish(self.lane_wish);
        }
        super::legacy::fit_join(&mut join, self.strategy, level);
        join
    }
}

/// The command for the other lanes, after the home group has answered `join` with its own lane. The route must not be set before
/// all lanes have accepted it: a missing lane would let messages pass the queue by.
pub fn join_of_lanes(join: JoinShare, lane: ShareLane, added_ids: u32) -> JoinShare {
    JoinShare {
        ids: if lane.added { added_ids } else { join.ids },
        lane: Some(ShareLane {
            home: false,
            ..lane
        }),
        ..join
    }
}

/// Withdraws the route to the lanes of a queue, after its home group has answered that there is no queue.
/// SUBACK must wait for that, because the other lanes take messages until they learn of the end.
pub fn withdrawal_of_lanes(
    filter: &SubscriptionFilter,
    reply: &JoinShareReply,
    routes: &Routes,
) -> Option<Command> {
    let queue_route = routes.queue_route(filter.share.as_ref()?, &filter.filter)?;
    let nothing = GroupWants {
        wants: Wants::Nothing.into(),
        version: reply.ended_below.checked_sub(1)?,
        ..GroupWants::default()
    };
    (queue_route.lanes.count > 0).then(|| set_group_route(filter, queue_route.lanes.home, nothing))
}

/// Returns a member's copies from number `from` on. `joined` is the log index of its first join. An older state may still show a
/// previous membership of the same connection, whose numbers name other messages.
pub fn page(
    state: &GroupState,
    member: &QueueKey,
    joined: u64,
    from: u64,
    size: PageSize,
) -> Vec<QueuedCopy> {
    if state.index() < joined {
        return Vec::new();
    }
    let shares = state.sessions().shares();
    shares.page(&member.share, &member.client, member.epoch, from, size)
}

/// Tells whether the outcome of a message must be proposed at once, for a member with this window.
pub fn is_urgent(fate: Fate, window: u32) -> bool {
    window <= FEW || matches!(fate, Fate::Returned | Fate::Refused | Fate::Accepted)
}

/// Tells whether the routes name a member of a subscription, apart from one that leaves at the node `leaving`.
pub fn has_routed_member(
    routes: &Routes,
    filter: &SubscriptionFilter,
    leaving: Option<NodeId>,
) -> bool {
    let names = filter.share.iter();
    let mut nodes = names.flat_map(|name| routes.share_members(name, &filter.filter));
    nodes.any(|(node, members)| {
        !members.away && members.count > u32::from(Some(node.node) == leaving)
    })
}
