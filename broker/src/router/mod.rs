//! Decides who gets what: local sessions, other nodes, shared subscriptions, the retained store. It knows no packet flow
//! and no socket; acknowledgements come back as one event to the publisher's session.

mod access;
mod announce;
mod choosing;
mod drawing;
mod feed;
mod handing;
mod keeping;
mod matched;
mod members;
mod pick;
mod placing;
mod publish;
mod replay;
mod share;
mod steps;
mod subscriptions;
mod turns;
mod wills;

use announce::Announcements;
pub use choosing::Round;
pub use drawing::Drawing;
use drawing::Drawings;
pub use matched::{MatchCache, Matched, MatchedShare};
pub use members::Members;
pub use placing::{Notify, Placing};
pub use publish::{Full, Outgoing, PublishOutcome};
pub use replay::Replay;
pub use share::Share;
pub use steps::Noted;
pub use subscriptions::{Change, Subscriber, Subscriptions, Target};
pub use turns::{Turn, Turns};
use wills::SharedWills;

use std::num::NonZeroU32;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use flotte_cluster::fences::Fences;
use flotte_cluster::handle::{Cluster, Refused};
use flotte_cluster::meta::BranchEpochs;
use flotte_cluster::wire::{QueueLimits, WillKeys};
use flotte_mqtt::packet::SubscribeOptions;
use flotte_mqtt::topic::SubscriptionFilter;
use foldhash::quality::RandomState;
use hashbrown::HashMap;
use parking_lot::{Mutex, RwLock};

use crate::auth::acl::Acl;
use crate::config::durability;
use crate::config::shared::Strategy;
use crate::notices::Notices;
use crate::session::Session;
use crate::sys::Sys;

/// The router of this node; shared by all workers.
pub struct Router {
    cluster: Cluster,
    /// Who may get what.
    acl: Acl,
    /// What the log says of refused deliveries.
    notices: Arc<Notices>,
    /// Changes with every SUBSCRIBE; read for every match that no cache holds.
    subscriptions: RwLock<Subscriptions>,
    /// Counters for caches of local matches.
    epochs: BranchEpochs,
    /// What the cluster is being told.
    announcements: Mutex<Announcements>,
    /// Which SUBSCRIBE goes on.
    turns: Turns,
    /// How a message finds its member of a shared subscription.
    strategy: Strategy,
    /// What an acknowledgement promises.
    durability: durability::Config,
    /// The shared subscriptions that this node publishes to; those that are in no publisher's memory are forgotten when it
    /// would have to grow.
    shares: Mutex<HashMap<SubscriptionFilter, Arc<Share>, RandomState>>,
    /// Members here of those whose queues the cluster keeps.
    drawings: Mutex<Drawings>,
    /// Limits of such a queue.
    queue: QueueLimits,
    /// Of messages that may come again and were delivered here.
    keys: Mutex<WillKeys>,
    /// Publishers that have moved while something of theirs was on its way; and whether there may be any.
    fences: Mutex<Fences>,
    has_fences: AtomicBool,
    /// As `keys`, for members of shared subscriptions.
    shared_wills: Mutex<SharedWills>,
    /// The node leaves.
    leaving: AtomicBool,
    /// Where the values of `$SYS` come from; unset = there are none.
    sys: OnceLock<Arc<Sys>>,
    /// Retained messages a second that one replay gets; none = as fast as its client takes them.
    retained_rate: Option<NonZeroU32>,
}

impl Router {
    /// A router without subscriptions.
    pub fn new(
        cluster: Cluster,
        acl: Acl,
        notices: Arc<Notices>,
        (strategy, queue): (Strategy, QueueLimits),
        durability: durability::Config,
        retained_rate: Option<NonZeroU32>,
    ) -> Arc<Router> {
        Arc::new(Router {
            cluster,
            acl,
            notices,
            subscriptions: RwLock::default(),
            epochs: BranchEpochs::default(),
            announcements: Mutex::default(),
            turns: Turns::default(),
            strategy,
            durability,
            shares: Mutex::default(),
            drawings: Mutex::default(),
            queue,
            keys: Mutex::default(),
            fences: Mutex::default(),
            has_fences: AtomicBool::new(false),
            shared_wills: Mutex::default(),
            leaving: AtomicBool::new(false),
            sys: OnceLock::new(),
            retained_rate,
        })
    }

