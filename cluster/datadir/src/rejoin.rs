//! Moves a node's data aside when the node joins another cluster, or joins its own again. After a crash at any point, either the
//! old node is unchanged or the next start completes the move.
//!
//! ```text
//!   mark: `joining` (a name for the old data, where to join) -- from here on there is no way back
//!   next start: each data subdirectory -> `left-SECONDS/`, then `joining` becomes `join`
//!   afterwards: the node reads `join` to become a member, and to find its cluster again
//! ```

use std::fs::rename;
use std::io;
use std::path::{Path, PathBuf};

use flotte_cluster_process::clock::wall_ms;
use flotte_cluster_process::dirs::{create, sync, write};

use super::recovery::if_present;
use super::{Lock, Store, StoreError};

/// Marker file of a pending move. Its first line names the folder for the old data, and the cluster if that stays the same.
/// The join addresses follow, one per line.
const JOINING: &str = "joining";
/// Name of the marker file after the move.
const JOINED: &str = "join";
/// The subdirectories that belong to the old identity.
pub(super) const SUBDIRS: [&str; 3] = ["state", "journal", "snapshots"];

impl Store {
    /// Like [`Store::open`], but a node that is no member any more starts as an empty node. Its data is deleted only if it has
    /// left in order, because the cluster then has all of it.
    pub fn open_or_renew(dir: &Path) -> Result<Store, StoreError> {
        let has_left = match Store::open(dir) {
            Err(StoreError::Left(_)) => true,
            Err(StoreError::Refused(..)) => false,
            other => return other,
        };
        let failed = |e| StoreError::Io(dir.to_owned(), e);
        let (now_s, old_data) = unused_folder(dir);
        mark(dir, &[], now_s, None).map_err(failed)?;
        let store = Store::open(dir)?;
        if has_left {
            tracing::info!("this node has left its cluster before: it joins as a new member");
            std::fs::remove_dir_all(old_data).map_err(failed)?;
        } else {
            tracing::warn!(old_data = %old_data.display(), "the cluster refuses this node: it joins as a new member");
        }
        Ok(store)
    }

    /// Sets the data aside, and opens an empty store that can join only this cluster. Also returns the folder of the old data.
    pub fn renew(dir: &Path, lock: Lock, cluster_id: u64) -> Result<(Store, PathBuf), StoreError> {
        let (now_s, old_data) = unused_folder(dir);
        let marked =
            joined(dir).and_then(|addresses| mark(dir, &addresses, now_s, Some(cluster_id)));
        marked.map_err(|e| StoreError::Io(dir.to_owned(), e))?;
        drop(lock);
        Ok((Store::open(dir)?, old_data))
    }
}

/// A folder for old data, and the time in its name.
fn unused_folder(dir: &Path) -> (u64, PathBuf) {
    let mut now_s = wall_ms() / 1_000;
    let folder = |now_s: u64| dir.join(format!("left-{now_s}"));
    while folder(now_s).exists() {
        now_s += 1;
    }
    (now_s, folder(now_s))
}

/// Writes the marker file with the addresses that the next start must join.
pub(super) fn mark(
    dir: &Path,
    addresses: &[String],
    now_s: u64,
    cluster_id: Option<u64>,
) -> io::Result<()> {
    let cluster = cluster_id.map(|id| format!(" {id}")).unwrap_or_default();
    let mut text = format!("left-{now_s}{cluster}\n");
    for address in addresses {
        text.push_str(address);
        text.push('\n');
    }
    write(dir, JOINING, &text)
}

/// Completes the pending move, if there is one. The data must not be in use.
pub(super) fn finish(dir: &Path) -> io::Result<()> {
    let text = match std::fs::read_to_string(dir.join(JOINING)) {
        Ok(text) => text,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
    };
    let name = text.split_whitespace().next().unwrap_or_default();
    let seconds = name.strip_prefix("left-").map(str::parse::<u64>);
    if !matches!(seconds, Some(Ok(_))) {
        return Err(io::Error::other("the file `joining` in it cannot be read"));
    }
    let aside = dir.join(name);
    create(&aside)?;
    for subdir in SUBDIRS {
        let from = dir.join(subdir);
        // A missing directory was moved before a crash, or never existed.
        if from.exists() {
            rename(from, aside.join(subdir))?;
        }
    }
    sync(&aside)?;
    sync(dir)?;
    rename(dir.join(JOINING), dir.join(JOINED))?;
    sync(dir)
}

/// The cluster in which the last move has kept this node.
pub(super) fn kept_cluster(dir: &Path) -> io::Result<Option<u64>> {
    let text = read_joined(dir)?;
    Ok(text
        .lines()
        .next()
        .and_then(|line| line.split_once(' ')?.1.parse().ok()))
}

