//! Handles a client's PUBLISH: checks it, retains it if requested, then routes it in order.

mod acks;
mod durable_qos2;
pub(super) mod early_acks;
pub(super) mod full_disk;
pub(super) mod ordered;
pub(super) mod orphaned;
mod sparkplug;
pub(super) mod throttle;
pub(super) mod unflushed;
pub(super) mod wait_queue;

use std::sync::Arc;

use flotte_cluster::handle::{Progress, PublishAttempt};
use flotte_mqtt::packet::Publish;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::{Begin, Message, Ticket};
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{PacketId, QoS, Version};
use flotte_otlp::{Outcome, Span, Store, Tracer};
use tracing::debug;

use super::events::{DOLLAR_TOPIC, NOT_RETAINED, NOT_TEXT};
use super::worker::timers::Since;
use super::{Connection, End};
use crate::metrics::Count;
use crate::router::{AckTarget, Completion, Outgoing, refusal_of_retain, retain_command};
use crate::session::now_ms;
use orphaned::Orphans;
use unflushed::Unflushed;
use wait_queue::{Verdict, Waiting};

impl Connection {
    pub(super) fn handle_publish(&mut self, mut publish: Publish) -> Result<(), End> {
        Count::received(publish.qos).add(1);
        self.session.count_received();
        Count::PAYLOAD_IN.add(publish.payload.len() as u64);
        self.limit_rate(publish.payload.len());
        let topic = self.take_topic(&mut publish)?;
        self.check_capabilities(&publish, &topic)?;
        let samples = &self.worker.samples;
        let timed = samples.arrived(&self.session, publish.qos, publish.packet_id);
        self.free_stale_id(&publish);
        let ticket = match publish.packet_id {
            None => None,
            Some(id) => match self.begin(id, publish.qos)? {
                Some(ticket) => Some(ticket),
                None => return Ok(()),
            },
        };
        if self
            .worker
            .shared
            .refuses_topic(self.session.client.as_str(), &topic)
        {
            self.note_refused_publish(&topic, "dollar_topic", || DOLLAR_TOPIC.into());
            return self.refuse_publish(ticket);
        }
        let topic = self.whole_name(topic)?;
        let span = self
            .tracer()
            .receive(&publish, &topic, &self.session.client);
        if !self.may_publish(&publish, &topic) {
            span.end(Outcome::NotAuthorized);
            return self.refuse_publish(ticket);
        }
        if self.is_misdeclared(&publish) {
            self.note_refused_publish(&topic, "payload_format", || NOT_TEXT.into());
            span.end(Outcome::PayloadFormatInvalid);
            if ticket.is_none() {
                return Err(End::Refused(ReasonCode::PayloadFormatInvalid));
            }
            self.complete(ticket, ReasonCode::PayloadFormatInvalid);
            return Ok(());
        }
        let attempt = attempt_of(&publish);
        let mut message = self.outgoing(publish, topic);
        let qos = message.qos;
        span.attach(&mut message.content);
        if let Some(ticket) = ticket.filter(|_| self.worker.shared.cluster().has_full_disks()) {
            return self.check_disks(message, attempt, ticket);
        }
        let matched = self.accept_publish(message, attempt, ticket);
        if let (Some(arrived), true) = (timed, matched) {
            self.worker.samples.routed(qos, arrived);
        }
        Ok(())
    }

    /// Commits, routes or queues a message that has passed all checks. Returns whether it was routed at once, and matched.
    #[inline]
    fn accept_publish(
        &mut self,
        mut message: Outgoing,
        attempt: Option<PublishAttempt>,
        ticket: Option<Ticket>,
    ) -> bool {
        if self.worker.shared.config.sparkplug.aware {
            self.store_sparkplug(&mut message);
        }
        let previous = self.previous_early_acks(&message);
        if message.retain || message.qos == QoS::ExactlyOnce && self.session.is_durable() {
            self.commit(message, attempt, ticket);
        } else if self.waiting.is_empty() && previous.is_none() {
            return self.route(message, ticket);
        } else {
            self.waiting.push(Waiting::new(message.compact(), ticket));
        }
        if let Some(previous) = previous {
            self.waiting.delay_last(previous);
        }
        if ticket.is_some() {
            self.worker.shared.cluster().hurry_retained();
        }
        self.time_waiting();
        false
    }

