//! Handles the cluster's requests that concern this node's clients: deliveries, takeovers, wills and queries.

use std::sync::{Arc, OnceLock};

use flotte_admin as admin;
use flotte_cluster::clients::budget::Memory;
use flotte_cluster::handle::{
    AllEnqueued, Delivered, Kick, Load, Local, OutboxEntry, PresenceRound, RoutedRound, Shed,
    Unsettled, Wanted,
};
use flotte_cluster::wire::{
    ClientsRequest, ClientsResponse, Forward, LoginsRequest, LoginsResponse, OrderTopic, OutboxKey,
    SharePick,
};
use flotte_core::drain::rebalance;
use flotte_core::metrics::{self, Count};
use flotte_core::outbox;
use flotte_core::router::deadline;
use flotte_core::router::{Outgoing, Round, properties_from, qos_from, topic_from};
use flotte_core::session::{Wake, flush_dirty, now_ms};
use flotte_core::state::Shared;
use flotte_mqtt::session::{DropReason, InflightGuard, Message, Tally};
use flotte_mqtt::topic::{ShareName, SubscriptionFilter, TopicFilter};
use flotte_mqtt::{ByteStr, ClientId, QoS};
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::oneshot;
use tracing::warn;

/// The cluster's interface to this node's clients. The cluster receives it before any client can connect.
#[derive(Default)]
pub struct LocalClients {
    shared: OnceLock<Arc<Shared>>,
    admin: OnceLock<admin::Context>,
}

impl LocalClients {
    /// Attaches the broker state. Call it before clients are accepted.
    pub fn set(&self, shared: Arc<Shared>) {
        let _ = self.shared.set(shared);
    }

    /// Attaches the admin API, which answers the queries of other nodes.
    pub(crate) fn set_admin(&self, context: admin::Context) {
        let _ = self.admin.set(context);
    }
}

impl Local for LocalClients {
    fn deliver(&self, publish: Forward, unsettled: Option<Unsettled>) -> Delivered {
        let Some(shared) = self.shared.get() else {
            return Delivered::Enqueued;
        };
        // Shared subscriptions detect duplicates separately: their copy may follow the ordinary copy, or be retried.
        let all = publish.all;
        let shares = publish.shares.clone();
        let Some(mut message) = outgoing_from(publish) else {
            warn!("cannot decode a publish from another node");
            return Delivered::Enqueued;
        };
        message.content.expires_at_ms = deadline::expires_at_ms(shared.cluster(), &message);
        if shared.router.is_overtaken(&message) {
            return Delivered::Overtaken;
        }
        if all {
            shared.router.deliver_all(&message);
        }
        let guard = unsettled.map(|unsettled| Arc::new(unsettled) as InflightGuard);
        let is_taken = shares.iter().all(|pick| {
            // An invalid filter cannot have members.
            share_of(pick).is_some_and(|filter| {
                let round = if pick.last { Round::Last } else { Round::First };
                let guard = guard.clone();
                let taken = shared.router.deliver_share(&message, &filter, round, guard);
                if !taken && message.qos == QoS::AtMostOnce {
                    metrics::count(&Tally::undeliverable(DropReason::NoMember));
                }
                taken
            })
        });
        if is_taken {
            Delivered::Enqueued
        } else {
            Delivered::NoMember
        }
    }

    fn flush(&self) {
        if let Some(shared) = self.shared.get() {
            flush_dirty(shared.cluster().lease());
        }
    }

    fn kick(&self, kick: Kick, done: Box<dyn FnOnce() + Send>) {
        let client = ClientId::try_from(kick.client);
        let (Some(shared), Ok(client)) = (self.shared.get(), client) else {
            return done();
        };
        let Some(session) = shared.registry.kicked(&client, kick.epoch) else {
            return done();
        };
        if kick.session {
            session.doom();
        }
        if let Some(done) = session.close(Wake::TAKEN_OVER, done) {
            if kick.session {
                Count::SESSIONS_EXPIRED.add(1);
                shared.end_session(&session);
            }
            done();
        }
    }

