//! What a node has observed of its journal, peers and groups. It serves to recognise outdated disks and forks.
//!
//! The content changes with each commit, so the file is overwritten in place and seldom synced. An old, damaged or missing file only
//! means fewer checks. The file holds lines of text, an empty line, and the CRC of the text.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_cluster_types::replica::{JournalEnd, LogPosition};

/// It lies beside the node id, so it moves aside together with it.
const FILE: &str = "state/observed";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// The last durable record of its own journal.
    pub synced: u64,
    pub peers: BTreeMap<NodeId, JournalEnd>,
    /// The last commit of each local replica.
    pub commits: BTreeMap<GroupId, LogPosition>,
}

impl Observed {
    /// Reads the file of a data directory.
    pub fn read(dir: &Path) -> Self {
        let text = fs::read_to_string(dir.join(FILE)).unwrap_or_default();
        Self::parse(&text).unwrap_or_default()
    }

    /// Returns the file, which is not synced yet.
    pub fn write(&self, dir: &Path) -> io::Result<File> {
        let peers = self
            .peers
            .iter()
            .map(|(id, end)| format!("peer {} {} {}", id.0, end.process, end.synced));
        let commits = self
            .commits
            .iter()
            .map(|(id, last)| format!("commit {} {} {}", id.0, last.term, last.index));
        let own = format!("synced {}", self.synced);
        let text = Vec::from_iter(peers.chain(commits).chain([own])).join("\n");
        let crc = crc32fast::hash(text.as_bytes());
        let mut file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(dir.join(FILE))?;
        file.write_all(format!("{text}\n\n{crc}\n").as_bytes())?;
        Ok(file)
    }

    fn parse(file: &str) -> Option<Self> {
        let (text, rest) = file.split_once("\n\n")?;
        if rest.lines().next()?.parse() != Ok(crc32fast::hash(text.as_bytes())) {
            return None;
        }
        let mut observed = Self::default();
        for line in text.lines() {
            match Vec::from_iter(line.split(' '))[..] {
                ["peer", id, process, synced] => {
                    let (process, synced) = (process.parse().ok()?, synced.parse().ok()?);
                    observed
                        .peers
                        .insert(NodeId(id.parse().ok()?), JournalEnd { process, synced });
                }
                ["commit", id, term, index] => {
                    let (term, index) = (term.parse().ok()?, index.parse().ok()?);
                    observed
                        .commits
                        .insert(GroupId(id.parse().ok()?), LogPosition { index, term });
                }
                ["synced", synced] => observed.synced = synced.parse().ok()?,
                _ => {}
            }
        }
        Some(observed)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_written_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("state")).unwrap();
        for synced in [u64::MAX, 5] {
            let observed = Observed {
                synced,
                peers: [(NodeId(1), JournalEnd { process: 2, synced })].into(),
                commits: [(GroupId(3), LogPosition { index: 9, term: 4 })].into(),
            };
            observed.write(dir.path()).unwrap();
            assert_eq!(Observed::read(dir.path()), observed);
        }
        let text = fs::read_to_string(dir.path().join(FILE)).unwrap();
        assert_eq!(Observed::parse(&text.replace("2 5", "2 7")), None);
    }
}