    pub(super) fn tracer(&self) -> &Tracer {
        self.worker.shared.router.tracer()
    }

    /// Registers the packet id. Returns `None` for a duplicate, which is acknowledged again but not routed.
    fn begin(&mut self, id: PacketId, qos: QoS) -> Result<Option<Ticket>, End> {
        let mut inbound = self.session.inbound().lock();
        if inbound.is_settled() && self.waiting.is_empty() {
            // Another thread may have sent the last acknowledgement.
            self.unacked_since = Since::NEVER;
        }
        let (ticket, begin) = inbound
            .start(id, qos)
            .map_err(|e| End::Refused(e.reason()))?;
        self.has_filled_window = inbound.is_full();
        if begin == Begin::Duplicate {
            inbound.complete(ticket, ReasonCode::Success);
            return Ok(None);
        }
        drop(inbound);
        if !self.unacked_since.is_set() {
            self.unacked_since = Since::at(self.worker.wheel.now_ms());
        }
        Ok(Some(ticket))
    }

    /// Moves the topic out of the packet, or resolves its alias.
    pub(super) fn take_topic(&self, publish: &mut Publish) -> Result<TopicName, End> {
        let named = Some(std::mem::take(&mut publish.topic)).filter(|text| !text.is_empty());
        let parsed = named.map(TopicName::parse).transpose();
        let parsed = parsed.map_err(|e| {
            debug!(error = %e, "topic of a PUBLISH");
            End::Refused(e.reason())
        })?;
        match (publish.properties.topic_alias(), parsed) {
            (None, Some(topic)) => Ok(topic),
            (None, None) => Err(End::Refused(ReasonCode::ProtocolError)),
            (Some(alias), topic) => {
                let resolved = self.session.inbound().lock().resolve_alias(alias, topic);
                resolved.map_err(|e| End::Refused(e.reason()))
            }
        }
    }

    /// Prefixes the topic with the mountpoint, if there is one.
    fn whole_name(&self, topic: TopicName) -> Result<TopicName, End> {
        match self.mountpoint() {
            None => Ok(topic),
            Some(mountpoint) => mountpoint.name(&topic).map_err(|error| {
                debug!(%error, "topic of a PUBLISH");
                End::Refused(ReasonCode::TopicNameInvalid)
            }),
        }
    }

    fn check_capabilities(&self, publish: &Publish, topic: &TopicName) -> Result<(), End> {
        let config = &self.worker.shared.config.mqtt;
        if publish.qos > self.max_qos {
            // [MQTT-3.2.2-11]
            return Err(End::Refused(ReasonCode::QoSNotSupported));
        }
        if publish.retain && !config.retain_available {
            // [MQTT-3.2.2-14]
            return Err(End::Refused(ReasonCode::RetainNotSupported));
        }
        let levels_max = usize::from(config.max_topic_levels);
        // A shorter topic cannot have that many slashes.
        if topic.as_str().len() >= levels_max && topic.level_count() > levels_max {
            return Err(End::Refused(ReasonCode::TopicNameInvalid));
        }
        Ok(())
    }

    /// In strict mode, tells whether the payload is declared as UTF-8 but is not valid UTF-8 (section 3.3.2.3.2).
    fn is_misdeclared(&self, publish: &Publish) -> bool {
        self.worker.shared.config.mqtt.strict
            && is_no_text(publish.properties.payload_format(), &publish.payload)
    }

