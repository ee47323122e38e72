//! Copies and damages data directories.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::broker::{Broker, fresh_dir};

/// Copies the data directory of a node at one moment, like a snapshot of its volume.
pub fn snapshot(node: &Broker) -> PathBuf {
    node.is_started().then(|| node.pause());
    let target = copy_of(node.data_dir());
    node.is_started().then(|| node.resume());
    target
}

/// Copies a directory that nobody changes.
pub fn copy_of(dir: &Path) -> PathBuf {
    let target = fresh_dir("copy");
    copy(dir, &target);
    target
}

/// Replaces the data directory of a stopped node.
pub fn restore(node: &Broker, snapshot: &Path) {
    fs::remove_dir_all(node.data_dir()).expect("a directory can be removed");
    copy(snapshot, node.data_dir());
    sync(node.data_dir());
}

/// Syncs the file system of `dir`, so that a later power cut does not undo what the test has done there.
pub fn sync(dir: &Path) {
    let synced = Command::new("sync").arg("-f").arg(dir).status();
    assert!(synced.expect("sync runs").success());
}

/// The entries of a folder whose names contain `part`, sorted.
pub fn named(folder: &Path, part: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(folder).expect("a directory").flatten();
    let found = all.filter(|entry| entry.file_name().to_string_lossy().contains(part));
    let mut paths = Vec::from_iter(found.map(|entry| entry.path()));
    paths.sort();
    paths
}

/// Flips one bit. A second call undoes that.
pub fn flip(path: &Path, at: u64) {
    let (file, mut byte) = (open(path), [0]);
    file.read_exact_at(&mut byte, at).expect("a byte");
    file.write_all_at(&[byte[0] ^ 8], at).expect("a write");
}

pub fn cut(path: &Path, length: u64) {
    open(path).set_len(length).expect("a file can be cut");
}

fn open(path: &Path) -> File {
    File::options()
        .read(true)
        .write(true)
        .open(path)
        .expect("a file")
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory can be made");
    for entry in fs::read_dir(from).expect("a directory").flatten() {
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if source.is_dir() {
            copy(&source, &target);
        } else if source.is_file() {
            fs::copy(&source, &target).expect("a file can be copied");
        }
    }
}
