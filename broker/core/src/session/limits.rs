//! Converts the configuration into the limits of sessions and their queues.

use std::iter;
use std::sync::Arc;

use flotte_api::requests::ANSWER_BYTES_MAX;
use flotte_cluster::config::{BacklogConfig, SetLimits};
use flotte_cluster::wire::{self, QueueLimits, QueueRule};
use flotte_config::{Config, Size, session};
use flotte_mqtt::session::{InboundConfig, OutboundConfig, Overflow};

use crate::state::queue_id;

/// How many in-flight windows may be sent to a client before the acknowledgements of the first are committed.
const WINDOWS: u32 = 4;
/// Less than the number of packet ids, so that no id is reused before the cluster knows that it is free.
const REACH_MAX: u32 = flotte_mqtt::session::WINDOW_MAX as u32;
/// A response topic may also carry messages that are no answers.
const MESSAGES_PER_REQUEST: usize = 16;
const INBOX_WINDOW: u16 = 256;

/// The configured limits, shared by all sessions.
#[derive(Debug, Clone, Default)]
pub struct Limits {
    pub outbound: Arc<OutboundConfig>,
    pub inbound: InboundConfig,
    /// The limits of a durable queue before the rules apply: see `Cluster::queue_limits`.
    pub queue: QueueLimits,
}

impl Limits {
    pub fn new(config: &Config) -> Self {
        let (session, mqtt) = (&config.session, &config.mqtt);
        let outbound = OutboundConfig {
            queue_qos0_offline: session.queue_qos0,
            inflight_max: session.inflight_limit(),
            topic_alias_max: mqtt.topic_alias_limit(),
            ..OutboundConfig::default()
        };
        let mut limits = Limits {
            outbound: Arc::new(outbound),
            inbound: InboundConfig {
                receive_maximum: mqtt.receive_maximum,
                topic_alias_maximum: mqtt.topic_alias_limit(),
            },
            queue: QueueLimits {
                qos0: session.queue_qos0,
                // Acknowledgements are committed with a short delay, and delivery must continue during that delay.
                window: (u32::from(session.inflight_limit()) * WINDOWS).min(REACH_MAX),
                ..to_wire(session.durable_limits(None))
            },
        };
        limits.reload(session);
        limits
    }

    /// The inbox must hold an answer for each waiting request, whatever the limits for devices are.
    pub(crate) fn for_inbox(&self, config: &Config) -> Self {
        let (mut limits, requests) = (self.clone(), config.admin.requests_max as usize);
        let outbound = Arc::make_mut(&mut limits.outbound);
        outbound.queue_max_messages = outbound
            .queue_max_messages
            .max(MESSAGES_PER_REQUEST * requests);
        outbound.queue_max_bytes = outbound
            .queue_max_bytes
            .max(2 * ANSWER_BYTES_MAX * requests);
        outbound.inflight_max = outbound.inflight_max.max(INBOX_WINDOW);
        limits
    }

    /// Gives these limits to the live queues of later connections.
    pub fn reload(&mut self, session: &session::Config) {
        let (live, outbound) = (session.live_limits(), Arc::make_mut(&mut self.outbound));
        outbound.queue_max_messages = usize::try_from(live.messages).unwrap_or(usize::MAX);
        outbound.queue_max_bytes = live.bytes.as_usize();
        outbound.overflow = match live.overflow {
            session::Overflow::DropOld => Overflow::DropOld,
            // An in-memory queue cannot refuse: the publisher may be on another node, which learns only of the arrival.
            session::Overflow::DropNew | session::Overflow::Refuse => Overflow::DropNew,
        };
    }
}

/// The rules for durable queues, and the limits of all of them together.
pub fn backlog_config(config: &Config) -> BacklogConfig {
    let session = &config.session;
    // The queue of a bridge has its own keys.
    let bridges = QueueRule {
        client: Some(queue_id("*")),
        ..QueueRule::default()
    };
    let rules = session.queue.iter().map(|rule| QueueRule {
        client: rule.client.clone(),
        user: rule.user.clone(),
        share: rule.share.clone(),
        limits: Some(to_wire(session.durable_limits(Some(rule)))),
    });
    let others = QueueRule {
        limits: Some(to_wire(session.durable_limits(None))),
        ..QueueRule::default()
    };
    BacklogConfig {
        spill_copies: session.queue_spill_messages,
        rules: iter::once(bridges).chain(rules).chain([others]).collect(),
        limits: SetLimits {
            memory_bytes: session.backlog_memory.map(Size::value),
            disk_bytes: session.backlog_disk.map(Size::value),
        },
    }
}

fn to_wire(limits: session::QueueLimits) -> QueueLimits {
    let overflow = match limits.overflow {
        session::Overflow::DropOld => wire::Overflow::DropOld,
        session::Overflow::DropNew => wire::Overflow::DropNew,
        session::Overflow::Refuse => wire::Overflow::Refuse,
    };
    QueueLimits {
        messages: limits.messages,
        bytes: limits.bytes.value(),
        overflow: overflow.into(),
        ..QueueLimits::default()
    }
}
