//! Looks for damage in the journal and the snapshots, and replaces damaged files. The state in memory is whole, so a repair needs no
//! other node.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use flotte_cluster_process::scrub::report;
use flotte_cluster_process::task::in_background;
use flotte_cluster_process::tick;
use metrics::gauge;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tracing::{error, info};

use super::node::Node;

/// Larger files are read less often, so that the average rate stays the same.
const BYTES_PER_INTERVAL: u64 = 32 << 20;
/// Chunks have no copy in memory, so they get this many times that rate.
const CHUNKS_FACTOR: u64 = 4;
/// However often scrubs are requested, a pause is this many times as long as the scrub before it.
const PAUSE_FACTOR: u32 = 10;
/// How long repairs may delay a stop.
const FINISH_MAX: Duration = Duration::from_secs(10);

/// Lets an operator start a scrub.
#[derive(Debug, Default)]
pub struct Scrubs {
    requested: Notify,
    ended: Notify,
    /// This process has found a damaged file.
    pub has_found: AtomicBool,
}

/// See [`Cluster::scrub`](crate::Cluster::scrub).
pub async fn request_scrub(node: &Node, patience: Duration) -> bool {
    let scrubs = &node.disk.scrubs;
    if node.config.compare_every.is_some() {
        let ended = scrubs.ended.notified();
        scrubs.requested.notify_one();
        let _ = timeout(patience, ended).await;
    }
    scrubs.has_found.load(Ordering::Relaxed)
}

/// Runs until the process ends.
pub async fn run_scrubs(node: Arc<Node>) {
    let Some(interval) = node.config.compare_every else {
        return;
    };
    let mut bytes: u64 = 0;
    let mut last_chunk = None;
    let (scrubs, mut took) = (&node.disk.scrubs, Duration::ZERO);
    loop {
        let intervals = u32::try_from(bytes.div_ceil(BYTES_PER_INTERVAL)).unwrap_or(u32::MAX);
        let requested = async {
            sleep(took * PAUSE_FACTOR).await;
            scrubs.requested.notified().await;
        };
        let _ = timeout(interval.saturating_mul(intervals.max(1)), requested).await;
        let (journal, began) = (node.host.journal.clone(), Instant::now());
        bytes = scrub(scrubs, move || journal.scrub()).await;
        let ids = Vec::from_iter(node.all_groups().iter().map(|group| group.id()));
        for scrubber in ids
            .into_iter()
            .filter_map(|id| Some(node.group(id)?.scrubber()))
        {
            bytes += scrub(scrubs, scrubber).await;
        }
        // Chunks may fill the disk, so each scrub goes on with a part of them.
        let (store, part) = (
            node.host.snapshots.chunks().clone(),
            bytes.max(BYTES_PER_INTERVAL) * CHUNKS_FACTOR,
        );
        last_chunk = in_background("scrub", move || Ok(store.scrub(last_chunk, part)))
            .await
            .unwrap_or(last_chunk);
        took = began.elapsed();
        scrubs.ended.notify_waiters();
    }
}

/// Returns the bytes that were read.
async fn scrub<E: Display + Send + 'static>(
    scrubs: &Scrubs,
    read: impl FnOnce() -> Result<u64, E> + Send + 'static,
) -> u64 {
    // If no thread can be started, the next round tries again.
    let read = in_background("scrub", move || Ok(read()))
        .await
        .unwrap_or(Ok(0));
    scrubs.has_found.fetch_or(read.is_err(), Ordering::Relaxed);
    read.inspect_err(|error| report(error)).unwrap_or(0)
}

/// Replaces the files that are known to be damaged before the node stops. Its next start could not do that.
pub async fn finish_repairs(node: &Node) {
    let mut repairs = Repairs {
        is_damaged: node.disk.is_damaged.load(Ordering::Relaxed),
    };
    let finished = async {
        repairs.advance(node).await;
        while repairs.is_damaged {
            tick::pause(tick::TICK).await;
            repairs.advance(node).await;
        }
    };
    if timeout(FINISH_MAX, finished).await.is_err() {
        error!("the node stops with a damaged file, so its next start is in quarantine");
    }
}

#[derive(Default)]
pub struct Repairs {
    is_damaged: bool,
}

impl Repairs {
    /// Starts the snapshots and purges that the damaged files still need.
    pub async fn advance(&mut self, node: &Node) {
        let purges = node.host.journal.poll_repair();
        let mut is_damaged = purges.is_some();
        // If a group has stopped, the code that stopped it cleans up.
        for (id, upto) in purges.into_iter().flatten() {
            if let Some(group) = node.group(id) {
                let _ = group.release(upto).await;
            }
        }
        for group in node.all_groups() {
            let has_damage = group.has_damaged_snapshot();
            is_damaged |= has_damage.unwrap_or(self.is_damaged);
            if has_damage == Some(true) {
                let _ = group.snapshot().await;
            }
        }
        if self.is_damaged && !is_damaged {
            info!("all damaged files are replaced");
        }
        self.is_damaged = is_damaged;
        node.disk
            .scrubs
            .has_found
            .fetch_or(is_damaged, Ordering::Relaxed);
        node.disk.is_damaged.store(is_damaged, Ordering::Relaxed);
        gauge!("flotte_disk_damaged").set(f64::from(u8::from(
            is_damaged || node.host.snapshots.chunks().has_damage(),
        )));
    }
}
