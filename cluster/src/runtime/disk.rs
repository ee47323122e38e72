//! Keeps the journal short and the node alive when the disk is full. All groups share the journal's segments, so one old entry of
//! a quiet group would keep all later segments. The groups with the oldest entries are therefore snapshotted and purged.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotte_cluster_process::tick;
use flotte_cluster_raft::Group;
use flotte_cluster_types::id::NodeId;
use flotte_proto::{LoadRequest, envelope};
use metrics::gauge;
use tracing::{debug, error, info, warn};

use super::aside::AsideFiles;
use super::clients::quotas::report_clients_budget;
use super::clients::retained::report_budget;
use super::members::draining::{announce_drain, correct_draining, serving};
use super::node::Node;
use super::scrub::Repairs;
use crate::disk_space::{DiskState, Usage};
use crate::local::Shed;

/// How often the disk is checked. The longer interval applies while `PLENTY` bytes are free beyond the required space.
const LOOK_EVERY: Duration = tick::SLOW;
const LOOK_SELDOM: Duration = Duration::from_secs(1);
const PLENTY: u64 = 2 << 30;
/// The interval while the journal grows fast on a disk without plenty of space.
const LOOK_SOON: Duration = Duration::from_millis(40);
/// How long a node with a full disk keeps its clients. Space may be freed, or the other disks may fill up too.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often a node with a full disk then asks whether other nodes have space.
const ASK_EVERY: Duration = Duration::from_secs(2);
/// The timeout for that request.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Extra space for a snapshot, which may be a little larger than the previous one.
const MARGIN: u64 = 256 << 10;
/// The minimum saving for a snapshot that is written only to free space.
const SHRUNK_BYTES: u64 = 64 << 20;

/// Runs until the process ends.
pub async fn run_upkeep(node: Arc<Node>) {
    let (mut disk, mut repairs) = (DiskState::default(), Repairs::default());
    let mut aside = AsideFiles::default();
    // The next time to ask whether other nodes have space.
    let mut ask = None;
    // Until when the journal counts as growing fast. It grows by whole segments.
    let mut busy_until = Instant::now();
    loop {
        let before = node.disk.usage().journal;
        check_disk(&node, &mut disk, &mut aside).await;
        repairs.advance(&node).await;
        if node.disk.usage().journal > before {
            busy_until = Instant::now() + LOOK_SELDOM;
        }
        if !disk.is_full() {
            ask = None;
            keep_clients(&node).await;
        } else if Instant::now() >= *ask.get_or_insert_with(|| Instant::now() + PATIENCE) {
            ask = Some(Instant::now() + ASK_EVERY);
            shed_clients(&node).await;
        }
        correct_draining(&node).await;
        report_budget(&node).await;
        report_clients_budget(&node).await;
        wait_for_check(&node, busy_until).await;
    }
}

/// Waits for the next disk check. The wait is shorter if the disk may soon be full or the journal is too long.
async fn wait_for_check(node: &Node, busy_until: Instant) {
    let (usage, limits) = (node.disk.usage(), &node.config.disk);
    let has_plenty = usage.free > limits.enough(&usage) + PLENTY;
    if !has_plenty && Instant::now() < busy_until {
        return tokio::time::sleep(LOOK_SOON).await;
    }
    let (seldom, mut looks) = (Instant::now() + LOOK_SELDOM, tick::interval(LOOK_EVERY));
    loop {
        let next = looks.tick().await.into_std();
        let is_long = node.host.journal.stats().bytes > limits.journal_max(&usage);
        if !has_plenty || is_long || next >= seldom {
            return;
        }
    }
}

