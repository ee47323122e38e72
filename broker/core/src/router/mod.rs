//! Routes messages between local sessions, other nodes, shared subscriptions and the retained store. The router knows nothing of
//! packet flows or sockets. An acknowledgement reaches the publisher's session as one event.

mod access;
mod announce;
mod buffer_grants;
mod completion;
mod counted;
pub mod deadline;
mod device_replay;
mod durable_replay;
mod enqueue;
mod feed;
mod filling;
mod matched;
mod order;
mod outgoing;
mod pending_routes;
mod publish;
mod repeats;
mod replay;
mod retain;
mod share;
mod sinks;
mod subscribe_limit;
mod subscriptions;

use announce::Announcements;
pub use buffer_grants::{BufferGrants, Grant};
pub use completion::{AckTarget, Completion};
pub use counted::TopicCounters;
pub use enqueue::{DiskVerdict, ForGroups};
pub use filling::Filling;
pub use matched::{MatchCache, Matched, MatchedShare, Share};
pub(crate) use order::count_abandoned;
pub(crate) use outgoing::encode_properties;
pub use outgoing::{Outgoing, properties_from, qos_from, topic_from};
pub use pending_routes::PendingRoutes;
pub use publish::{Full, PublishOutcome};
pub use replay::{Replay, ReplayProgress};
pub(crate) use retain::refusal_of_retain;
pub use retain::{RetainRefusal, retain_command};
use share::dedup::SharedKeys;
pub(crate) use share::jobs::Jobs;
pub use share::members::{Members, Subscriber};
pub use share::node_choice::Round;
pub(crate) use share::node_choice::key_of;
use share::queue::{Consumers, Joining};
pub use subscribe_limit::{Permit, Permits};
pub use subscriptions::{Change, Subscriptions, Target};

use std::num::NonZeroU32;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use flotte_auth::acl::Acl;
use flotte_cluster::fences::Fences;
use flotte_cluster::handle::{Cluster, OrderedTopics, Refused, Repeats};
use flotte_cluster::meta::BranchEpochs;
use flotte_cluster::wire::{OutboxKeys, QueueLimits};
use flotte_config::shared::Strategy;
use flotte_config::{Config, durability};
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::session::Message;
use flotte_mqtt::topic::{SubscriptionFilter, TopicFilter};
use flotte_otlp::Tracer;
use foldhash::quality::RandomState;
use hashbrown::HashMap;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;

use crate::activity::Taps;
use crate::notices::Notices;
use crate::session::Session;

/// Returns the current `$SYS` messages that match a filter.
pub type SysValues = Box<dyn Fn(&TopicFilter) -> Vec<Message> + Send + Sync>;

/// The router of this node; shared by all workers.
pub struct Router {
    me: Weak<Router>,
    /// Runs the tasks that any thread begins.
    runtime: Handle,
    cluster: Cluster,
    acl: Acl,
    /// Logs denied deliveries.
    notices: Arc<Notices>,
    /// Written by every SUBSCRIBE, and read by every match that is not cached.
    subscriptions: RwLock<Subscriptions>,
    /// Counters that invalidate cached local matches.
    epochs: BranchEpochs,
    /// Route changes that are not applied yet.
    announcements: Mutex<Announcements>,
    /// Limits the SUBSCRIBEs in flight.
    permits: Permits,
    /// How the member of a shared subscription is chosen.
    strategy: Strategy,
    lanes: share::LaneChoice,
    /// What an acknowledgement promises.
    durability: durability::Config,
    /// The shared subscriptions that this node publishes to. Before the map grows, entries that no publisher has cached are
    /// removed.
    shares: Mutex<HashMap<SubscriptionFilter, Arc<Share>, RandomState>>,
    /// The shares whose messages have lately taken a detour.
    detours: Mutex<Vec<Arc<Share>>>,
    /// Local members of shared subscriptions that have a durable queue.
    consumers: Mutex<Consumers>,
    fetched: share::FetchedBytes,
    pub buffer_grants: BufferGrants,
    reviews: Mutex<share::Reviews>,
    queue: QueueLimits,
    /// The deduplication keys of messages that were delivered here and may be published again.
    keys: Mutex<OutboxKeys>,
    /// The messages with such a key that were routed from here.
    repeats: Repeats,
    stamp_clock: sinks::StampClock,
    /// Publishers that reconnected with messages still in flight. `has_fences` avoids the lock while there are none.
    fences: Mutex<Fences>,
    has_fences: AtomicBool,
    /// The fences of retained wills and repeats. They are apart, so that only retained messages take this lock.
    retained_fences: Mutex<Fences>,
    /// See [`Router::order_topic`]. Unset until the first call.
    announced_topics: OnceLock<RwLock<OrderedTopics>>,
    /// Like `keys`, for members of shared subscriptions.
    shared_keys: Mutex<SharedKeys>,
    /// Begins the spans of sampled messages.
    tracer: Tracer,
    /// The node is draining.
    leaving: AtomicBool,
    /// Traces and live views.
    taps: Taps,
    pub topic_counters: TopicCounters,
    pub filling: Filling,
    /// The node has a ring of client events.
    records_events: bool,
    /// The source of `$SYS` values. Unset if there are none.
    sys: OnceLock<SysValues>,
    /// The most retained messages per second for one replay. `None` means as fast as the client accepts them.
    retained_rate: Option<NonZeroU32>,
}

