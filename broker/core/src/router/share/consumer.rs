//! A local member of a shared subscription that has a durable queue. It reads the messages that the cluster assigns to it, as fast
//! as its client accepts them. Messages that the member does not complete return to the queue.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use flotte_auth::acl::Rules;
use flotte_cluster::handle::{LaneId, QueueWatcher, QueuedCopy, ShareMembership};
use flotte_cluster::lease::expires_at_ms;
use flotte_cluster::wire::Fate;
use flotte_mqtt::session::{Borrowed, Delivery, IdBlock, InflightGuard, SharedCopy, Stage};
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_mqtt::{PacketId, QoS};

use super::fetched_bytes::Holding;
use crate::router::Router;
use crate::router::access::allowed_qos;
use crate::session::{Job, Output, Session, now_ms};

/// One member of one shared subscription.
pub(in crate::router) struct ShareConsumer {
    me: Weak<ShareConsumer>,
    pub(super) router: Arc<Router>,
    pub(super) session: Weak<Session>,
    pub(super) member: Arc<ShareMembership>,
    /// Set for a durable session, whose packet ids outlive the connection.
    pub(super) ids: Option<IdBlock>,
    /// The client has unsubscribed, so nothing more is read.
    pub(super) is_stopped: AtomicBool,
    /// Other messages use the same window, so a QoS 2 message is accepted only when the client has room for it.
    pub(super) awaits_room: AtomicBool,
    /// A task defers the messages that wait for room.
    pub(super) is_watched: AtomicBool,
    /// When the member last completed a message of a lane, or was found idle.
    pub(super) worked_ms: AtomicU64,
    pub(super) holding: Holding,
}

/// A copy in flight to a member. Dropping it reports its outcome to the session group.
#[derive(Debug)]
struct Fetched {
    consumer: Arc<ShareConsumer>,
    lane: LaneId,
    number: u64,
    /// When it was read. `None` if it must not be deferred: it may have been sent before.
    came_ms: Option<u64>,
    fate: AtomicI32,
    payload_bytes: usize,
}

impl std::fmt::Debug for ShareConsumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("ShareConsumer").field(&self.member).finish()
    }
}

impl ShareConsumer {
    /// Creates a consumer that is notified of the member's messages. Returns `None` if a newer connection of the client has one.
    pub(super) fn watching(
        router: &Arc<Router>,
        session: &Arc<Session>,
        member: ShareMembership,
        ids: Option<IdBlock>,
    ) -> Option<Arc<Self>> {
        let consumer = Arc::new_cyclic(|me| ShareConsumer {
            me: Weak::clone(me),
            router: Arc::clone(router),
            session: Arc::downgrade(session),
            member: Arc::new(member),
            ids,
            is_stopped: AtomicBool::new(false),
            awaits_room: AtomicBool::new(false),
            is_watched: AtomicBool::new(false),
            worked_ms: AtomicU64::new(now_ms()),
            holding: Holding::default(),
        });
        let watcher: Arc<dyn QueueWatcher> = Arc::clone(&consumer) as _;
        let is_newest = consumer.member.watch(Arc::downgrade(&watcher));
        is_newest.then_some(consumer)
    }

    /// Reads the messages assigned to the member, and writes as many as the client accepts.
    pub(super) fn fetch(&self) {
        let (Some(session), Some(me)) = (self.session.upgrade(), self.me.upgrade()) else {
            return;
        };
        let leased = self.router.cluster().lease().held();
        let rules = self.router.acl().rules();
        let mut output = session.output().lock();
        // Unread messages go to other members when this member leaves.
        let is_stopped = self.is_stopped.load(Ordering::Acquire);
        if is_stopped || session.is_ended() || output.version().is_none() {
            return;
        }
        if output.counts().0 == 0 {
            self.note_work();
        }
        let mut has_offers = false;
        while self.router.fetched.may_read(&self.holding)
            && let Some((lane, page)) = self.member.next()
        {
            for copy in &page {
                has_offers |=
                    copy.qos == QoS::ExactlyOnce as u8 && self.awaits_room.load(Ordering::Acquire);
                me.put(lane, copy, &session, rules.as_deref(), &mut output);
            }
            output.flush(now_ms(), leased);
        }
        let (held, in_flight) = output.counts();
        // Messages of one lane may also wait behind those of others in the socket.
        let has_lanes = self.member.lane_count() > 0;
        let must_wait = held > in_flight && output.is_at_receive_maximum();
        if has_offers || must_wait || has_lanes && held > 0 && self.is_bound() {
            me.watch_unsent();
        }
        drop(output);
        if has_offers {
            self.router.feed(&session);
        }
    }