    fn order_topic(&self, order: &OrderTopic) -> bool {
        let shared = self.shared.get();
        shared.is_none_or(|shared| shared.router.order_topic(order))
    }

    fn publish_outbox(
        &self,
        entry: OutboxEntry,
        key: OutboxKey,
        wanted: Wanted,
    ) -> BoxFuture<'static, Option<AllEnqueued>> {
        let Some(shared) = self.shared.get().cloned() else {
            return futures::future::ready(None).boxed();
        };
        outbox::publish(shared, entry, key, wanted).boxed()
    }

    fn publish_presence(&self, round: PresenceRound) -> BoxFuture<'static, Option<RoutedRound>> {
        let Some(shared) = self.shared.get().cloned() else {
            return futures::future::ready(None).boxed();
        };
        flotte_core::sys::publish_presence(shared, round)
            .map(Some)
            .boxed()
    }

    fn clients(&self, request: ClientsRequest) -> BoxFuture<'static, ClientsResponse> {
        let Some(context) = self.admin.get().cloned() else {
            return futures::future::ready(ClientsResponse::default()).boxed();
        };
        admin::answer(context, request).boxed()
    }

    fn logins(&self, request: &LoginsRequest) -> LoginsResponse {
        let page = self.shared.get().map(|shared| shared.auth.logins(request));
        page.unwrap_or_default()
    }

    fn memory(&self) -> Option<Memory> {
        self.shared.get()?.admission.memory()
    }

    fn load(&self, shed: Option<Shed>) -> Load {
        match self.shared.get() {
            Some(shared) => rebalance::handle_load(shared, shed),
            None => Load {
                clients: 0,
                closing: 0,
                sheds: false,
            },
        }
    }

    fn reset(&self) -> BoxFuture<'static, ()> {
        let Some(shared) = self.shared.get().cloned() else {
            return futures::future::ready(()).boxed();
        };
        async move { reset(&shared).await }.boxed()
    }
}

/// Closes all connections, waits until they are closed, and ends all sessions.
async fn reset(shared: &Arc<Shared>) {
    let sessions = shared.registry.all();
    let mut closing = Vec::new();
    for session in &sessions {
        let (done, closed) = oneshot::channel();
        session.doom();
        let unused_callback = session.close(
            Wake::RESET,
            Box::new(move || {
                let _ = done.send(());
            }),
        );
        if unused_callback.is_none() {
            closing.push(closed);
        }
    }
    futures::future::join_all(closing).await;
    for session in &sessions {
        shared.end_session(session);
    }
    shared.router.reset();
}

fn outgoing_from(publish: Forward) -> Option<Outgoing> {
    let expires_in_ms = Some(publish.expires_in_ms).filter(|left| *left != 0);
    let mut properties = properties_from(publish.properties)?;
    if let Some(trace) = publish.trace {
        properties.attach(Arc::new(*trace));
    }
    Some(Outgoing {
        content: Message {
            topic: topic_from(publish.topic)?,
            payload: publish.payload,
            properties,
            qos: qos_from(publish.qos)?,
            retain: publish.retain,
            is_ordered: publish.ordered,
            publisher: ClientId::try_from(publish.publisher).ok()?,
            expires_at_ms: expires_in_ms.map(|left| now_ms().saturating_add(left)),
        },
        retain_index: publish.retain_index,
        skips_owner: false,
        routing: None,
        user: None,
        dedup_key: publish.outbox_key,
        origin: publish.origin,
    })
}

fn share_of(pick: &SharePick) -> Option<SubscriptionFilter> {
    let group = ShareName::parse(ByteStr::try_from(pick.group.clone()).ok()?).ok()?;
    let filter = TopicFilter::parse(ByteStr::try_from(pick.filter.clone()).ok()?).ok()?;
    Some(SubscriptionFilter {
        share: Some(group),
        filter,
    })
}