impl Router {
    /// A router without subscriptions. Call it inside the runtime of the node.
    pub fn new(
        cluster: Cluster,
        acl: Acl,
        notices: Arc<Notices>,
        config: &Config,
        queue: QueueLimits,
        records_events: bool,
    ) -> Arc<Router> {
        Arc::new_cyclic(|me| Router {
            me: Weak::clone(me),
            runtime: Handle::current(),
            cluster,
            acl,
            notices,
            subscriptions: RwLock::default(),
            epochs: BranchEpochs::default(),
            announcements: Mutex::default(),
            permits: Permits::default(),
            strategy: config.shared.strategy,
            lanes: share::LaneChoice::new(&config.shared),
            durability: config.durability.clone(),
            shares: Mutex::default(),
            detours: Mutex::default(),
            consumers: Mutex::default(),
            fetched: share::FetchedBytes::default(),
            buffer_grants: BufferGrants::default(),
            reviews: Mutex::default(),
            queue,
            keys: Mutex::default(),
            repeats: Repeats::default(),
            stamp_clock: sinks::StampClock::default(),
            fences: Mutex::default(),
            retained_fences: Mutex::default(),
            has_fences: AtomicBool::new(false),
            announced_topics: OnceLock::new(),
            shared_keys: Mutex::default(),
            tracer: Tracer::default(),
            leaving: AtomicBool::new(false),
            taps: Taps::default(),
            filling: Filling::default(),
            topic_counters: TopicCounters::new(&config.metrics.topics),
            records_events,
            sys: OnceLock::new(),
            retained_rate: NonZeroU32::new(config.retained.delivery_rate),
        })
    }

