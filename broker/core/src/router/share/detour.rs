//! Runs the [`Detour`] of each shared queue: chooses between the home group and the lane, and lets a flush wait for both.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotte_cluster::fences::FENCED_MS;
use flotte_cluster::handle::{Cluster, Detour, Refused};
use flotte_cluster::id::{GroupId, NodeRef};
use flotte_cluster::meta::QueueRoute;
use flotte_mqtt::ClientId;
use flotte_mqtt::topic::SubscriptionFilter;
use futures::future::{join_all, try_join_all};
use tokio::sync::oneshot;

use super::node_choice::{Round, Tried};
use super::pick::Pick;
use crate::router::matched::Share;
use crate::router::{Full, Router};
use crate::session::{flush_dirty, now_ms};

/// Added lanes serve a member this long after their route at the latest, unless old jobs wait for it.
const OPEN_WITHIN_MS: u64 = 2_000;

/// How the messages of one publisher get into a shared queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Entry {
    /// Their lane takes them, and no other group ever has.
    #[default]
    Direct,
    /// The queue has no lanes, as far as this node knows.
    Home,
    /// They pass the home group until this time. `version` is that of the route.
    Added {
        home: GroupId,
        until_ms: u64,
        version: u64,
    },
}

#[derive(Debug, Default)]
pub(in crate::router) struct Detouring {
    detour: Detour<Held>,
    /// The home group, and when a message for another lane last waited for it. Set while the router lists this share.
    used: Option<(GroupId, u64)>,
}

enum Held {
    /// A message, and the incarnation that has got it.
    Pick(Arc<Pick>, Option<NodeRef>),
    /// A flush waits until this is dropped.
    Flush(oneshot::Sender<()>),
}

/// The place of a command on the detour. A direct one has the default.
#[derive(Default)]
pub(super) struct Leg {
    /// Set on the way to the home group.
    pub at_home: Option<AtHome>,
    /// With `at_home`, the version of a route that has added lanes.
    pub detour_version: u64,
    /// On the way from there to a lane, the generation of that lane.
    pub generation: u64,
}

/// A message that the home group has not answered. Drop it when the message has gone on.
pub(super) struct AtHome(Arc<Pick>);

impl std::fmt::Debug for Held {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Held")
    }
}

impl Entry {
    pub(in crate::router) fn of(
        route: QueueRoute,
        publisher: &ClientId,
        cluster: &Cluster,
    ) -> Self {
        let home = route.lanes.home;
        if route.lanes.count == 0 {
            Self::Home
        } else if route.added_ms == 0 || route.lanes.group_of(publisher.as_bytes()) == home {
            Self::Direct
        } else {
            let until_ms = now_ms() + cluster.shares().detour_left_ms(route);
            Self::Added {
                home,
                until_ms,
                version: route.version,
            }
        }
    }

    /// The home group, if messages pass it now on the way to their lane.
    pub(in crate::router) fn detour(self) -> Option<GroupId> {
        match self {
            Self::Added { home, until_ms, .. } if now_ms() < until_ms => Some(home),
            _ => None,
        }
    }
}

impl Router {
    /// Sends a message towards the queue or lane in `group`. Returns what its publisher must wait for.
    pub(super) fn enter_queue(
        self: &Arc<Self>,
        pick: &Arc<Pick>,
        group: GroupId,
        entry: Entry,
    ) -> Option<Full> {
        let send = |to, leg| Some(Full::Group(to, self.enqueue_pick(pick, to, leg)?));
        let (home, via_home, detour_version) = match entry {
            Entry::Direct => return send(group, Leg::default()),
            Entry::Home => (group, true, 0),
            Entry::Added { home, version, .. } => (home, entry.detour().is_some(), version),
        };
        let held = || Held::Pick(Arc::clone(pick), self.cluster().me());
        if !pick.share.detouring.lock().detour.admit(via_home, held) {
            self.note_detour(&pick.share, home);
            return Some(Full::Detour(home));
        }
        if !via_home {
            return send(group, Leg::default());
        }
        let leg = Leg {
            at_home: Some(AtHome(Arc::clone(pick))),
            detour_version,
            generation: 0,
        };
        let full = send(home, leg);
        if home == group {
            return full;
        }
        self.note_detour(&pick.share, home);
        full.or_else(|| Some(Full::Group(group, self.cluster().full_queue_to(group)?)))
    }

