//! The consensus library's own suite for stores.
#![allow(clippy::unwrap_used)]

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::Bytes;
use flotte_cluster_base::id::GroupId;
use flotte_cluster_base::machine::{Fatal, FrozenState, Machine, RestoreError};
use flotte_cluster_journal::{Journal, JournalConfig};
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use crate::apply::{Applier, Progress};
use crate::log::LogStore;
use crate::snapshot::SnapshotStore;
use crate::types::Types;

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
        let applier = Applier::new(Arc::new(Nothing), snapshots, progress, Default::default());
        Ok((dir, LogStore::new(group, journal), applier))
    }
}

#[tokio::test]
async fn our_store_passes_the_suite_of_the_library() {
    Suite::test_all(OnDisk).await.unwrap();
}
