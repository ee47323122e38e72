//! A local member of a shared subscription that has a durable queue. It reads the messages that the cluster assigns to it, as fast
//! as its client accepts them. Messages that the member does not complete return to the queue.

use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use flotte_auth::acl::Rules;
use flotte_cluster::handle::{LaneId, QueueWatcher, QueuedCopy, ShareMembership};
use flotte_cluster::lease::expires_at_ms;
use flotte_cluster::wire::Fate;
use flotte_mqtt::session::{Delivery, IdBlock, InflightGuard, SharedCopy, Stage};
use flotte_mqtt::topic::SubscriptionFilter;
use flotte_mqtt::{PacketId, QoS};

use super::fetched_bytes::Holding;
use crate::router::Router;
use crate::router::access::allowed_qos;
use crate::session::{Output, Session, now_ms};

/// One member of one shared subscription.
pub(in crate::router) struct ShareConsumer {
    pub(super) router: Arc<Router>,
    pub(super) session: Weak<Session>,
    pub(super) member: ShareMembership,
    /// Set for a durable session, whose packet ids outlive the connection.
    pub(super) ids: Option<IdBlock>,
    /// The ids of added lanes, from their first job on.
    added_ids: OnceLock<Option<IdBlock>>,
    pub(super) holding: Holding,
}

/// A copy that was read from a lane. Its bytes count against the node's bound until it is dropped.
#[derive(Debug)]
pub(super) struct Assigned {
    pub consumer: Arc<ShareConsumer>,
    pub lane: LaneId,
    pub copy: QueuedCopy,
    pub bytes: usize,
    /// The QoS of the subscription. Rules go by it, not by that of the job.
    granted_qos: QoS,
}

/// A copy in flight to a member. Dropping it reports its outcome to the session group.
#[derive(Debug)]
struct Fetched {
    job: Assigned,
    fate: AtomicI32,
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
        let consumer = Arc::new(ShareConsumer {
            router: Arc::clone(router),
            session: Arc::downgrade(session),
            member,
            ids,
            added_ids: OnceLock::new(),
            holding: Holding::default(),
        });
        let watcher: Arc<dyn QueueWatcher> = Arc::clone(&consumer) as _;
        let is_newest = consumer.member.watch(Arc::downgrade(&watcher));
        is_newest.then_some(consumer)
    }

    fn ids_of(&self, lane: LaneId) -> Option<IdBlock> {
        let take = || {
            let session = self.session.upgrade()?;
            let mut blocks = session.stored()?.id_blocks();
            Some(blocks.take_for_added_lanes(self.member.filter()))
        };
        let block = match lane.is_added {
            true => *self.added_ids.get_or_init(take),
            false => self.ids,
        };
        Some(block?.of_lane(lane.group.0, lane.count))
    }

    /// Reads the messages assigned to the member, and writes as many as the client accepts.
    pub(super) fn fetch(&self) {
        if let Some(session) = self.session.upgrade() {
            self.router
                .read_jobs(&session, self, &mut session.output().lock());
        }
    }

    pub(super) fn is_of(&self, session: &Arc<Session>) -> bool {
        std::ptr::eq(self.session.as_ptr(), Arc::as_ptr(session))
    }
}

impl QueueWatcher for ShareConsumer {
    fn wake(&self) {
        self.fetch();
    }

    fn received(&self, _: &[u64]) {}
}

impl Assigned {
    pub fn new(
        consumer: &Arc<ShareConsumer>,
        lane: LaneId,
        copy: QueuedCopy,
        granted_qos: QoS,
    ) -> Self {
        let bytes = copy
            .message
            .as_ref()
            .map_or(0, |one| one.held_bytes() as usize);
        consumer.router.fetched.add(&consumer.holding, bytes);
        Assigned {
            consumer: Arc::clone(consumer),
            lane,
            copy,
            bytes,
            granted_qos,
        }
    }

    pub fn settle(&self, fate: Fate) {
        self.consumer
            .member
            .settle(self.lane, self.copy.sequence, fate);
    }

    /// Tells why the member may not read this job.
    pub fn refusal(
        &self,
        session: &Session,
        rules: Option<&Rules>,
        output: &Output,
    ) -> Option<Fate> {
        let fate = self.delivery(session, rules, output).err();
        fate.filter(|fate| matches!(fate, Fate::Refused | Fate::TooLarge))
    }

