//! The sessions of this node by client id, and their pending Opens. A kick can name an epoch before the Open of that epoch has
//! returned, and such a kick must not be lost.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use flotte_mqtt::ClientId;
use foldhash::quality::RandomState;
use hashbrown::{HashMap, HashTable};
use parking_lot::Mutex;

use super::{ClientInfo, Closer, Session, Signal};

/// The registry is sharded: locks are short, but connects and kicks come from all workers.
const SHARDS: usize = 16;

/// The result of claiming a session after the Open has returned.
#[derive(Debug)]
pub enum Claim {
    /// The connection owns the session.
    Mine {
        /// The session to which the connection is attached.
        session: Arc<Session>,
        /// An existing local session was resumed.
        present: bool,
        /// The previous local session, if it was not resumed. The caller must end it.
        replaced: Option<Arc<Session>>,
    },
    /// A later Open of the same client has already taken over.
    TakenOver,
}

/// The pending Opens of one client.
#[derive(Debug, Default)]
struct Pending {
    /// The number of pending Opens; never 0.
    opens: u32,
    /// The number given to the latest Open.
    latest: u64,
    /// Highest epoch kicked meanwhile.
    kicked: u64,
}

/// All sessions of this node.
#[derive(Debug)]
pub struct Registry {
    hasher: RandomState,
    shards: [Mutex<Shard>; SHARDS],
}

/// The sessions of some clients, at most one per client.
#[derive(Debug, Default)]
struct Shard {
    /// Keyed by the hash of the client id, so an entry is only one pointer.
    sessions: HashTable<Arc<Session>>,
    pending: HashMap<ClientId, Pending, RandomState>,
}

impl Default for Registry {
    fn default() -> Self {
        Registry {
            hasher: RandomState::default(),
            shards: std::array::from_fn(|_| Mutex::default()),
        }
    }
}

impl Registry {
    /// Registers an Open before it is proposed. Returns its number among the client's pending Opens.
    pub fn opening(&self, client: &ClientId) -> u64 {
        let mut shard = self.shard(self.hash(client)).lock();
        let pending = shard.pending.entry(client.clone()).or_default();
        pending.opens += 1;
        pending.latest += 1;
        pending.latest
    }

    /// Tells whether a pending Open is the client's latest Open on this node.
    pub fn is_latest(&self, client: &ClientId, number: u64) -> bool {
        let shard = self.shard(self.hash(client)).lock();
        let pending = shard.pending.get(client);
        pending.is_some_and(|pending| pending.latest == number)
    }

    /// Tells whether any Open is pending.
    pub fn is_opening(&self) -> bool {
        let mut shards = self.shards.iter();
        shards.any(|shard| !shard.lock().pending.is_empty())
    }

    /// Unregisters an Open that failed.
    pub fn open_failed(&self, client: &ClientId) {
        self.shard(self.hash(client)).lock().settle(client);
    }

    /// Claims or creates the session after the Open has returned. The connection is attached under the same lock, so a kick finds
    /// either the pending Open or the connection.
    pub fn opened(
        &self,
        client: &ClientId,
        opened: (u64, bool),
        fresh: impl FnOnce(ClientId, &Weak<Session>) -> Session,
        connection: (ClientInfo, Arc<Signal>),
    ) -> Claim {
        let mut orphans = Vec::new();
        let hash = self.hash(client);
        let mut shard = self.shard(hash).lock();
        let claim = self.claim(&mut shard, hash, client, opened, fresh);
        if let Claim::Mine { session, .. } = &claim {
            orphans = session.attach(connection.0, connection.1);
        }
        shard.settle(client);
        drop(shard);
        orphans.into_iter().for_each(|closed: Closer| closed());
        claim
    }

    /// Records a kick. Returns the client's session if its epoch is at most `epoch`.
    pub fn kicked(&self, client: &ClientId, epoch: u64) -> Option<Arc<Session>> {
        let hash = self.hash(client);
        let mut shard = self.shard(hash).lock();
        if let Some(pending) = shard.pending.get_mut(client) {
            pending.kicked = pending.kicked.max(epoch);
        }
        shard
            .find(hash, client)
            .filter(|session| session.epoch() <= epoch)
            .cloned()
    }

    /// Removes a session and marks it as ended. Only the first caller gets `true`, and that caller must clean up.
    pub fn remove(&self, session: &Arc<Session>) -> bool {
        let hash = self.hash(&session.client);
        let mut shard = self.shard(hash).lock();
        let held = shard
            .sessions
            .find_entry(hash, |held| Arc::ptr_eq(held, session));
        if let Ok(held) = held {
            held.remove();
        }
        drop(shard);
        !session.ended.swap(true, Ordering::AcqRel)
    }

