//! Tracks a message of a shared subscription until it reaches a member or the subscription's durable queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotte_cluster::handle::{Progress, Routing, slot_of_publisher};
use flotte_cluster::id::{GroupId, NodeRef};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::link::SizeClass;
use flotte_cluster::wire::{Enqueue, EnqueueReply, Origin};
use flotte_config::shared::Strategy;
use flotte_mqtt::QoS;
use flotte_mqtt::session::{DropReason, InflightGuard, Tally};
use flotte_otlp::Outcome;
use parking_lot::Mutex;

use super::Holder;
use super::detour::{Entry, Leg};
use super::node_choice::{Round, Tried};
use crate::metrics;
use crate::router::completion::Completion;
use crate::router::matched::{MatchedShare, Share};
use crate::router::{ForGroups, Full, Outgoing, Router};
use crate::session::{flush_dirty, now_ms};

/// A message in flight to one member.
pub(super) struct Pick {
    pub(super) router: Arc<Router>,
    pub(super) share: Arc<Share>,
    pub(super) message: Outgoing,
    /// Set if the message was taken from a member.
    pub(super) holder: Option<Holder>,
    /// Notified once, when the message is enqueued.
    completion: Mutex<Option<Arc<Completion>>>,
    /// Makes another node keep the message until this node has enqueued it.
    guard: Mutex<Option<InflightGuard>>,
    /// Held until a member has the retained message.
    pub(super) routing: Mutex<Option<Arc<Routing>>>,
    /// The message was taken from another member, whose copy is not yet counted in the metrics.
    moved: AtomicBool,
    /// A destination has taken the message once, so its publisher may have an acknowledgement.
    was_taken: AtomicBool,
    /// The durable queue no longer exists, even if its route does.
    is_queue_gone: AtomicBool,
}

impl Pick {
    /// Creates a pick for a new, [compact](Outgoing::compact) publish. `completion` is notified once a member has the message.
    pub(super) fn new(
        router: &Arc<Router>,
        message: Outgoing,
        share: &Arc<Share>,
        completion: Option<&Arc<Completion>>,
    ) -> Arc<Self> {
        let pick = Self::of(router, message, Arc::clone(share), None, None);
        if let Some(completion) = completion {
            pick.wait(completion);
        }
        pick
    }

    fn handle_enqueued(self: &Arc<Self>, reply: &EnqueueReply) {
        if !reply.unmatched {
            self.note(reply);
            return self.succeed();
        }
        // The queue has ended and its route is stale. Choose among the remaining members directly.
        self.is_queue_gone.store(true, Ordering::Relaxed);
        let _ = self.router.advance(self, Tried::new(), Round::First);
        flush_dirty(self.router.cluster().lease());
    }

    /// Creates a pick for a message that a member left undelivered.
    pub(super) fn again(
        router: &Arc<Router>,
        message: Outgoing,
        share: Arc<Share>,
        guard: Option<InflightGuard>,
        holder: Holder,
    ) -> Arc<Self> {
        Self::of(router, message, share, guard, Some(holder))
    }

    /// Begins again with a message whose member has failed. Its key may be below the floor by now, and would count as a duplicate.
    pub(super) fn without_key(&self) -> Arc<Self> {
        let message = Outgoing::from(self.message.content.clone());
        Self::new(&self.router, message, &self.share, None)
    }

    fn of(
        router: &Arc<Router>,
        message: Outgoing,
        share: Arc<Share>,
        guard: Option<InflightGuard>,
        holder: Option<Holder>,
    ) -> Arc<Self> {
        Arc::new(Self {
            router: Arc::clone(router),
            share,
            message,
            completion: Mutex::default(),
            guard: Mutex::new(guard),
            routing: Mutex::default(),
            holder,
            moved: AtomicBool::new(holder.is_some()),
            was_taken: AtomicBool::new(false),
            is_queue_gone: AtomicBool::new(false),
        })
    }

    /// Makes `completion` wait until this message is enqueued.
    pub(super) fn wait(&self, completion: &Arc<Completion>) {
        completion.add();
        *self.completion.lock() = Some(Arc::clone(completion));
    }

    /// Returns the handle that makes another node keep the message, in case this node fails.
    pub(super) fn guard(&self) -> Option<InflightGuard> {
        self.guard.lock().clone()
    }

    /// The publisher's connection, for fencing. A message that may have been acknowledged is never dropped as overtaken.
    pub(super) fn origin(&self) -> Option<Origin> {
        let was_taken = self.was_taken.load(Ordering::Acquire);
        let is_rerouted = self.is_queue_gone.load(Ordering::Relaxed);
        self.message
            .origin
            .filter(|origin| !(was_taken || origin.early && is_rerouted))
    }

    /// Reports that another part of a large message has reached its destination.
    pub(super) fn progressed(&self) {
        if let Some(completion) = &*self.completion.lock() {
            Progress::progressed(&**completion);
        }
    }

    /// Ends the pick: a member, the link to the member's node, or a session group has the message.
    pub(super) fn succeed(&self) {
        self.was_taken.store(true, Ordering::Release);
        self.end(|| Tally::of_dropped(DropReason::ShareMoved, 1), None);
    }