async fn check_disk(node: &Node, disk: &mut DiskState, aside: &mut AsideFiles) {
    let groups = node.all_groups();
    let snapshots = groups.iter().map(Group::snapshot_bytes);
    let next_snapshots = groups.iter().map(Group::needed_snapshot_bytes);
    let is_here = |id| groups.iter().any(|group| group.id() == id);
    let files = node.host.snapshots.bytes_of(is_here);
    let former: u64 = groups.iter().map(Group::former_snapshot_bytes).sum();
    let store = node.host.snapshots.chunks();
    let chunks = store.disk_bytes();
    // Read the free space after the file sizes, so that a file deleted in between counts as free.
    let (free, total) = match node.store.space() {
        Ok(space) => space,
        Err(error) => return debug!(%error, "cannot read the free disk space"),
    };
    let aside = aside.measure(node.store.dir(), free).await;
    let usage = Usage {
        free,
        staged: files.saturating_sub(snapshots.clone().sum()) + former,
        total,
        journal: node.host.journal.stats().bytes,
        snapshots: snapshots.sum(),
        chunks,
        aside,
        live: groups.iter().map(Group::live_bytes).sum(),
        largest: next_snapshots.max().unwrap_or(0) + store.unwritten_bytes(),
    };
    *node.disk.usage.lock() = usage;
    let limits = &node.config.disk;
    if disk.handle_usage(&usage, limits) {
        node.disk.is_full.store(disk.is_full(), Ordering::Relaxed);
        let (needed, dir) = (limits.reserve(&usage), node.store.dir().display());
        if disk.is_full() && flotte_cluster_datadir::lacks_inodes(node.store.dir()) {
            error!(%dir, "the disk is full, because it has no free inodes: delete files of other programs");
        } else if disk.is_full() {
            error!(free, needed, %dir, "the disk is full: retained messages and new clients are refused until there is room");
        } else {
            info!(free, needed, %dir, "there is room on the disk again: requests are accepted");
        }
    }
    show(&usage, disk);
    shrink_snapshots(&groups, disk).await;
    shorten_journal(node, &groups, &usage).await;
    // Leave space for snapshots. Otherwise the reserve would be lent out again at once.
    let spare = free.saturating_sub(2 * (usage.largest + MARGIN));
    if let Err(error) = node.store.keep_reserve(free, total, spare) {
        debug!(%error, "cannot reserve disk space");
    }
}

/// Shortens the journal to half of its limit, so that the next snapshots are not due at once.
async fn shorten_journal(node: &Node, groups: &[Group], usage: &Usage) {
    let max = node.config.disk.journal_max(usage);
    if usage.journal <= max {
        return;
    }
    let missing = (usage.largest + MARGIN).saturating_sub(usage.reservable());
    if missing > 0 && node.store.lend_reserve(missing) {
        warn!("using a part of the disk reserve for snapshots");
    }
    for (id, upto) in node.host.journal.pinning(max / 2) {
        if let Some(group) = groups.iter().find(|group| group.id() == id) {
            debug!(group = %id, upto, bytes = usage.journal, max, "old entries keep the journal long");
            // If the group has stopped, the code that stopped it cleans up.
            let _ = group.release(upto).await;
        }
    }
}

/// Sends this node's clients to nodes that have disk space. If there is no such node, the clients stay.
async fn shed_clients(node: &Node) {
    let others = serving(node).into_iter().map(|(id, _)| id);
    let others = others.filter(|id| *id != node.id);
    let asked = others.map(|id| async move { has_capacity(node, id).await.then_some(id) });
    let to: Vec<NodeId> = futures::future::join_all(asked)
        .await
        .into_iter()
        .flatten()
        .collect();
    if to.is_empty() {
        return keep_clients(node).await;
    }
    if !node.disk.sheds.swap(true, Ordering::Relaxed) {
        warn!(
            nodes = to.len(),
            "the disk is full: moving clients and leaderships to other nodes"
        );
        announce_drain(node).await;
    }
    node.local.load(Some(Shed { keep: 0, to }));
}

async fn has_capacity(node: &Node, peer: NodeId) -> bool {
    let request = envelope::Body::LoadRequest(LoadRequest { shed: None });
    let answer = node.network.call(peer, request, ANSWER_MAX).await;
    matches!(answer, Ok(envelope::Body::LoadResponse(load)) if !load.full)
}

/// Stops sending clients and leaderships to other nodes.
async fn keep_clients(node: &Node) {
    if node.disk.sheds.swap(false, Ordering::Relaxed) {
        announce_drain(node).await;
    }
}

/// Snapshots groups that have shrunk. Only a snapshot frees deleted data, and deletions alone rarely trigger one.
async fn shrink_snapshots(groups: &[Group], disk: &DiskState) {
    let is_worth_it = |group: &&Group| {
        let live = group.live_bytes();
        let less = group.snapshot_bytes().saturating_sub(live);
        match disk.is_full() {
            true => less > MARGIN && less > live / 4,
            false => less > SHRUNK_BYTES && less > live,
        }
    };
    for group in groups.iter().filter(is_worth_it) {
        debug!(group = %group.id(), "the snapshot is much larger than the current state");
        // If the group has stopped, the code that stopped it cleans up.
        let _ = group.snapshot().await;
    }
}

fn show(usage: &Usage, disk: &DiskState) {
    gauge!("flotte_disk_free_bytes").set(usage.free as f64);
    gauge!("flotte_disk_full").set(f64::from(u8::from(disk.is_full())));
    gauge!("flotte_journal_bytes").set(usage.journal as f64);
    gauge!("flotte_snapshots_bytes").set(usage.snapshots as f64);
    gauge!("flotte_chunks_bytes").set(usage.chunks as f64);
}