    fn spawn<F: Future<Output = ()> + Send + 'static>(&self, task: impl FnOnce(Arc<Router>) -> F) {
        if let Some(me) = self.me.upgrade() {
            self.runtime.spawn(task(me));
        }
    }

    pub fn set_sys(&self, sys: SysValues) {
        let _ = self.sys.set(sys);
    }

    /// Whether a session here subscribes to a topic of `$SYS`.
    pub fn has_sys_subscribers(&self) -> bool {
        self.subscriptions.read().has_sys()
    }

    /// The cluster this node is part of.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The traces and live views of this node.
    pub fn taps(&self) -> &Taps {
        &self.taps
    }

    /// The tracer for OpenTelemetry.
    pub fn tracer(&self) -> &Tracer {
        &self.tracer
    }

    /// The queues in which a SUBSCRIBE waits before it takes effect.
    pub fn permits(&self) -> &Permits {
        &self.permits
    }

    /// Adds a subscription, which takes effect on this node at once. Its route is added to those that `routing` waits for.
    pub fn subscribe(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
        options: SubscribeOptions,
        id: u32,
        routing: &mut PendingRoutes,
    ) {
        let _memberships = session.memberships().lock();
        let mut subscriptions = self.subscriptions.write();
        let change = subscriptions.insert(session, filter, options, id);
        self.epochs.touch(&filter.filter);
        // Under the lock, so that changes of one filter are announced in the order in which they were made.
        if filter.share.is_some() || !session.owns(filter.filter.as_str()) {
            self.announce(filter, change, routing);
        }
        drop(subscriptions);
        let joined = self.join_share(session, filter, options, id, Joining::Subscribes);
        routing.joins.extend(joined);
    }

    /// Restores a subscription of a durable session. Messages that bypass its queue arrive once other nodes know the route.
    pub fn subscribe_again(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
        options: SubscribeOptions,
        id: u32,
    ) {
        let _memberships = session.memberships().lock();
        // The handshake may have stalled through a takeover. Nobody would remove the subscription then.
        if session.is_ended() {
            return;
        }
        let mut subscriptions = self.subscriptions.write();
        let change = subscriptions.insert(session, filter, options, id);
        self.epochs.touch(&filter.filter);
        self.announce_later(filter, change);
        drop(subscriptions);
        drop(self.join_share(session, filter, options, id, Joining::Continues));
    }

    /// Resolves once all nodes know the routes to this node for the subscriptions of a session.
    pub async fn routed(self: &Arc<Self>, session: &Session) -> Result<(), Refused> {
        let filters: Vec<SubscriptionFilter> = {
            let held = session.subscriptions().lock();
            let all = held.iter().map(|(filter, _)| filter);
            all.filter(|one| one.share.is_some() || !session.owns(one.filter.as_str()))
                .collect()
        };
        if filters.is_empty() {
            return Ok(());
        }
        let mut last = None;
        // One route at a time: thousands of clients may return at once, and no permit limits them here.
        for filter in &filters {
            let routing = PendingRoutes::default();
            self.announce(filter, Change::None, &routing);
            last = last.max(routing.applied().await?);
        }
        self.cluster().barrier(last.unwrap_or(0)).await
    }

    /// Removes a subscription. Returns whether it existed.
    pub fn unsubscribe(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
    ) -> bool {
        let _memberships = session.memberships().lock();
        let mut subscriptions = self.subscriptions.write();
        let change = subscriptions.remove(session, filter);
        if let Some(change) = change {
            self.epochs.touch(&filter.filter);
            self.announce_later(filter, change);
        }
        drop(subscriptions);
        // Also without a subscription: a stalled join may have outlasted `reset`.
        if filter.share.is_some() {
            self.stop_consuming(session, filter);
        }
        change.is_some()
    }

    /// Removes all subscriptions of a session that ended.
    pub fn forget(self: &Arc<Self>, session: &Arc<Session>) {
        let subscriptions = std::mem::take(&mut *session.subscriptions().lock());
        for (filter, _) in subscriptions.iter() {
            self.unsubscribe(session, &filter);
        }
    }

    /// Clears all subscriptions when the node's incarnation ends, because its routes end too.
    pub fn reset(&self) {
        *self.subscriptions.write() = Subscriptions::default();
        self.announcements.lock().reset();
        self.shares.lock().clear();
        let consumers = std::mem::take(&mut *self.consumers.lock());
        drop(consumers);
        self.epochs.touch_all();
    }

    /// The shared subscriptions that have members on this node.
    pub fn shared_filters(&self) -> Vec<SubscriptionFilter> {
        self.subscriptions.read().shared()
    }

    /// The local members of a shared subscription; see [`Members::loads`].
    pub fn member_loads(&self, filter: &SubscriptionFilter) -> Vec<(Arc<Session>, u32)> {
        let subscriptions = self.subscriptions.read();
        subscriptions
            .members(filter)
            .map_or(Vec::new(), Members::loads)
    }

    /// Number of subscriptions of this node's sessions.
    pub fn subscription_count(&self) -> usize {
        self.subscriptions.read().len()
    }
}

/// Whether a filter can match `$SYS` topics. A wildcard in the first level cannot [MQTT-4.7.2-1].
fn is_sys_filter(filter: &TopicFilter) -> bool {
    filter.levels().next() == Some("$SYS")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_in_the_first_level_does_not_match_sys_topics() {
        for (filter, wanted) in [
            ("$SYS/#", true),
            ("$SYS/broker/+", true),
            ("$SYS", true),
            ("#", false),
            ("+/broker/uptime", false),
            ("$SYSTEM/x", false),
            ("a/$SYS/x", false),
        ] {
            let parsed = TopicFilter::try_from(filter).unwrap();
            assert_eq!(is_sys_filter(&parsed), wanted, "{filter}");
        }
    }
}
