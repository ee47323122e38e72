//! The record that the data of a node must not take part in its cluster. It lies beside the node id, so it moves aside with the data.

use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use flotte_cluster_process::dirs;

use super::recovery::if_present;

const FOLDER: &str = "state";
/// It holds the cause and the reason, on one line each.
const FILE: &str = "quarantine";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A file is corrupt or missing. Each start checks that again, so this is recorded only for a chunk, and for data that was set aside.
    Damaged,
    /// The data is older than what the node has acknowledged.
    Outdated,
    /// Another process runs on the original of the data.
    Cloned,
    /// The data holds commits that the cluster has lost.
    Forked,
}

impl Cause {
    const ALL: [Self; 4] = [Self::Damaged, Self::Outdated, Self::Cloned, Self::Forked];

    fn word(self) -> &'static str {
        match self {
            Self::Damaged => "damaged",
            Self::Outdated => "outdated",
            Self::Cloned => "cloned",
            Self::Forked => "forked",
        }
    }

    /// What the operator can do.
    pub fn advice(self) -> &'static str {
        match self {
            Self::Damaged => {
                "if the other nodes serve, start this one with an empty data directory, or set `cluster.rejoin`; a single node needs a backup"
            }
            Self::Outdated => {
                "if the other nodes serve, start this one with an empty data directory, or set `cluster.rejoin`; if you have restored all disks, set `cluster.accept_old_disk`"
            }
            Self::Cloned => "give this node an empty data directory and a name of its own",
            Self::Forked => {
                "keep this data, because it may be the only copy, and choose one history as deploy/docs/guide/disks.md describes"
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quarantine {
    pub cause: Cause,
    pub why: String,
}

impl Quarantine {
    /// Reads the record of a data directory. An unknown cause counts as a fork, because that keeps the data.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        Ok(
            if_present(fs::read(dir.join(FOLDER).join(FILE)))?.map(|bytes| {
                let text = String::from_utf8_lossy(&bytes);
                let (word, why) = text.split_once('\n').unwrap_or_default();
                let cause = Cause::ALL.into_iter().find(|cause| cause.word() == word);
                Self {
                    cause: cause.unwrap_or(Cause::Forked),
                    why: why.trim().to_owned(),
                }
            }),
        )
    }

    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let folder = dir.join(FOLDER);
        dirs::create(&folder)?;
        dirs::write(
            &folder,
            FILE,
            &format!("{}\n{}\n", self.cause.word(), self.why),
        )
    }

    pub fn remove(dir: &Path) -> io::Result<()> {
        let folder = dir.join(FOLDER);
        fs::remove_file(folder.join(FILE))?;
        dirs::sync(&folder)
    }

    /// A folder of `dir` with damaged data that was set aside.
    pub fn earlier_damage(dir: &Path) -> Option<PathBuf> {
        let mut folders = fs::read_dir(dir).ok()?.flatten().map(|entry| entry.path());
        folders.find(
            |folder| matches!(Self::read(folder), Ok(Some(one)) if one.cause == Cause::Damaged),
        )
    }
}

impl fmt::Display for Quarantine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "its data is {}: {}", self.cause.word(), self.why)
    }
}
