//! QoS 2 publishes of clients whose sessions the cluster keeps. The cluster has each of them before it goes on its ways: so it goes there
//! once, whatever becomes of this node, and its client finds it begun wherever it comes back.

use std::sync::Arc;

use bytes::BytesMut;
use flotte_cluster::handle::{Cluster, Progress, Refused};
use flotte_cluster::wire::{Retain, RetainResult, Will, WillKey};
use flotte_mqtt::packet::PubComp;
use flotte_mqtt::property::Property;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{PacketId, QoS};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::{Connection, End};
use crate::router::Outgoing;
use crate::session::now_ms;

/// What is known of a publish once the cluster has it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Posted {
    /// Under which it goes on. None = it did before: its client did not hear so.
    pub(super) key: Option<WillKey>,
    /// What became of it as a retained message.
    pub(super) retained: Option<(u64, RetainResult)>,
}

/// Resolves when the cluster has a publish.
pub(super) type Posting = BoxFuture<'static, Result<Posted, Refused>>;

impl Connection {
    /// Has the cluster keep a publish, if it is one of those. `retain`: what is to be retained of it, behind that.
    pub(super) fn post(
        &mut self,
        message: &Outgoing,
        id: PacketId,
        retain: Option<Retain>,
    ) -> Option<Posting> {
        let kept = self
            .session
            .kept()
            .filter(|_| message.qos == QoS::ExactlyOnce)?;
        let progress = Arc::clone(&self.session) as Arc<dyn Progress>;
        let will = posted_from(message);
        let post = kept.session().post(id.value(), will, Arc::clone(&progress));
        if let Some(room) = kept.session().room() {
            self.full = Some(room);
        }
        let cluster = self.worker.shared.cluster().clone();
        Some(finish(cluster, post, retain, progress).boxed())
    }

    /// PUBREL of a client whose session the cluster keeps: its id is free once the cluster knows.
    pub(super) fn release_kept(&mut self, id: PacketId) -> Result<(), End> {
        let reason = self.session.inbound().lock().handle_pubrel(id);
        let answer = PubComp {
            packet_id: id,
            reason,
            properties: Default::default(),
        };
        let kept = self
            .session
            .kept()
            .filter(|_| reason == ReasonCode::Success);
        let Some(kept) = kept else {
            return self.answer(&answer.into());
        };
        let released = kept.session().release(vec![id.value().into()]);
        self.answer_after(released, answer.into());
        Ok(())
    }
}

async fn finish(
    cluster: Cluster,
    post: BoxFuture<'static, Result<Option<WillKey>, Refused>>,
    retain: Option<Retain>,
    progress: Arc<dyn Progress>,
) -> Result<Posted, Refused> {
    let key = post.await?;
    let retained = match retain {
        Some(retain) if key.is_some() => {
            let retain = Retain {
                will: key,
                ..retain
            };
            Some(cluster.retain(retain, Some(progress)).await?)
        }
        _ => None,
    };
    Ok(Posted { key, retained })
}

/// As the cluster publishes it, should this node not.
fn posted_from(message: &Outgoing) -> Will {
    let mut properties = message.properties.clone();
    if let Some(at) = message.expires_at_ms {
        let left_s = at.saturating_sub(now_ms()).div_ceil(1_000);
        properties.push(Property::MessageExpiry(
            u32::try_from(left_s).unwrap_or(u32::MAX),
        ));
    }
    let mut encoded = BytesMut::new();
    let is_encoded = properties.encode(&mut encoded);
    debug_assert!(
        is_encoded.is_ok(),
        "properties that were decoded can be encoded"
    );
    Will {
        topic: message.topic.text().as_bytes().clone(),
        qos: u32::from(message.qos as u8),
        retain: message.retain,
        properties: encoded.freeze(),
        payload: message.payload.clone(),
        delay_s: 0,
        author: None,
    }
}
