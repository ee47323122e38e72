//! Commits the QoS 2 publishes of clients with durable sessions before they are routed. So each message is delivered exactly once
//! even if this node fails, and the client can finish the QoS 2 exchange on any node.

use std::sync::Arc;

use flotte_cluster::clients::publisher::Qos2Committed;
use flotte_cluster::handle::{Cluster, Progress, PublishAttempt, Refused, StoredPublish};
use flotte_cluster::wire::{OutboxMessage, Retain};
use flotte_mqtt::QoS;
use flotte_mqtt::packet::Publish;
use flotte_mqtt::property::Property;
use flotte_otlp::{Outcome, Store};
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::connection::Client;
use crate::router::{Outgoing, encode_properties};
use crate::session::{Durable, now_ms};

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

/// Commits a QoS 2 publish of a durable session, and then `retain`.
pub(super) fn commit(
    client: Client<'_>,
    stored: &Durable,
    message: &Outgoing,
    attempt: PublishAttempt,
    retain: Option<Retain>,
) -> BoxFuture<'static, Result<Qos2Committed, Refused>> {
    let shared = &client.worker.shared;
    let progress = Arc::clone(client.session) as Arc<dyn Progress>;
    let span = shared.router.tracer().commit(message, Store::Qos2);
    let outgoing = outbox_message_of(message);
    let proposal = stored
        .session()
        .store_publish(attempt, outgoing, Arc::clone(&progress));
    let commit = finish(shared.cluster().clone(), proposal, retain, progress).boxed();
    span.until(commit, Outcome::of_commit)
}

async fn finish(
    cluster: Cluster,
    proposal: BoxFuture<'static, Result<StoredPublish, Refused>>,
    retain: Option<Retain>,
    progress: Arc<dyn Progress>,
) -> Result<Qos2Committed, Refused> {
    let stored = proposal.await?;
    let key = stored.key();
    let retained = match retain {
        Some(retain) if key.is_some() => {
            let retain = Retain {
                outbox_key: key,
                ..retain
            };
            Some(cluster.retained().retain(retain, Some(progress)).await?)
        }
        _ => None,
    };
    Ok(Qos2Committed { stored, retained })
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
        user: message.user.as_deref().map(Into::into),
    }
}
