//! Tells when a new relay has sent what waited for it. A bridge with a `both` topic subscribes only then, because the retained
//! messages of the remote broker would undo the local changes that are still in the queue.

use std::time::Duration;

use flotte_core::session::Session;
use tokio::time::Instant;

/// How long the answer to a message that was sent may hold up the subscriptions. Some brokers never answer a refused message.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// When the replay of retained messages has begun, and when it no longer holds up the subscriptions.
const REPLAY_BEGUN: Duration = Duration::from_millis(200);
const REPLAY_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct Backlog {
    /// The end of the acknowledged part of the queue, and since when it has not moved.
    done: Option<(u64, Instant)>,
}

impl Backlog {
    /// `is_blocked`: messages wait in the relay.
    pub fn is_sent(&mut self, session: &Session, is_blocked: bool, now: Instant) -> bool {
        let end = session
            .stored()
            .map_or(0, |stored| stored.session().waited_end());
        let has_read_all = session.has_read_backlog();
        let output = session.output().lock();
        let done_end = output.stored_done_end();
        self.done.take_if(|(known, _)| *known != done_end);
        let (_, since) = *self.done.get_or_insert((done_end, now));
        if !session.is_durable() {
            // Without a queue, the retained messages of this cluster are the backlog.
            return now >= since + REPLAY_BEGUN && !output.holds_replayed() && !is_blocked
                || now >= since + REPLAY_MAX;
        }
        let only_answers_lack = !is_blocked && !output.has_unsent() && now >= since + ANSWER_MAX;
        done_end >= end || has_read_all && (output.held_stored() == 0 || only_answers_lack)
    }
}
