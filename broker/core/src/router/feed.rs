//! Moves messages from the queue of a durable session to the output of its connected client.

use std::io;
use std::sync::{Arc, Weak};

use flotte_auth::acl::Rules;
use flotte_cluster::handle::{QueueWatcher, QueuedCopy};
use flotte_mqtt::QoS;
use flotte_mqtt::session::{Delivery, DropReason, Settled, Stage};
use flotte_otlp::Span;

use super::Router;
use super::access::allowed_qos;
use crate::session::{Durable, Output, Session, now_ms};

impl Router {
    /// Creates the watcher that feeds `session` whenever its durable queue changes.
    pub fn queue_watcher(self: &Arc<Self>, session: &Weak<Session>) -> Arc<dyn QueueWatcher> {
        let (router, session) = (Arc::clone(self), Weak::clone(session));
        Arc::new(SessionWatcher { router, session })
    }

    /// Sends from the durable queue until the client has no room or the queue is empty. Reports the outcome of copies to the
    /// cluster. Call this when the queue has grown or the client has room again.
    pub fn feed(&self, session: &Arc<Session>) {
        let Some(stored) = session.stored() else {
            return;
        };
        let leased = self.cluster().lease().held();
        let (rules, now) = (self.acl().rules(), now_ms());
        let mut output = session.output().lock();
        // Report before writing: a client that reads an answer may reconnect at once, and its Open must come second.
        stored.settle(output.take_settled());
        let mut is_readable = true;
        while is_readable && output.wants_stored() && !session.is_ended() {
            let page = stored.session().page(output.next_stored());
            if page.is_empty() {
                output.handle_stored_empty(|next| stored.session().has_had_all(next));
                break;
            }
            let mut put = |copy| self.put(stored, session, copy, rules.as_deref(), &mut output);
            // A disk error stops the node, so just stop reading.
            is_readable = page.iter().try_for_each(&mut put).is_ok();
            output.flush(now, leased);
        }
        output.flush(now, leased);
        let (settled, left) = (output.take_settled(), output.held_stored());
        drop(output);
        stored.has_left(left);
        stored.settle(settled);
    }

    fn put(
        &self,
        stored: &Durable,
        session: &Session,
        copy: &QueuedCopy,
        rules: Option<&Rules>,
        output: &mut Output,
    ) -> io::Result<()> {
        let (stage, delivery) = stored.delivery(copy)?;
        let is_lost = delivery.is_none() && stage != Stage::Received;
        let mut delivery = delivery.unwrap_or_else(Delivery::of_nothing);
        let mut void = is_lost.then_some(Settled::Dropped(DropReason::Invalid));
        if let Some(rules) = rules.filter(|_| stage != Stage::Received) {
            let topic = &delivery.message.topic;
            let allowed = match stored.needs_check(copy) {
                // Rules limit the QoS of a subscription, and a copy may have a lower QoS. So accept a rule for any QoS.
                true => session
                    .subject()
                    .and_then(|subject| rules.received_qos(&subject, topic, QoS::ExactlyOnce)),
                false => allowed_qos(rules, &self.notices, topic, session, delivery.qos),
            };
            match allowed {
                None => void = Some(Settled::Dropped(DropReason::Denied)),
                // A copy that may already have been sent keeps its QoS.
                Some(qos) if stage == Stage::New => delivery.qos = delivery.qos.min(qos),
                Some(_) => {}
            }
        }
        let index = copy
            .message
            .as_ref()
            .map_or(0, |stored| stored.retain_index());
        let topic = delivery.message.topic.as_str();
        if index != 0 && stage == Stage::New && !output.comes_live(index, topic) {
            // The client already received this message, or a newer one, in a replay.
            void = Some(Settled::Delivered);
        }
        let delivery = self.tracer.deliver(delivery, &session.client);
        Span::handle_stored(&delivery, void);
        output.enqueue_stored(copy.sequence, stage, void, delivery);
        Ok(())
    }
}

/// Moves messages from the durable queue to the client's output.
struct SessionWatcher {
    router: Arc<Router>,
    session: Weak<Session>,
}

impl QueueWatcher for SessionWatcher {
    fn news(&self) {
        if let Some(session) = self.session.upgrade() {
            self.router.feed(&session);
        }
    }

    fn received(&self, sequences: &[u64]) {
        if let Some(session) = self.session.upgrade() {
            session.output().lock().handle_recorded(sequences);
            self.router.feed(&session);
        }
    }
}
