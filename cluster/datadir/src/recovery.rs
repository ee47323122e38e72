//! The files of a recovery from a lost majority. The new data is built beside the old data, and replaces it by renames. After a
//! crash at any point, either the old node is unchanged or the next start completes the recovery.
//!
//! ```text
//!   order:   `recovering` (a name for the old data, and whether to keep it)
//!   start:   build `recovery.new/` from the old data; after a crash, build it again
//!   commit:  `recovering` becomes `recovering.ready` -- from here on there is no way back
//!   finish:  each data subdirectory -> `before-recovery-SECONDS/`, and the new one takes its place
//! ```

use std::fs::{read_to_string, remove_dir_all, remove_file, rename};
use std::io;
use std::path::{Path, PathBuf};

use flotte_cluster_process::dirs::{create, sync, write};

use super::rejoin::SUBDIRS;

const ORDERED: &str = "recovering";
const READY: &str = "recovering.ready";
const STAGING: &str = "recovery.new";
const ASIDE: &str = "before-recovery-";
/// Marks the directory of an old member. It holds the reason.
const SUPERSEDED: &str = "superseded";

/// What becomes of the old data after a recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OldData {
    /// It stays in a subdirectory, so that the recovery can be undone.
    Kept,
    /// It is deleted, because the node needs the space.
    Deleted,
}

/// Orders the next start to recover. Returns the name of the subdirectory for the old data.
pub fn order(dir: &Path, old: OldData, mut now_s: u64) -> io::Result<String> {
    while dir.join(format!("{ASIDE}{now_s}")).exists() {
        now_s += 1;
    }
    let name = format!("{ASIDE}{now_s}");
    let fate = match old {
        OldData::Kept => "keep",
        OldData::Deleted => "delete",
    };
    write(dir, ORDERED, &format!("{name}\n{fate}\n"))?;
    Ok(name)
}

/// Tells whether the next start in this data directory recovers.
pub fn is_recovery_ordered(dir: &Path) -> bool {
    dir.join(ORDERED).exists()
}

/// If a recovery is ordered, returns an unused path for the new data.
pub fn begin(dir: &Path) -> io::Result<Option<PathBuf>> {
    let staging = dir.join(STAGING);
    if_present(remove_dir_all(&staging))?;
    Ok(read_order(dir, ORDERED)?.map(|_| staging))
}

/// Declares the new data complete. It must be synced. The next opening of the directory puts it in place.
pub fn commit(dir: &Path) -> io::Result<()> {
    rename(dir.join(ORDERED), dir.join(READY))?;
    sync(dir)
}

/// Withdraws an order that is not committed.
pub fn cancel(dir: &Path) -> io::Result<()> {
    if_present(remove_dir_all(dir.join(STAGING)))?;
    remove_file(dir.join(ORDERED))?;
    sync(dir)
}

/// Completes a committed recovery, if there is one. The data must not be in use.
pub(super) fn finish(dir: &Path) -> io::Result<()> {
    let Some((aside, old)) = read_order(dir, READY)? else {
        return Ok(());
    };
    let staging = dir.join(STAGING);
    create(&aside)?;
    // A subdirectory that is missing among the new data was put in place before a crash.
    for subdir in SUBDIRS
        .into_iter()
        .filter(|subdir| staging.join(subdir).exists())
    {
        if_present(rename(dir.join(subdir), aside.join(subdir)))?;
        sync(&aside)?;
        sync(dir)?;
        rename(staging.join(subdir), dir.join(subdir))?;
        sync(dir)?;
        sync(&staging)?;
    }
    if_present(remove_dir_all(staging))?;
    if old == OldData::Deleted {
        remove_dir_all(aside)?;
    }
    remove_file(dir.join(READY))?;
    sync(dir)
}

/// Records that a recovery has replaced the cluster of this directory.
pub fn supersede(dir: &Path, why: &str) -> io::Result<()> {
    write(dir, SUPERSEDED, &format!("{why}\n"))
}