    fn outgoing(&mut self, publish: Publish, topic: TopicName) -> Outgoing {
        let expiry = publish.properties.message_expiry();
        let has_sinks = self.worker.shared.cluster().has_sinks();
        Outgoing {
            content: Message {
                is_ordered: self.order(&topic, publish.qos),
                topic,
                properties: without_expiry(&publish),
                payload: publish.payload,
                qos: publish.qos,
                retain: publish.retain,
                publisher: self.session.client.clone(),
                expires_at_ms: expiry.map(|seconds| now_ms() + u64::from(seconds) * 1_000),
            },
            retain_index: 0,
            skips_owner: false,
            routing: None,
            dedup_key: None,
            origin: Some(self.session.origin(self.epoch)),
            user: has_sinks
                .then(|| self.session.client_info()?.username)
                .flatten(),
        }
    }

    /// Proposes a message that must be committed before it is routed, and queues it until then.
    fn commit(
        &mut self,
        message: Outgoing,
        attempt: Option<PublishAttempt>,
        ticket: Option<Ticket>,
    ) {
        let mut message = message.compact();
        if message.retain {
            message.routing = self
                .worker
                .shared
                .cluster()
                .begin_routing(&message.publisher, message.qos);
        }
        let refusal = refusal_of_retain(self.version, ticket);
        let command = message.retain.then(|| retain_command(&message, refusal));
        let qos2_commit = attempt.and_then(|one| self.commit_qos2(&message, one, command.clone()));
        if let (Some(ticket), Some(stored), Some(_)) = (ticket, self.session.stored(), &qos2_commit)
        {
            self.await_groups(ticket, [stored.session().group()]);
        }
        let retain = command.filter(|_| qos2_commit.is_none()).map(|command| {
            let cluster = self.worker.shared.cluster();
            let progress = Arc::clone(&self.session) as Arc<dyn Progress>;
            let span = self.tracer().commit(&message, Store::Retained);
            let commit = match message.qos {
                QoS::AtMostOnce => cluster.retain_lazily(command, Some(progress)),
                _ => cluster.retain(command, Some(progress)),
            };
            span.until(commit, Outcome::of_retain)
        });
        self.waiting.push(Waiting {
            retain,
            qos2_commit,
            ..Waiting::new(message, ticket)
        });
    }

    /// Hands the waiting publishes of a closing connection to a background task.
    pub(super) fn leave_waiting(&mut self, end: &End) -> Option<Orphans> {
        let mut queue = std::mem::take(&mut self.waiting);
        if queue.is_held_back() {
            queue.leave_to_outbox();
        }
        let resumed = matches!(end, End::TakenOver) || self.session.is_resumable();
        if resumed {
            // Drop QoS 2 publishes that the cluster cannot deduplicate, because the client will resend them.
            queue.retain(|waiting| {
                waiting.message.qos < QoS::ExactlyOnce || waiting.is_stored_qos2()
            });
        }
        self.worker.route_later(queue, self.version)
    }

    /// Routes waiting publishes in order, up to the first whose commit is still pending.
    pub(super) fn route_waiting(&mut self) -> Result<(), End> {
        while let Some(mut waiting) = self.waiting.pop_routable() {
            match waiting.settle(self.version) {
                Verdict::Route => drop(self.route(waiting.message, waiting.ticket)),
                Verdict::Report => self
                    .waiting
                    .report_order(waiting, self.worker.shared.cluster()),
                Verdict::Order => self.begin_order(waiting),
                Verdict::Skip => self.complete(waiting.ticket, ReasonCode::Success),
                Verdict::RefusedAgain => self.complete(waiting.ticket, ReasonCode::QuotaExceeded),
                Verdict::Refused => {
                    let topic = &waiting.message.topic;
                    self.note_refused_publish(topic, "retained_quota", || NOT_RETAINED.into());
                    if let Some(ticket) = waiting.ticket {
                        let key = waiting.message.dedup_key.as_ref();
                        let reason = ReasonCode::QuotaExceeded;
                        self.session.complete_stored(key, None, ticket, reason);
                    }
                }
                // The publish is not acknowledged, so the client resends it, perhaps to another node.
                Verdict::Failed(refused) => {
                    crate::router::count_abandoned(1);
                    return Err(refused.into());
                }
            }
        }
        if self.unacked_since.is_set() && self.session.inbound().lock().is_settled() {
            // Only QoS 0 publishes wait, and the oldest is done. No acknowledgement will restart the timeout.
            self.unacked_since = Since::at(self.worker.wheel.now_ms());
        }
        Ok(())
    }

