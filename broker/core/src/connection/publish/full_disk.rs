//! Refuses a QoS 1 or 2 publish that a durable session would have to store on a full disk. For a device topic, only the owner's
//! group knows whether a session subscribes. So the connection asks that group, and reads nothing until it has the answer.

use std::task::{Context, Poll, ready};

use flotte_cluster::handle::PublishAttempt;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::Ticket;
use flotte_mqtt::{QoS, Version};
use flotte_otlp::{Outcome, Span};
use futures::future::{BoxFuture, FutureExt};

use crate::connection::events::DISK_FULL;
use crate::connection::{Connection, End};
use crate::router::{DiskVerdict, Outgoing};
use crate::state::SEND_LATER;

/// A publish that waits for the answer of a full group. It has had no effect yet, so it is dropped if the connection ends.
pub(in crate::connection) struct DiskCheck {
    lacks_subscribers: BoxFuture<'static, bool>,
    message: Outgoing,
    attempt: Option<PublishAttempt>,
    ticket: Ticket,
}

impl Connection {
    /// Accepts or refuses a publish while some disks are full, or starts a [`DiskCheck`].
    #[cold]
    pub(super) fn check_disks(
        &mut self,
        message: Outgoing,
        attempt: Option<PublishAttempt>,
        ticket: Ticket,
    ) -> Result<(), End> {
        match self.disk_verdict(&message) {
            DiskVerdict::Enough => {
                self.accept_publish(message, attempt, Some(ticket));
            }
            DiskVerdict::Lacking => return self.refuse_disk_full(&message, ticket),
            DiskVerdict::OwnerFull(group) => {
                let cluster = self.worker.shared.cluster();
                let check = DiskCheck {
                    lacks_subscribers: cluster.lacks_subscribers(group, &message.topic),
                    message: message.compact(),
                    attempt,
                    ticket,
                };
                self.rare.get_or_insert_default().disk_check = Some(Box::new(check));
            }
        }
        Ok(())
    }

    /// Ready when the group has answered. The answer is then in `skips_owner` of the message.
    pub(in crate::connection) fn poll_disk_check(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Box<DiskCheck>> {
        let Some(rare) = &mut self.rare else {
            return Poll::Pending;
        };
        if let Some(check) = &mut rare.disk_check {
            check.message.skips_owner = ready!(check.lacks_subscribers.poll_unpin(cx));
        }
        rare.disk_check.take().map_or(Poll::Pending, Poll::Ready)
    }

    /// Accepts or refuses the publish, and goes on with the input.
    pub(in crate::connection) fn finish_disk_check(&mut self, check: DiskCheck) -> Result<(), End> {
        if self.session.epoch() != self.epoch {
            return Err(End::TakenOver);
        }
        if check.message.skips_owner {
            self.accept_publish(check.message, check.attempt, Some(check.ticket));
        } else {
            self.refuse_disk_full(&check.message, check.ticket)?;
        }
        self.process()
    }

    fn disk_verdict(&mut self, message: &Outgoing) -> DiskVerdict {
        let (cluster, router) = (self.worker.shared.cluster(), &self.worker.shared.router);
        // The publisher's own group stores a QoS 2 message until it is routed.
        if message.qos == QoS::ExactlyOnce
            && let Some(stored) = self.session.stored()
            && cluster.is_full_for(stored.session().group())
        {
            return DiskVerdict::Lacking;
        }
        // The commit would refuse it with 0x97.
        if self.is_bridge()
            && message.retain
            && !message.payload.is_empty()
            && cluster.is_full_for(cluster.retaining_group(message.topic.as_str()))
        {
            return DiskVerdict::Lacking;
        }
        let matched = router.matched_cached(&mut self.matches, &message.topic, &message.publisher);
        matched.disk_verdict(message, |group| cluster.is_full_for(group))
    }

    fn refuse_disk_full(&self, message: &Outgoing, ticket: Ticket) -> Result<(), End> {
        self.note_refused_publish(&message.topic, "disk_full", || DISK_FULL.into());
        Span::of(message).end(Outcome::QuotaExceeded);
        if self.version != Version::V5 {
            // MQTT 3.x has no negative acknowledgement, so disconnect the client.
            return Err(End::SentAway(ReasonCode::QuotaExceeded));
        }
        let reason = if self.is_bridge() {
            SEND_LATER
        } else {
            ReasonCode::QuotaExceeded
        };
        self.complete(Some(ticket), reason);
        Ok(())
    }

    fn is_bridge(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.is_bridge)
    }
}
