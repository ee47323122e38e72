//! The two connections of a bridge to its own node: the lock, and the session with the queue.

use std::sync::Arc;

use bytes::Bytes;
use flotte_client::{Connection, Limits};
use flotte_cluster::handle::Arrived;
use flotte_cluster::wire::{Overflow as QueueOverflow, QueueLimits};
use flotte_config::bridge::{Config, Overflow};
use flotte_core::connection::{Bridging, Workers};
use flotte_core::state::{ASKS_FOR_CLUSTER, Shared, lock_id, queue_id};
use flotte_mqtt::packet::{Connect, Packet, Publish, Will};
use flotte_mqtt::property::{Properties, Property};
use flotte_mqtt::{ByteStr, QoS, Version};

use super::error::Error;

/// Opens the local connections of one bridge.
pub struct Local {
    shared: Arc<Shared>,
    workers: Arc<Workers>,
    name: String,
    /// The session outlives its connection.
    is_durable: bool,
    pub limits: QueueLimits,
}

impl Local {
    pub fn new(shared: &Arc<Shared>, workers: &Arc<Workers>, config: &Config) -> Local {
        let overflow = match config.overflow {
            Overflow::DropOld => QueueOverflow::DropOld,
            Overflow::DropNew => QueueOverflow::DropNew,
        };
        let usual = shared.limits.read().queue;
        Local {
            shared: Arc::clone(shared),
            workers: Arc::clone(workers),
            name: config.name().to_owned(),
            is_durable: config.queue_offline,
            limits: QueueLimits {
                messages: config.queue_max_messages,
                bytes: config.queue_max_bytes.value(),
                overflow: overflow.into(),
                window: usual.window.min(config.queue_max_messages / 2).max(1),
                ..usual
            },
        }
    }

    /// Connects with the id that only one node can have. It fails if another node was faster since `vacancy` was read.
    pub async fn lock(&self, vacancy: Arrived) -> Result<Connection, Error> {
        let will = Will {
            retain: self.shared.config.mqtt.retain_available,
            ..state_will(&self.name)
        };
        let connect = Connect {
            clean_start: true,
            will: Some(will),
            ..plain_connect(&lock_id(&self.name))
        };
        self.open(connect, Some(vacancy)).await
    }

    /// Opens the session with the queue, which sends at most `window` messages at once.
    pub async fn queue(&self, window: u16) -> Result<Connection, Error> {
        let properties = [
            Property::SessionExpiry(if self.is_durable { u32::MAX } else { 0 }),
            Property::ReceiveMaximum(window),
            Property::user(text(ASKS_FOR_CLUSTER), text("1")),
        ];
        let connect = Connect {
            clean_start: !self.is_durable,
            properties: properties.into_iter().collect(),
            ..plain_connect(&queue_id(&self.name))
        };
        self.open(connect, None).await
    }

    /// The handshake has its own timeout.
    async fn open(&self, connect: Connect, vacancy: Option<Arrived>) -> Result<Connection, Error> {
        let queue = self.limits;
        let socket = self.workers.connect_own(Bridging { vacancy, queue }).await;
        Connection::open(socket, connect)
            .await
            .map_err(Error::local)
    }
}

fn plain_connect(id: &str) -> Connect {
    Connect {
        version: Version::V5,
        client_id: text(id),
        clean_start: false,
        keep_alive_s: 0,
        will: None,
        username: None,
        password: None,
        properties: Properties::new(),
    }
}

/// The will that reports a bridge as down. Every broker takes QoS 0.
pub fn state_will(name: &str) -> Will {
    Will {
        topic: text(&format!("$SYS/broker/connection/{name}/state")),
        payload: Bytes::from_static(b"0"),
        qos: QoS::AtMostOnce,
        retain: true,
        properties: Properties::new(),
    }
}

/// The publish that reports the state of a bridge: "1" or "0".
pub fn state_message(name: &str, state: &'static str, limits: Limits) -> Packet {
    let will = state_will(name);
    Packet::Publish(Publish {
        dup: false,
        qos: will.qos,
        retain: limits.retain,
        topic: will.topic,
        packet_id: None,
        properties: will.properties,
        payload: state.into(),
    })
}

/// For names from the configuration, which are short and have no control characters.
pub fn text(name: &str) -> ByteStr {
    ByteStr::try_from(name).expect("the configuration was checked")
}
