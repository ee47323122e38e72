//! Finds messages that the target never answers, although it answers later ones or a ping. Each would keep its place in the window,
//! until none is left. Only a new connection may send such a message again [MQTT-4.4.0-1]. It does no IO.
//!
//! A target that limits the rate takes the first messages of a burst, or none. So a message is dropped only if it is overtaken again
//! within the first burst of a connection, and the target has taken none before it.

use std::collections::BTreeSet;
use std::time::Duration;

use flotte_mqtt::PacketId;
use tokio::time::Instant;

/// A message is ignored if it has no answer this long after the answer to a later one. It may take twice as long to notice that.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// A target that answers no message for this long gets a ping. It has as long again after its PINGRESP.
const SILENCE: Duration = Duration::from_secs(5);
/// That second time doubles with each connection that ends in silence without any answer, because the target may only be slow.
/// It grows further while no message waits, because each new connection interrupts the other direction.
const DOUBLINGS_MAX: u32 = 8;
const BLOCKED_DOUBLINGS_MAX: u32 = 4;

/// The messages of one connection are numbered from 1, in the order in which they were sent.
#[derive(Debug, Default)]
pub struct Ignored {
    /// Overtaken on an earlier connection. Bounded by the window.
    once: BTreeSet<PacketId>,
    doublings: u32,
    /// The number of the last message of the first burst, once that has ended.
    burst_end: Option<u64>,
    /// The target is silent, and has only got messages that were overtaken before.
    lacks_witness: bool,
    /// The lowest number that was answered.
    first_answered: Option<u64>,
    /// The highest number that was answered: now, and at the last check.
    answered: u64,
    answered_before: u64,
    next_check: Option<Instant>,
    /// Set while the newest message is unanswered. Each answer ends it.
    silence: Option<Silence>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Silence {
    Since(Instant),
    Pinged,
    PongAt(Instant),
}

/// What a check has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub to_drop: Vec<PacketId>,
    /// Other messages were overtaken, too.
    pub has_overtaken: bool,
    /// Call [`Ignored::handle_pong`] after a ping.
    pub needs_ping: bool,
    /// The target has answered that ping, but none of the messages before it.
    pub is_silent: bool,
}

impl Ignored {
    /// The state for the next connection.
    pub fn carried(self) -> Self {
        Ignored {
            doublings: if self.has_answers() {
                0
            } else {
                self.doublings
            },
            once: self.once,
            ..Ignored::default()
        }
    }

    pub fn has_answers(&self) -> bool {
        self.answered > 0
    }

    /// Tells whether a limit on the rate could explain the ignored messages.
    pub fn has_answered_first(&self) -> bool {
        self.first_answered == Some(1)
    }

    /// Tells whether the previous connection got no answer either.
    pub fn has_failed(&self) -> bool {
        self.doublings > 0
    }

    pub fn was_overtaken(&self, id: PacketId) -> bool {
        self.once.contains(&id)
    }

    pub fn handle_answer(&mut self, id: PacketId, number: u64) {
        self.once.remove(&id);
        self.answered = self.answered.max(number);
        self.first_answered = Some(self.first_answered.unwrap_or(number).min(number));
        self.silence = None;
    }

    /// The flow has a break in sending, after the message with this number.
    pub fn handle_break(&mut self, sent: u64) {
        self.burst_end = self.burst_end.or((sent > 0).then_some(sent));
    }

    /// Tells whether the next message must wait for a new connection, to go there in one burst with the ignored ones.
    pub fn lacks_witness(&self) -> bool {
        self.lacks_witness && !self.has_answers()
    }

    pub fn handle_pong(&mut self, now: Instant) {
        if self.silence == Some(Silence::Pinged) {
            self.silence = Some(Silence::PongAt(now));
        }
    }

    /// The connection ends because of a verdict.
    pub fn handle_reconnect(&mut self) {
        self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
    }

    /// `sent` is the number of the newest message. `is_blocked`: other messages wait.
    pub fn check(
        &mut self,
        unanswered: impl Iterator<Item = (PacketId, u64)> + Clone,
        sent: u64,
        is_blocked: bool,
        now: Instant,
    ) -> Verdict {
        let mut verdict = Verdict::default();
        let doublings = if is_blocked {
            self.doublings.min(BLOCKED_DOUBLINGS_MAX)
        } else {
            self.doublings
        };
        match self.silence {
            None if sent > self.answered => self.silence = Some(Silence::Since(now)),
            Some(Silence::Since(since)) if now >= since + SILENCE => {
                (self.silence, verdict.needs_ping) = (Some(Silence::Pinged), true);
                self.lacks_witness =
                    !is_blocked && unanswered.clone().all(|(id, _)| self.once.contains(&id));
            }
            Some(Silence::PongAt(at)) if now >= at + SILENCE * (1 << doublings) => {
                (self.silence, verdict.is_silent) = (None, true);
                (self.next_check, self.answered_before) = (Some(now), self.answered);
            }
            _ => {}
        }
        if now < *self.next_check.get_or_insert(now + ANSWER_WITHIN) {
            return verdict;
        }
        self.next_check = Some(now + ANSWER_WITHIN);
        let passed = std::mem::replace(&mut self.answered_before, self.answered);
        let witness = self
            .first_answered
            .filter(|first| self.burst_end.is_none_or(|end| *first <= end));
        for (id, number) in unanswered.filter(|(_, number)| *number < passed) {
            let is_again = !self.once.insert(id);
            if is_again && Some(number) < witness {
                verdict.to_drop.push(id);
            } else {
                verdict.has_overtaken = true;
            }
        }
        verdict
    }
}
