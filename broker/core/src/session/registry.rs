//! The sessions of this node by client id, and their pending Opens. A kick can name an epoch before the Open of that epoch has
//! returned, and such a kick must not be lost.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::ops::{Bound, ControlFlow};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use flotte_mqtt::ClientId;
use foldhash::quality::RandomState;
use hashbrown::HashMap;
use parking_lot::Mutex;

use super::{ClientInfo, Closer, Session, Signal};

/// The registry is sharded: locks are short, but connects and kicks come from all workers.
const SHARDS: usize = 16;
/// How many sessions a visit takes from a shard under one lock.
const BATCH: usize = 64;

type Visit<'a> = dyn FnMut(&Arc<Session>) -> ControlFlow<()> + 'a;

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
    /// Sorted, so that a page of a list costs the same however many sessions there are.
    sessions: BTreeSet<ById>,
    pending: HashMap<ClientId, Pending, RandomState>,
}

/// Compares a session by its client id, so an entry is only one pointer.
#[derive(Debug)]
struct ById(Arc<Session>);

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
        let mut shard = self.shard(client).lock();
        let pending = shard.pending.entry(client.clone()).or_default();
        pending.opens += 1;
        pending.latest += 1;
        pending.latest
    }

    /// Tells whether a pending Open is the client's latest Open on this node.
    pub fn is_latest(&self, client: &ClientId, number: u64) -> bool {
        let shard = self.shard(client).lock();
        let pending = shard.pending.get(client);
        pending.is_some_and(|pending| pending.latest == number)
    }

    pub fn is_opening(&self) -> bool {
        let mut shards = self.shards.iter();
        shards.any(|shard| !shard.lock().pending.is_empty())
    }

    pub fn open_failed(&self, client: &ClientId) {
        self.shard(client).lock().settle(client);
    }

    /// Claims or creates the session after the Open has returned. The connection is attached under the same lock, so a kick finds
    /// either the pending Open or the connection.
    pub fn opened(
        &self,
        client: &ClientId,
        epoch: u64,
        present: bool,
        fresh: impl FnOnce(ClientId, &Weak<Session>) -> Session,
        info: ClientInfo,
        signal: Arc<Signal>,
    ) -> Claim {
        let mut orphans = Vec::new();
        let mut shard = self.shard(client).lock();
        let claim = shard.claim(client, epoch, present, fresh);
        if let Claim::Mine { session, .. } = &claim {
            orphans = session.attach(info, signal);
        }
        shard.settle(client);
        drop(shard);
        orphans.into_iter().for_each(|closed: Closer| closed());
        claim
    }

    /// Records a kick. Returns the client's session if its epoch is at most `epoch`.
    pub fn kicked(&self, client: &ClientId, epoch: u64) -> Option<Arc<Session>> {
        let mut shard = self.shard(client).lock();
        if let Some(pending) = shard.pending.get_mut(client) {
            pending.kicked = pending.kicked.max(epoch);
        }
        shard
            .find(client)
            .filter(|session| session.epoch() <= epoch)
            .cloned()
    }

    /// Removes a session and marks it as ended. Only the first caller gets `true`, and that caller must clean up.
    pub fn remove(&self, session: &Arc<Session>) -> bool {
        let client = session.client.as_str();
        let mut shard = self.shard(client).lock();
        if shard
            .find(client)
            .is_some_and(|held| Arc::ptr_eq(held, session))
        {
            shard.sessions.remove(client);
        }
        drop(shard);
        !session.ended.swap(true, Ordering::AcqRel)
    }

    /// The session of a client, if this node holds it.
    pub fn find(&self, client: &str) -> Option<Arc<Session>> {
        self.shard(client).lock().find(client).cloned()
    }

    /// Visits the sessions from the client id `from` on, in several runs that are each sorted by client id. `Break` ends only the
    /// current run. No lock is held during a visit. It is not generic, so it is optimised even if the caller's crate is not.
    pub fn visit(&self, from: &str, visit: &mut Visit<'_>) {
        for shard in &self.shards {
            let mut batch = shard.lock().batch(Bound::Included(from));
            while batch.iter().try_for_each(&mut *visit).is_continue()
                && let Some(last) = batch.get(BATCH - 1)
            {
                let next = shard.lock().batch(Bound::Excluded(last.client.as_str()));
                batch = next;
            }
        }
    }

    /// Like [`Self::visit`], for the client ids that start with `prefix` and contain `text`.
    pub fn search(&self, from: &str, prefix: &str, text: &str, visit: &mut Visit<'_>) {
        self.visit(
            from.max(prefix),
            &mut |session| match session.client.as_str() {
                id if !id.starts_with(prefix) => ControlFlow::Break(()),
                id if id.contains(text) => visit(session),
                _ => ControlFlow::Continue(()),
            },
        );
    }

    /// Counts the sessions whose clients are connected.
    pub fn connected(&self) -> usize {
        let mut count = 0;
        self.visit("", &mut |session| {
            count += usize::from(session.is_connected());
            ControlFlow::Continue(())
        });
        count
    }

    /// All sessions, in no order.
    pub fn all(&self) -> Vec<Arc<Session>> {
        let mut all = Vec::new();
        for shard in &self.shards {
            all.extend(shard.lock().sessions.iter().map(|one| Arc::clone(&one.0)));
        }
        all
    }

    pub fn len(&self) -> usize {
        let shards = self.shards.iter();
        shards.map(|shard| shard.lock().sessions.len()).sum()
    }

    /// Tells whether there are no sessions.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn shard(&self, client: &str) -> &Mutex<Shard> {
        &self.shards[self.hasher.hash_one(client) as usize % SHARDS]
    }
}

