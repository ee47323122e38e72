//! The sessions of each user, and the rounds in which they are checked. Unused unless the node has `auth.cluster`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::session::Session;

/// A user name, and the address of a session.
type Key = (Arc<str>, usize);

#[derive(Default)]
pub struct UserSessions {
    sessions: Mutex<BTreeMap<Key, Arc<Session>>>,
    /// The number of the latest round that has begun.
    begun: AtomicU64,
    /// The number of the latest round after which no connection had old rights.
    ended: watch::Sender<u64>,
    wanted: Notify,
}

impl UserSessions {
    /// Lists a session under the user of its subject.
    pub(crate) fn insert(&self, session: &Arc<Session>) {
        let Some(key) = key_of(session) else {
            return;
        };
        let mut sessions = self.sessions.lock();
        // Nobody would remove a session that has ended.
        if !session.is_ended() {
            sessions.insert(key, Arc::clone(session));
        }
    }

    pub(crate) fn remove(&self, session: &Arc<Session>) {
        if let Some(key) = key_of(session) {
            self.sessions.lock().remove(&key);
        }
    }

    pub(crate) fn of(&self, user: &str) -> Vec<Arc<Session>> {
        let user = Arc::<str>::from(user);
        let keys = (Arc::clone(&user), 0)..=(user, usize::MAX);
        self.sessions
            .lock()
            .range(keys)
            .map(|(_, session)| Arc::clone(session))
            .collect()
    }

    pub(crate) fn begin_round(&self) -> u64 {
        self.begun.fetch_add(1, Ordering::SeqCst) + 1
    }

    pub(crate) fn end_round(&self, round: u64) {
        self.ended.send_replace(round);
    }

    pub(crate) async fn round_wanted(&self) {
        self.wanted.notified().await;
    }

    /// Waits for the end of a round that begins after this call.
    pub(crate) async fn next_round(&self) {
        let begun = self.begun.load(Ordering::SeqCst);
        self.wanted.notify_one();
        // The sender lives as long as `self`.
        let _ = self
            .ended
            .subscribe()
            .wait_for(|ended| *ended > begun)
            .await;
    }
}

fn key_of(session: &Arc<Session>) -> Option<Key> {
    Some((
        session.subject()?.username.clone()?,
        Arc::as_ptr(session).addr(),
    ))
}
