//! The meta state behind a lock. Consensus applies entries to it, and the workers read it.

use std::hash::{BuildHasher, Hasher};
use std::io::Read;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::machine::{Fatal, FrozenState, Machine, RestoreError};
use flotte_cluster_users::Changed;
use flotte_mqtt::topic::{SubscriptionFilter, TopicFilter};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::{Notify, watch};

use super::sinks::SinkNews;
use super::state::{Effects, MetaState};
use super::users::UserNews;
use crate::comparisons::Comparisons;
use crate::entries::VoidLog;
use crate::snapshot;
use crate::state_time::StateTime;

/// Approximate size of a retained message's record without its topic, properties and payload.
const RETAINED_OVERHEAD: u64 = 32;
/// The number of branch counters. A topic's first level is hashed to one of them.
const BRANCHES: usize = 256;
/// One step of a sweep looks at this many nodes of the tree, which takes about a millisecond.
const SWEEP_STEP: usize = 2_000;

/// The topics whose first levels have the same hash.
#[derive(Debug, Clone, Copy)]
pub struct Branch(usize);

impl Branch {
    #[inline]
    pub fn of(name: &str) -> Self {
        let mut levels = name.as_bytes().split(|byte| *byte == b'/');
        let mut hasher = foldhash::fast::FixedState::default().build_hasher();
        hasher.write(levels.next().unwrap_or_default());
        Self(usize::try_from(hasher.finish() % BRANCHES as u64).unwrap_or(0))
    }
}

/// Counts route changes per branch of the topic tree, so that cached matches of unchanged branches stay valid.
#[derive(Debug)]
pub struct BranchEpochs {
    branches: Box<[AtomicU64; BRANCHES]>,
    /// For filters that begin with a wildcard, and changes of all routes.
    all: AtomicU64,
}

impl Default for BranchEpochs {
    fn default() -> Self {
        let branches = Box::new([const { AtomicU64::new(0) }; BRANCHES]);
        BranchEpochs {
            branches,
            all: AtomicU64::new(0),
        }
    }
}

impl BranchEpochs {
    /// Changes whenever a route that a topic of this branch might match changes. Read it *before* the routes.
    #[inline]
    pub fn of(&self, branch: Branch) -> u64 {
        let branch = self.branches[branch.0].load(Ordering::Acquire);
        branch.wrapping_add(self.all.load(Ordering::Acquire))
    }

    /// Records that a route of this filter changed. Call it *after* the change.
    pub fn touch(&self, filter: &TopicFilter) {
        let counter = match filter.as_str().as_bytes().first() {
            Some(b'+' | b'#') | None => &self.all,
            Some(_) => &self.branches[Branch::of(filter.as_str()).0],
        };
        counter.fetch_add(1, Ordering::Release);
    }

    /// Records that any route may have changed.
    pub fn touch_all(&self) {
        self.all.fetch_add(1, Ordering::Release);
    }
}

/// The replicated state of group 0 on this node.
#[derive(Debug)]
pub struct MetaMachine {
    /// Apply holds the lock for one entry at a time. Readers hold it for one match or page.
    pub(super) state: RwLock<MetaState>,
    epochs: BranchEpochs,
    time: Arc<StateTime>,
    /// Rises with every change of members, their state or placement.
    membership: watch::Sender<u64>,
    share_changes: ShareChanges,
    /// Notified when a ban may have been added.
    new_bans: Notify,
    pub(super) user_news: UserNews,
    pub(super) sink_news: SinkNews,
    voids: VoidLog,
    comparisons: Arc<Comparisons>,
}

/// Shared subscriptions that gained or lost a queue in a session group, collected for a single consumer.
#[derive(Debug, Default)]
struct ShareChanges {
    /// `None` if any share may have changed, for example after more than [`SHARE_CHANGES_MAX`] changes.
    changed: Mutex<Option<Vec<SubscriptionFilter>>>,
    updates: Notify,
}

/// Above this number, changes are not reported individually.
const SHARE_CHANGES_MAX: usize = 10_000;

impl Default for MetaMachine {
    fn default() -> Self {
        MetaMachine {
            state: RwLock::default(),
            epochs: BranchEpochs::default(),
            time: Arc::default(),
            membership: watch::channel(0).0,
            share_changes: ShareChanges::default(),
            new_bans: Notify::new(),
            user_news: UserNews::default(),
            sink_news: SinkNews::default(),
            voids: VoidLog::default(),
            comparisons: Arc::default(),
        }
    }
}

