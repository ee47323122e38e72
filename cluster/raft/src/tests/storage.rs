//! The consensus library's own suite for stores.
#![allow(clippy::unwrap_used)]

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_journal::{Journal, JournalConfig};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::machine::{Fatal, FrozenState, Machine, RestoreError};
use futures::TryStreamExt;
use openraft::StorageError;
use openraft::storage::{RaftLogReader, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::apply::{Applier, Progress};
use crate::codec::log_id;
use crate::log::LogStore;
use crate::snapshot::SnapshotStore;
use crate::types::{Entry, Payload, Types};

/// A machine without state.
struct Nothing;

impl Machine for Nothing {
    fn apply(&self, _: u64, _: u64, _: Bytes) -> Result<Bytes, Fatal> {
        Ok(Bytes::new())
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        Box::new(Nothing)
    }

    fn live_bytes(&self) -> u64 {
        0
    }

    fn restore(&self, _: u64, data: &mut dyn Read) -> Result<(), RestoreError> {
        io::copy(data, &mut io::sink())?;
        Ok(())
    }
}

impl FrozenState for Nothing {
    fn write(self: Box<Self>, _: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
}

struct OnDisk;

impl StoreBuilder<Types, LogStore, Applier, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, Applier), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let config = JournalConfig {
            segment_bytes: 64 << 10,
            ..JournalConfig::default()
        };
        let journal = Journal::open(&dir.path().join("journal"), config).unwrap();
        let group = GroupId(1);
        let snapshots = SnapshotStore::open(&dir.path().join("snapshots")).unwrap();
        let snapshots = Arc::new(snapshots.group(group).unwrap());
        let progress = Arc::new(Progress::new());
        let log = LogStore::new(group, journal);
        let applier = Applier::new(
            log.clone(),
            Arc::new(Nothing),
            snapshots,
            progress,
            Default::default(),
        );
        Ok((dir, log, applier))
    }
}

#[tokio::test]
async fn our_store_passes_the_suite_of_the_library() {
    Suite::test_all(OnDisk).await.unwrap();
}

#[tokio::test]
async fn a_batch_to_apply_holds_little_data_and_one_item_for_an_earlier_run() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path(), JournalConfig::default()).unwrap();
    let entry = |index| Entry {
        log_id: log_id(1, index),
        payload: Payload::Normal(Bytes::from(vec![7; 10_000]).into()),
    };
    let [mut earlier, mut log] = [(); 2].map(|()| LogStore::new(GroupId(1), journal.clone()));
    earlier.blocking_append((0..50).map(entry)).await.unwrap();
    log.blocking_append((50..52).map(entry)).await.unwrap();
    let batch: Vec<Entry> = log.entries_stream(3..52).await.try_collect().await.unwrap();
    let shapes = batch.iter().map(|entry| match &entry.payload {
        Payload::Normal(command) => (entry.log_id.index, command.data.len(), command.unread_from),
        _ => panic!("not a command"),
    });
    assert_eq!(
        Vec::from_iter(shapes),
        [(49, 0, Some(3)), (50, 10_000, None), (51, 0, Some(51))]
    );
}
