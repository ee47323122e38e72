//! Checks a client's PUBLISH, gives it to the connection's [`Publisher`], and sends the acknowledgements. That step decides when the
//! message is committed and routed, and `routing` carries it out.

mod durable_qos2;
pub(super) mod early_acks;
pub(super) mod full_disk;
pub(super) mod orphaned;
pub(super) mod pending;
mod routing;

use std::sync::Arc;

use flotte_cluster::clients::publisher::{Accepted, Record, TopicOrder};
use flotte_cluster::handle::{Progress, PublishAttempt};
use flotte_mqtt::packet::{PubComp, Publish};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::{Begin, Message, Ticket};
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{PacketId, QoS};
use flotte_otlp::Outcome;
use flotte_sparkplug::topic::Kind;
use tracing::debug;

use self::full_disk::DiskCheck;
use self::pending::{Incoming, Pending, Publisher};
use self::routing::Routing;
pub(super) use self::routing::flush_groups;
use super::events::{DOLLAR_TOPIC, NOT_TEXT};
use super::requests::Responder;
use super::{Client, Connection, End, access};
use crate::direct::sender;
use crate::metrics::Count;
use crate::router::{DiskVerdict, Outgoing, count_abandoned};
use crate::session::{Wake, ack_packet, now_ms};
use crate::sparkplug;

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
        durable_qos2::free_stale_id(self.client(), &publish);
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
            self.client()
                .note_refused_publish(&topic, "dollar_topic", || DOLLAR_TOPIC.into());
            return access::refuse_publish(self.client(), ticket);
        }
        let topic = self.whole_name(topic)?;
        let span =
            self.worker
                .shared
                .router
                .tracer()
                .receive(&publish, &topic, &self.session.client);
        if !self.may_publish(&publish, &topic) {
            span.end(Outcome::NotAuthorized);
            return access::refuse_publish(self.client(), ticket);
        }
        if self.is_misdeclared(&publish) {
            self.client()
                .note_refused_publish(&topic, "payload_format", || NOT_TEXT.into());
            span.end(Outcome::PayloadFormatInvalid);
            if ticket.is_none() {
                return Err(End::Refused(ReasonCode::PayloadFormatInvalid));
            }
            self.client()
                .complete(ticket, ReasonCode::PayloadFormatInvalid);
            return Ok(());
        }
        let attempt = attempt_of(&publish);
        let mut message = self.outgoing(publish, topic);
        let qos = message.qos;
        span.attach(&mut message.content);
        let publish = Incoming {
            message,
            ticket,
            attempt,
        };
        if ticket.is_some() && self.worker.shared.cluster().has_full_disks() {
            return self.check_disks(publish);
        }
        if let (Accepted::Matched, Some(arrived)) = (self.accept_publish(publish), timed) {
            self.worker.samples.routed(qos, arrived);
        }
        Ok(())
    }

    /// Routes waiting publishes in order, up to the first that must wait longer.
    pub(super) fn route_waiting(&mut self) -> Result<(), End> {
        let (publisher, mut routing) = self.routing();
        while publisher.is_ready() {
            // After an error the client sends the publish again, perhaps to another node.
            publisher
                .handle_ready(&mut routing)
                .inspect_err(|_| count_abandoned(1))?;
        }
        if self.timeouts.is_publishing() && self.session.inbound().lock().is_settled() {
            // Only QoS 0 publishes wait, and the oldest is done. No acknowledgement will restart the timeout.
            self.timeouts.restart_publish(self.worker.wheel.now_ms());
        }
        Ok(())
    }

    /// Accepts or refuses the publish of a [`DiskCheck`] that has its answer.
    pub(super) fn finish_disk_check(&mut self, check: DiskCheck) -> Result<(), End> {
        if !check.publish.message.skips_owner {
            return full_disk::refuse(self.client(), self.is_bridge(), &check.publish);
        }
        self.accept_publish(check.publish);
        Ok(())
    }

    /// Handles PUBREL. The packet id of a durable session is free only after the cluster has committed the release.
    pub(super) fn handle_pubrel(&mut self, id: PacketId) -> Result<(), End> {
        let reason = self.session.inbound().lock().handle_pubrel(id);
        let pubcomp = PubComp::new(id, reason).into();
        let Some(stored) = self
            .session
            .stored()
            .filter(|_| reason == ReasonCode::Success)
        else {
            return self.answer(&pubcomp);
        };
        let released = stored.session().release(vec![id.value().into()]);
        let answer = Responder::to(self.client()).answer_after(released, pubcomp);
        self.requests.get_or_insert_default().push(answer);
        Ok(())
    }

    /// Sends the acknowledgements that are ready.
    pub(super) fn send_acks(&mut self) {
        // Acknowledge nothing without the lease: another node may have taken over this node's work.
        if self.stop_timeout_if_settled() || !self.is_leased() {
            return;
        }
        let mut inbound = self.session.inbound().lock();
        let Some(first) = inbound.poll_ack() else {
            return;
        };
        let mut output = self.session.output().lock();
        let mut acks = std::iter::once(first).chain(std::iter::from_fn(|| inbound.poll_ack()));
        let sent = acks.try_for_each(|ack| {
            self.worker.samples.acknowledged(&self.session, ack.id);
            output.send(&ack_packet(ack))
        });
        if sent.is_err() {
            // Disconnect, so that the client reconnects and resends its publishes.
            self.signal.raise(Wake::BROKEN);
        }
        if inbound.is_settled() && self.publisher.is_empty() {
            self.timeouts.stop_publish();
        } else {
            self.timeouts.restart_publish(self.worker.wheel.now_ms());
        }
    }

    /// Counts a publish or a request of this size, and pauses reading if a rate limit is exceeded or memory is low.
    pub(super) fn limit_rate(&mut self, bytes: usize) {
        let admission = &self.worker.shared.admission;
        if admission.throttles() {
            let backpressure = &mut self.rare.get_or_insert_default().backpressure;
            backpressure.limit_rate(admission, bytes, self.worker.wheel.now_ms());
        } else if let Some(rare) = &mut self.rare {
            rare.backpressure.lift_rate_limit();
        }
    }

    /// Accepts or refuses a publish while some disks are full, or starts a [`DiskCheck`].
    #[cold]
    fn check_disks(&mut self, publish: Incoming) -> Result<(), End> {
        let is_bridge = self.is_bridge();
        let (
            _,
            Routing {
                client,
                matches,
                rare,
            },
        ) = self.routing();
        match full_disk::verdict(client, is_bridge, matches, &publish.message) {
            DiskVerdict::Enough => _ = self.accept_publish(publish),
            DiskVerdict::Lacking => return full_disk::refuse(client, is_bridge, &publish),
            DiskVerdict::OwnerFull(group) => {
                let backpressure = &mut rare.get_or_insert_default().backpressure;
                backpressure.await_disk_check(DiskCheck::ask(client, group, publish));
            }
        }
        Ok(())
    }

    #[inline]
    fn accept_publish(&mut self, mut publish: Incoming) -> Accepted {
        if self.worker.shared.config.sparkplug.aware {
            self.store_sparkplug(&mut publish.message);
        }
        let is_acknowledged = publish.ticket.is_some();
        let (publisher, mut routing) = self.routing();
        let accepted = publisher.handle_publish(publish, &mut routing);
        if accepted == Accepted::Queued {
            if is_acknowledged {
                self.worker.shared.cluster().retained().hurry();
            }
            self.time_waiting();
        }
        accepted
    }

    /// Queues the record of a Sparkplug birth or death, so that the message itself waits behind it. Other messages are left alone.
    #[inline(never)]
    fn store_sparkplug(&mut self, original: &mut Outgoing) {
        let shared = &self.worker.shared;
        let progress = Arc::clone(&self.session) as Arc<dyn Progress>;
        let Some(sparkplug::Record {
            kind,
            message,
            commit,
        }) = sparkplug::record(shared, original, Some(progress))
        else {
            return;
        };
        sparkplug::replace_timestamp(&shared.config, &mut original.content);
        let record = Record {
            is_routed: kind.is_birth(),
            is_committed_late: matches!(kind, Kind::NodeBirth | Kind::NodeDeath),
        };
        let publish = Incoming {
            message,
            ticket: None,
            attempt: None,
        };
        self.publisher
            .handle_record(publish, record, Pending::Retain(commit));
    }

    #[inline]
    fn routing(&mut self) -> (&mut Publisher, Routing<'_>) {
        let client = Client {
            worker: &self.worker,
            session: &self.session,
            epoch: self.epoch,
            version: self.version,
        };
        let (matches, rare) = (&mut self.matches, &mut self.rare);
        (
            &mut self.publisher,
            Routing {
                client,
                matches,
                rare,
            },
        )
    }

    fn may_publish(&mut self, publish: &Publish, topic: &TopicName) -> bool {
        if !self.worker.shared.router.acl().is_on() {
            return true;
        }
        let (_, Routing { client, rare, .. }) = self.routing();
        access::may_publish(
            client,
            &mut rare.get_or_insert_default().rights,
            publish,
            topic,
        )
    }

    fn is_bridge(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.is_bridge)
    }

    /// Registers the packet id. Returns `None` for a duplicate, which is acknowledged again but not routed.
    fn begin(&mut self, id: PacketId, qos: QoS) -> Result<Option<Ticket>, End> {
        let mut inbound = self.session.inbound().lock();
        if inbound.is_settled() && self.publisher.is_empty() {
            // Another thread may have sent the last acknowledgement.
            self.timeouts.stop_publish();
        }
        let (ticket, begin) = inbound
            .start(id, qos)
            .map_err(|e| End::Refused(e.reason()))?;
        let is_filled = inbound.is_full();
        if is_filled || self.rare.is_some() {
            let backpressure = &mut self.rare.get_or_insert_default().backpressure;
            backpressure.set_window_filled(is_filled);
        }
        if begin == Begin::Duplicate {
            inbound.complete(ticket, ReasonCode::Success);
            return Ok(None);
        }
        drop(inbound);
        if !self.timeouts.is_publishing() {
            self.timeouts.restart_publish(self.worker.wheel.now_ms());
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
        let has_sinks = self.worker.shared.cluster().sinks().exist();
        let order = self.publisher.handle_topic(&topic, publish.qos);
        if order == TopicOrder::Unreported {
            let (cluster, client) = (self.worker.shared.cluster(), self.session.client.as_bytes());
            drop(cluster.order().order_topic(&topic, client, self.epoch));
        }
        let mut properties = without_expiry(&publish);
        if self.worker.shared.config.mqtt.sender_properties {
            let user = self.session.client_info().and_then(|info| info.username);
            sender::append(&mut properties, &self.session.client, user.as_deref());
        }
        Outgoing {
            content: Message {
                is_ordered: order != TopicOrder::Plain,
                topic,
                properties,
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
