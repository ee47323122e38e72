//! The figures of a shared subscription, for operators.

use flotte_proto::ShareLane;

use super::super::counts::is_nearly_full;
use super::share::Share;

/// A shared subscription as operators see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShareQueue {
    /// `$share/NAME/FILTER`.
    pub share: String,
    pub connected: usize,
    /// Members that are offline and have a durable session.
    pub away: usize,
    /// Messages that no member has settled yet.
    pub messages: u64,
    /// The part of `messages` that is not assigned to a member.
    pub waiting: u64,
    pub bytes: u64,
    /// Messages that the full queue has dropped.
    pub overflowed: u64,
    /// Messages that no member was allowed to receive.
    pub denied: u64,
    pub is_nearly_full: bool,
    /// The state time at which the oldest message arrived.
    pub oldest_ms: Option<u64>,
    /// Set if these are the figures of one lane.
    pub lane: Option<ShareLane>,
    /// In the home group, the jobs that added lanes wait for.
    pub old_jobs: Option<u64>,
}

impl Share {
    /// Statistics of the queue and the members.
    pub fn holds(&self) -> ShareQueue {
        let connected = self
            .members
            .iter()
            .filter(|member| member.node.is_some())
            .count();
        let unsent = self.queue.end() - self.queue.sent_end();
        ShareQueue {
            share: self.text.as_ref().to_owned(),
            connected,
            away: self.members.len() - connected,
            messages: self.queue.len().into(),
            waiting: unsent
                + self.queue.parked_size().copies
                + self.returned.waiting().len() as u64,
            bytes: self.queue.bytes(),
            overflowed: self.queue.overflowed(),
            denied: self.queue.denied.into(),
            is_nearly_full: is_nearly_full(&self.queue, &self.own_limits()),
            oldest_ms: self.queue.oldest_ms(),
            lane: self.lane,
            old_jobs: self.old_jobs(),
        }
    }
}
