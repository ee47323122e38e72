//! Joins local members of shared subscriptions to their durable queues, and ends their membership.

use std::sync::Arc;

use flotte_cluster::handle::intake::LaneTerms;
use flotte_cluster::handle::{QueueOwner, Refused, ShareTerms};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::wire::{PacketLimit, ShareStrategy};
use flotte_config::shared::Strategy;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::session::IdBlock;
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_mqtt::{ClientId, QoS};
use foldhash::quality::RandomState;
use futures::future::BoxFuture;
use hashbrown::HashMap;
use tokio::sync::oneshot;

use super::consumer::ShareConsumer;
use super::rights::Reader;
use crate::router::Router;
use crate::session::Session;

/// The most messages assigned to one member at a time. The limit leaves messages for faster members.
const WINDOW_MAX: u32 = 256;

/// All such members on this node, by subscription and client.
pub(in crate::router) type Consumers =
    HashMap<SubscriptionFilter, HashMap<ClientId, Arc<ShareConsumer>, RandomState>, RandomState>;

/// Why a member joins the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::router) enum Joining {
    /// The client has sent SUBSCRIBE.
    Subscribes,
    /// The session has the subscription already.
    Continues,
}

impl Router {
    /// Joins a member to the durable queue of its shared subscription, if the queue exists or this member needs one. Resolves to
    /// the meta index that all nodes must apply before SUBACK. The caller holds [`Session::memberships`], and need not await
    /// the result.
    pub(in crate::router) fn join_share(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
        options: SubscribeOptions,
        id: u32,
        joining: Joining,
    ) -> Option<BoxFuture<'static, Result<Option<u64>, Refused>>> {
        let name = filter.share.as_ref()?;
        let is_durable = session.is_durable();
        let is_stored = is_durable && (options.qos > QoS::AtMostOnce || self.queue.qos0);
        if !is_stored && self.cluster().shares().queue_route(filter).is_none() {
            if self.cluster().feature_level() < FeatureLevel::LANES {
                return None;
            }
            // Other nodes may still have the route to the lanes of a queue that has ended.
            let applied = self.cluster().shares().meta_index();
            return Some(Box::pin(std::future::ready(Ok(Some(applied)))));
        }
        // No window means that the client is not connected yet. It joins once it is connected.
        let window = session.output().lock().window()?;
        let lanes = self.lanes_for(filter, name.as_str(), window);
        let lane_wish = self.lanes.wish(name.as_str(), window);
        let consumer = self.consumer(session, filter, lanes)?;
        let owner = QueueOwner::Share(name.as_str());
        let limits = self.cluster().queues().queue_limits(owner, self.queue);
        let window = u32::from(window).min(limits.window).min(WINDOW_MAX);
        let is_bound = matches!(
            self.strategy,
            Strategy::HashClient | Strategy::HashTopic | Strategy::Sticky
        );
        let packet_limit = session
            .output()
            .lock()
            .packet_limit()
            .map(|(bytes, mountpoint)| PacketLimit {
                bytes,
                subscription_id: id,
                mountpoint: mountpoint.into(),
            });
        let mountpoint = session.output().lock().mountpoint().cloned();
        let reader = Reader {
            packet_limit,
            other_mountpoint: mountpoint.filter(|one| one.inside(filter.filter.as_str()).is_none()),
            qos: options.qos,
            is_bound,
        };
        let terms = LaneTerms {
            window,
            is_bound,
            is_exact: options.qos == QoS::ExactlyOnce,
            ..LaneTerms::default()
        };
        let added = self
            .add_member(session, &consumer, terms, reader)
            .unwrap_or_default();
        let terms = ShareTerms {
            options,
            id,
            window,
            is_durable,
            credit: added.credit,
            is_known: joining == Joining::Continues,
            limits,
            strategy: strategy_of(self.strategy),
            lanes,
            lane_wish,
            // A live session numbers its messages by itself.
            ids: consumer.ids.map_or(u16::MAX.into(), IdBlock::ids),
            added_ids: session.stored().map_or(u16::MAX.into(), |stored| {
                stored.id_blocks().for_added_lanes(filter).ids()
            }),
        };
        Some(consumer.member.join(terms, added.rights))
    }

    fn known_consumer(
        &self,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
    ) -> Option<Arc<ShareConsumer>> {
        let consumers = self.consumers.lock();
        let known = consumers.get(filter)?.get(&session.client);
        known.filter(|known| known.is_of(session)).cloned()
    }

    /// The number of lanes that the queue has, or that a member with this window would create.
    fn lanes_for(&self, filter: &SubscriptionFilter, name: &str, window: u16) -> u32 {
        let cluster = self.cluster();
        match cluster.shares().queue_route(filter) {
            Some(queue_route) => queue_route.lanes.count,
            None if (self.lanes).are_wanted(
                name,
                window,
                cluster.shares().has_more_nodes_than_replicas(),
            ) =>
            {
                cluster.shares().possible_lanes()
            }
            None => 0,
        }
    }

    /// Joins a session to the queues of its existing shared subscriptions, for example after a reconnect.
    pub(in crate::router) fn join_shares(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filters: &[SubscriptionFilter],
    ) {
        for filter in filters {
            let _memberships = session.memberships().lock();
            self.join_again(session, filter);
        }
    }

    /// Joins with the current terms, if the session still has the subscription. The caller holds [`Session::memberships`].
    fn join_again(self: &Arc<Self>, session: &Arc<Session>, filter: &SubscriptionFilter) {
        let known = {
            let subscriptions = self.subscriptions.read();
            let members = subscriptions.members(filter);
            let member = members.and_then(|members| members.find(session));
            member.map(|one| (one.options, one.id))
        };
        if let Some((options, id)) = known {
            drop(self.join_share(session, filter, options, id, Joining::Continues));
        }
    }

    /// The value of `id_block` in the record of a subscription.
    pub fn id_block_to_store(&self, session: &Session, filter: &SubscriptionFilter) -> u32 {
        let stored = session
            .stored()
            .filter(|_| filter.share.is_some() && self.has_exact_queues());
        stored.map_or(0, |stored| stored.id_blocks().own(filter, false).number())
    }

    pub(super) fn has_exact_queues(&self) -> bool {
        self.cluster().feature_level() >= FeatureLevel::EXACT_QUEUES
    }

    /// Returns the member's `ShareConsumer`, and creates it if needed.
    fn consumer(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
        lanes: u32,
    ) -> Option<Arc<ShareConsumer>> {
        let route = self.cluster().shares().queue_route(filter);
        let is_divided = lanes > 0 && route.is_none_or(|route| route.added_ms == 0);
        let ids = session
            .stored()
            .map(|stored| stored.id_blocks().own(filter, is_divided));
        let mut consumers = self.consumers.lock();
        let known = consumers
            .get(filter)
            .and_then(|all| all.get(&session.client));
        if let Some(known) =
            known.filter(|known| known.is_of(session) && known.member.epoch() == session.epoch())
        {
            return Some(Arc::clone(known));
        }
        let client = session.client.as_bytes();
        let member = self
            .cluster()
            .shares()
            .share_part(filter, client, session.epoch())?;
        let consumer = ShareConsumer::watching(self, session, member, ids)?;
        let all = consumers.entry(filter.clone()).or_default();
        let previous = all.insert(session.client.clone(), Arc::clone(&consumer));
        drop(consumers);
        drop(previous);
        Some(consumer)
    }

    /// Takes the jobs that a member has been assigned and has room for, and no later ones. The result closes when they are sent.
    pub fn take_last_jobs(
        &self,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
    ) -> Option<oneshot::Receiver<()>> {
        let consumer = self.known_consumer(session, filter)?;
        consumer.member.look_again();
        consumer.fetch();
        self.stop_taking(session, &consumer)
    }

    /// Stops reading the queue after UNSUBSCRIBE or the session's end. After UNSUBSCRIBE, the client completes sent messages.
    pub(in crate::router) fn stop_consuming(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
    ) {
        if let Some(stored) = session.stored() {
            stored.id_blocks().free(filter);
        }
        let mut consumers = self.consumers.lock();
        let Some(all) = consumers.get_mut(filter) else {
            return;
        };
        let known = all.get(&session.client);
        let is_it = known.is_some_and(|one| one.is_of(session));
        let stopped = is_it.then(|| all.remove(&session.client)).flatten();
        if all.is_empty() {
            consumers.remove(filter);
        }
        drop(consumers);
        let Some(stopped) = stopped else { return };
        if !session.is_ended() {
            // Only a member can return its unsent messages to their places. Later they would go to the end of the queue.
            self.remove_member(session, &stopped);
            self.leave_share(session, filter);
            stopped.member.unsubscribe();
        } else if !session.outlives_connection() {
            stopped.member.end_with_connection();
        }
    }

    /// Joins the local members of a shared subscription to its durable queue when the queue appears. Never returns.
    pub async fn follow_shares(self: Arc<Self>) {
        loop {
            for filter in self.cluster().shares().changed().await {
                let members: Vec<_> = {
                    let subscriptions = self.subscriptions.read();
                    let members = subscriptions.members(&filter);
                    let connected = members.into_iter().flat_map(|members| members.connected());
                    connected.map(|one| Arc::clone(&one.session)).collect()
                };
                for session in members {
                    self.join_shares(&session, std::slice::from_ref(&filter));
                }
            }
        }
    }
}

/// Maps the configured strategy to the closest strategy for a queue.
fn strategy_of(configured: Strategy) -> ShareStrategy {
    match configured {
        Strategy::RoundRobin | Strategy::Random | Strategy::LocalFirst => ShareStrategy::InTurn,
        Strategy::LeastInflight => ShareStrategy::LeastInflight,
        Strategy::HashClient | Strategy::HashTopic => ShareStrategy::ByTopic,
        Strategy::Sticky => ShareStrategy::Sticky,
    }
}