    /// Makes flushes wait for the detour of a share.
    pub(super) fn note_detour(&self, share: &Arc<Share>, home: GroupId) {
        let was_listed = share.detouring.lock().used.replace((home, now_ms()));
        if was_listed.is_none() {
            self.recent_detours();
            self.detours.lock().push(Arc::clone(share));
        }
    }

    /// The shares whose messages may be on a detour, with their home groups. Forgets the others.
    fn recent_detours(&self) -> Vec<(Arc<Share>, GroupId)> {
        let mut recent = Vec::new();
        self.detours.lock().retain(|share| {
            let Detouring { detour, used } = &mut *share.detouring.lock();
            used.take_if(|(_, used_ms)| !detour.is_holding() && now_ms() >= *used_ms + FENCED_MS);
            recent.extend(used.map(|(home, _)| (Arc::clone(share), home)));
            used.is_some()
        });
        recent
    }

    /// Resolves when the lanes have committed the messages of a client that are on a detour or held. Call it after the flush of the
    /// groups that its routes have named.
    pub(crate) async fn flush_detours(&self, client: &ClientId) -> Result<(), Refused> {
        let recent = self.recent_detours();
        if recent.is_empty() {
            return Ok(());
        }
        let (cluster, publisher) = (self.cluster(), client.as_bytes());
        let homes = BTreeSet::from_iter(recent.iter().map(|(_, home)| *home));
        let flush = |group| cluster.flush_messages(group, publisher.clone());
        try_join_all(homes.into_iter().map(flush)).await?;
        let released = recent.iter().map(|(share, _)| {
            let (flush, released) = oneshot::channel();
            share
                .detouring
                .lock()
                .detour
                .follow_held(Held::Flush(flush));
            released
        });
        join_all(released).await;
        // An added lane is in the session group of its publishers.
        flush(cluster.group_of(publisher).ok_or(Refused::NotServing)?).await
    }

    /// For how long the lanes that a queue has just got may still hold back jobs that it would have assigned at once.
    pub(crate) fn lanes_open_in(&self, filter: &SubscriptionFilter) -> Option<Duration> {
        let route = self.cluster().shares().queue_route(filter)?;
        // The home group may send messages on before this node has the new route.
        let is_moved = || {
            self.recent_detours()
                .iter()
                .any(|(one, _)| one.filter == *filter)
        };
        let age_ms = (self.cluster().shares().added_lanes_age_ms(route))
            .or_else(|| is_moved().then_some(0))?;
        OPEN_WITHIN_MS
            .checked_sub(age_ms)
            .map(Duration::from_millis)
    }

    fn release(self: &Arc<Self>, held: Held) {
        match held {
            Held::Pick(pick, me) if me == self.cluster().me() => match pick.queue() {
                Some((group, _)) => _ = self.enqueue_pick(&pick, group, Leg::default()),
                None => _ = self.advance(&pick, Tried::new(), Round::First),
            },
            // The earlier messages have ended with their incarnation.
            Held::Pick(..) => {}
            Held::Flush(flush) => drop(flush),
        }
    }
}

impl Drop for AtHome {
    fn drop(&mut self) {
        let mut next = self.0.share.detouring.lock().detour.handle_answer();
        if next.is_none() {
            return;
        }
        // The caller may hold the lock of a proposer.
        let share = Arc::clone(&self.0.share);
        self.0.router.spawn(|router| async move {
            while let Some(held) = next {
                held.into_iter().for_each(|one| router.release(one));
                next = share.detouring.lock().detour.handle_answer();
            }
            flush_dirty(router.cluster().lease());
        });
    }
}
