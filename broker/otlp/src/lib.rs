//! OpenTelemetry traces of a sampled share of the publishes.
//!
//! ```text
//!   the client's span, if the PUBLISH has a `traceparent`
//!     '- receive             at the publisher's node, until the message is enqueued
//!          |- deliver        at the node of a subscriber, until the client has acknowledged
//!          '- commit         at the publisher's node, until a log has the message
//!               '- deliver   from a durable queue
//! ```
//!
//! A sampled message has an attachment beside its properties: a `TraceContext`, or an open [`Span`]. Nodes pass the context on
//! in fields of their own messages, so what subscribers get never changes. Any other message costs one check at each step.

mod collector;
mod export;
mod outcome;
mod queue;
mod retry_delay;
mod sampler;
mod span;
mod w3c;
mod wire;

use std::sync::{Arc, OnceLock};

use flotte_cluster_types::id::GroupId;
use flotte_config::{Config, SetupError};
use flotte_mqtt::ClientId;
use flotte_mqtt::packet::Publish;
use flotte_mqtt::session::{Delivery, Message};
use flotte_mqtt::topic::TopicName;
use flotte_proto::{Enqueue, TraceContext};

pub use collector::Collector;
use export::Exporter;
pub use outcome::Outcome;
use queue::{Dropped, Queue};
use sampler::{Claim, Sampler};
use span::{Operation, Subject};
pub use span::{Span, Store, context_of};

/// Begins the spans of this node. Until it is started, it makes only spans that do nothing.
#[derive(Default)]
pub struct Tracer(OnceLock<Started>);

struct Started {
    sampler: Sampler,
    queue: Arc<Queue>,
    exporter: Arc<Exporter>,
}

impl Tracer {
    /// If there is a collector, turns tracing on and spawns the task that exports.
    pub fn start(&self, config: &Config, collector: Option<Collector>) {
        let Some(collector) = collector else { return };
        self.0.get_or_init(|| {
            let queue = Arc::new(Queue::new(config.otlp.queue_max_spans as usize));
            let exporter = Arc::new(Exporter::new(config, collector, Arc::clone(&queue)));
            tokio::spawn(Arc::clone(&exporter).run());
            Started {
                sampler: Sampler::new(&config.otlp),
                queue,
                exporter,
            }
        });
    }

    /// Decides whether a PUBLISH is traced, and begins its first span.
    #[inline]
    pub fn receive(&self, publish: &Publish, topic: &TopicName, client: &ClientId) -> Span {
        let started = self.0.get();
        let span = started.and_then(|started| started.receive(publish, topic, client));
        span.unwrap_or_default()
    }

    /// Begins the span of a message's way into a log.
    #[inline]
    pub fn commit(&self, message: &Message, store: Store) -> Span {
        let traced = context_of(message).and_then(|parent| Some((parent, self.0.get()?)));
        let span = traced.and_then(|(parent, started)| started.commit(parent, message, store));
        span.unwrap_or_default()
    }

    /// Like [`Tracer::commit`], for durable queues. The span becomes the parent of the deliveries from there.
    #[inline]
    pub fn enqueue(&self, message: &Message, group: GroupId, enqueue: &mut Enqueue) -> Span {
        let store = match enqueue.share.is_empty() {
            true => Store::Sessions(group),
            false => Store::Share(group),
        };
        let span = self.commit(message, store);
        if let (Some(context), Some(publication)) = (span.context(), &mut enqueue.message) {
            publication.trace = Some(Box::new(context));
        }
        span
    }

    /// Begins the span of a copy for `client`. The copy holds the span, so the span ends with the copy at the latest.
    #[inline]
    pub fn deliver(&self, mut delivery: Delivery, client: &ClientId) -> Delivery {
        if let Some(parent) = context_of(&delivery.message)
            && let Some(started) = self.0.get()
            && let Some(span) = started.deliver(parent, &delivery, client)
        {
            span.attach(Arc::make_mut(&mut delivery.message));
        }
        delivery
    }

    /// A sentence for `flotte ctl status`, if the latest export failed.
    pub fn outage(&self) -> Option<String> {
        self.0.get()?.exporter.outage()
    }

    /// Reads the headers and the CAs again; blocks.
    pub fn reload(&self) -> Result<(), SetupError> {
        let started = self.0.get();
        started.map_or(Ok(()), |started| started.exporter.collector().reload())
    }

    /// Exports the spans that wait, within a short time limit. Nothing is exported afterwards.
    pub async fn flush(&self) {
        if let Some(started) = self.0.get() {
            started.exporter.flush().await;
        }
    }
}

impl Started {
    fn receive(&self, publish: &Publish, topic: &TopicName, client: &ClientId) -> Option<Span> {
        let parent = self.sampler.sample(&publish.properties)?;
        self.admit(Claim::Trace)?;
        let subject = Subject {
            topic,
            client,
            properties: &publish.properties,
            payload_bytes: publish.payload.len(),
            qos: publish.qos,
            retain: publish.retain,
        };
        Some(Span::begin(
            &self.queue,
            Operation::Receive,
            parent,
            &subject,
        ))
    }

    fn commit(&self, parent: TraceContext, message: &Message, store: Store) -> Option<Span> {
        self.admit(Claim::Child)?;
        let (operation, subject) = (Operation::Commit(store), Subject::of(message));
        Some(Span::begin(&self.queue, operation, parent, &subject))
    }

    fn deliver(&self, parent: TraceContext, copy: &Delivery, client: &ClientId) -> Option<Span> {
        if !self.sampler.admits_delivery(parent.message_id) {
            self.queue.count(Dropped::FanOut, 1);
            return None;
        }
        self.admit(Claim::Child)?;
        let share = copy.share.as_ref();
        let share = share.and_then(|copy| copy.filter().share.as_ref());
        let operation = Operation::Deliver {
            share: share.map(|name| span::shortened(name.as_str())),
        };
        let subject = Subject {
            client,
            qos: copy.qos,
            retain: copy.retain,
            ..Subject::of(&copy.message)
        };
        Some(Span::begin(&self.queue, operation, parent, &subject))
    }

    /// Checks the limits, and counts a span that exceeds one. So no work goes into spans while the collector takes none.
    fn admit(&self, claim: Claim) -> Option<()> {
        let dropped = if !self.sampler.admits(claim) {
            Dropped::RateLimit
        } else if self.queue.is_full() {
            Dropped::QueueFull
        } else {
            return Some(());
        };
        self.queue.count(dropped, 1);
        None
    }
}
