//! Admission control of this node: limits on connections, connect rate, flapping clients, publish rate and memory use. The limits
//! can be changed while the node runs.

mod arrivals;
mod consumer_trials;
mod descriptors;
mod flapping;
mod live_queues;
mod memory;
mod rate_limiter;
mod send_buffers;
mod shortage;

pub use arrivals::Arrivals;
pub use consumer_trials::{ConsumerTrials, TRIAL_MS};
pub use descriptors::Descriptors;
pub use memory::{retained_budget, watch_memory};
pub use rate_limiter::RateLimiter;
pub use send_buffers::{SendBuffers, UNSENT_BYTES};

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use flotte_auth::acl::Subject;
use flotte_cluster::descriptors::share;
use flotte_cluster::eviction::EvictionQueue;
use flotte_cluster::wire::StorageLimit;
use flotte_config::limits::Config;
use flotte_mqtt::reason::ReasonCode;
use metrics::gauge;
use parking_lot::{Mutex, RwLock};
use tracing::{info, warn};

use flapping::Flapping;
use shortage::Shortage;

/// Maximum number of refused clients that wait for their reason code. Beyond it, the oldest is closed without a reason code. The
/// limit is needed because some of these clients use file descriptors reserved for the node.
const REJECTIONS_MAX: usize = 256;

/// Why a client is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The connection limit is reached.
    TooMany,
    /// The only file descriptors left are reserved for the node itself.
    Files,
    /// The connect rate is exceeded.
    Rate,
    /// There is not enough memory.
    Memory,
    /// The client reconnects too often.
    Flapping,
    /// An operator has banned the client's id, user or address.
    Banned,
    /// Another user is connected with the same client identifier.
    Foreign,
    /// A limit on durable sessions or will bytes is reached, for this user or in total.
    Storage(StorageLimit),
    /// The will exceeds the size limit.
    Will,
}

impl Refusal {
    pub fn label(self) -> &'static str {
        match self {
            Refusal::TooMany => "too_many",
            Refusal::Files => "files",
            Refusal::Rate => "rate",
            Refusal::Memory => "memory",
            Refusal::Flapping => "flapping",
            Refusal::Banned => "banned",
            Refusal::Foreign => "foreign",
            Refusal::Storage(_) => "kept",
            Refusal::Will => "will",
        }
    }

    /// The reason code sent to the client.
    pub fn reason(self) -> ReasonCode {
        match self {
            Refusal::TooMany | Refusal::Files | Refusal::Storage(_) | Refusal::Will => {
                ReasonCode::QuotaExceeded
            }
            Refusal::Rate => ReasonCode::ConnectionRateExceeded,
            Refusal::Memory => ReasonCode::ServerBusy,
            Refusal::Flapping | Refusal::Banned => ReasonCode::Banned,
            Refusal::Foreign => ReasonCode::ClientIdentifierNotValid,
        }
    }

    /// The explanation for the log, the client's events and its CONNACK.
    pub fn why(self) -> &'static str {
        match self {
            Refusal::TooMany => "`limits.max_connections`, or that of the listener, is reached",
            Refusal::Files => "the node is short of open files",
            Refusal::Rate => "`limits.connect_rate` is exceeded",
            Refusal::Memory => "`limits.memory_high_water` is exceeded",
            Refusal::Flapping => "it reconnects too often: see `limits.flapping`",
            Refusal::Banned => "banned: see `flotte ctl bans`",
            Refusal::Foreign => "another user is connected with the client identifier",
            Refusal::Storage(StorageLimit::Sessions) => "`session.durable_max` is reached",
            Refusal::Storage(StorageLimit::SessionsOfUser) => {
                "`session.durable_max_per_user` is reached"
            }
            Refusal::Storage(StorageLimit::BytesOfUser) => {
                "`session.wills_max_bytes_per_user` is reached"
            }
            Refusal::Storage(_) => "`session.wills_max_bytes` is reached",
            Refusal::Will => "the will is larger than `session.will_max_bytes`",
        }
    }
}

/// A refused client. It holds one of a few slots until it has been sent the reason.
#[derive(Debug)]
pub struct Rejection {
    /// Why the client is refused.
    pub refusal: Refusal,
    admission: Arc<Admission>,
}

