//! Publishes a message of the API, and says what a failure means for the caller.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use flotte_core::direct;
use flotte_core::metrics::Count;
use flotte_core::router::Outgoing;
use flotte_core::state::Shared;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::publish_check::Invalid;
use crate::erased;
use crate::problem::ErrorKind;

/// Why a publish is not confirmed.
#[derive(Debug)]
pub(super) enum Failure {
    Invalid(Invalid),
    Busy,
    NotServing,
    /// The session group of a device topic does not answer.
    OwnerSilent,
    Routing(direct::Failure),
    TimedOut,
}

/// A failure as the caller sees it.
pub(super) struct Report {
    pub status: StatusCode,
    pub kind: ErrorKind,
    pub detail: String,
    /// `None` if that is unknown.
    pub is_published: Option<bool>,
}

/// Fails if this node would not even try to publish the message.
pub(super) fn check_node(shared: &Shared, message: &Outgoing) -> Result<(), Failure> {
    let cluster = shared.cluster();
    let deletes = message.retain && message.payload.is_empty();
    if cluster.me().is_none() || !cluster.lease().held() {
        Err(Failure::NotServing)
    } else if cluster.retained().is_owner_silent(&message.topic) {
        Err(Failure::OwnerSilent)
    } else if shared.admission.is_short_of_memory() && !deletes {
        Err(Failure::Busy)
    } else {
        Ok(())
    }
}

/// Returns whether a subscription matched. The work goes on if the caller stops waiting, because subscribers must also get a retained
/// message that is committed late. It holds `permit` for that long.
pub(super) async fn send(
    shared: Arc<Shared>,
    permit: OwnedSemaphorePermit,
    message: Outgoing,
) -> Result<bool, Failure> {
    Count::received(message.qos).add(1);
    Count::PAYLOAD_IN.add(message.payload.len() as u64);
    let sent = erased::spawn(async move {
        let topic = message.topic.clone();
        let mut sent = direct::publish(&shared, vec![message.into()]);
        // Further messages for a silent group are refused, so this one need not keep those for other topics out.
        while !shared.cluster().retained().is_owner_silent(&topic) {
            if let Ok(outcomes) = timeout(time_limit(&shared), &mut sent).await {
                return outcomes;
            }
        }
        drop(permit);
        sent.await
    });
    let outcome = sent.await.ok().and_then(|mut outcomes| outcomes.pop());
    let outcome = outcome.unwrap_or(Err(direct::Failure::Interrupted));
    outcome.map_err(Failure::Routing)
}

pub(super) fn time_limit(shared: &Shared) -> Duration {
    Duration::from_millis(shared.config.mqtt.publish_timeout_ms.into())
}

impl Failure {
    /// The result in the metric of publishes.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Invalid(_) => "invalid",
            Self::Busy => "busy",
            Self::NotServing | Self::OwnerSilent => "not_serving",
            Self::Routing(direct::Failure::Interrupted) | Self::TimedOut => "unconfirmed",
            Self::Routing(_) => "no_room",
        }
    }

    pub fn report(self) -> Report {
        use ErrorKind::{InvalidMessage, NoRoom, NotConfirmed, NotPublished};
        let unavailable = StatusCode::SERVICE_UNAVAILABLE;
        match self {
            Self::Invalid(Invalid { status, detail }) => {
                Report::unsent(status, InvalidMessage, detail)
            }
            Self::Busy => {
                let detail = "this node is short of memory, or too many messages are on their way: try again later";
                Report::unsent(unavailable, NotPublished, detail)
            }
            Self::NotServing => {
                let detail = "this node has no lease or no quorum: ask another node, and see `flotte ctl status`";
                Report::unsent(unavailable, NotPublished, detail)
            }
            Self::OwnerSilent => {
                let detail = "the session group of this device topic does not answer: see `flotte ctl status`";
                Report::unsent(unavailable, NotPublished, detail)
            }
            Self::Routing(why @ direct::Failure::Interrupted) => {
                Report::unsure(unavailable, NotConfirmed, why)
            }
            Self::Routing(why @ direct::Failure::QueueFull) => {
                Report::unsure(StatusCode::INSUFFICIENT_STORAGE, NoRoom, why)
            }
            Self::Routing(why) => Report::unsent(StatusCode::INSUFFICIENT_STORAGE, NoRoom, why),
            Self::TimedOut => {
                let detail = "the cluster did not confirm the message within `mqtt.publish_timeout_ms`, but it may have been \
                              delivered: see `flotte ctl status`";
                Report::unsure(StatusCode::GATEWAY_TIMEOUT, NotConfirmed, detail)
            }
        }
    }
}

impl Report {
    /// Nobody has got the message.
    pub fn unsent(status: StatusCode, kind: ErrorKind, detail: impl ToString) -> Self {
        Self {
            is_published: Some(false),
            ..Self::unsure(status, kind, detail)
        }
    }

    pub fn unsure(status: StatusCode, kind: ErrorKind, detail: impl ToString) -> Self {
        Self {
            status,
            kind,
            detail: detail.to_string(),
            is_published: None,
        }
    }
}
