//! The upkeep of the files of long queues: deletes those that were read, and fetches damaged ones from other replicas.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotte_cluster_chunks::{ChunkFile, Pinned, REPAIR_WITHIN};
use flotte_cluster_datadir::quarantine::{Cause, Quarantine};
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_process::tick;
use flotte_cluster_raft::{Group, Repair};
use tokio::task::spawn_blocking;

use super::node::Node;

const FREE_EVERY: Duration = Duration::from_millis(500);
/// A snapshot is due when it would free this much, or a quarter of the chunks that the last one lists.
const UNUSED_BYTES_MAX: u64 = 64 << 20;
/// After this time, the repairs look again which files a replica waits for.
const ROUND: Duration = Duration::from_millis(200);

/// Runs until the process ends.
pub async fn free_chunks(node: Arc<Node>) {
    let mut look = tick::interval(FREE_EVERY);
    loop {
        look.tick().await;
        let store = node.host.snapshots.chunks().clone();
        if store.disk_bytes() + store.unwritten_bytes() == 0 {
            continue;
        }
        let (mut groups, is_full) = (node.session_groups(), node.disk.is_full());
        if is_full {
            make_room(&node);
        }
        let usage = node.disk.usage();
        let spare_bytes = usage.free.saturating_sub(node.config.disk.enough(&usage)) / 8;
        let due = spawn_blocking(move || {
            store.collect_beyond(spare_bytes);
            groups.retain(|group| {
                let Pinned {
                    bytes,
                    unused_bytes,
                } = store.pinned(group.id());
                // The last snapshot may hold many messages that were read since.
                let cost = group.snapshot_bytes().min(group.live_bytes());
                let worth = (bytes / 4).min(UNUSED_BYTES_MAX).max(cost / 2);
                unused_bytes > if is_full { worth / 16 } else { worth }
            });
            groups
        });
        for group in due.await.unwrap_or_default() {
            // If the group has stopped, the code that stopped it cleans up.
            let _ = group.snapshot().await;
        }
    }
}

/// Ends what keeps the read chunks on a full disk.
fn make_room(node: &Node) {
    let (store, used) = (
        node.host.snapshots.chunks(),
        node.backlog().chunks.file_bytes,
    );
    if store.disk_bytes() > used + used / 4 + UNUSED_BYTES_MAX {
        node.captures.end_all();
    }
    // No snapshot succeeds before these are written.
    if store.unwritten_bytes() > node.disk.usage().free {
        node.store.lend_reserve(store.unwritten_bytes());
    }
}

/// Runs until the process ends.
pub async fn repair_chunks(node: Arc<Node>) {
    let store = node.host.snapshots.chunks();
    // The files whose repair has failed since the last pause.
    let mut failed = BTreeSet::new();
    loop {
        let (began, mut files) = (Instant::now(), store.damaged());
        if files.is_empty() {
            store.damage_found().await;
            continue;
        }
        node.disk.scrubs.has_found.store(true, Ordering::Relaxed);
        files.retain(|file| file.needed_for().is_some() || !failed.contains(&file.id()));
        for file in files.into_iter().take_while(|_| began.elapsed() < ROUND) {
            if let Some(group) = node.group(file.id().group)
                && !repair(&node, &group, &file).await
            {
                failed.insert(file.id());
            }
        }
        if began.elapsed() < ROUND {
            failed.clear();
            let _ = tokio::time::timeout(ROUND, store.damage_found()).await;
        }
    }
}

/// Returns whether the file is whole again.
async fn repair(node: &Node, group: &Group, file: &ChunkFile) -> bool {
    let outcome = group.repair_chunk(file).await;
    let why = format!(
        "the file {} is damaged, and no other node has it",
        file.id()
    );
    let is_overdue = file
        .needed_for()
        .is_some_and(|time| time > REPAIR_WITHIN / 2);
    match outcome {
        Repair::Done => {
            let (store, files) = (node.host.snapshots.chunks().clone(), [file.clone()]);
            // After a failure, the next snapshot tries again.
            let _ = spawn_blocking(move || store.sync(&files)).await;
        }
        _ if !file.is_listed() && (is_overdue || outcome == Repair::DamagedEverywhere) => {
            node.die(FatalError::Rebuildable(format!(
                "{why}. The next start makes it again"
            )));
        }
        Repair::DamagedEverywhere => {
            file.set_lost();
            // A new replica must not make the file again from the log: its queues would differ from those of the others.
            let group = group.clone();
            tokio::spawn(async move { group.compact().await });
        }
        // The others have read and deleted the chunk. Only their present state can replace this replica.
        Repair::Unknown if is_overdue => node.die_in_quarantine(&Quarantine {
            cause: Cause::Damaged,
            why,
        }),
        Repair::Unanswered if is_overdue => node.die(FatalError::Rebuildable(format!(
            "{why}. The next start asks them again"
        ))),
        _ if file.is_only_pinned() => drop(group.snapshot().await),
        Repair::Unknown | Repair::Unanswered => {}
    }
    outcome == Repair::Done
}
