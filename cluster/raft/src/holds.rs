//! Keeps a leader's log from the index of each snapshot that it sends. Otherwise a busy group would purge the entries that follow
//! the snapshot, and the receiver would need another snapshot as soon as it has installed this one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_types::id::NodeId;
use parking_lot::Mutex;

/// How long a hold outlasts its transfer. By then the library sends entries, and postpones purges by itself.
const LINGER: Duration = Duration::from_secs(10);
/// The log that a hold may keep, beyond twice the size of its snapshot.
const SPARE_BYTES: u64 = 256 << 20;

/// The holds on the log of one group, at most one for each member. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Holds(Arc<Mutex<BTreeMap<NodeId, Held>>>);

#[derive(Debug)]
struct Held {
    index: u64,
    snapshot_bytes: u64,
    /// How much of the snapshot the member has.
    sent_bytes: u64,
    finished: Option<Instant>,
}

/// A transfer that runs. Dropping it before [`Self::finish`] releases the log at once.
#[derive(Debug)]
pub struct Hold<'a> {
    holds: &'a Holds,
    to: NodeId,
}

impl Holds {
    /// Keeps the entries after `index` for the member `to`.
    pub fn begin(&self, to: NodeId, index: u64, snapshot_bytes: u64) -> Hold<'_> {
        let held = Held {
            index,
            snapshot_bytes,
            sent_bytes: 0,
            finished: None,
        };
        self.0.lock().insert(to, held);
        Hold { holds: self, to }
    }

    /// The index of the snapshot that the member `to` is getting, and the bytes that it still lacks of it.
    pub fn rest(&self, to: NodeId) -> Option<(u64, u64)> {
        let holds = self.0.lock();
        let held = holds.get(&to)?;
        Some((held.index, held.snapshot_bytes - held.sent_bytes))
    }

    /// The last entry that may be purged, if a hold limits that. `fits(index, bytes)` tells whether the entries after `index` take
    /// at most `bytes`. If they take more, a new snapshot is cheaper than the log.
    pub fn floor(&self, fits: impl Fn(u64, u64) -> bool) -> Option<u64> {
        let mut holds = self.0.lock();
        holds.retain(|_, held| held.finished.is_none_or(|at| at.elapsed() < LINGER));
        let is_worth_it = |held: &&Held| fits(held.index, 2 * held.snapshot_bytes + SPARE_BYTES);
        let kept = holds.values().filter(is_worth_it);
        kept.map(|held| held.index).min()
    }
}

impl Hold<'_> {
    /// Notes that the receiver has the first `bytes` of the snapshot.
    pub fn advance(&self, bytes: u64) {
        if let Some(held) = self.holds.0.lock().get_mut(&self.to) {
            held.sent_bytes = bytes.min(held.snapshot_bytes);
        }
    }

    /// Notes that the receiver has the snapshot.
    pub fn finish(self) {
        if let Some(held) = self.holds.0.lock().get_mut(&self.to) {
            held.finished = Some(Instant::now());
        }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let is_kept = |to: &NodeId, held: &mut Held| *to != self.to || held.finished.is_some();
        self.holds.0.lock().retain(is_kept);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_transfer_holds_the_log_until_it_fails_or_the_log_is_too_long() {
        let holds = Holds::default();
        let old = holds.begin(NodeId(1), 10, 0);
        holds.begin(NodeId(2), 20, 1 << 30).finish();
        assert_eq!(holds.floor(|_, _| true), Some(10));
        assert_eq!(holds.floor(|_, bytes| bytes > 1 << 30), Some(20));
        drop(old);
        assert_eq!(holds.floor(|_, _| true), Some(20));
        assert_eq!(holds.floor(|_, _| false), None);
    }
}
