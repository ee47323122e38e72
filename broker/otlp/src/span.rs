//! A span from its beginning to its end, and how it travels with a message. A span never holds a payload.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use flotte_cluster_types::id::GroupId;
use flotte_mqtt::property::Properties;
use flotte_mqtt::session::{self, AckOutcome, Acked, Delivery, Message, Settled};
use flotte_mqtt::topic::TopicName;
use flotte_mqtt::{ClientId, QoS};
use flotte_proto::TraceContext;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::queue::Queue;
use super::{Outcome, w3c};

/// Topics and names are cut at this length. So the size of a span has a bound.
const TEXT_BYTES_MAX: usize = 256;

/// An open span, or nothing if the message is not traced. Only its first end counts.
#[derive(Debug, Default)]
pub struct Span(Option<Arc<Open>>);

/// What a message is committed for.
#[derive(Debug, Clone, Copy)]
pub enum Store {
    Retained,
    /// A QoS 2 publish, in the session of its durable publisher.
    Qos2,
    /// The queues of the durable sessions of a group.
    Sessions(GroupId),
    /// The queue of a shared subscription.
    Share(GroupId),
}

#[derive(Debug)]
pub(super) enum Operation {
    Receive,
    Commit(Store),
    Deliver { share: Option<Box<str>> },
}

/// The message and the client that a span is about.
pub(super) struct Subject<'a> {
    pub topic: &'a TopicName,
    pub client: &'a ClientId,
    pub properties: &'a Properties,
    pub payload_bytes: usize,
    pub qos: QoS,
    pub retain: bool,
}

/// What is exported of a span.
#[derive(Debug)]
pub(super) struct Record {
    pub operation: Operation,
    pub trace_id: u128,
    pub id: u64,
    /// 0 for the root of a trace.
    pub parent_id: u64,
    pub message_id: u64,
    pub trace_state: String,
    pub topic: Box<str>,
    pub client: Box<str>,
    pub payload_bytes: usize,
    pub qos: QoS,
    pub retain: bool,
    pub began_at: SystemTime,
    pub duration: Duration,
    /// Until the end, the outcome that applies if the span is dropped.
    pub outcome: Outcome,
}

#[derive(Debug)]
struct Open {
    queue: Arc<Queue>,
    /// The context for the next spans of the message.
    context: TraceContext,
    began: Instant,
    /// `None` once the span has ended.
    record: Mutex<Option<Record>>,
}

impl Span {
    pub(super) fn begin(
        queue: &Arc<Queue>,
        operation: Operation,
        parent: TraceContext,
        subject: &Subject<'_>,
    ) -> Span {
        let id = rand::random::<u64>().max(1);
        let mut context = parent;
        let mut outcome = Outcome::Abandoned;
        match operation {
            Operation::Receive => (context.parent_id, context.message_id) = (id, id),
            Operation::Commit(_) => context.parent_id = id,
            // If the copy moves to another member, that delivery is a sibling of this one.
            Operation::Deliver { .. } => outcome = Outcome::Unacknowledged,
        }
        let trace_id = (u128::from(parent.trace_id_high) << 64) | u128::from(parent.trace_id_low);
        let record = Record {
            operation,
            trace_id,
            id,
            parent_id: parent.parent_id,
            message_id: context.message_id,
            trace_state: w3c::trace_state(subject.properties, trace_id),
            topic: shortened(subject.topic.as_str()),
            client: shortened(subject.client.as_str()),
            payload_bytes: subject.payload_bytes,
            qos: subject.qos,
            retain: subject.retain,
            began_at: SystemTime::now(),
            duration: Duration::ZERO,
            outcome,
        };
        Span(Some(Arc::new(Open {
            queue: Arc::clone(queue),
            context,
            began: Instant::now(),
            record: Mutex::new(Some(record)),
        })))
    }

