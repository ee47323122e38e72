//! What a lane remembers about its first message.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::{Answer, Attempt, Health, Passes, Rule};

/// What has happened to the attempts that begin with the first message of the lane.
#[derive(Debug, Default)]
pub(super) struct Head {
    pub number: u64,
    pub pauses: u32,
    /// How many of them came before the latest refusal.
    pub refused_pauses: u32,
    pub is_target_alive: bool,
    /// What a throttle that counts as an error has asked for. It holds unless the target takes other batches.
    pub asked_pause: Duration,
    /// The size of the smallest batch that has failed, and the answer to the latest.
    pub failure: Option<(usize, Answer)>,
    /// When the first one ended.
    pub failing_since: Option<Instant>,
    /// When the latest one began and ended.
    pub failed_at: Option<(Instant, Instant)>,
    /// The size of the latest one, and when the target has first taken another batch between two failures of that size.
    pub failed_count: usize,
    pub overtaken_at: Option<Instant>,
    /// A search has begun with one of them.
    pub has_split: bool,
    /// The batch before them, a witness or a batch of another lane has failed too.
    pub has_company: bool,
    /// That was a message of another publisher.
    pub fails_with_others: bool,
    /// When the message has first failed alone, and how often it was then repeated at once.
    pub alone_since: Option<Instant>,
    pub repeats: u32,
    pub strikes: u32,
    /// The last witness is evidence up to this strike.
    pub covered_strikes: u32,
    /// How many more witnesses may go before the next pause.
    pub witnesses: u32,
    /// Those that are chosen already.
    pub planned: VecDeque<(u64, Passes)>,
    /// One of its own publisher has gone since its last attempt.
    pub has_passed: bool,
    /// It is refused, and a witness that keeps getting another error has got it again since.
    pub may_pass_errors: bool,
    /// All claimed messages have failed as witnesses.
    pub has_tried_all: bool,
    /// A probe has gone since its last attempt.
    pub has_probed: bool,
    /// The time that witnesses of its own publisher may take, what they have taken, and what the next one will take.
    pub passing_max: Duration,
    pub passing: Duration,
    pub took: Duration,
}

impl Head {
    pub fn note_failure(&mut self, attempt: &Attempt, health: &Health) {
        let before = self.failed_at.replace((attempt.began, attempt.ended));
        let least = self.failure.map_or(usize::MAX, |(least, _)| least);
        if attempt.count < std::mem::replace(&mut self.failed_count, attempt.count) {
            self.overtaken_at = None;
        } else if before.is_some_and(|(_, ended)| health.has_taken(ended..attempt.began)) {
            self.overtaken_at.get_or_insert(attempt.began);
        }
        self.failing_since.get_or_insert(attempt.ended);
        self.failure = Some((least.min(attempt.count), attempt.answer));
        if attempt.answer == Answer::Refused {
            self.refused_pauses = self.pauses;
        }
    }

    /// The pauses that count as patience with this answer. Those between refusals say nothing about another error.
    pub fn pauses_for(&self, answer: Answer) -> u32 {
        match answer {
            Answer::Refused => self.pauses,
            _ => self.pauses - self.refused_pauses,
        }
    }

    /// A witness in doubt has failed this often in a row. `rule` is that of its error. Returns whether another witness may follow
    /// without a pause.
    pub fn note_doubt(&mut self, doubts: u32, passes: Passes, rule: Rule) -> bool {
        self.may_pass_errors = doubts > rule.repeats + rule.passing_from;
        if self.may_pass_errors {
            // This repeat must not use up the witnesses, and no second one is needed.
            (self.witnesses, self.has_passed) = (self.witnesses + 1, true);
        }
        if self.may_pass_errors || passes == Passes::OwnPublisher {
            self.planned.clear();
        }
        self.may_pass_errors || doubts == 1 || !self.planned.is_empty()
    }
}