    /// From now on there are values of `$SYS`.
    pub fn set_sys(&self, sys: Arc<Sys>) {
        let _ = self.sys.set(sys);
    }

    /// Whether a session here subscribes to a topic of `$SYS`.
    pub fn has_sys_subscribers(&self) -> bool {
        self.subscriptions.read().has_sys()
    }

    /// The cluster this node is part of.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Where a SUBSCRIBE waits before it takes effect.
    pub fn turns(&self) -> &Turns {
        &self.turns
    }

    /// Adds a subscription, from now on served by this node. The future resolves once its route is set, to the meta
    /// index to pass the barrier with.
    pub fn subscribe(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
        options: SubscribeOptions,
        id: u32,
    ) -> impl Future<Output = Result<u64, Refused>> + Send + 'static {
        let mut subscriptions = self.subscriptions.write();
        let change = subscriptions.insert(session, filter, options, id);
        self.epochs.touch(&filter.filter);
        // Under the lock, so that changes of one filter are announced in the order in which they were made.
        let announced = self.announce(filter, change);
        drop(subscriptions);
        let joined = self.join_share(session, filter, options, id);
        async move {
            let index = announced.await?;
            match joined {
                Some(joined) => Ok(joined.await?.unwrap_or(0).max(index)),
                None => Ok(index),
            }
        }
    }

    /// Adds a subscription that the client had before, and the cluster has kept. What comes by this node alone follows once others know.
    pub fn subscribe_again(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
        options: SubscribeOptions,
        id: u32,
    ) {
        let mut subscriptions = self.subscriptions.write();
        let change = subscriptions.insert(session, filter, options, id);
        self.epochs.touch(&filter.filter);
        self.announce_later(filter, change);
        drop(subscriptions);
        drop(self.join_share(session, filter, options, id));
    }

    /// Resolves once all nodes know the routes to this node for the subscriptions of a session.
    pub async fn routed(self: &Arc<Self>, session: &Session) -> Result<(), Refused> {
        let filters: Vec<SubscriptionFilter> = {
            let held = session.subscriptions().lock();
            held.iter().map(|(filter, _)| filter.clone()).collect()
        };
        let mut last = 0;
        for filter in &filters {
            last = last.max(self.announce(filter, subscriptions::Change::None).await?);
        }
        self.cluster().barrier(last).await
    }

    /// Removes a subscription. Says whether there was one.
    pub fn unsubscribe(
        self: &Arc<Self>,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
    ) -> bool {
        let mut subscriptions = self.subscriptions.write();
        let Some(change) = subscriptions.remove(session, filter) else {
            return false;
        };
        self.epochs.touch(&filter.filter);
        self.announce_later(filter, change);
        drop(subscriptions);
        if filter.share.is_some() {
            self.stop_drawing(session, filter);
        }
        true
    }

    /// Removes all subscriptions of a session that ended.
    pub fn forget(self: &Arc<Self>, session: &Arc<Session>) {
        let subscriptions = std::mem::take(&mut *session.subscriptions().lock());
        for filter in subscriptions.into_filters() {
            self.unsubscribe(session, &filter);
        }
    }

    /// This start of the node is over: its routes are gone with it.
    pub fn reset(&self) {
        *self.subscriptions.write() = Subscriptions::default();
        self.announcements.lock().reset();
        self.shares.lock().clear();
        let drawings = std::mem::take(&mut *self.drawings.lock());
        drop(drawings);
        self.epochs.touch_all();
    }

    /// Number of subscriptions of this node's sessions.
    pub fn subscription_count(&self) -> usize {
        self.subscriptions.read().len()
    }
}
