//! Connects the users and roles to the meta group: their limit, and the news of their changes.

use bytes::Bytes;
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_users::{ChangeUsers, Changed, Directory, Entry, Place, Users};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Notify;

use super::{Effects, MetaMachine, MetaState};

/// The limit if no member guards its memory.
const UNGUARDED_BYTES_MAX: u64 = 1 << 30;

/// Collects the changed users for a single consumer.
#[derive(Debug, Default)]
pub(super) struct UserNews {
    changed: Mutex<Changed>,
    added: Notify,
}

impl UserNews {
    /// Call it while the state is locked. Then whoever sees a change also finds it here.
    pub(super) fn add(&self, changed: Changed) {
        if !changed.is_empty() {
            self.changed.lock().add(changed);
            self.added.notify_one();
        }
    }
}

impl MetaState {
    pub fn users(&self) -> &Users {
        &self.users
    }

    /// Every member holds all users. They get a budget of the same size as that of the retained messages.
    pub fn users_memory_max(&self) -> u64 {
        self.retained_budget()
            .map_or(UNGUARDED_BYTES_MAX, |budget| budget.bytes)
    }

    pub(super) fn change_users(&mut self, command: ChangeUsers, effects: &mut Effects) -> Bytes {
        let memory_max = self.users_memory_max();
        let place = Place {
            index: self.index,
            has_versions: self.feature_level() >= FeatureLevel::PRECONDITIONS,
        };
        let reply = self
            .users
            .apply(command, place, memory_max, &mut effects.users);
        reply.encode_to_vec().into()
    }
}

impl MetaMachine {
    /// Waits until users may have changed since the last call. Supports only one caller.
    pub async fn users_changed(&self) {
        self.user_news.added.notified().await;
    }

    pub fn take_changed_users(&self) -> Changed {
        std::mem::take(&mut self.user_news.changed.lock())
    }
}

impl Directory for MetaMachine {
    fn entry(&self, name: &str) -> Option<Entry> {
        self.read().users.entry(name)
    }

    fn user_count(&self) -> usize {
        self.read().users.user_count()
    }
}
