//! What the rest of a node knows about its bridges: their client ids, and their state for the API and the metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotte_api::bridges::BridgeState;
use flotte_config::bridge::Config;
use flotte_mqtt::Version;
use flotte_mqtt::reason::ReasonCode;
use metrics::{Counter, counter, gauge};
use parking_lot::Mutex;

use crate::session::wall_ms;

/// The user property in the CONNECT of a bridge. A Flotte node answers it with [`NAMES_CLUSTER`].
pub const ASKS_FOR_CLUSTER: &str = "flotte-bridge";
/// The user property in CONNACK that has the id of the cluster.
pub const NAMES_CLUSTER: &str = "flotte-cluster";
/// The answer to the PUBLISH of a bridge while the disk is full. Unlike 0x97, it says that no subscriber has got the message.
pub const SEND_LATER: ReasonCode = ReasonCode::ImplementationSpecificError;

/// The client id that the holder of a bridge is connected with.
pub fn lock_id(name: &str) -> String {
    format!("$bridge/{name}")
}

/// The client id of a bridge's durable session.
pub fn queue_id(name: &str) -> String {
    format!("$bridge/{name}/queue")
}

/// The bridges of the configuration, in its order.
#[derive(Debug, Default)]
pub struct Bridges(Vec<Arc<BridgeStatus>>);

impl Bridges {
    pub fn new(configs: &[Config]) -> Bridges {
        Bridges(
            configs
                .iter()
                .map(|config| Arc::new(BridgeStatus::new(config.name())))
                .collect(),
        )
    }

    pub fn all(&self) -> &[Arc<BridgeStatus>] {
        &self.0
    }

    /// Whether a bridge uses this client id. No other client may.
    pub fn own(&self, client: &str) -> bool {
        let name = client.strip_prefix("$bridge/");
        let name = name.map(|name| name.strip_suffix("/queue").unwrap_or(name));
        name.is_some_and(|name| self.0.iter().any(|bridge| bridge.name == name))
    }

    /// How many of them this node holds.
    pub fn held(&self) -> usize {
        let states = self.0.iter().map(|bridge| bridge.remote().state);
        states.filter(|state| *state != BridgeState::Unheld).count()
    }
}

/// The direction of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    Out,
    In,
}

impl Way {
    pub fn label(self) -> &'static str {
        match self {
            Way::Out => "out",
            Way::In => "in",
        }
    }
}

/// One bridge at this node. The counts are those of this process.
#[derive(Debug)]
pub struct BridgeStatus {
    pub name: String,
    remote: Mutex<RemoteStatus>,
    crossed: [(AtomicU64, Counter); 2],
    dropped: AtomicU64,
}

/// The connection of a bridge to its remote broker, as this node sees it.
#[derive(Debug, Clone, Default)]
pub struct RemoteStatus {
    pub state: BridgeState,
    /// When `state` last changed, on the wall clock.
    pub since_ms: u64,
    /// The address and version in use, while the connection is up.
    pub remote: Option<(String, Version)>,
    /// Why the connection is down, or why some topics do not cross.
    pub error: Option<String>,
}

impl BridgeStatus {
    fn new(name: &str) -> BridgeStatus {
        let crossed = |way: Way| {
            let metric = counter!("flotte_bridge_messages_total", "bridge" => name.to_owned(), "direction" => way.label());
            (AtomicU64::new(0), metric)
        };
        let status = BridgeStatus {
            name: name.to_owned(),
            remote: Mutex::default(),
            crossed: [Way::Out, Way::In].map(crossed),
            dropped: AtomicU64::new(0),
        };
        status.set(BridgeState::Unheld, None);
        status
    }

    pub fn remote(&self) -> RemoteStatus {
        self.remote.lock().clone()
    }

    pub fn crossed(&self, way: Way) -> u64 {
        self.crossed[way as usize].0.load(Ordering::Relaxed)
    }

    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    pub fn set(&self, state: BridgeState, error: Option<String>) {
        self.update(|status| {
            if status.state != state {
                status.since_ms = wall_ms();
            }
            (status.state, status.remote, status.error) = (state, None, error);
        });
        let (is_held, is_up) = (state != BridgeState::Unheld, state == BridgeState::Up);
        gauge!("flotte_bridge_held", "bridge" => self.name.clone()).set(u8::from(is_held));
        gauge!("flotte_bridge_up", "bridge" => self.name.clone()).set(u8::from(is_up));
    }

    pub fn update(&self, change: impl FnOnce(&mut RemoteStatus)) {
        change(&mut self.remote.lock());
    }

    pub fn count_crossed(&self, way: Way, messages: u64) {
        let (count, metric) = &self.crossed[way as usize];
        count.fetch_add(messages, Ordering::Relaxed);
        metric.increment(messages);
    }

    pub fn count_dropped(&self, way: Way, reason: &'static str) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
        counter!("flotte_bridge_dropped_total", "bridge" => self.name.clone(), "direction" => way.label(), "reason" => reason).increment(1);
    }
}
