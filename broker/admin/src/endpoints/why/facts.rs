//! What one node knows about a client and a topic: from the client's session, from a replica of its group, and from the routes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_api::clients::Client;
use flotte_auth::acl::{Publishers, Subject};
use flotte_cluster::wire::{Overflow, QueueLimits};
use flotte_core::session::Session;
use flotte_core::state::Shared;
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::{SubscriptionFilter, TopicFilter, TopicName};
use flotte_mqtt::{ClientId, QoS};
use flotte_text::visible::cut;
use serde::{Deserialize, Serialize};

use super::near::{self, SHOWN_MAX};
use crate::context::Context;
use crate::endpoints::clients::{acl, stored_queues};
use crate::erased;
use crate::queries::Query;
use crate::reading::Reading;

/// A client with a full socket or with messages in flight is stuck if it makes no progress for this long.
const STUCK_AFTER: Duration = Duration::from_secs(1);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How many matching subscriptions are reported.
const MATCHING_MAX: usize = 10;
/// Among how many subscriptions the nearest are searched.
const COMPARED_MAX: usize = 10_000;

/// Asks a node for its facts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Inquiry {
    pub(super) client: String,
    pub(super) topic: String,
}

/// The answer of one node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Facts {
    /// Set if this node holds the session.
    pub(super) held: Option<LocalSession>,
    /// Set if a replica on this node has a record of the client.
    pub(super) stored: Option<StoredSession>,
    /// The ids of the nodes and session groups to which this node sends the topic.
    pub(super) routed_nodes: Vec<u64>,
    pub(super) routed_groups: Vec<u32>,
    pub(super) has_lease: bool,
    /// The topic is a device topic of this client.
    #[serde(default)]
    pub(super) is_own_topic: bool,
    #[serde(default)]
    pub(super) publishing: Publishing,
}

/// Which clients may publish to the topic at one node.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Publishing {
    #[default]
    Open,
    /// The rules may deny some clients, or some of their messages.
    Limited,
    /// Holds the name of the rule that denies all clients.
    Closed(String),
}

/// A session in the memory of its node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct LocalSession {
    pub(super) client: Client,
    pub(super) interest: Interest,
    pub(super) limits: QueuePolicy,
    pub(super) bytes: u64,
    pub(super) mountpoint: Option<String>,
    /// Set if the client accepts only smaller packets than the node does.
    pub(super) packet_bytes_max: Option<usize>,
    /// The metric label of the latest drop on this node.
    pub(super) last_drop: Option<String>,
    /// See [`STUCK_AFTER`].
    pub(super) is_stuck: bool,
}

/// A session group's record of a client.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredSession {
    pub(super) group: u32,
    pub(super) user: Option<String>,
    pub(super) last_node: u64,
    pub(super) offline_since_ms: Option<u64>,
    /// Set if the group stores the session.
    pub(super) queue: Option<StoredQueue>,
    pub(super) interest: Interest,
}

/// The queue of a durable session.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StoredQueue {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) oldest_ms: u64,
    pub(super) overflowed: u64,
    pub(super) limits: QueuePolicy,
}

/// The limits of a queue.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct QueuePolicy {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) drops_old: bool,
    pub(super) refuses: bool,
    pub(super) queues_qos0: bool,
}

impl From<QueueLimits> for QueuePolicy {
    fn from(limits: QueueLimits) -> Self {
        Self {
            messages: limits.messages.into(),
            bytes: limits.bytes,
            drops_old: limits.overflow() == Overflow::DropOld,
            refuses: limits.overflow() == Overflow::Refuse,
            queues_qos0: limits.qos0,
        }
    }
}

/// Whether a client wants the topic, and may have it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Interest {
    pub(super) subscriptions: usize,
    /// Those with the highest QoS first.
    pub(super) matching: Vec<Matching>,
    /// Sentences about the nearest filters, if none matches.
    pub(super) nearest: Vec<String>,
    /// `None` if the node has no access rules.
    pub(super) access: Option<Access>,
}

/// A subscription that matches the topic.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Matching {
    pub(super) filter: String,
    pub(super) qos: u8,
    pub(super) no_local: bool,
    pub(super) is_shared: bool,
}

