//! The data that a node has set aside when it replaced itself. The other nodes have all of it, so it stays only until the node
//! needs its space. A file in such a folder names the cluster that has the data. Data that was set aside for another reason is never
//! deleted. Nor is that of an earlier cluster: after a recovery, it may be the last copy.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use flotte_cluster_process::tick;
use flotte_proto::Measure;
use tokio::task::spawn_blocking;
use tracing::warn;

use crate::runtime::node::Node;
use crate::runtime::status::quorums::all_have_quorum;

/// The folders that hold nearly all data.
pub const BULK: [&str; 2] = ["journal", "snapshots"];
const MARK: &str = "spare";

pub fn mark(old_data: &Path, cluster_id: u64) -> io::Result<()> {
    fs::write(old_data.join(MARK), cluster_id.to_string())
}

/// Deletes the journal and the snapshots. The rest is small, and shows that this disk has failed.
pub fn delete(old_data: &Path) -> io::Result<()> {
    for name in BULK {
        fs::remove_dir_all(old_data.join(name)).or_else(ignore_absent)?;
    }
    warn!(folder = %old_data.display(), "the node needs the space, so it has deleted its old journal and snapshots");
    fs::remove_file(old_data.join(MARK)).or_else(ignore_absent)
}

fn ignore_absent(error: io::Error) -> io::Result<()> {
    (error.kind() == io::ErrorKind::NotFound)
        .then_some(())
        .ok_or(error)
}

/// The marked folders, each with the id of its cluster.
fn marked(dir: &Path) -> Vec<(PathBuf, u64)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let cluster_of = |folder: &Path| fs::read_to_string(folder.join(MARK)).ok()?.parse().ok();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("left-"))
        .filter_map(|entry| Some((entry.path(), cluster_of(&entry.path())?)))
        .collect()
}

fn delete_all(dir: &Path, cluster_id: u64) -> io::Result<()> {
    let mut spare = marked(dir).into_iter().filter(|(_, id)| *id == cluster_id);
    spare.try_for_each(|(folder, _)| delete(&folder))
}

/// Ends once there is no spare data.
pub async fn delete_when_needed(node: Arc<Node>) {
    if marked(node.store.dir()).is_empty() {
        return;
    }
    let mut looks = tick::interval(tick::SLOW);
    // While a majority is missing, the old data may be the last copy of something.
    while !(needs_space(&node) && all_have_quorum(&node).await) {
        looks.tick().await;
    }
    let deleted = spawn_blocking(move || delete_all(node.store.dir(), node.identity.cluster_id()));
    if let Ok(Err(error)) = deleted.await {
        warn!(%error, "cannot delete the old journal and snapshots");
    }
}

/// A replica does not fit, or the backlogs are on their way to a limit that follows from the free space.
fn needs_space(node: &Node) -> bool {
    let backlogs = &node.backlogs;
    let (used, limit) = backlogs.budget().resource(node.backlog(), Measure::Whole);
    node.disk.is_full()
        || node.verdicts.has_unfit()
        || !backlogs.is_set(Measure::Whole) && used > limit / 2
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_data_that_the_present_cluster_has_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let folders = ["left-1", "left-2", "left-3"].map(|name| dir.path().join(name));
        for folder in &folders {
            fs::create_dir_all(folder.join("journal")).unwrap();
        }
        mark(&folders[0], 7).unwrap();
        mark(&folders[1], 8).unwrap();
        delete_all(dir.path(), 8).unwrap();
        let kept = folders.map(|folder| folder.join("journal").exists());
        assert_eq!(kept, [true, false, true]);
    }
}