    /// The span that a message holds.
    #[inline]
    pub fn of(message: &Message) -> Span {
        let attachment = message.properties.attachment().cloned();
        Span(attachment.and_then(|attachment| attachment.downcast().ok()))
    }

    /// Takes the span from a message, and leaves its context there. So copies of the message do not keep the span open.
    #[inline]
    pub fn detach(message: &mut Message) -> Span {
        let span = Span::of(message);
        if let Some(context) = span.context() {
            message.properties.attach(Arc::new(context));
        }
        span
    }

    /// Lets a message hold the span.
    #[inline]
    pub fn attach(&self, message: &mut Message) {
        if let Some(open) = &self.0 {
            message.properties.attach(Arc::<Open>::clone(open));
        }
    }

    #[inline]
    pub fn end(&self, outcome: Outcome) {
        if let Some(open) = &self.0 {
            open.end(Some(outcome));
        }
    }

    /// Ends the span when `work` is done.
    pub fn until<T: 'static>(
        self,
        work: BoxFuture<'static, T>,
        outcome: fn(&T) -> Outcome,
    ) -> BoxFuture<'static, T> {
        match self.0 {
            None => work,
            Some(_) => work.inspect(move |done| self.end(outcome(done))).boxed(),
        }
    }

    /// Ends the span of a copy that a session has taken or dropped, unless an acknowledgement will follow.
    #[inline]
    pub fn handle_enqueued(&self, qos: QoS, outcome: session::Outcome) {
        if self.0.is_none() {
            return;
        }
        match outcome {
            session::Outcome::Expired => self.end(Outcome::Expired),
            session::Outcome::Dropped(reason) => self.end(Outcome::Dropped(reason)),
            _ if qos > QoS::AtMostOnce => {}
            session::Outcome::Sent => self.end(Outcome::Sent),
            session::Outcome::Queued => self.end(Outcome::Queued),
        }
    }

    /// Like [`Span::handle_enqueued`], for a copy from a durable queue. `void` is set if the copy will not be sent.
    #[inline]
    pub fn handle_stored(copy: &Delivery, void: Option<Settled>) {
        let span = Span::of(&copy.message);
        match void {
            None => span.handle_enqueued(copy.qos, session::Outcome::Queued),
            Some(Settled::Expired) => span.end(Outcome::Expired),
            Some(Settled::Dropped(reason)) => span.end(Outcome::Dropped(reason)),
            Some(_) => span.end(Outcome::Duplicate),
        }
    }

    /// Ends the span of the copy that a PUBACK or PUBREC is for.
    #[inline]
    pub fn handle_acked(acked: &Acked) {
        if let Some(copy) = &acked.delivery {
            Span::of(&copy.message).end(match acked.outcome {
                AckOutcome::Refused(_) => Outcome::Rejected,
                _ => Outcome::Acknowledged,
            });
        }
    }

    #[inline]
    pub(super) fn context(&self) -> Option<TraceContext> {
        self.0.as_ref().map(|open| open.context)
    }
}

impl Open {
    fn end(&self, outcome: Option<Outcome>) {
        let record = self.record.lock().take();
        if let Some(mut record) = record {
            record.duration = self.began.elapsed();
            record.outcome = outcome.unwrap_or(record.outcome);
            self.queue.push(record);
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.end(None);
    }
}

impl<'a> Subject<'a> {
    pub fn of(message: &'a Message) -> Self {
        Subject {
            topic: &message.topic,
            client: &message.publisher,
            properties: &message.properties,
            payload_bytes: message.payload.len(),
            qos: message.qos,
            retain: message.retain,
        }
    }
}

/// The context for the next spans of a message, if it is traced.
#[inline]
pub fn context_of(message: &Message) -> Option<TraceContext> {
    let attachment = message.properties.attachment()?;
    let of_span = || attachment.downcast_ref::<Open>().map(|open| open.context);
    attachment.downcast_ref().copied().or_else(of_span)
}

pub(super) fn shortened(text: &str) -> Box<str> {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].into()
}