/// The reason that [`supersede`] recorded, if any.
pub(super) fn superseded(dir: &Path) -> io::Result<Option<String>> {
    let text = if_present(read_to_string(dir.join(SUPERSEDED)))?;
    Ok(text.map(|text| text.trim().to_owned()))
}

fn read_order(dir: &Path, file: &str) -> io::Result<Option<(PathBuf, OldData)>> {
    let Some(text) = if_present(read_to_string(dir.join(file)))? else {
        return Ok(None);
    };
    let mut lines = text.lines();
    let name = lines.next().unwrap_or_default();
    let seconds = name.strip_prefix(ASIDE).map(str::parse::<u64>);
    match (seconds, lines.next()) {
        (Some(Ok(_)), Some("keep")) => Ok(Some((dir.join(name), OldData::Kept))),
        (Some(Ok(_)), Some("delete")) => Ok(Some((dir.join(name), OldData::Deleted))),
        _ => Err(io::Error::other(format!(
            "the file `{file}` in it is damaged: it must have the two lines `{ASIDE}SECONDS` and `keep`"
        ))),
    }
}

pub(super) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn fill(dir: &Path, text: &str) {
        for subdir in SUBDIRS {
            create(&dir.join(subdir)).unwrap();
            write(&dir.join(subdir), "file", text).unwrap();
        }
    }

    fn holds(dir: &Path, text: &str) -> bool {
        let read = |subdir: &str| read_to_string(dir.join(subdir).join("file"));
        SUBDIRS
            .iter()
            .all(|subdir| read(subdir).is_ok_and(|t| t == text))
    }

    /// A directory whose recovery is built, and the place of its old data.
    fn built(old: OldData) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), "old");
        let aside = dir.path().join(order(dir.path(), old, 7).unwrap());
        fill(&begin(dir.path()).unwrap().unwrap(), "new");
        (dir, aside)
    }

    #[test]
    fn a_crash_before_the_commit_leaves_the_old_data_and_the_order() {
        let (dir, _) = built(OldData::Kept);
        let dir = dir.path();
        finish(dir).unwrap();
        assert!(holds(dir, "old"));
        assert!(!begin(dir).unwrap().unwrap().exists(), "it is built again");
        cancel(dir).unwrap();
        assert_eq!(begin(dir).unwrap(), None);
        assert!(holds(dir, "old"));
    }

    #[test]
    fn a_crash_after_any_rename_is_completed() {
        for old in [OldData::Kept, OldData::Deleted] {
            for done in 0..=2 * SUBDIRS.len() {
                let (dir, aside) = built(old);
                let dir = dir.path();
                commit(dir).unwrap();
                create(&aside).unwrap();
                let renames = SUBDIRS.iter().flat_map(|subdir| {
                    let (here, new) = (dir.join(subdir), dir.join(STAGING).join(subdir));
                    [(here.clone(), aside.join(subdir)), (new, here)]
                });
                for (from, to) in renames.take(done) {
                    rename(from, to).unwrap();
                }
                for _ in 0..2 {
                    finish(dir).unwrap();
                    assert!(holds(dir, "new"), "{done}");
                    assert_eq!(holds(&aside, "old"), old == OldData::Kept, "{done}");
                    assert_eq!(aside.exists(), old == OldData::Kept, "{done}");
                    assert_eq!(begin(dir).unwrap(), None, "it is not recovered twice");
                }
            }
        }
    }

    #[test]
    fn earlier_old_data_is_not_overwritten() {
        let (dir, aside) = built(OldData::Kept);
        create(&aside).unwrap();
        let name = order(dir.path(), OldData::Kept, 7).unwrap();
        assert_eq!(name, "before-recovery-8");
    }

    #[test]
    fn a_damaged_order_moves_nothing() {
        let (dir, _) = built(OldData::Kept);
        write(dir.path(), READY, "before-recovery-../elsewhere\ndelete\n").unwrap();
        let error = finish(dir.path()).unwrap_err().to_string();
        assert!(error.contains("`recovering.ready`"), "{error}");
        assert!(holds(dir.path(), "old"));
    }
}
