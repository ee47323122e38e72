//! Commits the QoS 2 publishes of clients with durable sessions before they are routed. So each message is delivered exactly once
//! even if this node fails, and the client can finish the QoS 2 exchange on any node.

use std::sync::Arc;

use flotte_cluster::clients::publisher::Qos2Committed;
use flotte_cluster::handle::{Progress, PublishAttempt, Refused, StoredPublish};
use flotte_cluster::wire::{OutboxMessage, Retain};
use flotte_mqtt::QoS;
use flotte_mqtt::packet::Publish;
use flotte_mqtt::property::Property;
use flotte_otlp::{Outcome, Store};
use futures::future::{BoxFuture, FutureExt, OptionFuture, TryFutureExt};

use crate::connection::Client;
use crate::router::{Outgoing, encode_properties};
use crate::session::{Session, now_ms};

/// Frees the packet id of a new QoS 2 message, if a recovered or restored session still holds that id. The session has missed
/// its PUBREL, as does a bridge whose remote broker has lost its session. A repeat would have the DUP flag [MQTT-3.3.1-1], so
/// this message must not be dropped as one.
#[inline]
pub(super) fn free_stale_id(client: Client<'_>, publish: &Publish) {
    let Client {
        worker, session, ..
    } = client;
    if publish.qos == QoS::ExactlyOnce
        && !publish.dup
        && let Some(id) = publish.packet_id
        && let Some(stored) = session.stored()
        && (stored.session().is_recovered() || worker.shared.bridges.own(&session.client))
    {
        let mut inbound = session.inbound().lock();
        if inbound.is_inherited(id) {
            inbound.handle_pubrel(id);
            drop(inbound);
            stored.session().release_stale(id.value());
        }
    }
}

/// Commits a QoS 2 publish of a durable session, and then `retain`. With that, it begins at the first poll.
pub(super) fn commit(
    client: Client<'_>,
    message: &Outgoing,
    attempt: PublishAttempt,
    retain: Option<Retain>,
) -> BoxFuture<'static, Result<Qos2Committed, Refused>> {
    let (shared, session) = (&client.worker.shared, Arc::clone(client.session));
    let span = shared.router.tracer().commit(message, Store::Qos2);
    let outgoing = outbox_message_of(message);
    let Some(retain) = retain else {
        let retained = None;
        let commit = store(&session, attempt, outgoing)
            .map_ok(move |stored| Qos2Committed { stored, retained });
        return span.until(commit.boxed(), Outcome::of_commit);
    };
    let cluster = shared.cluster().clone();
    let commit = async move {
        let stored = store(&session, attempt, outgoing).await?;
        let retain = stored.key().map(|key| {
            let outbox_key = Some(key);
            cluster.retained().retain(
                Retain {
                    outbox_key,
                    ..retain
                },
                Some(session),
            )
        });
        let retained = OptionFuture::from(retain).await.transpose()?;
        Ok(Qos2Committed { stored, retained })
    };
    span.until(commit.boxed(), Outcome::of_commit)
}

fn store(
    session: &Arc<Session>,
    attempt: PublishAttempt,
    message: OutboxMessage,
) -> BoxFuture<'static, Result<StoredPublish, Refused>> {
    let stored = session.stored().expect("the session is durable");
    let progress = Arc::clone(session) as Arc<dyn Progress>;
    stored.session().store_publish(attempt, message, progress)
}

/// Converts a message to the form that the cluster publishes if this node fails.
fn outbox_message_of(message: &Outgoing) -> OutboxMessage {
    let mut properties = message.properties.clone();
    if let Some(at) = message.expires_at_ms {
        let left_s = at.saturating_sub(now_ms()).div_ceil(1_000);
        properties.push(Property::MessageExpiry(
            u32::try_from(left_s).unwrap_or(u32::MAX),
        ));
    }
    OutboxMessage {
        topic: message.topic.text().as_bytes().clone(),
        qos: u32::from(message.qos as u8),
        retain: message.retain,
        properties: encode_properties(&properties),
        payload: message.payload.clone(),
        delay_s: 0,
        author: None,
        ended_index: 0,
        ended_ms: 0,
        epoch: 0,
        publish_epoch: 0,
        user: message.user.as_deref().map(Into::into),
    }
}
