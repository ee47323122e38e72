//! Routes one publish to local sessions, other nodes, session groups and shared subscriptions.

use std::cell::LazyCell;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use flotte_cluster::clients::publisher::Links;
use flotte_cluster::handle::ForwardWaiter;
use flotte_cluster::id::{GroupId, NodeRef};
use flotte_cluster::link::{Pushed, SizeClass};
use flotte_cluster::sinks::PREFIX;
use flotte_cluster::wire::Forward;
use flotte_mqtt::packet::PublishParts;
use flotte_mqtt::session::{Borrowed, Delivery, Message, TAIL_BYTES};
use flotte_mqtt::{ClientId, QoS, Version, codec};
use futures::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::completion::{AckTarget, Completion, RetainedWaiter};
use super::matched::{Matched, leave_to_group};
use super::subscriptions::Target;
use super::{ForGroups, Outgoing, Router};
use crate::metrics::Count;
use crate::session::{mark_dirty, now_ms};

/// The immediate result of routing a publish.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PublishOutcome {
    /// At least one subscription matched.
    pub matched: bool,
    /// The publisher must wait for these: see [`Router::capacity`].
    pub full: Vec<Full>,
    /// The links that have got the message.
    pub links: Links,
    /// The message was dropped: see [`Router::is_overtaken`].
    pub is_overtaken: bool,
}

/// A destination that is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Full {
    /// The queue of the link to a node, for one size class.
    Link(NodeRef, SizeClass),
    /// The queue to a session group, for one size class.
    Group(GroupId, SizeClass),
    /// The message is held until this home group of a shared queue has answered the earlier ones.
    Detour(GroupId),
}

impl Router {
    /// Resolves when each of these destinations has had room for a message of this QoS. A publisher that waited for only one would
    /// keep the others full, and their publishers would starve.
    pub fn capacity(&self, full: Vec<Full>, qos: QoS) -> impl Future<Output = ()> + use<> {
        let (cluster, patience) = (self.cluster().clone(), self.patience(qos));
        async move {
            let cluster = &cluster;
            let each = full.into_iter().map(|full| async move {
                match full {
                    Full::Link(link, class) => cluster.link_capacity(link, class).await,
                    Full::Group(group, class) => {
                        cluster.group_capacity(group, class, patience).await
                    }
                    Full::Detour(home) => _ = cluster.flush_messages(home, Bytes::new()).await,
                }
            });
            futures::future::join_all(each).await;
        }
    }

    /// Matches and routes a message without a connection's match cache.
    pub fn publish_once(
        self: &Arc<Self>,
        message: &Outgoing,
        completion: Option<&Arc<Completion>>,
    ) -> PublishOutcome {
        let matched = self.matched(&message.topic, &message.publisher);
        let is_early = completion.is_some() && self.is_early(message, &matched);
        self.route_with(
            message,
            &matched,
            completion,
            is_early.then(ForGroups::default),
        )
    }

    /// Routes a QoS 0 message of the node itself to the connected subscribers of all nodes.
    pub fn publish_own(self: &Arc<Self>, message: &Outgoing) {
        let mut matched = self.matched(&message.topic, &message.publisher);
        // A connected durable session gets the message directly. Its session group would deliver it a second time.
        matched.groups.clear();
        self.show(message, &matched);
        // A message for nobody does not count as an unmatched publish.
        if !matched.is_empty() {
            self.send(message, &matched, None, None);
        }
    }

    /// Sends a message to all its destinations. For QoS 1 and 2, `completion` is notified when they have enqueued it.
    pub fn route(
        self: &Arc<Self>,
        message: &Outgoing,
        matched: &Matched,
        completion: Option<&Arc<Completion>>,
    ) -> PublishOutcome {
        self.route_with(message, matched, completion, None)
    }

    /// Like [`Router::route`]. With `early`, `completion` does not wait for the session groups.
    #[inline]
    pub fn route_with(
        self: &Arc<Self>,
        message: &Outgoing,
        matched: &Matched,
        completion: Option<&Arc<Completion>>,
        early: Option<ForGroups<'_>>,
    ) -> PublishOutcome {
        self.show(message, matched);
        self.send(message, matched, completion, early)
    }