    fn put(
        self: &Arc<Self>,
        lane: LaneId,
        copy: &QueuedCopy,
        session: &Arc<Session>,
        rules: Option<&Rules>,
        output: &mut Output,
    ) {
        let job = || Job {
            member: Arc::downgrade(&self.member),
            lane,
            number: copy.sequence,
        };
        let Some(stored) = &copy.message else {
            self.note_work();
            return self.router.handle_moved(session, job());
        };
        // A disk error stops the node, so it needs no handling here.
        let Ok(message) = stored.message(|end| expires_at_ms(self.member.left_ms(lane, end)))
        else {
            return;
        };
        let settle = |fate: Fate| self.member.settle(lane, copy.sequence, fate);
        let Some(message) = message else {
            return settle(Fate::Invalid);
        };
        let mut qos = QoS::try_from(copy.qos).unwrap_or(QoS::AtMostOnce);
        // The queue only offers QoS 2 to a durable member. The client gets the message from its session.
        let offered_to = session.stored().filter(|_| qos == QoS::ExactlyOnce);
        if let Some(rules) = rules {
            match allowed_qos(rules, &self.router.notices, &message.topic, session, qos) {
                Some(allowed) => qos = allowed,
                None if self.member.may_refuse() => return settle(Fate::Refused),
                None => return settle(Fate::Denied),
            }
        }
        let sent = Borrowed {
            message: &message,
            qos,
            retain: copy.retain,
            subscription_ids: &copy.subscription_ids,
        };
        if output.is_too_large(sent, now_ms()) && self.router.has_exact_queues() {
            return settle(Fate::TooLarge);
        }
        if let Some(durable) = offered_to {
            return match self.awaits_room.load(Ordering::Acquire) {
                true => durable.with_jobs(|jobs| jobs.handle_offer(job(), now_ms())),
                false => settle(Fate::Accepted),
            };
        }
        let fetched = Fetched::new(self, lane, copy, message.payload.len());
        let delivery = Delivery {
            message,
            qos,
            retain: copy.retain,
            subscription_ids: copy.subscription_ids.clone(),
            share: Some(fetched),
        };
        let delivery = self.router.tracer.deliver(delivery, &session.client);
        let stage = match copy.is_repeated {
            true => Stage::Repeated,
            false => Stage::New,
        };
        // The caller flushes.
        let _ = output.enqueue_at(stage, delivery, now_ms());
    }

    fn note_work(&self) {
        if self.member.lane_count() > 0 {
            self.worked_ms.store(now_ms(), Ordering::Relaxed);
        }
    }

    pub(super) fn is_of(&self, session: &Arc<Session>) -> bool {
        std::ptr::eq(self.session.as_ptr(), Arc::as_ptr(session))
    }
}

impl QueueWatcher for ShareConsumer {
    fn news(&self) {
        self.fetch();
    }

    fn received(&self, _: &[u64]) {}
}

impl Fetched {
    fn new(
        consumer: &Arc<ShareConsumer>,
        lane: LaneId,
        copy: &QueuedCopy,
        payload_bytes: usize,
    ) -> Arc<Self> {
        consumer
            .router
            .fetched
            .add(&consumer.holding, payload_bytes);
        Arc::new(Fetched {
            payload_bytes,
            consumer: Arc::clone(consumer),
            lane,
            number: copy.sequence,
            came_ms: (!copy.is_repeated).then(now_ms),
            fate: AtomicI32::new(Fate::Handed.into()),
        })
    }

    fn set_fate(&self, fate: Fate) {
        self.fate.store(fate.into(), Ordering::Relaxed);
    }
}

impl SharedCopy for Fetched {
    fn filter(&self) -> &SubscriptionFilter {
        self.consumer.member.filter()
    }

    fn guard(&self) -> Option<InflightGuard> {
        None
    }

    fn packet_id(&self) -> Option<PacketId> {
        let ids = self
            .consumer
            .ids?
            .of_lane(self.lane.group.0, self.lane.count);
        Some(ids.packet_id(self.number))
    }

    fn is_stored(&self) -> bool {
        true
    }

    fn goes_back(&self) -> bool {
        let is_backed = self.consumer.member.is_backed();
        if is_backed {
            self.set_fate(Fate::Returned);
        }
        is_backed
    }

    fn defer(&self, came_before_ms: u64) -> bool {
        let is_due = self.came_ms.is_some_and(|came_ms| came_ms < came_before_ms);
        if is_due {
            self.set_fate(Fate::Deferred);
        }
        is_due
    }
}

impl Drop for Fetched {
    fn drop(&mut self) {
        let fate = Fate::try_from(self.fate.load(Ordering::Relaxed));
        let member = &self.consumer.member;
        let fate = fate.unwrap_or(Fate::Handed);
        if fate == Fate::Handed {
            self.consumer.note_work();
        }
        member.settle(self.lane, self.number, fate);
        let (router, holding) = (&self.consumer.router, &self.consumer.holding);
        if router.fetched.release(holding, self.payload_bytes) {
            // The caller may hold the lock of the output.
            let consumer = Arc::clone(&self.consumer);
            router.spawn(|_| async move { consumer.fetch() });
        }
    }
}
