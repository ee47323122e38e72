//! Decides what follows when the target answers a message with "quota exceeded". It does no IO.
//!
//! Mostly the target limits the rate, and takes the message after a pause. But a quota may also be about one message, which would
//! then block all others. So the *oldest* message is dropped if the target keeps refusing it just before and after it takes
//! another one, the *witness*. Meanwhile messages go one at a time. The trial ends when the target takes the oldest.
//!
//! ```text
//!   Off -- refused --> Draining -- pause --> Oldest -- refused --> Witness -- taken --> OldestAgain -- refused often --> dropped
//!                                              ^                      | refused              | refused
//!                                              +------- pause --------+----------------------+
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_core::state::SEND_LATER;
use flotte_mqtt::packet::Publish;
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{ByteStr, QoS};
use tokio::time::Instant;

use super::pace::{PERIOD, Pace};
use super::waiting::Waiting;

/// How long the rate stays low after a refusal.
const HOLD: Duration = Duration::from_secs(10);
/// The proof needs this many witnesses in a row.
const WITNESSES: u32 = 5;
/// After this many proofs in a row, the quota is about the topic, and its further messages need none.
const TOPIC_PROOFS: u32 = 2;
const TOPICS_MAX: usize = 1_024;

/// What "quota exceeded" means from a target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusals {
    /// The target has not taken the message, and may take it later.
    Temporary,
    /// Some of its subscribers may have got the message, as with Flotte. So QoS 2 is not sent again, and QoS 1 only as long as a
    /// pause helps.
    Partial,
    /// The target is a Flotte cluster, and no such message is sent again.
    Final,
}

#[derive(Debug)]
pub struct Quota {
    refusals: Refusals,
    stage: Stage,
    witnesses: u32,
    has_failed: bool,
    /// The proofs for each topic, since the target last took a message of it.
    dropped: BTreeMap<ByteStr, u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Off,
    /// Messages from before the refusal are still unanswered.
    Draining,
    /// Like `Draining`, for a full disk.
    Full,
    Oldest,
    Witness,
    OldestAgain,
}

impl Quota {
    pub fn new(refusals: Refusals) -> Self {
        Quota {
            refusals,
            stage: Stage::Off,
            witnesses: 0,
            has_failed: false,
            dropped: BTreeMap::new(),
        }
    }

    pub fn is_on(&self) -> bool {
        self.stage != Stage::Off
    }

    /// Whether the target has refused the oldest message after a pause, too.
    pub fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// The position of the message that goes next. Call it when all messages are answered. `None` means to wait for `pace`.
    pub fn choose(&mut self, waiting: &Waiting, pace: &mut Pace, now: Instant) -> Option<usize> {
        match self.stage {
            Stage::Off | Stage::Oldest | Stage::OldestAgain => return Some(0),
            Stage::Full => {}
            Stage::Draining => pace.slow_down(HOLD, now),
            Stage::Witness => {
                if let Some(at) = waiting.witness() {
                    return Some(at);
                }
            }
        }
        self.pause(pace, now);
        None
    }

    /// Returns whether the message must be sent again.
    pub fn handle_answer(
        &mut self,
        message: &Publish,
        reason: ReasonCode,
        pace: &mut Pace,
        now: Instant,
    ) -> bool {
        if reason == SEND_LATER && self.refusals != Refusals::Temporary {
            // The disk of a Flotte cluster is full. That is about no message and no rate, so all wait in their order.
            self.has_failed |= self.stage == Stage::Oldest;
            self.stage = Stage::Full;
            return true;
        }
        if reason == ReasonCode::QuotaExceeded && self.may_repeat(message) {
            self.handle_refusal(&message.topic, pace, now);
            return self.is_on();
        }
        if !reason.is_error() {
            pace.handle_taken(now);
            self.dropped.remove(&message.topic);
        }
        match self.stage {
            Stage::Witness if !reason.is_error() => {
                (self.stage, self.witnesses) = (Stage::OldestAgain, self.witnesses + 1)
            }
            Stage::Off | Stage::Draining | Stage::Full | Stage::Witness => {}
            Stage::Oldest | Stage::OldestAgain => self.end_trial(),
        }
        false
    }

    fn may_repeat(&self, message: &Publish) -> bool {
        match self.refusals {
            Refusals::Temporary => self.dropped.get(&message.topic) != Some(&TOPIC_PROOFS),
            Refusals::Partial => message.qos < QoS::ExactlyOnce,
            Refusals::Final => false,
        }
    }

    fn handle_refusal(&mut self, topic: &ByteStr, pace: &mut Pace, now: Instant) {
        match self.stage {
            Stage::Off | Stage::Draining | Stage::Full => self.stage = Stage::Draining,
            Stage::Oldest if self.refusals == Refusals::Partial => {
                *self = Quota::new(Refusals::Final)
            }
            Stage::Oldest => (self.stage, self.has_failed) = (Stage::Witness, true),
            Stage::Witness => {
                self.witnesses = 0;
                self.pause(pace, now);
            }
            Stage::OldestAgain if self.witnesses == WITNESSES => {
                if self.dropped.len() >= TOPICS_MAX {
                    self.dropped.clear();
                }
                *self.dropped.entry(topic.compact()).or_default() += 1;
                self.end_trial();
            }
            Stage::OldestAgain => self.pause(pace, now),
        }
        if !self.is_on() {
            pace.forget();
        }
    }

    fn end_trial(&mut self) {
        (self.stage, self.witnesses, self.has_failed) = (Stage::Off, 0, false);
    }

    /// The pauses differ, so that no limit with a fixed period favours the witnesses.
    fn pause(&mut self, pace: &mut Pace, now: Instant) {
        pace.pause(now + PERIOD + PERIOD * self.witnesses / 4);
        self.stage = Stage::Oldest;
    }
}
