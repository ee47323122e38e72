//! Takes its place from a member that stops acknowledging, in a shared subscription without a durable queue. The other members get
//! the messages that it was not sent, and all later ones until it has room again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use flotte_mqtt::session::Readiness;
use flotte_mqtt::topic::SubscriptionFilter;

use super::Holder;
use super::node_choice::Round;
use crate::router::Router;
use crate::session::Session;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// A member is stalled after this many checks without progress, while messages wait for it.
const CHECKS_MAX: u32 = 10;

/// The state of one member. It changes only while the member's output is locked.
#[derive(Debug, Default)]
pub(super) struct Stall {
    is_watched: AtomicBool,
    is_stalled: AtomicBool,
}

impl Stall {
    /// A stalled member counts like one that does not read.
    pub fn judge(&self, readiness: Readiness) -> Readiness {
        if !self.is_stalled.load(Ordering::Relaxed) {
            readiness
        } else if readiness == Readiness::Ready {
            self.is_stalled.store(false, Ordering::Relaxed);
            readiness
        } else {
            readiness.max(Readiness::Blocked)
        }
    }

    /// Call when a message has to wait for the member.
    pub fn watch(
        self: &Arc<Self>,
        router: &Router,
        session: &Arc<Session>,
        filter: &SubscriptionFilter,
    ) {
        if !self.is_watched.swap(true, Ordering::Relaxed) {
            let watch = Watch {
                stall: Arc::clone(self),
                session: Arc::downgrade(session),
                filter: filter.clone(),
                sent: None,
                idle_checks: 0,
            };
            router.spawn(|router| watch.run(router));
        }
    }
}

struct Watch {
    stall: Arc<Stall>,
    session: Weak<Session>,
    filter: SubscriptionFilter,
    /// The progress of the member at the previous check.
    sent: Option<u64>,
    idle_checks: u32,
}

impl Watch {
    async fn run(mut self, router: Arc<Router>) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            if !self.check(&router) {
                return;
            }
        }
    }

    /// Returns whether messages were waiting.
    fn check(&mut self, router: &Arc<Router>) -> bool {
        let Some(session) = self.session.upgrade() else {
            return false;
        };
        let is_due =
            self.idle_checks + 1 >= CHECKS_MAX && router.may_have_idle_member(&self.filter);
        let mut output = session.output().lock();
        if !output.has_unsent_shared(&self.filter) {
            self.stall.is_watched.store(false, Ordering::Relaxed);
            return false;
        }
        let sent = output.shared_sent();
        self.idle_checks += 1;
        if self.sent.replace(sent).is_some_and(|before| before != sent) {
            self.idle_checks = 0;
            self.stall.is_stalled.store(false, Ordering::Relaxed);
        } else if is_due {
            self.idle_checks = 0;
            self.stall.is_stalled.store(true, Ordering::Relaxed);
            let unsent = output.take_unsent_shared_if(&self.filter, |copy| !copy.is_stored());
            drop(output);
            router.redeliver_from(Holder::Stalled, unsent, None);
        }
        true
    }
}

impl Router {
    /// Only the readiness of the members at this node is known.
    fn may_have_idle_member(&self, filter: &SubscriptionFilter) -> bool {
        let (me, members) = (
            self.cluster().node_id(),
            self.members_now(filter, Round::Last),
        );
        if members
            .iter()
            .any(|(node, share)| node.node != me && share.count > 0 && !share.away)
        {
            return true;
        }
        let subscriptions = self.subscriptions.read();
        let mut local = subscriptions
            .members(filter)
            .into_iter()
            .flat_map(|members| members.connected());
        local.any(|one| one.session.output().lock().readiness(0) == Readiness::Ready)
    }
}
