//! Announces this node's routes to the cluster: runs the orders of [`announcements::Announcements`].

use std::mem;
use std::sync::Arc;

use flotte_cluster::clients::announcements::{self, Committed};
use flotte_cluster::handle::Refused;
use flotte_mqtt::topic::SubscriptionFilter;
use futures::future::BoxFuture;

use super::Router;
use super::pending_routes::{PendingRoutes, RouteWaiter};
use super::subscriptions::Change;

type Core = announcements::Announcements<RouteWaiter>;
/// Resolves to the meta index of a route, once the route is applied on this node.
type Applied = BoxFuture<'static, Result<u64, Refused>>;

/// The changes to this node's routes that are not applied yet.
#[derive(Default)]
pub struct Announcements {
    core: Core,
    /// Proposals in the order in which they are applied. One task awaits them in turn. With a task per proposal, each log entry
    /// would wake thousands of tasks, and a lagging replica would fall further behind.
    proposals: Vec<(SubscriptionFilter, Applied)>,
    has_task: bool,
    /// Counts incarnations, so that replies to an earlier incarnation are ignored.
    resets: u64,
}

impl Announcements {
    /// Forgets all pending changes, because routes end with the node's incarnation.
    pub fn reset(&mut self) {
        *self = Self {
            resets: self.resets + 1,
            ..Self::default()
        };
    }
}

impl Router {
    /// Proposes a change for a caller that waits for it.
    pub(super) fn announce(
        self: &Arc<Self>,
        filter: &SubscriptionFilter,
        change: Change,
        routing: &PendingRoutes,
    ) {
        let known = self.step(&mut self.announcements.lock(), |core, committed| {
            // The route must change in any case. A look at the replica would wait while that applies an entry.
            let is_new = matches!(change, Change::Wants(_));
            let committed = if is_new { &|_: &_| None } else { committed };
            core.handle_wait(filter, change.wanted(), || routing.waiter(), committed)
        });
        if let Some(result) = known {
            routing.waiter().settle(result);
        }
    }

    /// Queues a background change, for which no caller waits.
    pub(super) fn announce_later(self: &Arc<Self>, filter: &SubscriptionFilter, change: Change) {
        if let Some(wanted) = change.wanted() {
            self.step(&mut self.announcements.lock(), |core, committed| {
                core.handle_change(filter, wanted, committed);
            });
        }
    }

    /// Passes an event to the core, and proposes the routes that it orders.
    fn step<R>(
        self: &Arc<Self>,
        state: &mut Announcements,
        event: impl FnOnce(&mut Core, Committed<'_>) -> R,
    ) -> R {
        let result = event(&mut state.core, &|filter| self.cluster().own_route(filter));
        for (filter, value) in state.core.orders.drain(..) {
            let applied = self.cluster().set_route(&filter, value);
            state.proposals.push((filter, applied));
            if !mem::replace(&mut state.has_task, true) {
                tokio::spawn(Arc::clone(self).follow_proposals(state.resets));
            }
        }
        result
    }

    /// Awaits the proposals in order, until none of this incarnation is left.
    async fn follow_proposals(self: Arc<Self>, resets: u64) -> Option<()> {
        let lock = || Some(self.announcements.lock()).filter(|state| state.resets == resets);
        loop {
            let proposals = lock().map(|mut state| {
                state.has_task = !state.proposals.is_empty();
                mem::take(&mut state.proposals)
            });
            for (filter, applied) in proposals.filter(|all| !all.is_empty())? {
                let result = applied.await;
                let waiters = self.step(&mut *lock()?, |core, committed| {
                    core.handle_applied(&filter, result, committed)
                });
                waiters.into_iter().for_each(|waiter| waiter.settle(result));
            }
        }
    }
}