impl MetaMachine {
    /// Locks the state for reading. Hold the lock briefly, because it blocks apply.
    pub fn read(&self) -> RwLockReadGuard<'_, MetaState> {
        self.state.read()
    }

    /// Resolves once the cluster is founded in this replica.
    pub async fn founded(&self) {
        let mut membership = self.membership();
        // The sender lives as long as `self`.
        let _ = membership.wait_for(|_| self.read().cluster_id() != 0).await;
    }

    /// The counters that invalidate cached matches.
    pub fn epochs(&self) -> &BranchEpochs {
        &self.epochs
    }

    /// The comparisons of this replica with its leader.
    pub fn comparisons(&self) -> &Arc<Comparisons> {
        &self.comparisons
    }

    #[cfg(test)]
    pub fn digest(&self) -> Vec<flotte_proto::DigestPart> {
        self.state.read().freeze().digest()
    }

    /// The running state time of the group.
    pub fn time(&self) -> &Arc<StateTime> {
        &self.time
    }

    /// Wakes at every change of members or placement.
    pub fn membership(&self) -> watch::Receiver<u64> {
        self.membership.subscribe()
    }

    /// Wakes all membership watchers when only state that depends on the membership has changed.
    pub fn touch_membership(&self) {
        self.membership.send_modify(|version| *version += 1);
    }

    /// Waits for shared subscriptions that gained or lost a queue in a session group. Cancel safe. Supports only one caller.
    pub async fn changed_shares(&self) -> Vec<SubscriptionFilter> {
        self.share_changes.updates.notified().await;
        let changed = self.share_changes.changed.lock().replace(Vec::new());
        changed.unwrap_or_else(|| {
            let mut all = Vec::new();
            self.read()
                .routes()
                .for_each_durable_share(|name, filter, _| {
                    let filter = TopicFilter::try_from(filter).ok();
                    all.extend(filter.map(|filter| SubscriptionFilter {
                        share: Some(name.clone()),
                        filter,
                    }));
                });
            all
        })
    }

    /// Waits until a ban may have been added since the last call. Supports only one caller.
    pub async fn new_bans(&self) {
        self.new_bans.notified().await;
    }

    /// Frees some routes of nodes that are gone. Returns `true` if more are left. Only a change of the membership adds such routes.
    pub fn sweep(&self) -> bool {
        if !self.read().routes.has_stale() {
            return false;
        }
        let routes = &mut self.state.write().routes;
        routes.sweep(SWEEP_STEP);
        routes.has_stale()
    }

    fn publish(&self, effects: &Effects) {
        if effects.bans {
            self.new_bans.notify_one();
        }
        if !effects.share_changes.is_empty() {
            let mut changed = self.share_changes.changed.lock();
            if let Some(known) = &mut *changed {
                known.extend(effects.share_changes.iter().cloned());
            }
            changed.take_if(|known| known.len() > SHARE_CHANGES_MAX);
            drop(changed);
            self.share_changes.updates.notify_one();
        }
        for filter in &effects.routes {
            self.epochs.touch(filter);
        }
        if effects.all_routes {
            self.epochs.touch_all();
        }
        if effects.membership {
            self.membership.send_modify(|version| *version += 1);
        }
    }
}

impl Machine for MetaMachine {
    fn apply(&self, index: u64, term: u64, entry: Bytes) -> Result<Bytes, Fatal> {
        let mut effects = Effects::default();
        let mut state = self.state.write();
        let reply = state.apply(index, term, &entry, &mut effects);
        self.time.moved_to(state.time_ms());
        self.user_news.add(std::mem::take(&mut effects.users));
        if effects.sinks {
            self.sink_news.update(&state.sinks);
            self.epochs.touch_all();
        }
        drop(state);
        self.voids.log(GroupId::META, index, &effects.void);
        // A replica carries no time while it replays its log. Those comparisons are over.
        if let Some(comparison) = effects
            .comparison
            .take()
            .filter(|_| self.time.carried().is_some())
        {
            self.comparisons.handle_entry(index, comparison, || {
                let frozen = self.state.read().freeze();
                Box::new(|| frozen.digest())
            });
        }
        self.publish(&effects);
        reply.map_err(|e| Fatal(e.to_string()))
    }

    fn freeze(&self) -> Box<dyn FrozenState> {
        Box::new(self.state.read().freeze())
    }

    fn live_bytes(&self) -> u64 {
        let state = self.state.read();
        let retained = state.retained();
        retained.bytes() + RETAINED_OVERHEAD * retained.len() as u64 + state.users().memory()
    }

    fn restore(&self, _index: u64, data: &mut dyn Read) -> Result<(), RestoreError> {
        let mut state = MetaState::default();
        let take = |record| state.restore_beside(record, &self.read());
        snapshot::read_records(data, take).map_err(|e| RestoreError::Format(e.to_string()))?;
        state.restored().map_err(RestoreError::Format)?;
        self.time.moved_to(state.time_ms());
        let mut current = self.state.write();
        let former = std::mem::replace(&mut *current, state);
        self.user_news.add(Changed::All);
        self.sink_news.update(&current.sinks);
        drop(current);
        // Drop the old state outside the lock, because it may be large.
        drop(former);
        *self.share_changes.changed.lock() = None;
        self.share_changes.updates.notify_one();
        self.publish(&Effects {
            membership: true,
            all_routes: true,
            bans: true,
            ..Effects::default()
        });
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn filter(text: &str) -> TopicFilter {
        TopicFilter::try_from(text).unwrap()
    }

    #[tokio::test]
    async fn founded_is_waited_for() {
        let machine = MetaMachine::default();
        let entry = crate::meta::a_founding_entry(3);
        let (founded, applied) = tokio::join!(machine.founded(), async {
            tokio::task::yield_now().await;
            assert_eq!(machine.read().cluster_id(), 0);
            machine.apply(1, 1, entry)
        });
        assert!(applied.is_ok());
        founded
    }

    #[test]
    fn only_the_branch_of_a_changed_filter_gets_a_new_epoch() {
        let epochs = BranchEpochs::default();
        let (a, b) = (epochs.of(Branch::of("a/x")), epochs.of(Branch::of("b/x")));
        epochs.touch(&filter("a/+"));
        assert_ne!(epochs.of(Branch::of("a/y")), a);
        assert_eq!(epochs.of(Branch::of("b/x")), b);
    }

    #[test]
    fn a_filter_that_begins_with_a_wildcard_touches_all_branches() {
        for wild in ["+/x", "#"] {
            let epochs = BranchEpochs::default();
            let before = epochs.of(Branch::of("a/x"));
            epochs.touch(&filter(wild));
            assert_ne!(epochs.of(Branch::of("a/x")), before);
        }
    }
}
