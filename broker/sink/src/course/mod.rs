//! Decides what a lane does after each answer of its target. Pure.
//!
//! **Evidence decides, not the code of an error.** A code only says how much evidence is needed (`rules`).
//!
//! 1. A batch that keeps failing is split, until one message fails *alone*.
//! 2. That message becomes a dead letter if it goes on failing while the target takes others.
//! 3. Those come from any lane of the node. If none does, the lane sends a later message ahead, as a *witness*.
//!
//! So a target that refuses everything makes no dead letters, and one bad message does not block its lane.

mod health;
mod pace;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashSet};
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

pub(crate) use health::Health;
use pace::Pace;
use rules::{Rule, Trial};

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(4_500);
/// An outage may end between a failure and its witness. So only a failure this quick lets a witness pass its own publisher.
const QUICK: Duration = Duration::from_secs(1);
/// For the same reason, such witnesses come only at every so many pauses, after this many have failed.
const PASSING_EVERY: u32 = 12;

/// The end of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Taken,
    /// The batch needed no request, for example because its messages have expired.
    Empty,
    /// No target of this kind takes such a batch.
    Unsendable,
    /// The target says that the content is the cause.
    Refused,
    /// The target has got the batch, and gives another error or hangs up.
    Failed,
    TimedOut,
    /// The target asks for a pause, of at least this time.
    Throttled(Duration),
    /// The target has not looked at the batch.
    Away,
}

/// One request for some messages of a lane.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    /// The numbers of the first and the last message. Witnesses leave gaps, so `count` may be less.
    pub numbers: RangeInclusive<u64>,
    pub count: usize,
    pub began: Instant,
    pub ended: Instant,
    pub answer: Answer,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Send the first messages, at most [`Course::size`].
    Batch,
    /// The same after this time.
    Pause(Duration),
    /// Send the message that [`Course::choose_witness`] names, or else call [`Course::pause`].
    Witness,
    /// Make a dead letter of the first message, and call [`Course::handle_buried`].
    Bury,
}

/// Call [`Course::begin`] before each attempt, and [`Course::handle`] after it.
#[derive(Debug)]
pub(crate) struct Course {
    pace: Pace,
    /// The lane of dead letters needs no evidence, because a letter that fails only goes to its end.
    holds_dead_letters: bool,
    head: Head,
    doubt: Option<Doubt>,
    /// The witnesses that have failed. The claim of the lane bounds them.
    failed_witnesses: BTreeSet<u64>,
    is_witness_out: bool,
}

/// What has happened to the attempts that begin with the first message of the lane.
#[derive(Debug, Default)]
struct Head {
    number: u64,
    pauses: u32,
    /// The size of the smallest batch that has failed, and the answer to the latest.
    failure: Option<(usize, Answer)>,
    is_alone: bool,
    strikes: u32,
    /// How many more witnesses may go before the next pause, and whether they may pass their own publisher.
    witnesses: u32,
    may_pass: bool,
}

/// The messages of a batch that has failed.
#[derive(Debug, Clone, Copy)]
struct Doubt {
    last: u64,
    since: Instant,
    /// When the target has last taken other messages, since that failure.
    evidence: Option<Instant>,
}

impl Course {
    pub fn new(size_max: usize, timeout: Duration) -> Self {
        Self {
            pace: Pace::new(size_max, timeout),
            holds_dead_letters: false,
            head: Head::default(),
            doubt: None,
            failed_witnesses: BTreeSet::new(),
            is_witness_out: false,
        }
    }

    pub fn for_dead_letters(self) -> Self {
        Self {
            holds_dead_letters: true,
            ..self
        }
    }

    pub fn size(&self) -> usize {
        self.pace.size()
    }

    /// Tells whether the first message has failed alone.
    pub fn is_stuck(&self) -> bool {
        self.head.is_alone
    }

    /// Only what the target has taken before an attempt is evidence. A later success may mean that an outage has ended.
    pub fn begin(&mut self, health: &Health) {
        if let Some(doubt) = &mut self.doubt {
            doubt.evidence = doubt.evidence.max(health.taken_after(doubt.since));
        }
    }

    pub fn handle(&mut self, attempt: &Attempt, health: &mut Health) -> Next {
        if std::mem::take(&mut self.is_witness_out) {
            return self.handle_witness(attempt, health);
        }
        let number = *attempt.numbers.start();
        if number != self.head.number {
            self.head = Head {
                number,
                ..Head::default()
            };
            self.failed_witnesses = self.failed_witnesses.split_off(&number);
        }
        match attempt.answer {
            Answer::Taken | Answer::Empty => self.handle_taken(attempt, health),
            Answer::Away => Next::Pause(self.pause()),
            _ => self.handle_failed(attempt, health),
        }
    }

    /// Takes the number and the publisher of each claimed message without an outcome, from the first on. It prefers the next
    /// message of another publisher, which keeps the order.
    pub fn choose_witness<P: Hash + Eq>(
        &mut self,
        waiting: impl IntoIterator<Item = (u64, P)>,
    ) -> Option<u64> {
        let (mut publishers, mut passing) = (HashSet::new(), None);
        let in_order = waiting.into_iter().find_map(|(number, publisher)| {
            let is_next = publishers.insert(publisher);
            (number != self.head.number && !self.failed_witnesses.contains(&number))
                .then_some(())?;
            passing.get_or_insert(number);
            is_next.then_some(number)
        });
        let chosen = in_order.or(passing.filter(|_| self.head.may_pass));
        self.is_witness_out = chosen.is_some();
        chosen
    }