    /// The session of a client, if this node holds it.
    pub fn find(&self, client: &str) -> Option<Arc<Session>> {
        let client = ClientId::try_from(client).ok()?;
        let hash = self.hash(&client);
        self.shard(hash).lock().find(hash, &client).cloned()
    }

    /// Returns up to `count` sessions whose client id sorts after `after`, in order. Pass `""` for the first page.
    pub fn page(&self, after: &str, count: usize) -> Vec<Arc<Session>> {
        let mut first: BTreeMap<ClientId, Arc<Session>> = BTreeMap::new();
        for shard in &self.shards {
            for session in &shard.lock().sessions {
                let id = session.client.as_str();
                let last = first.last_key_value();
                let is_full = first.len() >= count;
                if id <= after || is_full && last.is_none_or(|(last, _)| id >= last.as_str()) {
                    continue;
                }
                first.insert(session.client.clone(), Arc::clone(session));
                if first.len() > count {
                    first.pop_last();
                }
            }
        }
        first.into_values().collect()
    }

    /// All sessions, in no order.
    pub fn all(&self) -> Vec<Arc<Session>> {
        let mut all = Vec::new();
        for shard in &self.shards {
            all.extend(shard.lock().sessions.iter().cloned());
        }
        all
    }

    /// Number of sessions.
    pub fn len(&self) -> usize {
        let shards = self.shards.iter();
        shards.map(|shard| shard.lock().sessions.len()).sum()
    }

    /// Tells whether there are no sessions.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn hash(&self, client: &ClientId) -> u64 {
        self.hasher.hash_one(client.as_str())
    }

    fn shard(&self, hash: u64) -> &Mutex<Shard> {
        // Use other bits of the hash than the hash tables do.
        &self.shards[(hash >> 32) as usize % SHARDS]
    }

    fn claim(
        &self,
        shard: &mut Shard,
        hash: u64,
        client: &ClientId,
        (epoch, present): (u64, bool),
        fresh: impl FnOnce(ClientId, &Weak<Session>) -> Session,
    ) -> Claim {
        let kicked = shard.pending.get(client).map_or(0, |opens| opens.kicked);
        let held = shard.find(hash, client);
        if kicked >= epoch || held.is_some_and(|session| session.epoch() > epoch) {
            return Claim::TakenOver;
        }
        if let Some(session) = held.filter(|session| present && !session.is_ended()) {
            session.epoch.store(epoch, Ordering::Release);
            return Claim::Mine {
                session: Arc::clone(session),
                present: true,
                replaced: None,
            };
        }
        let session = Arc::new_cyclic(|me| fresh(client.compact(), me));
        session.epoch.store(epoch, Ordering::Release);
        let replaced = match shard.sessions.find_mut(hash, |held| held.client == *client) {
            Some(held) => Some(std::mem::replace(held, Arc::clone(&session))),
            None => {
                let rehash = |held: &Arc<Session>| self.hash(&held.client);
                shard
                    .sessions
                    .insert_unique(hash, Arc::clone(&session), rehash);
                None
            }
        };
        Claim::Mine {
            session,
            present: false,
            replaced,
        }
    }
}

impl Shard {
    fn find(&self, hash: u64, client: &ClientId) -> Option<&Arc<Session>> {
        self.sessions.find(hash, |held| held.client == *client)
    }

