//! The lanes that this node sends for their leaders, because those cannot read the files of a sink.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotte_cluster::handle::SinkLane;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A leader must ask again within this time. Two senders at once would only cause repeats.
pub(crate) const LEASE: Duration = Duration::from_secs(4);

/// The end of the lease of each lane.
#[derive(Debug, Default)]
pub struct StandIns(Mutex<BTreeMap<Bytes, Instant>>);

impl StandIns {
    pub fn renew(&self, lane: Bytes) {
        let (mut leases, now) = (self.0.lock(), Instant::now());
        leases.retain(|_, end| now < *end);
        leases.insert(lane, now + LEASE);
    }

    /// Tells whether this node leads the lane, or stands in for its leader.
    pub(crate) fn must_send(&self, lane: &SinkLane) -> bool {
        let has_lease = || (self.0.lock().get(&lane.id)).is_some_and(|end| Instant::now() < *end);
        lane.is_led() || has_lease() && lane.is_readable()
    }
}
