//! What running backups hold on this node, for each replica that they read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_process::task::spawn;
use flotte_cluster_state::backup::message::Records;
use flotte_cluster_state::group::{Captured, GroupMachine, Watch};
use flotte_cluster_state::meta::Retained;
use flotte_cluster_types::id::GroupId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A capture is dropped if its backup sends no request for this long. It pins messages that the group has dropped since.
pub const IDLE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of backups that read one replica at once.
const BACKUPS_MAX: usize = 4;

/// The group and the id of the backup.
type Key = (GroupId, u64);

/// The captures of this node.
#[derive(Default)]
pub struct Captures(Arc<Mutex<BTreeMap<Key, Arc<Capture>>>>);

/// One backup's work at one replica.
pub struct Capture {
    pub machine: Arc<GroupMachine>,
    /// Locked on blocking threads only.
    pub held: Mutex<Held>,
    used: Notify,
}

/// What a capture holds. It fills the fields in this order, and then gives up the earlier ones.
#[derive(Default)]
pub struct Held {
    pub watch: Option<Watch>,
    pub captured: Vec<Captured>,
    /// The retained messages of device topics.
    pub retained: Vec<Retained>,
    pub records: Option<Records>,
    /// The first run of pages has begun. It leaves the added lanes in `captured`.
    pub has_paged: bool,
}

impl Captures {
    /// Adds a capture. Returns `None` if too many backups read the replica.
    pub fn begin(&self, key: Key, machine: Arc<GroupMachine>) -> Option<Arc<Capture>> {
        let mut all = self.0.lock();
        if all.range((key.0, 0)..=(key.0, u64::MAX)).count() >= BACKUPS_MAX {
            return None;
        }
        let capture = Arc::new(Capture {
            machine,
            held: Mutex::default(),
            used: Notify::new(),
        });
        all.insert(key, Arc::clone(&capture));
        let (all, watched) = (Arc::clone(&self.0), Arc::clone(&capture));
        spawn(async move {
            let used = || tokio::time::timeout(IDLE_MAX, watched.used.notified());
            // A backup that begins again puts another capture under the same key.
            let is_listed = || {
                all.lock()
                    .get(&key)
                    .is_some_and(|one| Arc::ptr_eq(one, &watched))
            };
            while used().await.is_ok() && is_listed() {}
            all.lock().retain(|_, one| !Arc::ptr_eq(one, &watched));
            // Freeing many copies takes a while.
            tokio::task::spawn_blocking(move || drop(watched));
        });
        Some(capture)
    }

    /// Returns a capture, and keeps it for another [`IDLE_MAX`].
    pub fn touch(&self, key: Key) -> Option<Arc<Capture>> {
        let capture = self.0.lock().get(&key).cloned()?;
        capture.used.notify_one();
        Some(capture)
    }

    /// Makes all running backups fail.
    pub fn end_all(&self) {
        for capture in std::mem::take(&mut *self.0.lock()).values() {
            capture.used.notify_one();
        }
    }

    pub fn end(&self, key: Key) {
        if let Some(capture) = self.0.lock().remove(&key) {
            capture.used.notify_one();
        }
    }
}