    /// Like [`Router::route_with`], without [`Router::show`].
    pub(crate) fn send(
        self: &Arc<Self>,
        message: &Outgoing,
        matched: &Matched,
        completion: Option<&Arc<Completion>>,
        early: Option<ForGroups<'_>>,
    ) -> PublishOutcome {
        let is_declined = message.skips_owner && matched.has_only_owner();
        let mut outcome = PublishOutcome {
            matched: !matched.is_empty() && !is_declined,
            ..PublishOutcome::default()
        };
        if !outcome.matched {
            if let Some(completion) = completion.filter(|_| is_declined) {
                completion.assume_unmatched();
            }
            Count::UNMATCHED.add(1);
            return outcome;
        }
        if self.is_overtaken(message) {
            outcome.is_overtaken = true;
            return outcome;
        }
        self.deliver_once(message, &matched.targets);
        // These nodes have only durable subscribers, which get QoS 1 and 2 from their session groups.
        let qos = message.route_qos();
        let qos0_nodes = match qos {
            QoS::AtMostOnce => &matched.qos0_nodes[..],
            _ => &[],
        };
        if !matched.nodes.is_empty() || !qos0_nodes.is_empty() {
            let forward = message.compact().forward(now_ms());
            for node in matched.nodes.iter().chain(qos0_nodes) {
                let completion = completion.map(waiting);
                let waiter = match message.routing.clone() {
                    None => completion.map(|completion| completion as Arc<dyn ForwardWaiter>),
                    Some(routing) => Some(RetainedWaiter::of(routing, completion)),
                };
                outcome.note(self.push(*node, forward.clone(), waiter), *node, qos);
            }
        }
        let origin = message.origin;
        let early = early.inspect(|_| Count::ACKED_EARLY.add(1));
        let for_groups = early.unwrap_or(ForGroups { completion, origin });
        self.enqueue_in_groups(message, matched, for_groups, &mut outcome.full);
        for share in &matched.shares {
            if let Some(group) = share.queue_group(qos) {
                let full = self.enqueue_shared(message, share, group, for_groups);
                outcome.full.extend(full);
                continue;
            }
            if let Some((pushed, node)) = self.publish_to_share(message, share, completion) {
                outcome.note(pushed, node, qos);
                // A member's QoS 0 copy gets no acknowledgement, which would end the routing.
                if let Some(routing) = &message.routing
                    && message.qos == QoS::AtMostOnce
                    && pushed != Pushed::Dropped
                {
                    let waiter = RetainedWaiter::of(Arc::clone(routing), None);
                    outcome.note(
                        self.push(node, marker_behind(&message.publisher), Some(waiter)),
                        node,
                        qos,
                    );
                }
            }
        }
        outcome
    }

    /// Resolves when the nodes of the subscribers have the earlier messages of this publisher and topic, or are gone. Returns `None`
    /// if no session group would take the message, because then it cannot pass them.
    pub fn flush_links(&self, message: &Outgoing) -> Option<BoxFuture<'static, ()>> {
        let matched = self.matched(&message.topic, &message.publisher);
        let is_stored = matched.is_stored(QoS::AtLeastOnce);
        is_stored.then(|| self.flush_links_to(&matched, message))
    }

    /// Resolves when the matched nodes have the earlier messages of this publisher, or are gone.
    pub fn flush_links_to(&self, matched: &Matched, message: &Outgoing) -> BoxFuture<'static, ()> {
        let members = matched.shares.iter().flat_map(|share| &share.members);
        let nodes = members
            .map(|(node, _)| node)
            .chain(&matched.nodes)
            .chain(&matched.qos0_nodes)
            .filter(|node| node.node != self.cluster().node_id());
        self.flush_nodes(nodes.copied(), &message.publisher)
    }

    /// Resolves when these nodes have the earlier messages of a publisher, or are gone.
    pub fn flush_nodes(
        &self,
        nodes: impl IntoIterator<Item = NodeRef>,
        publisher: &ClientId,
    ) -> BoxFuture<'static, ()> {
        let (task, flushed) = oneshot::channel();
        let completion = Completion::new(AckTarget::Task(Mutex::new(Some(task))));
        for node in nodes {
            self.push(node, marker_behind(publisher), Some(waiting(&completion)));
        }
        completion.done();
        flushed.map(drop).boxed()
    }

    /// Shows a message that this node routes to the traces, live views and counters of topics.
    #[inline]
    pub(crate) fn show(&self, message: &Outgoing, matched: &Matched) {
        (self.topic_counters).count(matched.counted_by, message.payload.len());
        self.taps.published(message, || matched.describe());
        self.trace_denied(message, matched.denied);
    }

    /// Puts a message of another node into the queues of all ordinary subscribers here.
    pub fn deliver_all(&self, message: &Outgoing) {
        let mut targets = self
            .subscriptions
            .read()
            .targets(message.topic.as_str(), &message.publisher);
        leave_to_group(&mut targets, &message.topic);
        let denied = self.keep_allowed(&message.topic, &mut targets);
        self.trace_denied(message, denied);
        self.deliver_once(message, &targets);
    }

    /// Like [`Router::deliver_here`], but drops duplicates by key.
    fn deliver_once(&self, message: &Outgoing, targets: &[Target]) {
        // Hold the lock during delivery: a thread that finds the key assumes that the message is already queued.
        let mut keys = message.dedup_key.map(|key| (self.keys.lock(), key));
        if keys.as_mut().is_none_or(|(keys, key)| keys.insert(key)) {
            self.deliver_here(message, targets);
        }
    }

    /// Puts a message into the queues of sessions here.
    fn deliver_here(&self, message: &Outgoing, targets: &[Target]) {
        let now = LazyCell::new(now_ms);
        let (mut frames, mut framed) = (Frames::default(), 0);
        let mut shared: Option<Arc<Message>> = None;
        // The node's own `$SYS` messages at QoS 0 never go through a session group.
        let is_of_client = message.origin.is_some() || message.dedup_key.is_some();
        let stores_qos0 = self.queue.qos0 && is_of_client;
        let is_plain = Frames::suit(message);
        let is_fan_out = is_plain && targets.len() > 1;
        for target in targets {
            let qos = message.qos.min(target.qos);
            let is_queued = message.route_qos().min(target.qos) > QoS::AtMostOnce;
            if (is_queued || stores_qos0) && target.session.is_durable() {
                // A durable session gets this message from its session group.
                continue;
            }
            // [MQTT-3.3.1-12], [MQTT-3.3.1-13]
            let retain = message.retain && target.retain_as_published;
            let mut output = target.session.output().lock();
            if message.retain_index != 0
                && !output.comes_live(message.retain_index, message.topic.as_str())
            {
                continue;
            }
            if is_fan_out
                && qos == QoS::AtMostOnce
                && target.ids.is_empty()
                && let Some(version) = output.version()
                && let Some(dirty) = output.enqueue_frame(frames.of(message, version, retain))
            {
                drop(output);
                framed += 1;
                if dirty {
                    mark_dirty(&target.session);
                }
                continue;
            }
            if target.session.is_ended() {
                continue;
            }
            let copy = Borrowed {
                message,
                qos,
                retain,
                subscription_ids: &target.ids,
            };
            // Only a durable session resends.
            let is_final =
                is_plain && (qos == QoS::AtMostOnce || !target.session.outlives_connection());
            let sent = is_final.then(|| output.send_borrowed(copy)).flatten();
            let dirty = sent.unwrap_or_else(|| {
                let delivery = Delivery {
                    message: Arc::clone(shared.get_or_insert_with(|| message.message())),
                    qos,
                    retain,
                    subscription_ids: target.ids.clone(),
                    share: None,
                };
                let publisher = message.publisher.as_bytes();
                if publisher.starts_with(PREFIX.as_bytes()) && output.is_filling() {
                    self.filling.note(publisher, &target.session);
                }
                output.enqueue(self.tracer.deliver(delivery, &target.session.client), *now)
            });
            drop(output);
            if dirty {
                mark_dirty(&target.session);
            }
        }
        if framed > 0 {
            Count::PAYLOAD_OUT.add(framed * message.payload.len() as u64);
        }
    }

    pub(super) fn push(
        &self,
        to: NodeRef,
        forward: Forward,
        waiter: Option<Arc<dyn ForwardWaiter>>,
    ) -> Pushed {
        let pushed = self.cluster().forward(to, forward, waiter);
        if pushed == Pushed::Dropped {
            Count::LINK_DROPPED.add(1);
        }
        pushed
    }
}