/// What the access rules decide.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Access {
    /// The highest QoS at which the client may receive the topic. `None` if it may not.
    pub(super) qos: Option<u8>,
    pub(super) rule: String,
    /// A SUBSCRIBE to this very topic would be refused.
    pub(super) refuses_subscribe: bool,
    /// The rule that does not let the client connect.
    pub(super) refuses_connect: Option<String>,
}

type Subscriptions = Vec<(SubscriptionFilter, SubscribeOptions)>;

impl Query for Inquiry {
    const NAME: &'static str = "why";
    type Answer = Facts;

    async fn answer(self, context: Context) -> Facts {
        let shared = context.shared;
        let watched = match shared.registry.find(&self.client) {
            Some(session) => Some(watch(&shared, &session).await),
            None => None,
        };
        let find = move || {
            let topic = TopicName::try_from(self.topic.as_str()).ok()?;
            let routes = shared.cluster().routes(topic.as_str());
            let devices = shared.cluster().device_topics();
            let nodes = routes.nodes.iter().chain(&routes.qos0_nodes);
            Some(Facts {
                held: watched.map(|(reading, is_stuck)| LocalSession {
                    is_stuck,
                    ..held(&shared, &reading, &topic)
                }),
                stored: stored(&shared, &self.client, &topic),
                routed_nodes: nodes.map(|to| to.node.0).collect(),
                routed_groups: routes.groups.iter().map(|(group, _)| group.0).collect(),
                is_own_topic: devices.topics().owner_of(topic.as_str()) == Some(&self.client),
                has_lease: shared.cluster().lease().held(),
                publishing: publishing(&shared, &topic),
            })
        };
        let facts = erased::spawn_blocking(find).await;
        facts.ok().flatten().unwrap_or_default()
    }
}

/// Reads a session, and tells whether its client is stuck. The socket and window of a busy client are often full for a moment.
async fn watch(shared: &Shared, session: &Arc<Session>) -> (Reading, bool) {
    // QoS 0 passes a full window, so only acknowledgements show progress there.
    let progress = || {
        let mut output = session.output().lock();
        match output.is_socket_full() {
            true => (output.sent(), output.tail_left()),
            false => (output.window_start(), (output.counts().1 == 0).then_some(0)),
        }
    };
    let (before, mut reading) = (progress(), Reading::of(session));
    let mut is_stuck = reading.waits_for.is_some() || reading.inflight > 0;
    let since = Instant::now();
    while is_stuck && since.elapsed() < STUCK_AFTER {
        tokio::time::sleep(LOOK_EVERY).await;
        is_stuck = progress() == before;
    }
    stored_queues::complete(shared, vec![&mut reading]).await;
    (reading, is_stuck)
}

fn publishing(shared: &Shared, topic: &TopicName) -> Publishing {
    let Some(rules) = shared.router.acl().rules() else {
        return Publishing::Open;
    };
    match rules.publishers(topic) {
        // The rules from a login, a user or a role come before those of the file.
        _ if shared.config.auth.gives_rules() || shared.auth.has_cluster_users() => {
            Publishing::Limited
        }
        Publishers::All => Publishing::Open,
        Publishers::Depends => Publishing::Limited,
        Publishers::Nobody(rule) => {
            let anyone = Subject::new(None, ClientId::default(), None);
            Publishing::Closed(acl::name(rule, &anyone))
        }
    }
}

fn held(shared: &Shared, reading: &Reading, topic: &TopicName) -> LocalSession {
    let session = &reading.session;
    let subscriptions: Subscriptions = session.subscriptions().lock().iter().collect();
    let listener = shared.listeners.0.get(session.listener());
    let mountpoint = listener.and_then(|listener| listener.config.mountpoint.as_ref());
    let mountpoint = mountpoint.map(ToString::to_string);
    let who = session.subject();
    let interest = interest(
        shared,
        who.as_deref(),
        &subscriptions,
        topic,
        mountpoint.as_deref(),
    );
    let client = reading.client(shared, &shared.cluster().nodes().node_name());
    let outbound = Arc::clone(&shared.limits.read().outbound);
    let limits = QueuePolicy {
        messages: outbound.queue_max_messages as u64,
        bytes: outbound.queue_max_bytes as u64,
        drops_old: outbound.overflow == flotte_mqtt::session::Overflow::DropOld,
        // Only a queue in the cluster can refuse a message.
        refuses: false,
        queues_qos0: outbound.queue_qos0_offline,
    };
    let node_bytes_max = shared.config.mqtt.max_packet_size.as_usize();
    let output = session.output().lock();
    LocalSession {
        client,
        interest,
        limits,
        bytes: output.held_bytes() as u64,
        mountpoint,
        packet_bytes_max: Some(output.packet_bytes_max()).filter(|max| *max < node_bytes_max),
        last_drop: output.dropped().1.map(|reason| reason.label().to_owned()),
        is_stuck: false,
    }
}

