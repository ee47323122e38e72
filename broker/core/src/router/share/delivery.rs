//! Hands a message of a shared subscription to a member on this node.

use std::sync::Arc;

use flotte_auth::acl::Rules;
use flotte_mqtt::QoS;
use flotte_mqtt::session::{Borrowed, Delivery, InflightGuard, Message, Readiness, SharedCopy};

use super::members::{Member, Members, Offered};
use crate::router::access::allowed_qos;
use crate::router::publish::Frames;
use crate::router::{Outgoing, Router};
use crate::session::{Session, mark_dirty};

/// A message that is being offered to local members.
pub(super) struct Handoff<'a> {
    pub(super) message: &'a Outgoing,
    pub(super) guard: Option<InflightGuard>,
    pub(super) rules: Option<Arc<Rules>>,
    pub(super) router: &'a Router,
    pub(super) frames: Frames,
    /// The message in its queued form. Created for the first member that needs it.
    pub(super) queued: Option<Arc<Message>>,
}

impl Handoff<'_> {
    fn granted(&self, session: &Session, qos: QoS) -> Option<QoS> {
        match &self.rules {
            None => Some(qos),
            Some(rules) => allowed_qos(
                rules,
                &self.router.notices,
                &self.message.topic,
                session,
                qos,
            ),
        }
    }

    /// Offers the message to a member. The member takes it if its readiness is `worst` or better.
    pub(super) fn offer(
        &mut self,
        members: &Members,
        member: &Member,
        worst: Readiness,
        now: u64,
    ) -> Offered {
        let subscriber = &member.subscriber;
        let (session, options) = (&subscriber.session, &subscriber.options);
        // Skip a member that may not receive this topic.
        let Some(granted) = self.granted(session, options.qos) else {
            return Offered::Gone;
        };
        let mut output = session.output().lock();
        if session.is_ended() {
            return Offered::Gone;
        }
        let message = self.message;
        // [MQTT-4.8.2-3]
        let qos = message.qos.min(granted);
        // [MQTT-3.3.1-12], [MQTT-3.3.1-13]
        let retain = message.retain && options.retain_as_published;
        let ids = subscriber.ids();
        let copy = Borrowed {
            message,
            qos,
            retain,
            subscription_ids: &ids,
        };
        let readiness = match output.is_too_large(copy, now) {
            // The member would drop the message, so it is the last resort.
            true => Readiness::Full,
            false => member.stall.judge(output.readiness(message.held_bytes())),
        };
        if readiness > worst {
            return Offered::Not(readiness);
        }
        let framed = qos == QoS::AtMostOnce && subscriber.id == 0 && Frames::suit(message);
        let written = match output.version().filter(|_| framed) {
            Some(version) => output.enqueue_frame(self.frames.of(message, version, retain)),
            None => None,
        };
        let dirty = written.unwrap_or_else(|| {
            // QoS 2 needs no guard: if this node fails, the message may have been sent, so no other member gets it.
            let guard = self.guard.take().filter(|_| qos == QoS::AtLeastOnce);
            let copy: Arc<dyn SharedCopy> = members.copy(member, guard);
            let delivery = Delivery {
                message: Arc::clone(self.queued.get_or_insert_with(|| message.message())),
                qos,
                retain,
                subscription_ids: ids,
                share: Some(copy),
            };
            output.enqueue(self.router.tracer.deliver(delivery, &session.client), now)
        });
        if qos > QoS::AtMostOnce && readiness > Readiness::Ready {
            member.stall.watch(self.router, session, members.filter());
        }
        drop(output);
        if dirty {
            mark_dirty(session);
        }
        Offered::Taken
    }
}
