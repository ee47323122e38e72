//! Earlier releases, for tests in which versions are mixed. Their commits stand in the changelog's table of formats.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::run::test_name;
use crate::skip;

const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// A release, by its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(pub &'static str);

impl Release {
    /// Has feature level 1: no durable sessions across nodes, no bans and no backups.
    pub const V0_1_0: Self = Self("0.1.0");
    /// Has feature level 7.
    pub const V0_2_0: Self = Self("0.2.0");
    /// Has feature level 8.
    pub const V0_3_0: Self = Self("0.3.0");
    /// Has feature level 9.
    pub const V0_4_0: Self = Self("0.4.0");
    /// Has feature level 10.
    pub const V0_5_0: Self = Self("0.5.0");
    pub const ALL: [Self; 5] = [
        Self::V0_1_0,
        Self::V0_2_0,
        Self::V0_3_0,
        Self::V0_4_0,
        Self::V0_5_0,
    ];

    /// The binary that a variable such as `FLOTTE_RELEASE_0_2_0` names, or a cached build from the git history. If the commit is
    /// missing, as in a shallow clone, this records a skip and returns `None`.
    pub fn binary_or_skip(self) -> Option<PathBuf> {
        let variable = format!("FLOTTE_RELEASE_{}", self.0.replace('.', "_"));
        if let Some(path) = std::env::var_os(&variable) {
            return Some(path.into());
        }
        let commit = self.commit();
        let known = Command::new("git")
            .args(["-C", WORKSPACE, "cat-file", "-e"])
            .arg(format!("{commit}^{{commit}}"))
            .stderr(Stdio::null())
            .status();
        if !known.is_ok_and(|status| status.success()) {
            let reason = format!("no {variable}, and the git history lacks {}", self.0);
            skip::record(&test_name(), &reason);
            return None;
        }
        // The test executable is `target/debug/deps/TEST`.
        let test = std::env::current_exe().expect("the test knows its own path");
        let target = test.ancestors().nth(3).expect("the target directory");
        let dir = target.join("releases").join(self.0);
        let binary = dir.join("target/debug/flotte");
        std::fs::create_dir_all(&dir).expect("a directory can be made");
        // Another test may be building it.
        let lock = std::fs::File::create(dir.join("lock")).expect("a file can be made");
        lock.lock().expect("a file can be locked");
        if !binary.exists() {
            build(&commit, &dir);
        }
        Some(binary)
    }

    /// Reads the row that begins with `| NUMBER | COMMIT |`.
    fn commit(self) -> String {
        let changelog = std::fs::read_to_string(format!("{WORKSPACE}/CHANGELOG.md"));
        let changelog = changelog.expect("the changelog can be read");
        let start = format!("| {} |", self.0);
        let row = changelog.lines().find_map(|line| line.strip_prefix(&start));
        let commit = row.and_then(|rest| rest.split('|').next());
        let commit = commit.unwrap_or_else(|| panic!("CHANGELOG.md has no row {start}"));
        commit.trim().to_owned()
    }
}

fn build(commit: &str, dir: &Path) {
    let script = format!(
        "set -e; mkdir -p tree; git -C '{WORKSPACE}' archive {commit} | tar -x -C tree; cd tree; \
         cargo build --locked --package flotte --bin flotte --target-dir ../target"
    );
    let built = Command::new("sh")
        .args(["-c", &script])
        .current_dir(dir)
        .status();
    assert!(built.is_ok_and(|status| status.success()), "see above");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_changelog_names_the_commit_of_each_release() {
        for commit in Release::ALL.map(Release::commit) {
            let is_hash = commit.len() >= 7 && commit.bytes().all(|b| b.is_ascii_hexdigit());
            assert!(is_hash, "{commit}");
        }
    }
}