impl Shard {
    fn claim(
        &mut self,
        client: &ClientId,
        epoch: u64,
        present: bool,
        fresh: impl FnOnce(ClientId, &Weak<Session>) -> Session,
    ) -> Claim {
        let kicked = self.pending.get(client).map_or(0, |opens| opens.kicked);
        let held = self.find(client);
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
        let replaced = self.sessions.replace(ById(Arc::clone(&session)));
        Claim::Mine {
            session,
            present: false,
            replaced: replaced.map(|replaced| replaced.0),
        }
    }

    fn find(&self, client: &str) -> Option<&Arc<Session>> {
        self.sessions.get(client).map(|held| &held.0)
    }

    fn batch(&self, start: Bound<&str>) -> Vec<Arc<Session>> {
        let rest = self.sessions.range::<str, _>((start, Bound::Unbounded));
        rest.take(BATCH).map(|one| Arc::clone(&one.0)).collect()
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

impl Borrow<str> for ById {
    fn borrow(&self) -> &str {
        self.0.client.as_str()
    }
}

impl Ord for ById {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.0.client.as_str().cmp(other.0.client.as_str())
    }
}

impl PartialOrd for ById {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ById {
    fn eq(&self, other: &Self) -> bool {
        self.0.client == other.0.client
    }
}

impl Eq for ById {}

#[cfg(test)]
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
        registry.opened(&id(), epoch, present, fresh, info(), Arc::default())
    }

    fn info() -> ClientInfo {
        ClientInfo {
            username: None,
            proof: flotte_auth::Proof::Anonymous,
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
        registry.opened(&id(), 5, false, fresh, info(), Arc::clone(&signal));
        let kicked = registry.kicked(&id(), 5).unwrap();
        assert!(kicked.close(Wake::TAKEN_OVER, Box::new(|| ())).is_none());
        assert!(taken_over(&signal).await, "though it has no output yet");
    }

    #[tokio::test]
    async fn a_previous_connection_that_is_still_open_is_closed() {
        let (registry, previous) = (Registry::default(), Arc::new(Signal::default()));
        let (sender, closed) = std::sync::mpsc::channel();
        registry.opening(&id());
        registry.opened(&id(), 5, false, fresh, info(), Arc::clone(&previous));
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
    fn a_visit_covers_each_session_once_and_can_end_early() {
        let registry = Registry::default();
        let names: Vec<String> = (0..4 * SHARDS * BATCH).map(|n| format!("{n:05}")).collect();
        for name in &names {
            let client = ClientId::try_from(name.as_str()).unwrap();
            registry.opening(&client);

            registry.opened(&client, 1, false, fresh, info(), Arc::default());
        }
        let (mut seen, mut beyond) = (Vec::new(), 0);
        registry.visit(&names[10], &mut |session| {
            if session.client.as_str() >= names[3_000].as_str() {
                beyond += 1;
                return ControlFlow::Break(());
            }
            seen.push(session.client.as_str().to_owned());
            ControlFlow::Continue(())
        });
        seen.sort();
        assert_eq!((&seen[..], beyond), (&names[10..3_000], SHARDS));
        assert_eq!(registry.connected(), names.len());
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