fn stored(shared: &Shared, id: &str, topic: &TopicName) -> Option<StoredSession> {
    let client = ClientId::try_from(id).ok()?;
    let (mut stored, who, subscriptions) = shared.cluster().queues().read_stored(id, |one| {
        let queue = one.queue().zip(one.limits());
        let stored = StoredSession {
            group: one.group().0,
            user: one.user().map(Into::into),
            last_node: one.last_node().0,
            offline_since_ms: one.offline_since_ms(),
            queue: queue.map(|(queue, limits)| StoredQueue {
                messages: queue.messages,
                bytes: queue.bytes,
                oldest_ms: queue.oldest_ms,
                overflowed: one.overflowed(),
                limits: limits.into(),
            }),
            interest: Interest::default(),
        };
        let parsed = one.filters().filter_map(|(text, options)| {
            Some((
                text.try_into().ok()?,
                SubscribeOptions::from_byte(options).ok()?,
            ))
        });
        let who = Subject::new(one.user().map(Into::into), client, None);
        (stored, who, parsed.collect::<Subscriptions>())
    })?;
    let who = who.with_account(shared.auth.account(who.username.as_deref()));
    stored.interest = interest(shared, Some(&who), &subscriptions, topic, None);
    Some(stored)
}

fn interest(
    shared: &Shared,
    who: Option<&Subject>,
    all: &Subscriptions,
    topic: &TopicName,
    mountpoint: Option<&str>,
) -> Interest {
    let mut matching: Vec<_> = all
        .iter()
        .filter(|(one, _)| one.filter.matches(topic))
        .collect();
    erased::sort_by_key(&mut matching, |(one, options)| {
        (std::cmp::Reverse(options.qos), one.share.is_some())
    });
    let qos = matching
        .first()
        .map_or(QoS::ExactlyOnce, |(_, options)| options.qos);
    let compared = all
        .iter()
        .take(if matching.is_empty() { COMPARED_MAX } else { 0 });
    let compared = compared.map(|(one, _)| (one.to_string(), one.filter.as_str()));
    let matching = matching.into_iter().take(MATCHING_MAX);
    let matching = matching.map(|(one, options)| Matching {
        filter: cut(&one.to_string(), SHOWN_MAX),
        qos: options.qos as u8,
        no_local: options.no_local,
        is_shared: one.share.is_some(),
    });
    Interest {
        subscriptions: all.len(),
        matching: matching.collect(),
        nearest: near::nearest(compared, topic.as_str(), mountpoint),
        access: who.and_then(|who| access(shared, who, topic, qos)),
    }
}

fn access(shared: &Shared, who: &Subject, topic: &TopicName, qos_max: QoS) -> Option<Access> {
    let rules = shared.router.acl().rules()?;
    let filter = TopicFilter::try_from(topic.as_str()).ok()?;
    let allowed = rules.received_qos(who, topic, qos_max);
    let qos = allowed.unwrap_or(QoS::AtMostOnce);
    let connect = (!rules.may_connect(who)).then(|| rules.refusal_to_connect(who));
    Some(Access {
        qos: allowed.map(|qos| qos as u8),
        rule: acl::name(rules.refusal_to_subscribe(who, &filter, qos), who),
        refuses_subscribe: rules.granted(who, &filter, qos).is_none(),
        refuses_connect: connect
            .map(|rule| acl::name(rule, who))
            .or_else(|| acl::is_disabled(who).then(|| "the state `disabled` of its user".into())),
    })
}
