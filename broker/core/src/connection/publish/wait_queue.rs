//! Publishes that cannot be routed yet. They wait for the outbox messages of previous connections, for a retain or QoS 2 commit, or
//! for an earlier message that may be repeated.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use ::metrics::counter;
use flotte_cluster::handle::{Cluster, PART_BYTES, Refused, StoredPublish};
use flotte_cluster::wire::RetainResult;
use flotte_mqtt::session::Ticket;
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{QoS, Version};
use flotte_otlp::{Outcome, Span};
use flotte_sparkplug::topic::Kind;
use futures::future::{BoxFuture, FutureExt};
use tokio::sync::oneshot;

use super::durable_qos2::{Qos2Commit, Qos2Committed};
use crate::router::{Outgoing, RetainRefusal, refusal_of_retain};

/// Reading pauses at this many waiting publishes.
const WAITING_MAX: usize = 64;
/// Reading also pauses when their payloads and properties reach this size.
const WAITING_BYTES_MAX: usize = 4 << 20;

/// A publish that waits for its own commit, or for an earlier publish of the same connection.
pub struct Waiting {
    pub(super) message: Outgoing,
    pub(super) ticket: Option<Ticket>,
    /// Resolves when the retained message is applied on this node. The publish is matched only then. If it were matched earlier,
    /// a new subscriber could miss it both live and in the replay.
    pub(in crate::connection) retain:
        Option<BoxFuture<'static, Result<(u64, RetainResult), Refused>>>,
    pub(super) retained: Option<Result<(u64, RetainResult), Refused>>,
    /// The pending commit of a QoS 2 publish of a durable session.
    pub(super) qos2_commit: Option<Qos2Commit>,
    /// The result of that commit.
    pub(super) stored: Option<StoredPublish>,
    /// Set if this is the broker's own record of a Sparkplug birth or death. The client's publish follows it.
    pub(super) record: Option<Kind>,
    /// Set by [`WaitQueue::hold_back`].
    pub(super) obstacle: Option<BoxFuture<'static, ()>>,
    /// Set by [`WaitQueue::report_order`].
    pub(super) is_reported: bool,
    /// Set by [`WaitQueue::begin_order`] and [`WaitQueue::delay_last`].
    pub(super) flush: Option<BoxFuture<'static, ()>>,
}

/// The outcome for a publish whose wait is over.
pub(super) enum Verdict {
    Route,
    /// The topic is about to be ordered: see [`WaitQueue::report_order`].
    Report,
    /// The topic is ordered from this message on: see [`WaitQueue::begin_order`].
    Order,
    /// The message is not routed: it is a duplicate, or the record of a Sparkplug death.
    Skip,
    /// The publish is rejected with a reason code.
    Refused,
    /// The message is not routed: its client has missed the refusal of an earlier attempt.
    RefusedAgain,
    /// The commit failed, and it is unknown whether the message was stored.
    Failed(Refused),
}

impl Waiting {
    /// A publish without a commit of its own.
    pub(in crate::connection) fn new(message: Outgoing, ticket: Option<Ticket>) -> Waiting {
        Waiting {
            message,
            ticket,
            retain: None,
            retained: None,
            qos2_commit: None,
            stored: None,
            record: None,
            obstacle: None,
            is_reported: false,
            flush: None,
        }
    }

    /// Tells whether a later publish could overtake this commit: it is large, or it is retained only after its QoS 2 commit, or
    /// it is an NBIRTH or NDEATH.
    fn is_committed_late(&self) -> bool {
        let (retain, is_stored_qos2) = (self.message.retain, self.is_stored_qos2());
        let bytes = self.message.payload.len() + self.message.properties.held_bytes();
        retain && is_stored_qos2
            || (retain || is_stored_qos2) && bytes > PART_BYTES
            || matches!(self.record, Some(Kind::NodeBirth | Kind::NodeDeath))
    }

