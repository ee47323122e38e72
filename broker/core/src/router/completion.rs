//! Counts the nodes and session groups that still have to enqueue a QoS 1 or 2 publish. Notifies the publisher's session once, when
//! all have enqueued it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use flotte_cluster::handle::{ForwardWaiter, Progress, Repeatable, Routing};
use flotte_cluster::id::NodeRef;
use flotte_cluster::lease::Lease;
use flotte_cluster::link::Forwarded;
use flotte_cluster::wire::{EnqueueReply, OutboxKey};
use flotte_mqtt::Version;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::session::Ticket;
use flotte_otlp::{Outcome, Span};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::session::Session;

/// The receiver of the notification that a publish is enqueued.
#[derive(Debug)]
pub enum AckTarget {
    /// The publisher's session; its ticket is completed.
    Session(Arc<Session>, Ticket),
    /// The same, but only the connection's task may acknowledge, because it measures the latency of this publish.
    Sampled(Arc<Session>, Ticket),
    /// A task, for example one that publishes a will. It gets the reason code that an MQTT 5 publisher would get.
    Task(Mutex<Option<oneshot::Sender<ReasonCode>>>),
}

/// A publish that other nodes still have to place.
#[derive(Debug)]
pub struct Completion {
    left: AtomicU32,
    notify: AckTarget,
    /// A full session rejected the message, and the publisher must be told.
    refused: AtomicBool,
    /// The only destination is the group of a device topic, and it has not reported a subscriber.
    unmatched: AtomicBool,
    /// The cluster stores the message under this key until it is enqueued.
    key: Option<OutboxKey>,
    /// Set together with `key`.
    attempt: Option<Arc<Repeatable>>,
    /// Ends when the publish is enqueued.
    span: Span,
}

impl Completion {
    /// Starts with a count of one for the caller, who must call [`Completion::done`].
    pub fn new(notify: AckTarget) -> Arc<Completion> {
        Self::of(notify, None, None, Span::default())
    }

    /// Like `new`, for a client's publish. The cluster may store it under `key` until it is enqueued.
    pub fn of(
        notify: AckTarget,
        key: Option<OutboxKey>,
        attempt: Option<Arc<Repeatable>>,
        span: Span,
    ) -> Arc<Completion> {
        Arc::new(Completion {
            key,
            attempt,
            span,
            left: AtomicU32::new(1),
            notify,
            refused: AtomicBool::new(false),
            unmatched: AtomicBool::new(false),
        })
    }

    /// Adds a destination to wait for.
    pub fn add(&self) {
        self.left.fetch_add(1, Ordering::Relaxed);
    }

    /// Makes the result "no matching subscribers", unless a session group reports one.
    pub(super) fn assume_unmatched(&self) {
        self.unmatched.store(true, Ordering::Relaxed);
    }

    /// Handles the reply of a session group and marks that group as done.
    pub fn handle_enqueued(&self, reply: &EnqueueReply) {
        if reply.overtaken {
            // The publisher has a newer connection, so the old connection gets no acknowledgement.
            return;
        }
        self.note(reply);
        self.done();
    }

    /// Records whether a session group rejected the message.
    pub fn note(&self, reply: &EnqueueReply) {
        if reply.refused {
            self.refused.store(true, Ordering::Relaxed);
        }
        self.unmatched.fetch_and(reply.unmatched, Ordering::Relaxed);
    }

    /// Returns the reason code for the publisher. MQTT 3.x can only report success.
    fn reason(&self, session: &Session) -> ReasonCode {
        if self.unmatched.load(Ordering::Relaxed)
            && session.output().lock().version() == Some(Version::V5)
        {
            return ReasonCode::NoMatchingSubscribers;
        }
        if !self.refused.load(Ordering::Relaxed) {
            return ReasonCode::Success;
        }
        let mut output = session.output().lock();
        output.notes().refused_by_queue();
        match output.version() == Some(Version::V5) {
            true => ReasonCode::QuotaExceeded,
            false => ReasonCode::Success,
        }
    }

    /// Marks one destination as done. Returns whether it was the last.
    pub fn done(&self) -> bool {
        self.finish(None)
    }

    /// With a lease, this thread may write the acknowledgement itself.
    fn finish(&self, lease: Option<&Lease>) -> bool {
        if self.left.fetch_sub(1, Ordering::AcqRel) != 1 {
            return false;
        }
        let is_unmatched = self.unmatched.load(Ordering::Relaxed);
        self.span.end(match self.refused.load(Ordering::Relaxed) {
            true => Outcome::QuotaExceeded,
            false => Outcome::of_routing(!is_unmatched),
        });
        match (&self.notify, lease) {
            (AckTarget::Session(session, ticket), Some(lease)) if self.key.is_none() => {
                session.acknowledge(*ticket, self.reason(session), lease);
            }
            (AckTarget::Session(session, ticket) | AckTarget::Sampled(session, ticket), _) => {
                let (key, attempt) = (self.key.as_ref(), self.attempt.clone());
                session.complete_stored(key, attempt, *ticket, self.reason(session));
            }
            (AckTarget::Task(task), _) => {
                if let Some(task) = task.lock().take() {
                    let _ = task.send(match self.refused.load(Ordering::Relaxed) {
                        true => ReasonCode::QuotaExceeded,
                        false if is_unmatched => ReasonCode::NoMatchingSubscribers,
                        false => ReasonCode::Success,
                    });
                }
            }
        }
        true
    }
}

impl ForwardWaiter for Completion {
    fn forwarded(&self, _node: NodeRef, forwarded: Forwarded) {
        // A node that is gone counts as done: its live sessions ended with it, so no receiver is left there.
        if forwarded != Forwarded::Overtaken {
            self.done();
        }
    }

    fn forwarded_by_reply(&self, _node: NodeRef, forwarded: Forwarded, lease: &Lease) {
        if forwarded != Forwarded::Overtaken {
            self.finish(Some(lease));
        }
    }

    fn progressed(&self) {
        Progress::progressed(self);
    }
}

impl Progress for Completion {
    fn progressed(&self) {
        if let AckTarget::Session(session, _) | AckTarget::Sampled(session, _) = &self.notify {
            session.progressed();
        }
    }
}

/// Waits until another node has enqueued a retained message of any QoS. The link drops it then, which releases the routing.
pub(super) struct RetainedWaiter {
    _routing: Arc<Routing>,
    completion: Option<Arc<Completion>>,
}

impl RetainedWaiter {
    pub(super) fn of(
        routing: Arc<Routing>,
        completion: Option<Arc<Completion>>,
    ) -> Arc<dyn ForwardWaiter> {
        Arc::new(Self {
            _routing: routing,
            completion,
        })
    }
}

impl ForwardWaiter for RetainedWaiter {
    fn forwarded(&self, node: NodeRef, forwarded: Forwarded) {
        if let Some(completion) = &self.completion {
            completion.forwarded(node, forwarded);
        }
    }

    fn forwarded_by_reply(&self, node: NodeRef, forwarded: Forwarded, lease: &Lease) {
        if let Some(completion) = &self.completion {
            completion.forwarded_by_reply(node, forwarded, lease);
        }
    }

    fn progressed(&self) {
        if let Some(completion) = &self.completion {
            Progress::progressed(&**completion);
        }
    }
}
