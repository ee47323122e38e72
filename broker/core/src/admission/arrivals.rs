//! Clients that have not sent their CONNECT yet. When no slot is free, the oldest is evicted. A legitimate client sends CONNECT
//! quickly, and silent connections must not lock it out.

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::eviction::{EvictionQueue, Place};

/// A client that has sent nothing can be evicted after this time. The delay lets a busy worker see the first bytes.
const SILENT: Duration = Duration::from_millis(50);
/// A client that has sent some bytes can be evicted after this time. The delay allows for a TLS handshake.
const SLOW: Duration = Duration::from_secs(1);

/// The waiting clients of the node or of one listener. Each client is in both lists until its CONNECT arrives.
#[derive(Debug, Default)]
pub struct Arrivals {
    silent: Arc<EvictionQueue>,
    slow: Arc<EvictionQueue>,
}

impl Arrivals {
    /// Registers a new client of `listener` that has sent nothing yet.
    pub fn enter(&self, listener: &Arrivals) -> Place {
        self.silent.enter().also_in(&listener.silent)
    }

    /// Records that the client has sent its first bytes. This does not undo an eviction.
    pub fn speaks(&self, listener: &Arrivals, place: &mut Place) {
        if place.leave() {
            *place = self.slow.enter().also_in(&listener.slow);
        }
    }

    /// Whether any client can be evicted.
    pub fn can_make_space(&self) -> bool {
        self.silent.has(SILENT) || self.slow.has(SLOW)
    }

    /// Evicts one client. Returns `false` if no client has waited long enough.
    pub fn make_space(&self) -> bool {
        self.silent.evict_oldest(SILENT) || self.slow.evict_oldest(SLOW)
    }
}
