//! Refuses a QoS 1 or 2 publish that a durable session would have to store on a full disk. For a device topic, only the owner's
//! group knows whether a session subscribes. So the connection asks that group, and reads nothing until it has the answer.

use std::task::{Context, Poll, ready};

use flotte_cluster::clients::publisher::Publish as _;
use flotte_cluster::id::GroupId;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{QoS, Version};
use flotte_otlp::{Outcome, Span};
use futures::future::{BoxFuture, FutureExt};

use super::pending::Incoming;
use crate::connection::events::DISK_FULL;
use crate::connection::{Client, End};
use crate::router::{DiskVerdict, MatchCache, Outgoing};
use crate::state::SEND_LATER;

/// A publish that waits for the answer of a full group. It has had no effect yet, so it is dropped if the connection ends.
pub(in crate::connection) struct DiskCheck {
    lacks_subscribers: BoxFuture<'static, bool>,
    pub(super) publish: Incoming,
}

impl DiskCheck {
    pub(super) fn ask(client: Client<'_>, group: GroupId, publish: Incoming) -> Self {
        let cluster = client.worker.shared.cluster();
        Self {
            lacks_subscribers: cluster
                .retained()
                .lacks_subscribers(group, &publish.message.topic),
            publish: publish.into_owned(),
        }
    }

    /// Ready when the group has answered. The answer is then in `skips_owner` of the message.
    pub(in crate::connection) fn poll_answer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.publish.message.skips_owner = ready!(self.lacks_subscribers.poll_unpin(cx));
        Poll::Ready(())
    }
}

/// Tells whether the disks have room for a message. `is_bridge` is set if the client is a bridge of a Flotte cluster.
pub(super) fn verdict(
    client: Client<'_>,
    is_bridge: bool,
    matches: &mut MatchCache,
    message: &Outgoing,
) -> DiskVerdict {
    let (cluster, router) = (client.worker.shared.cluster(), &client.worker.shared.router);
    // The publisher's own group stores a QoS 2 message until it is routed.
    if message.qos == QoS::ExactlyOnce
        && let Some(stored) = client.session.stored()
        && cluster.is_full_for(stored.session().group())
    {
        return DiskVerdict::Lacking;
    }
    // The commit would refuse it with 0x97.
    if is_bridge
        && message.retain
        && !message.payload.is_empty()
        && cluster.is_full_for(cluster.retained().group_of(message.topic.as_str()))
    {
        return DiskVerdict::Lacking;
    }
    let matched = router.matched_cached(matches, &message.topic, &message.publisher);
    matched.disk_verdict(message, |group| cluster.is_full_for(group))
}

pub(super) fn refuse(client: Client<'_>, is_bridge: bool, publish: &Incoming) -> Result<(), End> {
    client.note_refused_publish(&publish.message.topic, "disk_full", || DISK_FULL.into());
    Span::of(&publish.message).end(Outcome::QuotaExceeded);
    if client.version != Version::V5 {
        // MQTT 3.x has no negative acknowledgement, so disconnect the client.
        return Err(End::SentAway(ReasonCode::QuotaExceeded));
    }
    let reason = if is_bridge {
        SEND_LATER
    } else {
        ReasonCode::QuotaExceeded
    };
    client.complete(publish.ticket, reason);
    Ok(())
}
