//! Describes the messages that have an outbox key to [`Repeats`](flotte_cluster::handle::Repeats), which keeps their order.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use flotte_cluster::handle::Repeatable;
use futures::future::BoxFuture;

use super::{Matched, Outgoing, Router};

impl Router {
    /// Returns a future if the message must wait for an earlier one that may be repeated. Match it again when that resolves.
    #[inline]
    pub fn obstacle(
        &self,
        message: &Outgoing,
        matched: &Matched,
    ) -> Option<BoxFuture<'static, ()>> {
        let (key, destinations) = (message.dedup_key?, Destinations(message, matched));
        self.repeats
            .obstacle(stream_of(message), &key, destinations)
    }

    /// Records that a message is routed now, if it may be repeated.
    #[inline]
    pub fn begin_attempt(&self, message: &Outgoing, matched: &Matched) -> Option<Arc<Repeatable>> {
        let (key, destinations) = (message.dedup_key?.key, Destinations(message, matched));
        let attempt = self.repeats.begin(stream_of(message), key, destinations);
        Some(Arc::new(attempt))
    }
}

fn stream_of(message: &Outgoing) -> (&str, &str) {
    (message.publisher.as_str(), message.topic.as_str())
}

/// The nodes, groups and shared subscriptions that learn the key of a message. Each remembers it for all its sessions.
struct Destinations<'a>(&'a Outgoing, &'a Matched);

impl Hash for Destinations<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let Self(message, matched) = self;
        (matched.targets.is_empty(), message.skips_owner).hash(state);
        (&matched.nodes, &matched.groups, &matched.sinks).hash(state);
        for one in &matched.shares {
            (&one.share.text, one.queue).hash(state);
        }
    }
}