impl Drop for Rejection {
    fn drop(&mut self) {
        self.admission.rejections.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The limits of this node and their current usage.
#[derive(Debug)]
pub struct Admission {
    config: RwLock<Config>,
    began: Instant,
    connects: Mutex<RateLimiter>,
    flapping: Mutex<Flapping>,
    rejections: AtomicUsize,
    /// Refused clients that have not sent their CONNECT yet.
    pub refused: Arc<EvictionQueue>,
    /// Admitted clients that have not sent their CONNECT yet.
    pub arrivals: Arrivals,
    /// The file descriptors available to clients.
    pub descriptors: Descriptors,
    pub consumer_trials: Mutex<ConsumerTrials>,
    /// Tracks whether file descriptors ran short recently.
    pub shortage: Shortage,
    pub send_buffers: SendBuffers,
    /// `None` while the memory is not guarded.
    surroundings: Mutex<Option<memory::Surroundings>>,
    /// Set while publishes are throttled, because a rate limit is configured or memory is short.
    throttles: AtomicBool,
    /// Set when memory use reaches the high-water mark, cleared below 90 % of it.
    short_of_memory: AtomicBool,
    /// Set while the default high-water mark is raised.
    is_eased: AtomicBool,
}

impl Admission {
    /// Creates the limits with zero usage.
    pub fn new(config: &Config) -> Arc<Admission> {
        let admission = Admission {
            config: RwLock::new(config.clone()),
            began: Instant::now(),
            connects: Mutex::default(),
            flapping: Mutex::default(),
            rejections: AtomicUsize::new(0),
            refused: Arc::default(),
            arrivals: Arrivals::default(),
            descriptors: Descriptors::default(),
            consumer_trials: Mutex::default(),
            shortage: Shortage::default(),
            send_buffers: SendBuffers::default(),
            surroundings: Mutex::new(memory::Surroundings::measure(config)),
            throttles: AtomicBool::new(false),
            short_of_memory: AtomicBool::new(false),
            is_eased: AtomicBool::new(false),
        };
        admission.set(config);
        Arc::new(admission)
    }

    /// Replaces the limits.
    pub fn set(&self, config: &Config) {
        *self.config.write() = config.clone();
        self.update_throttling();
    }

    /// Checks a new connection against the limits, given the current number of `connections`. May evict a client whose CONNECT is
    /// overdue. Pass `listener` only if that listener is full: the evicted client is then one of its own.
    pub fn check(&self, connections: usize, listener: Option<&Arrivals>) -> Option<Refusal> {
        let config = self.config.read();
        let max = config.max_connections.map(|max| max as usize);
        let is_full = max.is_some_and(|max| connections >= max);
        // Evicting a client of the listener also frees a slot of the node.
        let full = listener.or(is_full.then_some(&self.arrivals));
        if full.is_some_and(|arrivals| !arrivals.can_make_space()) {
            return Some(Refusal::TooMany);
        }
        if let Some(rate) = config.connect_rate
            && !self.connects.lock().take(self.now_us(), 1, rate.into())
        {
            return Some(Refusal::Rate);
        }
        if full.is_some_and(|arrivals| !arrivals.make_space()) {
            return Some(Refusal::TooMany);
        }
        if self.descriptors.are_short(connections) {
            // Evict before the descriptors run out, because closing a connection takes a moment.
            self.arrivals.make_space();
        }
        None
    }

    /// The reason for which a node with this many `connections` refuses every new client, if there is one.
    pub fn refusal_of_all(&self, connections: usize) -> Option<Refusal> {
        let max = self.config.read().max_connections;
        if self.is_short_of_memory() {
            Some(Refusal::Memory)
        } else if self.arrivals.can_make_space() {
            None
        } else if max.is_some_and(|max| connections >= max as usize) {
            Some(Refusal::TooMany)
        } else {
            self.descriptors
                .are_spent(connections)
                .then_some(Refusal::Files)
        }
    }

    /// Takes a slot for sending a refusal. If none is free, returns `None` and frees a slot for the next client.
    pub fn reject(self: &Arc<Self>, refusal: Refusal) -> Option<Rejection> {
        let taken = self.rejections.fetch_add(1, Ordering::AcqRel);
        let rejection = Rejection {
            refusal,
            admission: Arc::clone(self),
        };
        if taken < share(1, REJECTIONS_MAX) {
            return Some(rejection);
        }
        self.refused.evict_oldest(Duration::ZERO);
        None
    }

    /// Counts a connect of an authenticated client. Returns whether the client is flapping.
    pub fn flaps(&self, who: &Subject) -> bool {
        let config = self.config.read();
        let Some(max) = config.flapping_max_connects else {
            return false;
        };
        let limits = flapping::Limits {
            connects_max: max,
            window_us: u64::from(config.flapping_window_s) * 1_000_000,
            ban_us: u64::from(config.flapping_ban_s) * 1_000_000,
        };
        self.flapping.lock().connects(who, limits, self.now_us())
    }

    /// The limits in force.
    pub fn config(&self) -> Config {
        self.config.read().clone()
    }

    /// Whether publishes have to be paced at all.
    pub fn throttles(&self) -> bool {
        self.throttles.load(Ordering::Relaxed)
    }

    /// Messages and bytes that a client may publish in a second; 0 = no limit.
    pub fn publish_rates(&self) -> (u64, u64) {
        let config = self.config.read();
        let messages = config.publish_rate.map_or(0, u64::from);
        let bytes = config.publish_bytes_rate.map_or(0, |size| size.value());
        (messages, bytes)
    }

    /// Whether memory use has reached the high-water mark and has not recovered yet.
    pub fn is_short_of_memory(&self) -> bool {
        self.short_of_memory.load(Ordering::Relaxed)
    }

    /// Whether the default high-water mark is raised, because the memory use has stayed near it.
    pub fn is_high_water_eased(&self) -> bool {
        self.is_eased.load(Ordering::Relaxed)
    }

    fn note_memory(&self, used: Option<u64>, high_water: Option<u64>) {
        // The shortage ends well below the high-water mark. Otherwise the state could flip every second.
        let end = |high_water| match self.is_short_of_memory() {
            true => high_water / 10 * 9,
            false => high_water,
        };
        let short = used
            .zip(high_water)
            .is_some_and(|(used, high_water)| used >= end(high_water));
        gauge!("flotte_memory_above_high_water").set(f64::from(u8::from(short)));
        if self.short_of_memory.swap(short, Ordering::Relaxed) == short {
            return;
        }
        self.update_throttling();
        if short {
            warn!(
                used,
                mark = high_water,
                "memory is short: refusing new clients and subscriptions, and throttling publishers. Clients with a backlog still get in: see `limits.memory_high_water`"
            );
        } else {
            info!(used, "memory is no longer short");
        }
    }

    fn update_throttling(&self) {
        let rates = self.publish_rates() != (0, 0);
        self.throttles
            .store(rates || self.is_short_of_memory(), Ordering::Relaxed);
    }

    fn now_us(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admission(config: Config) -> Arc<Admission> {
        Admission::new(&config)
    }

    #[test]
    fn connections_are_limited_by_number_and_by_rate() {
        let limits = Config {
            max_connections: Some(10),
            connect_rate: Some(3),
            ..Config::default()
        };
        let admission = admission(limits);
        assert_eq!(admission.check(10, None), Some(Refusal::TooMany));
        for _ in 0..3 {
            assert_eq!(admission.check(9, None), None);
        }
        assert_eq!(admission.check(9, None), Some(Refusal::Rate));
        admission.set(&Config::default());
        assert_eq!(admission.check(1_000_000, None), None);
    }

    #[test]
    fn concurrent_refusals_are_bounded() {
        let admission = admission(Config::default());
        let mut all: Vec<_> = (0..share(1, REJECTIONS_MAX))
            .map(|_| admission.reject(Refusal::Rate).unwrap())
            .collect();
        assert!(admission.reject(Refusal::Rate).is_none());
        all.pop();
        assert!(admission.reject(Refusal::Rate).is_some());
    }

    #[test]
    fn a_memory_shortage_throttles_until_it_ends() {
        let admission = admission(Config::default());
        assert!(!admission.throttles());
        admission.note_memory(Some(99), Some(100));
        assert!(!admission.throttles());
        for used in [100, 90] {
            admission.note_memory(Some(used), Some(100));
            assert!(admission.throttles());
            assert_eq!(admission.refusal_of_all(0), Some(Refusal::Memory));
        }
        admission.note_memory(Some(89), Some(100));
        assert!(!admission.throttles() && admission.refusal_of_all(0).is_none());
        admission.note_memory(Some(11), None);
        assert!(!admission.is_short_of_memory());
    }

    #[test]
    fn rate_limits_throttle_publishes_until_they_are_removed() {
        let limits = Config {
            publish_rate: Some(7),
            ..Config::default()
        };
        let admission = admission(limits);
        assert!(admission.throttles());
        assert_eq!(admission.publish_rates(), (7, 0));
        admission.set(&Config::default());
        assert!(!admission.throttles());
    }
}