    /// Routes a message, or makes it the first waiting one. Returns whether it was routed, and matched any subscription.
    fn route(&mut self, mut message: Outgoing, ticket: Option<Ticket>) -> bool {
        let router = &self.worker.shared.router;
        let matched = router.matched_cached(&mut self.matches, &message.topic, &message.publisher);
        if router.follows_ordered(&message, &matched) {
            self.begin_order(Waiting::new(message.compact(), ticket));
            return false;
        }
        if let Some(obstacle) = router.obstacle(&message, &matched) {
            self.waiting.hold_back(message, ticket, obstacle);
            return false;
        }
        let attempt = router.begin_attempt(&message, &matched);
        let mut span = Span::detach(&mut message.content);
        self.worker.count_routed(&message);
        let storing = Unflushed::of(&matched, message.route_qos());
        if !storing.is_empty() {
            let rare = self.rare.get_or_insert_default();
            rare.unflushed.add(storing);
            rare.has_ordered_qos0 |= message.route_qos() > message.qos;
        }
        // Local delivery is immediate. Only other nodes and session groups need tracking.
        let completion = ticket.filter(|_| matched.is_remote()).map(|ticket| {
            self.await_groups(ticket, matched.storing_groups(QoS::AtLeastOnce));
            let session = Arc::clone(&self.session);
            let publisher = match self.worker.samples.awaits(&session, ticket.packet_id()) {
                true => AckTarget::Sampled(session, ticket),
                false => AckTarget::Session(session, ticket),
            };
            let span = std::mem::take(&mut span);
            Completion::of(publisher, message.dedup_key, attempt.clone(), span)
        });
        let early = ticket.and_then(|_| self.ack_early(&message, &matched));
        let outcome = router.route_with(&message, &matched, completion.as_ref(), early);
        if !outcome.full.is_empty() {
            self.wait_for_capacity(Box::pin(router.capacity(outcome.full, message.qos)));
        }
        match completion {
            // The connection has been taken over, and its kick is on the way.
            _ if outcome.is_overtaken => {}
            Some(completion) => {
                completion.done();
            }
            None => {
                span.end(Outcome::of_routing(outcome.matched));
                if let (Some(key), Some(stored)) = (message.dedup_key, self.session.stored()) {
                    stored.session().publish_done(key.key, attempt);
                }
                let nobody = self.version == Version::V5 && !outcome.matched && !matched.is_own;
                let reason = nobody.then_some(ReasonCode::NoMatchingSubscribers);
                self.complete(ticket, reason.unwrap_or(ReasonCode::Success));
            }
        }
        outcome.matched
    }

    fn complete(&self, ticket: Option<Ticket>, reason: ReasonCode) {
        if let Some(ticket) = ticket {
            self.session.inbound().lock().complete(ticket, reason);
        }
    }
}

/// Tells whether a payload is declared as UTF-8 but is not valid UTF-8.
pub(super) fn is_no_text(format: Option<u8>, payload: &[u8]) -> bool {
    format == Some(1) && std::str::from_utf8(payload).is_err()
}

fn attempt_of(publish: &Publish) -> Option<PublishAttempt> {
    Some(PublishAttempt {
        packet_id: publish.packet_id?.value(),
        is_repeated: publish.dup,
    })
}

fn without_expiry(publish: &Publish) -> flotte_mqtt::property::Properties {
    if publish.properties.is_empty() {
        return Default::default();
    }
    let mut properties = publish.properties.forwardable();
    properties.remove(flotte_mqtt::property::PropertyId::MessageExpiry);
    properties
}
