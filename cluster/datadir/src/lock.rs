//! The file locks that admit one process to a data directory.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};

use super::{DB, StoreError};

/// How long to wait for sled's lock on its file.
const SLED_LOCK_WAIT: Duration = Duration::from_secs(5);

/// A locked file. Dropping it releases the lock.
#[derive(Debug)]
pub struct Lock(pub(super) File);

impl Lock {
    /// Locks a data directory.
    pub fn take(dir: &Path) -> Result<Self, StoreError> {
        let failed = |e| StoreError::Io(dir.to_owned(), e);
        let file = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(dir.join("lock"))
            .map_err(failed)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(StoreError::Locked(dir.to_owned())),
            Err(e) => Err(failed(e.into())),
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        // Closing is not enough: a child process that is being started may share the descriptor.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// A thread of sled may hold its lock for a moment after the previous store was dropped. After the wait, sled reports the lock.
pub(super) fn wait_for_sled(dir: &Path) {
    let Ok(db) = File::open(dir.join(DB)) else {
        return;
    };
    let begin = Instant::now();
    while flock(&db, FlockOperation::NonBlockingLockExclusive) == Err(rustix::io::Errno::WOULDBLOCK)
        && begin.elapsed() < SLED_LOCK_WAIT
    {
        std::thread::sleep(Duration::from_millis(5));
    }
    drop(Lock(db));
}
