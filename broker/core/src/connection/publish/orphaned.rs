//! Routes the publishes that still wait behind a retained message when their client disconnects. Many clients publish and then
//! disconnect at once. These publishes are not acknowledged.

use std::future::poll_fn;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotte_cluster::fences::FENCED_MS;
use flotte_mqtt::Version;
use flotte_otlp::{Outcome, Span};
use futures::future::{BoxFuture, FutureExt, Shared};
use tokio::time::timeout;

use super::unflushed::Unflushed;
use super::wait_queue::{Verdict, WaitQueue};
use crate::connection::Worker;
use crate::router::count_abandoned;
use crate::session::flush_dirty;

/// Limits per worker for disconnected clients with waiting publishes: their number and their total bytes. A single client may
/// exceed the byte limit. Publishes of further clients are dropped and counted.
const CLIENTS_MAX: usize = 1_024;
const BYTES_MAX: usize = 64 << 20;
/// How long these publishes wait for a retained message whose session group is silent. They must be routed while the fences of
/// the client's next connection last. Otherwise they could follow newer messages.
const SILENT_GROUP_MAX: Duration = Duration::from_millis(FENCED_MS / 4);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Resolves when the waiting publishes of a closed connection are routed, to the session groups that got them.
pub(in crate::connection) type Orphans = Shared<BoxFuture<'static, Unflushed>>;

/// A worker's current usage of these limits.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::connection) struct OrphanUsage {
    clients: usize,
    bytes: usize,
}

impl OrphanUsage {
    fn has_capacity(self, bytes: usize) -> bool {
        let fits = self.bytes.saturating_add(bytes) <= BYTES_MAX;
        self.clients == 0 || self.clients < CLIENTS_MAX && fits
    }

    fn with(self, bytes: usize) -> OrphanUsage {
        OrphanUsage {
            clients: self.clients + 1,
            bytes: self.bytes + bytes,
        }
    }

    fn without(self, bytes: usize) -> OrphanUsage {
        OrphanUsage {
            clients: self.clients.saturating_sub(1),
            bytes: self.bytes.saturating_sub(bytes),
        }
    }
}

impl Worker {
    /// Spawns a task that routes the waiting publishes in order.
    pub(super) fn route_later(
        self: &Rc<Self>,
        mut queue: WaitQueue,
        version: Version,
    ) -> Option<Orphans> {
        if queue.is_empty() {
            return None;
        }
        let bytes = queue.bytes();
        if !self.orphans.get().has_capacity(bytes) {
            count_abandoned(queue.len());
            return None;
        }
        self.orphans.update(|orphans| orphans.with(bytes));
        self.shared.closing.fetch_add(1, Ordering::AcqRel);
        let (worker, me) = (Rc::clone(self), self.shared.cluster().me());
        let task = tokio::task::spawn_local(async move {
            let (mut groups, began) = (Unflushed::default(), Instant::now());
            while !queue.is_empty() {
                let routable = poll_fn(|cx| queue.poll_routable(cx));
                if timeout(LOOK_EVERY, routable).await.is_err() {
                    if began.elapsed() >= SILENT_GROUP_MAX {
                        worker.set_stuck_aside(&mut queue, version);
                    }
                    continue;
                }
                // The end of an incarnation drops its proposals. These publishes would overtake the dropped ones.
                if me.is_none() || worker.shared.cluster().me() != me {
                    count_abandoned(queue.len());
                    break;
                }
                worker.route_first(&mut queue, version, &mut groups);
            }
            worker.orphans.update(|orphans| orphans.without(bytes));
            worker.shared.closing.fetch_sub(1, Ordering::AcqRel);
            groups
        });
        Some(task.map(Result::unwrap_or_default).boxed().shared())
    }

    /// Moves the retained messages that wait for a silent session group to a task of their own. The proposer bounds their number.
    /// The group will still store them, so subscribers get each one that is not outdated by then.
    fn set_stuck_aside(self: &Rc<Self>, queue: &mut WaitQueue, version: Version) {
        let cluster = self.shared.cluster().clone();
        let stuck = queue.take_if(|one| {
            one.waits() && one.message.retain && cluster.is_owner_silent(&one.message.topic)
        });
        let (worker, me, mut late) = (Rc::clone(self), cluster.me(), WaitQueue::default());
        for mut one in stuck {
            // Replays of other topics must not wait for it.
            one.message.routing = None;
            late.push(one);
        }
        tokio::task::spawn_local(async move {
            while !late.is_empty() {
                poll_fn(|cx| late.poll_routable(cx)).await;
                let is_new = match late.first_retained() {
                    Some((topic, stored)) => cluster.retained_version(&topic).await == stored,
                    None => false,
                };
                if is_new && cluster.me() == me {
                    worker.route_first(&mut late, version, &mut Unflushed::default());
                } else if late.pop_routable().is_some() {
                    count_abandoned(1);
                }
            }
        });
    }

    fn route_first(&self, queue: &mut WaitQueue, version: Version, groups: &mut Unflushed) {
        let Some(mut waiting) = queue.pop_routable() else {
            return;
        };
        match waiting.settle(version) {
            Verdict::Route => {
                let (router, message) = (&self.shared.router, &mut waiting.message);
                let matched = router.matched(&message.topic, &message.publisher);
                if router.follows_ordered(message, &matched) {
                    let flush = router.flush_links(message);
                    return queue.begin_order(waiting, flush);
                }
                let span = Span::detach(&mut message.content);
                if router.obstacle(message, &matched).is_some() {
                    return queue.leave_to_outbox();
                }
                groups.add(Unflushed::of(&matched, message.route_qos()));
                let outcome = router.route(message, &matched, None);
                span.end(Outcome::of_routing(outcome.matched));
                flush_dirty(self.shared.cluster().lease());
            }
            Verdict::Report => queue.report_order(waiting, self.shared.cluster()),
            Verdict::Order => {
                let flush = self.shared.router.flush_links(&waiting.message);
                queue.begin_order(waiting, flush);
            }
            Verdict::Skip | Verdict::RefusedAgain => {}
            Verdict::Refused | Verdict::Failed(_) => {
                count_abandoned(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphaned_publishes_are_bounded_by_count_and_bytes() {
        let one = OrphanUsage::default().with(BYTES_MAX - 1);
        assert!(one.has_capacity(1) && !one.has_capacity(2));
        assert!(one.without(BYTES_MAX - 1).has_capacity(usize::MAX));
        let many = (0..CLIENTS_MAX).fold(OrphanUsage::default(), |orphans, _| orphans.with(1));
        assert!(!many.has_capacity(1) && many.without(1).has_capacity(1));
    }
}
