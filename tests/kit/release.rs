//! The first release, for tests in which versions are mixed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The commit of the first release.
pub const FIRST_RELEASE: &str = "820ec6a";
const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// The binary of the first release: `FLOTTE_FIRST_RELEASE`, or a cached build from the git history. `None` if the commit is
/// missing, as in a shallow clone.
pub fn first_release() -> Option<PathBuf> {
    if let Some(path) = std::env::var_os("FLOTTE_FIRST_RELEASE") {
        return Some(path.into());
    }
    let commit = format!("{FIRST_RELEASE}^{{commit}}");
    let known = Command::new("git")
        .args(["-C", WORKSPACE, "cat-file", "-e", &commit])
        .stderr(Stdio::null())
        .status();
    if !known.is_ok_and(|status| status.success()) {
        return None;
    }
    // The test executable is `target/debug/deps/TEST`.
    let test = std::env::current_exe().expect("the test knows its own path");
    let target = test.ancestors().nth(3).expect("the target directory");
    let room = target.join("releases").join(FIRST_RELEASE);
    let binary = room.join("target/debug/flotte");
    std::fs::create_dir_all(&room).expect("a directory can be made");
    // Another test may be building it.
    let lock = std::fs::File::create(room.join("lock")).expect("a file can be made");
    lock.lock().expect("a file can be locked");
    if !binary.exists() {
        build(&room);
    }
    Some(binary)
}

fn build(room: &Path) {
    let script = format!(
        "set -e; mkdir -p tree; git -C '{WORKSPACE}' archive {FIRST_RELEASE} | tar -x -C tree; cd tree; \
         cargo build --locked --package flotte --bin flotte --target-dir ../target"
    );
    let built = Command::new("sh")
        .args(["-c", &script])
        .current_dir(room)
        .status();
    assert!(built.is_ok_and(|status| status.success()), "see above");
}