    /// Tells whether the session group has this QoS 2 publish, or is about to.
    pub(super) fn is_stored_qos2(&self) -> bool {
        self.qos2_commit.is_some() || self.stored.is_some()
    }

    /// Tells whether a commit, an obstacle or a flush is still pending.
    pub(super) fn waits(&self) -> bool {
        self.retain.is_some()
            || self.qos2_commit.is_some()
            || self.obstacle.is_some()
            || self.flush.is_some()
    }

    /// Tells whether the retained store wants the topic ordered, and the connection does not know that yet.
    fn begins_order(&self) -> bool {
        use RetainResult::{Ordered, OrderedUnmatched};
        matches!(self.retained, Some(Ok((_, Ordered | OrderedUnmatched))))
            && !self.message.is_ordered
    }

    /// Stores the result of the QoS 2 commit.
    fn handle_committed(&mut self, committed: Result<Qos2Committed, Refused>) {
        match committed {
            Ok(Qos2Committed { stored, retained }) => {
                self.message.dedup_key = stored.key();
                self.stored = Some(stored);
                self.retained = retained.map(Ok);
            }
            Err(refused) => self.retained = Some(Err(refused)),
        }
    }

    /// Decides from the commit results what happens to the message.
    pub(super) fn settle(&mut self, version: Version) -> Verdict {
        if self.begins_order() {
            return if self.is_reported {
                Verdict::Order
            } else {
                Verdict::Report
            };
        }
        match self.retained.take() {
            None => {}
            Some(Ok((_, RetainResult::Quota))) => {
                counter!("flotte_retained_refused_total", "reason" => "quota").increment(1);
                if refusal_of_retain(version, self.ticket) == RetainRefusal::Reported {
                    Span::of(&self.message).end(Outcome::QuotaExceeded);
                    return Verdict::Refused;
                }
            }
            // The client has a newer connection, so this connection sends no acknowledgement.
            Some(Ok((_, RetainResult::Overtaken))) => return Verdict::Failed(Refused::Overtaken),
            // This node had not heard of a new pattern. The client sends the message again.
            Some(Ok((_, RetainResult::Moved))) => return Verdict::Failed(Refused::NotServing),
            Some(Ok((index, stored))) => self.message.handle_retained(index, stored),
            Some(Err(refused)) => return Verdict::Failed(refused),
        }
        if let Some(stored @ (StoredPublish::Duplicate | StoredPublish::Refused)) = self.stored {
            Span::of(&self.message).end(Outcome::Duplicate);
            return match (stored, version) {
                (StoredPublish::Refused, Version::V5) => Verdict::RefusedAgain,
                // MQTT 3.x can only report success.
                _ => Verdict::Skip,
            };
        }
        match self.record.is_none_or(Kind::is_birth) {
            true => Verdict::Route,
            false => Verdict::Skip,
        }
    }
}

/// The queue of a connection's waiting publishes. It is allocated only while something is pending.
#[derive(Default)]
pub(in crate::connection) struct WaitQueue(Option<Box<Queue>>);

#[derive(Default)]
struct Queue {
    /// Resolves when the outbox messages of the client's previous connections are routed. No PUBLISH is handled before that.
    outbox: Option<oneshot::Receiver<Result<(), Refused>>>,
    publishes: VecDeque<Waiting>,
}

impl WaitQueue {
    /// Creates the queue of a new connection, which first waits for `outbox`.
    pub(in crate::connection) fn behind(
        outbox: Option<oneshot::Receiver<Result<(), Refused>>>,
    ) -> WaitQueue {
        let queue = |outbox| {
            Box::new(Queue {
                outbox: Some(outbox),
                publishes: VecDeque::new(),
            })
        };
        WaitQueue(outbox.map(queue))
    }

    /// Tells whether outbox messages of previous connections are still pending.
    pub(in crate::connection) fn is_behind_outbox(&self) -> bool {
        self.0.as_ref().is_some_and(|queue| queue.outbox.is_some())
    }

