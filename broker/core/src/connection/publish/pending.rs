//! The publishes and the futures that the [`Publisher`] of a connection holds.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use flotte_cluster::clients::publisher::{self, Done, Qos2Committed, Retained, StoredPublish};
use flotte_cluster::handle::{PublishAttempt, Refused};
use flotte_mqtt::session::{Message, Ticket};
use futures::future::{BoxFuture, FutureExt};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::router::Outgoing;

pub(in crate::connection) type Publisher = publisher::Publisher<Incoming, Pending>;

/// A PUBLISH that has passed all checks.
pub(in crate::connection) struct Incoming {
    pub(super) message: Outgoing,
    /// `None` at QoS 0, like `attempt`.
    pub(super) ticket: Option<Ticket>,
    pub(super) attempt: Option<PublishAttempt>,
}

/// What a publish waits for. Each kind keeps the future that the cluster has returned, which saves an allocation.
pub(in crate::connection) enum Pending {
    Retain(BoxFuture<'static, Result<Retained, Refused>>),
    Qos2(BoxFuture<'static, Result<Qos2Committed, Refused>>),
    /// Gives `false` if the report has come too late.
    Report(JoinHandle<bool>),
    Outbox(oneshot::Receiver<Result<(), Refused>>),
    /// A wait for other messages, which cannot fail.
    Messages(BoxFuture<'static, ()>),
}

/// Ready when the first publish can be routed.
#[inline]
pub(in crate::connection) fn poll_ready(
    publisher: &mut Publisher,
    cx: &mut Context<'_>,
) -> Poll<()> {
    while let Some((_, pending)) = publisher.first_wait() {
        let done = ready!(pending.poll_unpin(cx));
        publisher.handle_done(done);
    }
    if publisher.is_ready() {
        Poll::Ready(())
    } else {
        Poll::Pending
    }
}

/// Ready when the outbox messages of the previous connections are routed. On an error they were not, and this connection must not
/// publish.
#[inline]
pub(in crate::connection) fn poll_outbox(
    publisher: &mut Publisher,
    cx: &mut Context<'_>,
) -> Poll<Result<(), Refused>> {
    let Some(outbox) = publisher.outbox() else {
        return Poll::Pending;
    };
    let done = ready!(outbox.poll_unpin(cx));
    publisher.handle_outbox();
    Poll::Ready(match done {
        Done::Failed(refused) => Err(refused),
        _ => Ok(()),
    })
}

impl Future for Pending {
    type Output = Done;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Done> {
        let done = match self.get_mut() {
            Self::Retain(commit) => ready!(commit.poll_unpin(cx)).map(Done::Retained),
            Self::Qos2(commit) => ready!(commit.poll_unpin(cx)).map(Done::Stored),
            Self::Report(task) => match ready!(task.poll_unpin(cx)) {
                Ok(true) => Ok(Done::Over),
                Ok(false) => Err(Refused::Overtaken),
                Err(_) => Err(Refused::NotServing),
            },
            Self::Outbox(routed) => {
                let routed = ready!(routed.poll_unpin(cx)).unwrap_or(Err(Refused::NotServing));
                routed.map(|()| Done::Over)
            }
            Self::Messages(wait) => return wait.poll_unpin(cx).map(|()| Done::Over),
        };
        Poll::Ready(done.unwrap_or_else(Done::Failed))
    }
}

impl publisher::Publish for Incoming {
    #[inline]
    fn message(&self) -> &Message {
        &self.message
    }

    fn into_owned(self) -> Self {
        let message = self.message.compact();
        Self { message, ..self }
    }

    fn set_ordered(&mut self) {
        self.message.content.is_ordered = true;
    }

    fn set_aside(&mut self) {
        self.message.routing = None;
    }

    fn handle_retained(&mut self, (index, result): Retained) {
        self.message.handle_retained(index, result);
    }

    fn handle_stored(&mut self, stored: StoredPublish) {
        self.message.dedup_key = stored.key();
    }
}
