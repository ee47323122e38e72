//! The data that a node has set aside when it replaced itself. The other nodes have all of it, so it stays only until the node
//! needs its space. A file marks such a folder. Data that was set aside for another reason is never deleted.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use flotte_cluster_base::tick;
use flotte_proto::Measure;
use tokio::task::spawn_blocking;
use tracing::warn;

use crate::runtime::node::Node;
use crate::runtime::status::quorums::all_have_quorum;

/// The folders that hold nearly all data.
pub const BULK: [&str; 2] = ["journal", "snapshots"];
const MARK: &str = "spare";

pub fn mark(old_data: &Path) -> io::Result<()> {
    fs::File::create(old_data.join(MARK)).map(drop)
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

fn marked(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("left-"))
        .map(|entry| entry.path())
        .filter(|folder| folder.join(MARK).exists())
        .collect()
}

/// Ends once there is no spare data.
pub async fn delete_when_needed(node: Arc<Node>) {
    let mut looks = tick::interval(tick::SLOW);
    for folder in marked(node.store.dir()) {
        // While a majority is missing, the old data may be the last copy of something.
        while !(needs_space(&node) && all_have_quorum(&node).await) {
            looks.tick().await;
        }
        if folder.exists()
            && let Ok(Err(error)) = spawn_blocking(move || delete(&folder)).await
        {
            warn!(%error, "cannot delete the old journal and snapshots");
        }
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
