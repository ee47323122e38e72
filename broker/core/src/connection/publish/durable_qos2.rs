//! Commits the QoS 2 publishes of clients with durable sessions before they are routed. So each message is delivered exactly once
//! even if this node fails, and the client can finish the QoS 2 exchange on any node.

use std::sync::Arc;

use flotte_cluster::handle::{Cluster, Progress, PublishAttempt, Refused, StoredPublish};
use flotte_cluster::wire::{OutboxMessage, Retain, RetainResult};
use flotte_mqtt::packet::{PubComp, Publish};
use flotte_mqtt::property::Property;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{PacketId, QoS};
use flotte_otlp::{Outcome, Store};
use futures::FutureExt;
use futures::future::BoxFuture;

use crate::connection::{Connection, End};
use crate::router::{Outgoing, encode_properties};
use crate::session::now_ms;

/// The result of committing a publish.
#[derive(Debug, Clone, Copy)]
pub(super) struct Qos2Committed {
    pub(super) stored: StoredPublish,
    /// The meta index and result of retaining the message.
    pub(super) retained: Option<(u64, RetainResult)>,
}

/// Resolves when a publish is committed.
pub(super) type Qos2Commit = BoxFuture<'static, Result<Qos2Committed, Refused>>;

impl Connection {
    /// Frees the packet id of a new QoS 2 message, if a recovered or restored session still holds that id. The session has missed
    /// its PUBREL, as does a bridge whose remote broker has lost its session. A repeat would have the DUP flag [MQTT-3.3.1-1], so
    /// this message must not be dropped as one.
    pub(super) fn free_stale_id(&self, publish: &Publish) {
        if publish.qos == QoS::ExactlyOnce
            && !publish.dup
            && let Some(id) = publish.packet_id
            && let Some(stored) = self.session.stored()
            && (stored.session().is_recovered()
                || self.worker.shared.bridges.own(&self.session.client))
        {
            let mut inbound = self.session.inbound().lock();
            if inbound.is_inherited(id) {
                inbound.handle_pubrel(id);
                drop(inbound);
                stored.session().release_stale(id.value());
            }
        }
    }

    /// Commits a QoS 2 publish of a durable session, and then `retain`. Returns `None` for any other publish.
    pub(super) fn commit_qos2(
        &mut self,
        message: &Outgoing,
        attempt: PublishAttempt,
        retain: Option<Retain>,
    ) -> Option<Qos2Commit> {
        let stored = self
            .session
            .stored()
            .filter(|_| message.qos == QoS::ExactlyOnce)?;
        let progress = Arc::clone(&self.session) as Arc<dyn Progress>;
        let span = self.tracer().commit(message, Store::Qos2);
        let outgoing = outbox_message_of(message);
        let proposal = stored
            .session()
            .store_publish(attempt, outgoing, Arc::clone(&progress));
        if let Some(capacity) = stored.session().capacity() {
            self.wait_for_capacity(capacity);
        }
        let cluster = self.worker.shared.cluster().clone();
        let qos2_commit = finish(cluster, proposal, retain, progress).boxed();
        Some(span.until(qos2_commit, Outcome::of_commit))
    }

    /// Handles PUBREL for a durable session. The packet id is free only after the cluster has committed the release.
    pub(in crate::connection) fn release_stored(&mut self, id: PacketId) -> Result<(), End> {
        let reason = self.session.inbound().lock().handle_pubrel(id);
        let answer = PubComp::new(id, reason);
        let stored = self
            .session
            .stored()
            .filter(|_| reason == ReasonCode::Success);
        let Some(stored) = stored else {
            return self.answer(&answer.into());
        };
        let released = stored.session().release(vec![id.value().into()]);
        self.answer_after(released, answer.into());
        Ok(())
    }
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
            Some(cluster.retain(retain, Some(progress)).await?)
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