    /// Puts a taken job into the output, or returns it with the fate to settle. The caller flushes.
    pub fn send(
        mut self,
        session: &Session,
        rules: Option<&Rules>,
        output: &mut Output,
    ) -> Option<(Self, Fate)> {
        self.consumer
            .member
            .note_sent(self.lane.group, self.copy.sequence);
        let mut delivery = match self.delivery(session, rules, output) {
            Ok(delivery) => self
                .consumer
                .router
                .tracer
                .deliver(delivery, &session.client),
            Err(fate) => return Some((self, fate)),
        };
        let stage = if self.copy.is_repeated {
            Stage::Repeated
        } else {
            Stage::New
        };
        self.copy.message = None;
        delivery.share = Some(Arc::new(Fetched {
            job: self,
            fate: AtomicI32::new(Fate::Handed.into()),
        }));
        let _ = output.enqueue_at(stage, delivery, now_ms());
        None
    }

    fn delivery(
        &self,
        session: &Session,
        rules: Option<&Rules>,
        output: &Output,
    ) -> Result<Delivery, Fate> {
        let (ShareConsumer { member, router, .. }, copy) = (&*self.consumer, &self.copy);
        let stored = copy.message.as_ref().ok_or(Fate::Handed)?;
        // A disk error stops the node.
        let message = stored.message(|end| expires_at_ms(member.left_ms(self.lane, end)));
        let mut message = message.map_err(|_| Fate::Returned)?.ok_or(Fate::Invalid)?;
        crate::router::deadline::apply(router.cluster(), &mut message);
        let mut qos = QoS::try_from(copy.qos).unwrap_or(QoS::AtMostOnce);
        // The queue only offers QoS 2 to a durable member. The client gets the message from its session.
        let is_offer = session.is_durable() && qos == QoS::ExactlyOnce;
        if let Some(rules) = rules {
            let refusal = || {
                if member.may_refuse() {
                    Fate::Refused
                } else {
                    Fate::Denied
                }
            };
            qos = allowed_qos(
                rules,
                &router.notices,
                &message.topic,
                session,
                self.granted_qos,
            )
            .ok_or_else(refusal)?
            .min(qos);
        }
        let (retain, subscription_ids) = (copy.retain, copy.subscription_ids.clone());
        let delivery = Delivery {
            message,
            qos,
            retain,
            subscription_ids,
            share: None,
        };
        if output.is_too_large(delivery.borrowed(), now_ms()) && router.has_exact_queues() {
            return Err(Fate::TooLarge);
        }
        let topic = delivery.message.topic.as_str();
        let is_unmounted = (output.mountpoint()).is_some_and(|one| one.inside(topic).is_none());
        if is_unmounted && member.may_refuse() {
            return Err(Fate::Refused);
        }
        if is_offer {
            Err(Fate::Accepted)
        } else {
            Ok(delivery)
        }
    }
}

impl SharedCopy for Fetched {
    fn filter(&self) -> &SubscriptionFilter {
        self.job.consumer.member.filter()
    }

    fn guard(&self) -> Option<InflightGuard> {
        None
    }

    fn packet_id(&self) -> Option<PacketId> {
        let ids = self.job.consumer.ids_of(self.job.lane)?;
        Some(ids.packet_id(self.job.copy.sequence))
    }

    fn is_stored(&self) -> bool {
        true
    }

    fn goes_back(&self) -> bool {
        let is_backed = self.job.consumer.member.is_backed();
        if is_backed {
            self.fate.store(Fate::Returned.into(), Ordering::Relaxed);
        }
        is_backed
    }
}

impl Drop for Fetched {
    fn drop(&mut self) {
        let fate = Fate::try_from(self.fate.load(Ordering::Relaxed));
        self.job.settle(fate.unwrap_or(Fate::Handed));
    }
}

impl Drop for Assigned {
    fn drop(&mut self) {
        let (router, holding) = (&self.consumer.router, &self.consumer.holding);
        if router.fetched.release(holding, self.bytes) {
            // The caller may hold the lock of the output.
            let consumer = Arc::clone(&self.consumer);
            router.spawn(|_| async move { consumer.fetch() });
        }
    }
}