    /// Ends the pick because no member is left.
    pub(super) fn fail(&self) {
        self.end(
            || Tally::of_dropped(DropReason::SessionEnd, 1),
            Some(Tally::undeliverable(DropReason::NoMember)),
        );
    }

    /// Ends the pick because the node that had the message is gone, together with its queues.
    pub(super) fn give_up(&self) {
        self.end(|| Tally::of_dropped(DropReason::SessionEnd, 1), None);
    }

    fn end(&self, moved: impl FnOnce() -> Tally, else_count: Option<Tally>) {
        if self.moved.swap(false, Ordering::AcqRel) {
            metrics::count(&moved());
        } else if let Some(tally) = else_count {
            metrics::count(&tally);
        }
        // Dropped outside of the locks.
        let guard = self.guard.lock().take();
        let completion = self.completion.lock().take();
        let routing = self.routing.lock().take();
        drop((guard, routing));
        if let Some(completion) = completion {
            completion.done();
        }
    }

    /// Passes the reply of the queue's session group on to `completion`.
    fn note(&self, reply: &EnqueueReply) {
        if let Some(completion) = &*self.completion.lock() {
            completion.note(reply);
        }
    }

    pub(super) fn refused(&self, node: NodeRef) {
        let mut chooser = self.share.chooser.lock();
        chooser.handle_refused(node.node, now_ms());
    }

    /// Returns the session group whose durable queue takes this message, according to the current routes.
    pub(super) fn queue(&self) -> Option<(GroupId, Entry)> {
        if self.is_queue_gone.load(Ordering::Relaxed) {
            return None;
        }
        let (cluster, publisher) = (self.router.cluster(), &self.message.publisher);
        let queue_route = cluster.shares().queue_route(&self.share.filter)?;
        let (group, all) = queue_route.queue_of(publisher.as_bytes());
        let takes = all || self.message.route_qos() > QoS::AtMostOnce;
        takes.then(|| (group, Entry::of(queue_route, publisher, cluster)))
    }
}

impl Drop for Pick {
    /// When an incarnation ends, its links and proposers drop their picks without an answer.
    fn drop(&mut self) {
        if *self.moved.get_mut() {
            metrics::count(&Tally::of_dropped(DropReason::SessionEnd, 1));
        }
    }
}

impl Router {
    /// Puts a message into the durable queue of a shared subscription. Returns what its publisher must wait for.
    pub(in crate::router) fn enqueue_shared(
        self: &Arc<Self>,
        message: &Outgoing,
        matched: &MatchedShare,
        group: GroupId,
        ForGroups { completion, origin }: ForGroups<'_>,
    ) -> Option<Full> {
        let mut message = message.compact();
        message.origin = origin;
        let pick = Pick::new(self, message, &matched.share, completion);
        self.enter_queue(&pick, group, matched.entry)
    }

    /// Returns the size class if the queue to the group is full.
    pub(super) fn enqueue_pick(
        self: &Arc<Self>,
        pick: &Arc<Pick>,
        group: GroupId,
        leg: Leg,
    ) -> Option<SizeClass> {
        let mut message = pick.message.publication(now_ms());
        message.origin = self.queued_origin(&pick.message);
        if self.strategy == Strategy::HashClient
            && self.cluster().feature_level() >= FeatureLevel::ORDERED_MESSAGES
        {
            message.slot = slot_of_publisher(pick.message.publisher.as_bytes());
        }
        let mut enqueue = Enqueue {
            sinks: None,
            message: Some(message),
            publisher: pick.message.publisher.as_bytes().clone(),
            key: pick.message.dedup_key,
            to: None,
            share: pick.share.text.clone(),
            origin: pick.origin(),
            assembled: None,
            owner: None,
            generation: leg.generation,
            detour_version: leg.detour_version,
        };
        let span = self.tracer.enqueue(&pick.message, group, &mut enqueue);
        let completion = pick.completion.lock().clone();
        let progress = completion.map(|completion| completion as Arc<dyn Progress>);
        let pick = Arc::clone(pick);
        let done = move |reply: EnqueueReply| {
            let _at_home = leg.at_home;
            span.end(Outcome::of_enqueue(&reply));
            if reply.moved_to > 0 {
                pick.router.note_detour(&pick.share, group);
                let leg = Leg {
                    generation: reply.generation,
                    ..Leg::default()
                };
                pick.router
                    .enqueue_pick(&pick, GroupId(reply.moved_to), leg);
                return;
            }
            if reply.overtaken {
                // The publisher has a newer connection, so the old connection gets no acknowledgement.
                return crate::router::count_abandoned(1);
            }
            let has_others = |_: &_| pick.router.has_connected_member(&pick.share.filter);
            let Some(mark) = reply.unattended.filter(has_others) else {
                return pick.handle_enqueued(&reply);
            };
            let (router, share) = (Arc::clone(&pick.router), pick.share.text.clone());
            (router.cluster())
                .shares()
                .ask_unassigned(share, group, mark, move |unmatched| {
                    pick.handle_enqueued(&EnqueueReply { unmatched, ..reply });
                });
        };
        self.cluster().enqueue(group, enqueue, progress, done)
    }
}
