//! Tests of the store, with real files.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use tempfile::tempdir;

use crate::{ChunkFile, ChunkId, ChunkStore, Content};

const GROUP: GroupId = GroupId(3);
const DATA: Bytes = Bytes::from_static(b"some messages");

fn open(dir: &Path, has_snapshot: bool) -> ChunkStore {
    ChunkStore::open(
        dir.join("chunks"),
        has_snapshot.then_some(GROUP).into_iter(),
    )
    .unwrap()
}

fn written(store: &ChunkStore, index: u64) -> ChunkFile {
    let file = store.create(GROUP, index, 0, DATA);
    file.flush().unwrap();
    file
}

fn path(dir: &Path, id: ChunkId) -> PathBuf {
    dir.join("chunks").join(id.to_string())
}

#[test]
fn a_file_stays_while_a_handle_or_the_newest_snapshot_has_it() {
    let dir = tempdir().unwrap();
    let store = open(dir.path(), false);
    let held = written(&store, 1);
    let ids = [held.id(), written(&store, 2).id(), written(&store, 3).id()];
    let left = || {
        store.collect();
        ids.map(|id| path(dir.path(), id).exists())
    };
    store.pin(GROUP, 5, &ids[..2]);
    store.pin(GROUP, 4, &[]);
    assert_eq!(left(), [true, true, false]);
    assert_eq!(store.pinned(GROUP).unused_bytes, 4096);
    store.pin(GROUP, 6, &[]);
    assert_eq!(left(), [true, false, false]);
    drop(held);
    store.collect_beyond(1 << 20);
    assert!(
        path(dir.path(), ids[0]).exists(),
        "another replica may still ask for it"
    );
    assert_eq!((left(), store.disk_bytes()), ([false; 3], 0));
}

#[test]
fn the_scrub_leaves_out_a_file_that_waits_for_its_deletion() {
    let dir = tempdir().unwrap();
    let store = open(dir.path(), false);
    let (unused, held) = (written(&store, 1).id(), written(&store, 2));
    store.collect_beyond(1 << 20);
    assert!(path(dir.path(), unused).exists());
    assert_eq!(store.scrub(None, 1), Some(held.id()));
}

#[test]
fn a_start_deletes_nothing_that_an_unread_snapshot_or_a_transfer_may_need() {
    let dir = tempdir().unwrap();
    let id = written(&open(dir.path(), false), 1).id();
    open(dir.path(), false).collect();
    let store = open(dir.path(), true);
    store.end_grace(GROUP);
    store.collect();
    assert!(path(dir.path(), id).exists());
    store.pin(GROUP, 5, &[]);
    store.collect();
    assert!(!path(dir.path(), id).exists());
}

#[test]
fn a_file_that_a_crash_has_cut_anywhere_is_no_damage_and_is_made_again() {
    let dir = tempdir().unwrap();
    let id = written(&open(dir.path(), false), 1).id();
    for cut in 0..=DATA.len() {
        fs::write(path(dir.path(), id), &DATA[..cut]).unwrap();
        let receiving = open(dir.path(), false);
        assert_eq!(receiving.file(id).is_present().unwrap(), cut == DATA.len());
        assert!(!receiving.has_damage());
        let replaying = open(dir.path(), false);
        replaying.sync(&[written(&replaying, 1)]).unwrap();
        assert_eq!(fs::read(path(dir.path(), id)).unwrap(), DATA);
    }
}

#[test]
fn every_changed_byte_is_noticed_and_the_reader_gets_the_repaired_file() {
    let dir = tempdir().unwrap();
    let store = open(dir.path(), false);
    store.expect_repairs();
    let file = written(&store, 1);
    for at in 0..DATA.len() {
        let mut bad = DATA.to_vec();
        bad[at] ^= 1;
        fs::write(path(dir.path(), file.id()), &bad).unwrap();
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| file.load().unwrap());
            while !store.has_damage() && !reader.is_finished() {
                std::thread::yield_now();
            }
            assert!(!file.fill(bad.into()) && file.fill(DATA));
            assert_eq!(reader.join().unwrap(), Some(DATA));
        });
        file.flush().unwrap();
    }
}

#[test]
fn a_listed_file_that_is_missing_is_damaged_and_lost_without_a_repair() {
    let dir = tempdir().unwrap();
    let id = written(&open(dir.path(), false), 1).id();
    fs::remove_file(path(dir.path(), id)).unwrap();
    let store = open(dir.path(), true);
    let files = store.pin(GROUP, 5, &[id]);
    assert_eq!(store.damaged().len(), 1);
    store.sync(&files).unwrap();
    assert_eq!(files[0].read().unwrap(), None);
    assert_eq!(files[0].try_read().unwrap(), Content::Lost);
}

#[test]
fn a_lost_file_is_no_damage_after_a_restart_and_leaves_nothing_behind() {
    let (other, dir) = (tempdir().unwrap(), tempdir().unwrap());
    let id = written(&open(other.path(), false), 1).id();
    open(dir.path(), false).file(id).set_lost();
    let store = open(dir.path(), true);
    store.expect_repairs();
    assert_eq!(
        store.pin(GROUP, 5, &[id])[0].try_read().unwrap(),
        Content::Lost
    );
    assert!(!store.has_damage());
    store.pin(GROUP, 6, &[]);
    store.collect();
    assert_eq!(fs::read_dir(dir.path().join("chunks")).unwrap().count(), 0);
}

#[test]
fn a_part_is_read_only_if_it_is_whole() {
    let dir = tempdir().unwrap();
    let file = written(&open(dir.path(), false), 1);
    let hash = twox_hash::XxHash3_64::oneshot(&DATA[1..3]);
    assert_eq!(file.read_part(1, 2, hash), Some(DATA.slice(1..3)));
    fs::write(path(dir.path(), file.id()), vec![0; DATA.len()]).unwrap();
    assert_eq!(file.read_part(1, 2, hash), None);
}

#[test]
fn a_failed_write_keeps_the_chunk_in_memory_and_fails_the_snapshot() {
    let dir = tempdir().unwrap();
    let store = open(dir.path(), false);
    fs::write(dir.path().join("chunks"), "in the way").unwrap();
    let files = [store.create(GROUP, 1, 0, DATA)];
    assert!(files[0].flush().is_err() && store.sync(&files).is_err());
    assert_eq!(
        (files[0].read().unwrap(), store.unwritten_bytes()),
        (Some(DATA), 4096)
    );
    fs::remove_file(dir.path().join("chunks")).unwrap();
    store.sync(&files).unwrap();
    assert_eq!((store.disk_bytes(), store.unwritten_bytes()), (4096, 0));
}
