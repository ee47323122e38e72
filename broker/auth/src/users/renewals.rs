//! Collects the users who have logged in with a new password while an older one is still valid.

use std::collections::BTreeMap;

use flotte_cluster_users::check::BATCH_USERS_MAX;
use flotte_cluster_users::{UsedHash, UsedHashes};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// It has one entry for each user at most.
#[derive(Default)]
pub(super) struct Renewals {
    hashes: Mutex<BTreeMap<String, String>>,
    added: Notify,
}

impl Renewals {
    pub(super) fn add(&self, name: &str, hash: &str) {
        self.hashes.lock().insert(name.into(), hash.into());
        self.added.notify_one();
    }

    /// Waits for entries, and takes as many as one command holds. Supports only one caller.
    pub(super) async fn take(&self) -> UsedHashes {
        while self.hashes.lock().is_empty() {
            self.added.notified().await;
        }
        let mut hashes = self.hashes.lock();
        let first = std::iter::from_fn(|| hashes.pop_first()).take(BATCH_USERS_MAX);
        UsedHashes {
            users: first.map(|(name, hash)| UsedHash { name, hash }).collect(),
        }
    }
}