impl PublishOutcome {
    fn note(&mut self, pushed: Pushed, node: NodeRef, qos: QoS) {
        self.links.insert(node.node, qos);
        if let Pushed::Full(class) = pushed {
            self.full.push(Full::Link(node, class));
        }
    }
}

/// An empty message without a receiver. Its acknowledgement shows that a node has the earlier ones of this publisher.
fn marker_behind(publisher: &ClientId) -> Forward {
    Forward {
        // The other node needs a valid topic.
        topic: Bytes::from_static(b"-"),
        publisher: publisher.as_bytes().clone(),
        ..Forward::default()
    }
}

fn waiting(completion: &Arc<Completion>) -> Arc<Completion> {
    completion.add();
    Arc::clone(completion)
}

/// A QoS 0 PUBLISH as bytes, encoded once for each form that a fan-out needs.
#[derive(Default)]
pub(super) struct Frames {
    forms: [Option<BytesMut>; 4],
}

impl Frames {
    /// Tells whether a message can use prebuilt frames. It must have no expiry, and must be small because frames are copied.
    /// Frames have no spans, so it must not be traced. They pass the queue, so it must not be ordered.
    pub(super) fn suit(message: &Outgoing) -> bool {
        let is_traced = message.properties.attachment().is_some();
        !is_traced
            && !message.is_ordered
            && message.expires_at_ms.is_none()
            && message.payload.len() < TAIL_BYTES
    }

    pub(super) fn of(&mut self, message: &Outgoing, version: Version, retain: bool) -> &[u8] {
        // 3.1 and 3.1.1 have the same PUBLISH.
        let form = usize::from(version == Version::V5) * 2 + usize::from(retain);
        self.forms[form].get_or_insert_with(|| {
            let parts = PublishParts {
                dup: false,
                qos: QoS::AtMostOnce,
                retain,
                topic: message.topic.as_str(),
                packet_id: None,
                properties: &message.properties,
                subscription_ids: &[],
                topic_alias: None,
                message_expiry_s: None,
                payload: &message.payload,
            };
            let mut frame = BytesMut::with_capacity(codec::publish_len(&parts, version));
            if codec::encode_publish(&parts, version, &mut frame).is_err() {
                frame.clear();
            }
            frame
        })
    }
}
