//! Watchers are the connections on this node that send the queued messages of a group's sessions. The local replica or another
//! node notifies them of new messages. This module never sees the messages.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use foldhash::quality::RandomState;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The connection of a client with a durable session. Calls must not block.
pub trait QueueWatcher: Send + Sync + 'static {
    /// The client may have new messages.
    fn wake(&self);
    /// The group has committed that the client received these QoS 2 messages, so PUBREL may be sent.
    fn received(&self, sequences: &[u64]);
}

/// The watchers of one group, at most one per client.
#[derive(Default)]
pub struct QueueWatchers {
    state: Mutex<State>,
    /// Signals that `waiting` is no longer empty.
    wake: Notify,
}

#[derive(Default)]
struct State {
    all: HashMap<Arc<[u8]>, Following, RandomState>,
    /// The clients to notify, without duplicates.
    waiting: Vec<Arc<[u8]>>,
}

struct Following {
    epoch: u64,
    watcher: Weak<dyn QueueWatcher>,
    /// Whether the client is in `waiting`.
    waits: bool,
    /// Number of notifications recorded for the client.
    notifications: u64,
}

impl std::fmt::Debug for QueueWatchers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watchers").finish_non_exhaustive()
    }
}

impl QueueWatchers {
    /// Registers the watcher of a client. It replaces the watcher of an older connection. Returns `false` and changes nothing if
    /// a newer connection watches: the caller's thread has stalled through a takeover.
    pub fn insert(&self, client: &[u8], epoch: u64, watcher: Weak<dyn QueueWatcher>) -> bool {
        let mut state = self.state.lock();
        let is_newer = |known: &Following| known.epoch > epoch && known.watcher.strong_count() > 0;
        if state.all.get(client).is_some_and(is_newer) {
            return false;
        }
        let following = Following {
            epoch,
            watcher,
            waits: false,
            notifications: 0,
        };
        state.all.insert(client.into(), following);
        true
    }

    /// Removes the watcher of a closed connection, if the epoch matches.
    pub fn remove(&self, client: &[u8], epoch: u64) {
        let mut state = self.state.lock();
        if state.all.get(client).is_some_and(|one| one.epoch == epoch) {
            state.all.remove(client);
        }
    }

    /// Records that these clients have new messages. Clients without a watcher on this node are ignored.
    pub fn note(&self, clients: Vec<Arc<[u8]>>) {
        self.add(clients, 1);
    }

    /// Notifies a watcher of a page that was fetched for it. That does not count as an update.
    pub fn note_page(&self, client: Arc<[u8]>) {
        self.add(vec![client], 0);
    }

    fn add(&self, clients: Vec<Arc<[u8]>>, updates: u64) {
        let mut state = self.state.lock();
        let state = &mut *state;
        let was_empty = state.waiting.is_empty();
        for client in clients {
            let Some(following) = state.all.get_mut(&client) else {
                continue;
            };
            following.notifications += updates;
            if !std::mem::replace(&mut following.waits, true) {
                state.waiting.push(client);
            }
        }
        if was_empty && !state.waiting.is_empty() {
            self.wake.notify_one();
        }
    }

    /// Number of notifications recorded for a client since its watcher was registered.
    pub fn notifications(&self, client: &[u8]) -> u64 {
        let state = self.state.lock();
        state
            .all
            .get(client)
            .map_or(0, |following| following.notifications)
    }

    /// Notifies all watchers, for example after a snapshot has replaced the state.
    pub fn note_all(&self) {
        let clients = self.state.lock().all.keys().cloned().collect();
        self.note(clients);
    }

    /// Waits until there is a watcher to notify. Cancel safe.
    pub async fn wait(&self) {
        self.wake.notified().await;
    }

    /// Takes the watchers to notify.
    pub fn take(&self) -> Vec<Arc<dyn QueueWatcher>> {
        let mut state = self.state.lock();
        let state = &mut *state;
        let waiting = std::mem::take(&mut state.waiting).into_iter();
        let watchers = waiting.filter_map(|client| {
            let following = state.all.get_mut(&client)?;
            following.waits = false;
            following.watcher.upgrade()
        });
        watchers.collect()
    }
}