    /// The first message has become a dead letter.
    pub fn handle_buried(&mut self) {
        self.head = Head::default();
        self.pace.handle_buried();
    }

    /// Each pause is twice as long as the one before.
    pub fn pause(&mut self) -> Duration {
        let pause = PAUSE_MAX.min(PAUSE_MIN * (1 << self.head.pauses.min(10)));
        self.head.pauses = self.head.pauses.saturating_add(1);
        pause
    }

    fn handle_taken(&mut self, attempt: &Attempt, health: &mut Health) -> Next {
        let failure = std::mem::take(&mut self.head).failure;
        let is_flake = |(count, answer): &(usize, Answer)| {
            attempt.count >= *count || matches!(answer, Answer::Throttled(_))
        };
        match (attempt.answer, failure.filter(is_flake)) {
            (Answer::Empty, _) => {}
            (_, None) => self.note_taken(attempt, health),
            (_, Some((_, answer))) => {
                health.handle_flake(attempt.ended);
                if answer == Answer::Refused {
                    health.handle_misjudged(attempt.ended);
                }
                self.doubt = None;
                self.failed_witnesses.clear();
                self.pace.handle_flake();
            }
        }
        self.pace.handle_taken(attempt.count, attempt.took());
        Next::Batch
    }

    fn note_taken(&mut self, attempt: &Attempt, health: &mut Health) {
        health.handle_taken(attempt.began, attempt.ended);
        if let Some(doubt) = &mut self.doubt {
            doubt.evidence = Some(attempt.ended);
        }
    }

    fn handle_failed(&mut self, attempt: &Attempt, health: &mut Health) -> Next {
        let (count, answer, number) = (attempt.count, attempt.answer, self.head.number);
        let is_doubted =
            |doubt: Doubt| number <= doubt.last || self.failed_witnesses.contains(&number);
        if !self.doubt.is_some_and(is_doubted) {
            health.handle_failed();
            self.doubt = Some(Doubt {
                last: *attempt.numbers.end(),
                since: attempt.ended,
                evidence: None,
            });
        }
        let least = self
            .head
            .failure
            .map_or(count, |(least, _)| least.min(count));
        self.head.failure = Some((least, answer));
        if answer == Answer::TimedOut && count > 1 {
            self.pace.handle_timeout(count);
            return Next::Pause(self.pause());
        }
        let rule = Rule::of(answer, health, attempt.ended);
        if self.head.pauses < rule.split_from && !self.pace.is_searching() {
            return self.pause_for(answer);
        }
        self.pace.split(count);
        self.head.is_alone = count == 1;
        match rule.trial {
            Some(_) if count > 1 => Next::Batch,
            Some(trial) => self.judge(trial, attempt, health),
            None => {
                self.head.strikes = 0;
                self.pause_for(answer)
            }
        }
    }

    /// The first message has failed alone.
    fn judge(&mut self, trial: Trial, attempt: &Attempt, health: &mut Health) -> Next {
        let is_fresh = |at: Instant| attempt.began.duration_since(at) <= trial.evidence_within;
        let evidence = self.doubt.and_then(|doubt| doubt.evidence);
        let is_certain = self.holds_dead_letters || attempt.answer == Answer::Unsendable;
        if is_certain || evidence.is_some_and(is_fresh) {
            self.head.strikes += 1;
            if self.head.strikes < trial.strikes {
                return Next::Pause(trial.pause);
            }
            if attempt.answer == Answer::Failed && !is_certain {
                health.handle_buried(attempt.ended);
            }
            return Next::Bury;
        }
        let is_turn = |later: u32| later < PASSING_EVERY || later.is_multiple_of(PASSING_EVERY);
        let later = self.head.pauses.checked_sub(trial.passing_from);
        self.head.may_pass = match attempt.answer {
            Answer::Refused => later.is_some(),
            _ => {
                attempt.took() <= QUICK
                    && later.is_some_and(is_turn)
                    && !health.has_flaked(attempt.ended)
            }
        };
        self.head.witnesses = trial.witnesses;
        Next::Witness
    }

    fn handle_witness(&mut self, attempt: &Attempt, health: &mut Health) -> Next {
        match attempt.answer {
            Answer::Taken => {
                self.note_taken(attempt, health);
                return Next::Batch;
            }
            Answer::Empty => return Next::Witness,
            Answer::Throttled(_) | Answer::Away => return self.pause_for(attempt.answer),
            _ => {}
        }
        self.failed_witnesses.insert(*attempt.numbers.start());
        if let Some(doubt) = &mut self.doubt {
            (doubt.since, doubt.evidence) = (attempt.ended, None);
        }
        self.head.witnesses -= 1;
        if self.head.witnesses > 0 {
            Next::Witness
        } else {
            Next::Pause(self.pause())
        }
    }

    fn pause_for(&mut self, answer: Answer) -> Next {
        Next::Pause(match answer {
            Answer::Throttled(asked) => self.pause().max(asked),
            _ => self.pause(),
        })
    }
}

impl Attempt {
    fn took(&self) -> Duration {
        self.ended - self.began
    }
}