    /// Ready when those messages are routed. On an error they were not routed, and this connection must not publish.
    pub(in crate::connection) fn poll_outbox(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), Refused>> {
        let Some(outbox) = self.0.as_mut().and_then(|queue| queue.outbox.as_mut()) else {
            return Poll::Pending;
        };
        let routed = ready!(outbox.poll_unpin(cx));
        if let Some(queue) = &mut self.0 {
            queue.outbox = None;
        }
        self.drop_if_idle();
        Poll::Ready(routed.unwrap_or(Err(Refused::NotServing)))
    }

    fn drop_if_idle(&mut self) {
        let is_idle = |queue: &Queue| queue.outbox.is_none() && queue.publishes.is_empty();
        if self.0.as_deref().is_some_and(is_idle) {
            self.0 = None;
        }
    }

    fn publishes(&self) -> impl Iterator<Item = &Waiting> {
        self.0.iter().flat_map(|queue| &queue.publishes)
    }

    pub(in crate::connection) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(in crate::connection) fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |queue| queue.publishes.len())
    }

    /// The topic of the first publish, if that is a retained message.
    pub(super) fn retained_topic(&self) -> Option<&str> {
        let first = &self.publishes().next()?.message;
        first.retain.then_some(first.topic.as_str())
    }

    /// The topic and the version of the first publish, once it is retained. A deletion leaves no version.
    pub(super) fn first_retained(&self) -> Option<(TopicName, Option<u64>)> {
        let first = self.publishes().next()?;
        let (version, _) = first.retained.as_ref()?.as_ref().ok()?;
        let version = (!first.message.payload.is_empty()).then_some(*version);
        Some((first.message.topic.clone(), version))
    }

    /// The total size of the waiting payloads and properties.
    pub(in crate::connection) fn bytes(&self) -> usize {
        let held = |one: &Waiting| one.message.payload.len() + one.message.properties.held_bytes();
        self.publishes().map(held).sum()
    }

    /// Tells whether reading must pause until some publishes are routed.
    pub(in crate::connection) fn is_long(&self) -> bool {
        self.len() >= WAITING_MAX
            || self.bytes() >= WAITING_BYTES_MAX
            || self.publishes().any(Waiting::is_committed_late)
    }

    pub(in crate::connection) fn push(&mut self, waiting: Waiting) {
        self.0.get_or_insert_default().publishes.push_back(waiting);
    }

    /// Makes the newest publish wait for `flush`, after its commits.
    pub(super) fn delay_last(&mut self, flush: BoxFuture<'static, ()>) {
        if let Some(last) = self.0.as_mut().and_then(|queue| queue.publishes.back_mut()) {
            last.flush = Some(flush);
        }
    }

    /// Puts a publish back at the front, where it waits until `obstacle` resolves. Its commits are complete.
    pub(super) fn hold_back(
        &mut self,
        message: Outgoing,
        ticket: Option<Ticket>,
        obstacle: BoxFuture<'static, ()>,
    ) {
        let waiting = Waiting {
            obstacle: Some(obstacle),
            ..Waiting::new(message, ticket)
        };
        self.0.get_or_insert_default().publishes.push_front(waiting);
    }

    /// Puts a publish back at the front, where it waits for [`Cluster::order_topic`]. Later publishes share that commit.
    #[cold]
    pub(super) fn report_order(&mut self, first: Waiting, cluster: &Cluster) {
        let queue = self.0.get_or_insert_default();
        queue.publishes.push_front(first);
        for one in queue.publishes.iter_mut().filter(|one| !one.is_reported) {
            // A late commit begins at its first poll.
            if !one.is_committed_late()
                && let Some(retained) = one.retain.as_mut().and_then(FutureExt::now_or_never)
            {
                (one.retain, one.retained) = (None, Some(retained));
            }
            if one.begins_order()
                && let Some(Ok((index, result))) = one.retained.take()
            {
                let (topic, client) = (&one.message.topic, one.message.publisher.as_bytes());
                let epoch = one.message.origin.map_or(u64::MAX, |origin| origin.epoch);
                // Only the first publish is polled, and the reports must not wait for each other.
                let report = tokio::spawn(cluster.order_topic(topic, client, epoch));
                let result = report.map(move |is_in_time| match is_in_time {
                    Ok(true) => Ok((index, result)),
                    Ok(false) => Err(Refused::Overtaken),
                    Err(_) => Err(Refused::NotServing),
                });
                one.retain = Some(result.boxed());
                one.is_reported = true;
            }
        }
    }

    /// Puts a publish back at the front, and marks all on its topic as ordered. It waits for `flush`, because earlier QoS 0 messages
    /// have taken the direct way.
    pub(super) fn begin_order(&mut self, first: Waiting, flush: Option<BoxFuture<'static, ()>>) {
        let (topic, queue) = (first.message.topic.clone(), self.0.get_or_insert_default());
        queue.publishes.push_front(Waiting { flush, ..first });
        for one in &mut queue.publishes {
            one.message.content.is_ordered |= one.message.topic == topic;
        }
    }

    pub(in crate::connection) fn is_held_back(&self) -> bool {
        let first = self.publishes().next();
        first.is_some_and(|first| first.obstacle.is_some())
    }

    /// Drops the QoS 2 publishes of a durable session whose connection has ended. Its outbox publishes them in order. Waiting for
    /// an obstacle is not enough then: the repeat of the earlier message may still be on its way when the obstacle resolves.
    pub(in crate::connection) fn leave_to_outbox(&mut self) {
        self.retain(|one| one.message.qos < QoS::ExactlyOnce);
    }

    /// Ready when the first publish can be routed.
    pub(in crate::connection) fn poll_routable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let queue = self.0.as_mut();
        let Some(first) = queue.and_then(|queue| queue.publishes.front_mut()) else {
            return Poll::Pending;
        };
        if let Some(retain) = &mut first.retain {
            first.retained = Some(ready!(retain.poll_unpin(cx)));
            first.retain = None;
        }
        if let Some(qos2_commit) = &mut first.qos2_commit {
            let committed = ready!(qos2_commit.poll_unpin(cx));
            first.qos2_commit = None;
            first.handle_committed(committed);
        }
        for wait in [&mut first.flush, &mut first.obstacle] {
            if let Some(future) = wait {
                ready!(future.poll_unpin(cx));
                *wait = None;
            }
        }
        Poll::Ready(())
    }

    pub(in crate::connection) fn retain(&mut self, keep: impl Fn(&Waiting) -> bool) {
        if let Some(queue) = &mut self.0 {
            queue.publishes.retain(keep);
            self.drop_if_idle();
        }
    }

    /// Removes the chosen publishes, and returns them in order.
    pub(super) fn take_if(&mut self, is_chosen: impl Fn(&Waiting) -> bool) -> VecDeque<Waiting> {
        let Some(queue) = &mut self.0 else {
            return VecDeque::new();
        };
        let taken;
        (taken, queue.publishes) = queue.publishes.drain(..).partition(is_chosen);
        self.drop_if_idle();
        taken
    }

    /// Removes the first publish if it can be routed.
    pub(super) fn pop_routable(&mut self) -> Option<Waiting> {
        let queue = self.0.as_mut()?;
        let first = queue.publishes.pop_front_if(|first| !first.waits());
        if let Some(first) = &first
            && first.is_reported
            && matches!(first.retained, Some(Err(Refused::Overtaken)))
        {
            // The plain messages behind it have no report of their own, and are just as late.
            for one in &mut queue.publishes {
                if one.message.topic == first.message.topic && one.message.qos == QoS::AtMostOnce {
                    one.retained = Some(Err(Refused::Overtaken));
                }
            }
        }
        self.drop_if_idle();
        first
    }
}