/// The addresses that this node joined. It also uses them to find its cluster again.
pub(super) fn joined(dir: &Path) -> io::Result<Vec<String>> {
    Ok(read_joined(dir)?
        .lines()
        .skip(1)
        .map(str::to_owned)
        .collect())
}

/// A damaged address must not stop a start.
fn read_joined(dir: &Path) -> io::Result<String> {
    let bytes = if_present(std::fs::read(dir.join(JOINED)))?.unwrap_or_default();
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn addresses() -> Vec<String> {
        vec!["a:1".into(), "b:2".into()]
    }

    fn left(dir: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(dir).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.filter(|name| name.starts_with("left-")).collect()
    }

    #[test]
    fn a_marked_node_starts_anew_and_its_data_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let old = Store::open(dir.path()).unwrap();
        std::fs::create_dir(dir.path().join("journal")).unwrap();
        let id = old.node_id().unwrap();
        assert_eq!(old.joined().unwrap(), Vec::<String>::new());
        old.mark_join(&addresses()).unwrap();
        assert_eq!(
            old.node_id().unwrap(),
            id,
            "nothing changes until it starts again"
        );
        drop(old);
        for _ in 0..2 {
            let new = Store::open(dir.path()).unwrap();
            assert_ne!(new.node_id().unwrap(), id);
            assert_eq!(new.cluster_id().unwrap(), 0);
            assert_eq!(new.joined().unwrap(), addresses());
        }
        let left = left(dir.path());
        assert_eq!(left.len(), 1, "{left:?}");
        let kept = dir.path().join(&left[0]);
        assert!(kept.join("state").exists() && kept.join("journal").exists());
    }

    #[test]
    fn only_a_former_member_is_renewed_and_only_data_that_was_handed_over_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = Store::open(dir.path()).unwrap();
        for (fate, is_new, kept) in [
            ("stays", false, 0),
            ("leaves", true, 0),
            ("is removed", true, 1),
            ("leaves", true, 1),
        ] {
            let id = store.node_id().unwrap();
            match fate {
                "leaves" => store.set_left().unwrap(),
                "is removed" => store.set_refused("removed").unwrap(),
                _ => {}
            }
            drop(store);
            store = Store::open_or_renew(dir.path()).unwrap();
            let found = (store.node_id().unwrap() != id, left(dir.path()).len());
            assert_eq!(found, (is_new, kept), "{fate}");
        }
    }

    /// Simulates a crash after each step of the move.
    #[test]
    fn an_interrupted_rejoin_is_completed() {
        for moved in 0..=SUBDIRS.len() {
            let dir = tempfile::tempdir().unwrap();
            let here = |subdir: &str| dir.path().join(subdir);
            SUBDIRS
                .iter()
                .for_each(|subdir| std::fs::create_dir(here(subdir)).unwrap());
            mark(dir.path(), &addresses(), 7, None).unwrap();
            let aside = here("left-7");
            std::fs::create_dir(&aside).unwrap();
            for subdir in &SUBDIRS[..moved] {
                rename(here(subdir), aside.join(subdir)).unwrap();
            }
            for _ in 0..2 {
                finish(dir.path()).unwrap();
                assert_eq!(joined(dir.path()).unwrap(), addresses());
                for subdir in SUBDIRS {
                    assert!(
                        aside.join(subdir).exists() && !here(subdir).exists(),
                        "{moved}: {subdir}"
                    );
                }
            }
        }
    }

    #[test]
    fn an_incomplete_marker_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let id = Store::open(dir.path()).unwrap().node_id().unwrap();
        std::fs::write(dir.path().join("joining.new"), "left-").unwrap();
        assert_eq!(Store::open(dir.path()).unwrap().node_id().unwrap(), id);
        std::fs::write(dir.path().join(JOINING), "left-../elsewhere\n").unwrap();
        let refused = Store::open(dir.path()).map(drop);
        assert!(
            refused.is_err(),
            "a damaged marker file must not move any data"
        );
        assert!(dir.path().join("state").exists());
    }

    #[test]
    fn a_renewed_node_has_a_new_id_in_the_same_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let old = Store::open(dir.path()).unwrap().node_id().unwrap();
        let (store, old_data) =
            Store::renew(dir.path(), Lock::take(dir.path()).unwrap(), 42).unwrap();
        assert_ne!(store.node_id().unwrap(), old);
        assert_eq!(store.cluster_id().unwrap(), 42);
        assert!(old_data.join("state/db").exists());
    }
}