    /// Unregisters an Open that has returned or failed.
    fn settle(&mut self, client: &ClientId) {
        if let Some(pending) = self.pending.get_mut(client) {
            pending.opens -= 1;
            if pending.opens == 0 {
                self.pending.remove(client);
            }
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::session::{Limits, Wake};

    fn fresh(client: ClientId, _: &Weak<Session>) -> Session {
        Session::new(client, &Limits::default())
    }

    fn id() -> ClientId {
        ClientId::try_from("c").unwrap()
    }

    fn open(registry: &Registry, epoch: u64, present: bool) -> Claim {
        registry.opening(&id());
        opened(registry, epoch, present)
    }

    fn opened(registry: &Registry, epoch: u64, present: bool) -> Claim {
        let connection = (info(), Arc::new(Signal::default()));
        registry.opened(&id(), (epoch, present), fresh, connection)
    }

    fn info() -> ClientInfo {
        ClientInfo {
            username: None,
            proof: crate::auth::Proof::Anonymous,
            address: Some([127, 0, 0, 1].into()),
            port: 1,
            version: flotte_mqtt::Version::V5,
            connected_at_ms: 0,
            keep_alive_s: 0,
            clean_start: true,
        }
    }

    async fn taken_over(signal: &Signal) -> bool {
        tokio::time::timeout(std::time::Duration::ZERO, signal.wait())
            .await
            .is_ok_and(|wake| wake.has(Wake::TAKEN_OVER))
    }

    #[tokio::test]
    async fn a_kick_right_after_the_open_reaches_the_connection() {
        let (registry, signal) = (Registry::default(), Arc::new(Signal::default()));
        registry.opening(&id());
        registry.opened(&id(), (5, false), fresh, (info(), Arc::clone(&signal)));
        let kicked = registry.kicked(&id(), 5).unwrap();
        assert!(kicked.close(Wake::TAKEN_OVER, Box::new(|| ())).is_none());
        assert!(taken_over(&signal).await, "though it has no output yet");
    }

    #[tokio::test]
    async fn a_previous_connection_that_is_still_open_is_closed() {
        let (registry, previous) = (Registry::default(), Arc::new(Signal::default()));
        let (sender, closed) = std::sync::mpsc::channel();
        registry.opening(&id());
        registry.opened(&id(), (5, false), fresh, (info(), Arc::clone(&previous)));
        let session = registry.kicked(&id(), 5).unwrap();
        let done = move || sender.send(()).unwrap();
        assert!(session.close(Wake::CLOSE, Box::new(done)).is_none());
        open(&registry, 6, true);
        assert!(taken_over(&previous).await);
        assert!(closed.try_recv().is_ok(), "the close callback has run");
    }

    #[test]
    fn a_present_session_is_claimed_and_another_replaced() {
        let registry = Registry::default();
        let Claim::Mine {
            session: first,
            present: false,
            replaced: None,
        } = open(&registry, 1, false)
        else {
            panic!()
        };
        let Claim::Mine {
            session,
            present: true,
            ..
        } = open(&registry, 2, true)
        else {
            panic!()
        };
        assert!(Arc::ptr_eq(&first, &session));
        assert_eq!(session.epoch(), 2);
        let Claim::Mine {
            replaced: Some(old),
            present: false,
            ..
        } = open(&registry, 3, false)
        else {
            panic!()
        };
        assert!(Arc::ptr_eq(&first, &old));
    }

    #[test]
    fn a_session_that_is_gone_is_not_present() {
        let registry = Registry::default();
        assert!(matches!(
            open(&registry, 1, true),
            Claim::Mine { present: false, .. }
        ));
    }

    #[test]
    fn a_kick_is_remembered_while_its_open_is_pending() {
        let registry = Registry::default();
        registry.opening(&id());
        registry.opening(&id());
        assert!(registry.kicked(&id(), 5).is_none());
        assert!(matches!(opened(&registry, 5, false), Claim::TakenOver));
        assert!(matches!(opened(&registry, 6, false), Claim::Mine { .. }));
        assert!(registry.kicked(&id(), 5).is_none(), "the session is newer");
        assert!(registry.kicked(&id(), 6).is_some());
    }

    #[test]
    fn the_latest_open_is_known_while_it_is_pending() {
        let registry = Registry::default();
        let first = registry.opening(&id());
        assert!(registry.is_latest(&id(), first));
        let second = registry.opening(&id());
        assert!(!registry.is_latest(&id(), first) && registry.is_latest(&id(), second));
        opened(&registry, 5, false);
        assert!(!registry.is_latest(&id(), first), "the later open wins");
        registry.open_failed(&id());
        assert!(!registry.is_latest(&id(), first));
    }

    #[test]
    fn an_older_open_that_comes_back_late_is_taken_over() {
        let registry = Registry::default();
        registry.opening(&id());
        open(&registry, 6, false);
        assert!(matches!(opened(&registry, 5, false), Claim::TakenOver));
    }

    #[test]
    fn sessions_are_paged_in_the_order_of_their_clients() {
        let registry = Registry::default();
        for name in ["d", "b", "a", "c", "e"] {
            let client = ClientId::try_from(name).unwrap();
            registry.opening(&client);
            let connection = (info(), Arc::new(Signal::default()));
            registry.opened(&client, (1, false), fresh, connection);
        }
        let page = |after, count| {
            let page = registry.page(after, count);
            let names = page
                .iter()
                .map(|session| session.client.as_str().to_owned());
            names.collect::<String>()
        };
        assert_eq!(
            (page("", 2), page("b", 2), page("d", 9)),
            ("ab".into(), "cd".into(), "e".into())
        );
        assert_eq!((page("e", 9), page("", 0)), (String::new(), String::new()));
    }

    #[test]
    fn the_registry_leaks_no_entries() {
        let registry = Registry::default();
        let Claim::Mine { session, .. } = open(&registry, 1, false) else {
            panic!()
        };
        assert!(registry.remove(&session));
        assert!(!registry.remove(&session), "once");
        registry.opening(&id());
        registry.open_failed(&id());
        let empty = |shard: &Mutex<Shard>| shard.lock().pending.is_empty();
        assert!(registry.is_empty() && registry.shards.iter().all(empty));
    }
}
