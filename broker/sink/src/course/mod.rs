//! Decides what a lane does after each answer of its target. Pure.
//!
//! **Evidence decides, not the code of an error.** A code only says how much evidence is needed (`rules`).
//!
//! 1. A batch that keeps failing is split, until one message fails *alone*.
//! 2. That message becomes a dead letter if the target then takes another one, and it still fails.
//! 3. That *evidence* may come from any lane of the node. If none has it, the lane sends a later message ahead, as a *witness*.
//!    If all that it can claim have failed, one of its newest messages goes as a *probe*.
//!    Neither passes a failed message of its publisher before that has got the patience of its own kind of failure.
//! 4. A target that also fails for good batches gets more patience, measured by how long those have waited.
//! 5. A service may ask for a pause because of one message or device. If that lasts, it counts as any other error.
//!
//! So a target that refuses everything makes no dead letters, and one bad message does not block its lane.

mod bad_runs;
mod head;
mod health;
mod pace;
mod rest;
mod rules;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::hash::Hash;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use bad_runs::BadRuns;
use head::Head;
pub(crate) use health::Health;
use health::{Success, is_recent};
use pace::Pace;
use rest::Rest;
use rules::Rule;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_millis(4_500);
const JITTER_MAX: Duration = Duration::from_millis(500);
/// The longest pause while the target takes other batches. A lane that waits longer would never get its turn at a limited target.
const ALIVE_PAUSE_MAX: Duration = Duration::from_millis(600);
/// Two attempts are close if such a pause lies between them, with its jitter.
const CLOSE: Duration = Duration::from_millis(950);
/// The wait of a flake counts up to this time if lanes compete for requests. Otherwise a long one was an outage, which says nothing
/// about the next batches.
const WAIT_MAX: Duration = Duration::from_secs(60);
const OUTAGE_COUNTS: Duration = Duration::from_secs(1);
/// An outage may end just before a witness, which then passes good messages. So witnesses of the same publisher may take only this
/// part of the time since the first message failed, and this much more if they begin at once. Lanes that fail together share both.
const PASSING_PART: u32 = 100;
const PASSING_AT_ONCE: Duration = Duration::from_millis(250);
/// After a run of bad messages, they may also take this many times as long as its requests would.
const KNOWN_RUN_TIMES: u32 = 3;
/// After refusals for this long, or three times as long if other publishers fail too, they may take any time.
/// Each message is tried only once, so that ends.
const REFUSED_RUN_LIKELY_AFTER: Duration = Duration::from_secs(10);
/// But a target may take long to fail. So the first such witness goes at the latest this many pauses after its rule allows it.
const PASSING_AFTER: u32 = 4;
/// While other publishers fail too, the target is the likely cause. So no such witness goes for this long, except after a refusal.
const OUTAGE_LIKELY_FOR: Duration = Duration::from_secs(60);
/// A witness is taken just before the next attempt, so it is evidence for this many failures, however long they take.
const WITNESS_COVERS: u32 = rules::DOUBTED_STRIKES;

/// A throttle may be due to a message once it has lasted this long.
const THROTTLE_DOUBTED_AFTER: Duration = Duration::from_secs(600);

/// The end of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    Taken,
    /// The batch needed no request, for example because its messages have expired.
    Empty,
    /// No further evidence is needed, for example because no target of this kind takes such a batch.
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
    /// The times of the first and the newest message.
    pub times_ms: RangeInclusive<u64>,
    pub began: Instant,
    pub ended: Instant,
    pub answer: Answer,
    /// The lane is about to drop messages. A dead letter is better than that.
    pub is_lane_full: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Send the first messages, at most [`Course::size`].
    Batch,
    /// The same after this time.
    Pause(Duration),
    /// Send the message that [`Course::choose_witness`] names, or a probe, or else call [`Course::handle_no_witness`].
    Witness,
    /// Make a dead letter of the first message, and call [`Course::handle_buried`].
    Bury,
}

/// Call [`Course::begin`] before each attempt, and [`Course::handle`] after it.
#[derive(Debug)]
pub(crate) struct Course {
    pace: Pace,
    rest: Rest,
    bad_runs: BadRuns,
    /// The lane of dead letters needs no evidence, because a letter that fails only goes to its end.
    holds_dead_letters: bool,
    /// The target may throttle single messages. A database or Kafka does so only for a state of its own, which ends.
    may_single_out: bool,
    /// When a throttle has last made a dead letter in this lane.
    singled_out_at: Option<Instant>,
    head: Head,
    /// The latest success that counts for this lane.
    success: Option<Success>,
    flaked_at: Option<Instant>,
    is_last_a_flake: bool,
    /// The last message of the batch that is being searched, and when that batch failed.
    search: Option<(u64, Instant)>,
    /// The witnesses that have failed. The claim of the lane bounds them.
    failed_witnesses: BTreeMap<u64, FailedWitness>,
    /// Set while a witness is in flight.
    witness: Option<Passes>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Passes {
    Others,
    OwnPublisher,
    /// A probe, which passes also messages that were never tried.
    All,
}

/// The latest failure of a witness.
#[derive(Debug, Clone, Copy)]
struct FailedWitness {
    at: Instant,
    /// The target has named its content as the cause.
    is_refused: bool,
    /// How often in a row it has failed while it was [in doubt](Course::is_in_doubt).
    doubts: u32,
}

impl Course {
    pub fn new(size_max: usize, timeout: Duration) -> Self {
        Self {
            pace: Pace::new(size_max, timeout),
            rest: Rest::default(),
            bad_runs: BadRuns::default(),
            holds_dead_letters: false,
            may_single_out: false,
            singled_out_at: None,
            head: Head::default(),
            success: None,
            flaked_at: None,
            is_last_a_flake: false,
            search: None,
            failed_witnesses: BTreeMap::new(),
            witness: None,
        }
    }

    pub fn for_dead_letters(self) -> Self {
        Self {
            holds_dead_letters: true,
            ..self
        }
    }

    pub fn for_service(self) -> Self {
        Self {
            may_single_out: true,
            ..self
        }
    }

    pub fn size(&self) -> usize {
        self.pace.size()
    }

    /// Tells whether the first message has failed alone.
    pub fn is_stuck(&self) -> bool {
        self.head.alone_since.is_some()
    }

    /// Tells whether the other lanes of the node must wait for the next attempt. They may hold all requests that the target allows at once.
    pub fn needs_target_alone(&self) -> bool {
        self.head.strikes > 0
            && self.witness.is_none()
            && matches!(self.head.failure, Some((_, Answer::Failed)))
    }

    /// Tells whether its last failure was a refusal.
    pub fn is_refused(&self) -> bool {
        matches!(self.head.failure, Some((_, Answer::Refused)))
    }

    /// Until then, the lane should wait for a full batch.
    pub fn rests_until(&self) -> Option<Instant> {
        self.rest.until
    }

    /// Only what the target has taken before an attempt is evidence. A later success may mean that an outage has ended.
    /// After a long pause, only a refusal can use it: the target may have been up for a moment in between.
    pub fn begin(&mut self, health: &Health, now: Instant) {
        let is_close = |(began, ended): (Instant, Instant)| {
            now - ended <= CLOSE && health.success.is_some_and(|success| success.began >= began)
        };
        if self.is_refused() || self.head.failed_at.is_some_and(is_close) {
            self.success = self.success.max(health.success);
        }
    }

    pub fn handle(&mut self, attempt: &Attempt, health: &mut Health) -> Next {
        let number = *attempt.numbers.start();
        if self.witness.is_none() && number != self.head.number {
            self.head = Head {
                number,
                ..Head::default()
            };
            self.failed_witnesses = self.failed_witnesses.split_off(&number);
        }
        self.head.is_target_alive = health.is_alive(attempt.ended);
        match attempt.answer {
            Answer::Throttled(asked) if self.doubts_throttle(attempt.ended) => {
                self.head.asked_pause = asked;
                let failed = Attempt {
                    answer: Answer::Failed,
                    ..attempt.clone()
                };
                let next = self.handle_answer(&failed, health);
                if next == Next::Bury {
                    self.singled_out_at = Some(attempt.ended);
                }
                next
            }
            _ => {
                self.head.asked_pause = Duration::ZERO;
                self.handle_answer(attempt, health)
            }
        }
    }

    fn doubts_throttle(&self, now: Instant) -> bool {
        let has_lasted = |since: Instant| now - since >= THROTTLE_DOUBTED_AFTER;
        self.may_single_out
            && (self.head.failing_since.is_some_and(has_lasted)
                || is_recent(self.singled_out_at, now))
    }

    fn handle_answer(&mut self, attempt: &Attempt, health: &mut Health) -> Next {
        match (self.witness.take(), attempt.answer) {
            (Some(passes), _) => self.handle_witness(passes, attempt, health),
            (_, Answer::Taken | Answer::Empty) => self.handle_taken(attempt, health),
            (_, Answer::Away) => Next::Pause(self.pause()),
            _ => self.handle_failed(attempt, health),
        }
    }

    /// `waiting` lists the number and the publisher of each claimed message without an outcome, from the first on. That list is long,
    /// so one call plans all witnesses until the next pause.
    pub fn choose_witness<P: Hash + Eq, I: IntoIterator<Item = (u64, P)>>(
        &mut self,
        waiting: impl FnOnce() -> I,
    ) -> Option<u64> {
        if self.head.planned.is_empty() {
            self.head.planned = self.plan_witnesses(waiting());
        }
        let head = &mut self.head;
        let (number, passes) = *head.planned.front()?;
        if passes == Passes::OwnPublisher {
            let is_again = self.failed_witnesses.contains_key(&number);
            let count = 1 + u32::from(is_again);
            (head.passing + head.took * count < head.passing_max).then_some(())?;
            (head.has_passed, head.witnesses) = (true, head.witnesses + count - 1);
        }
        head.planned.pop_front();
        self.witness = Some(passes);
        Some(number)
    }

    /// The next messages of other publishers come first, because they keep the order.
    fn plan_witnesses<P: Hash + Eq>(
        &mut self,
        waiting: impl IntoIterator<Item = (u64, P)>,
    ) -> VecDeque<(u64, Passes)> {
        let (mut publishers, mut failed) = (HashSet::new(), None);
        let (mut others, mut untried) = (Vec::new(), Vec::new());
        for (number, publisher) in waiting {
            let is_next = publishers.insert(publisher);
            let failure = self.failed_witnesses.get(&number);
            if number == self.head.number {
                continue;
            } else if failure.is_some_and(|witness| !self.is_in_doubt(witness)) {
                failed.get_or_insert(number);
            } else if is_next {
                others.push(number);
            } else {
                untried.push(number);
            }
        }
        self.head.has_tried_all = others.is_empty() && untried.is_empty();
        // A witness from before the last pause may have failed only for an outage. No later message may pass it then.
        let again = failed.filter(|_| !self.head.has_passed);
        let (numbers, passes) = match others.is_empty() {
            true => (
                Vec::from_iter(again.into_iter().chain(untried)),
                Passes::OwnPublisher,
            ),
            false => (others, Passes::Others),
        };
        let numbers = numbers.into_iter().take(self.head.witnesses as usize + 1);
        numbers.map(|number| (number, passes)).collect()
    }

    /// Tells whether a failed witness may well be good, so that no message of its publisher may pass it. Witnesses follow a refusal
    /// without any patience, and any request may get another error by chance.
    fn is_in_doubt(&self, witness: &FailedWitness) -> bool {
        self.is_refused() && !witness.is_refused && !self.head.may_pass_errors
    }

    /// Tells whether a probe follows, after [`Course::choose_witness`] has found none. It has no outcome, because no claim covers it.
    pub fn takes_probe(&mut self) -> bool {
        let head = &mut self.head;
        let is_due = head.has_tried_all && head.has_passed && !head.has_probed;
        if !is_due || head.passing >= head.passing_max {
            return false;
        }
        (head.has_probed, self.witness) = (true, Some(Passes::All));
        true
    }

    /// `waiting` messages of the lane have no outcome. A refused one that is the last needs no witness, if the target has taken another
    /// part of its batch.
    pub fn handle_no_witness(&mut self, waiting: u64) -> Next {
        let has_taken = |(last, since): (u64, Instant)| {
            last >= self.head.number && self.evidence(since).is_some()
        };
        if waiting == 1 && self.is_refused() && self.search.is_some_and(has_taken) {
            Next::Bury
        } else {
            Next::Pause(self.pause())
        }
    }

    /// The first message has become a dead letter.
    pub fn handle_buried(&mut self) {
        self.head = Head::default();
        self.pace.handle_buried();
        self.bad_runs.handle_buried();
    }

    /// The same, if its place was the cause. The next batch is whole, so that messages for other places pass.
    pub fn handle_place_buried(&mut self) {
        self.head = Head::default();
        self.pace.handle_flake();
    }

    /// Each pause is twice as long as the one before.
    pub fn pause(&mut self) -> Duration {
        let head = &mut self.head;
        let max = if head.is_target_alive {
            ALIVE_PAUSE_MAX
        } else {
            PAUSE_MAX
        };
        let pause = max.min(PAUSE_MIN * (1 << head.pauses.min(10)));
        head.pauses = head.pauses.saturating_add(1);
        if head.is_target_alive {
            pause
        } else {
            pause.max(head.asked_pause)
        }
    }

    fn handle_taken(&mut self, attempt: &Attempt, health: &mut Health) -> Next {
        let head = std::mem::take(&mut self.head);
        let is_flake = |(count, answer): &(usize, Answer)| {
            attempt.count >= *count || matches!(answer, Answer::Throttled(_))
        };
        match (attempt.answer, head.failure.filter(is_flake)) {
            (Answer::Empty, _) => {}
            (_, None) => {
                self.is_last_a_flake = false;
                self.rest.handle_no_wait(attempt.ended);
                self.note_success(attempt, health);
            }
            (_, Some((_, answer))) => self.note_flake(&head, answer, attempt, health),
        }
        self.pace.handle_taken(attempt.count, attempt.took());
        self.bad_runs.handle_taken(attempt.ended);
        Next::Batch
    }

    fn note_success(&mut self, attempt: &Attempt, health: &mut Health) {
        self.success = Some(Success {
            began: attempt.began,
            ended: attempt.ended,
            newest_ms: *attempt.times_ms.end(),
        });
        health.handle_taken(self.success, attempt.ended);
    }

    /// The first flake of a lane may be the end of an outage.
    fn note_flake(&mut self, head: &Head, answer: Answer, attempt: &Attempt, health: &mut Health) {
        let now = attempt.ended;
        let wait_from = |at: Option<Instant>| at.map(|at| (attempt.began - at).min(WAIT_MAX));
        let competed = match std::mem::replace(&mut self.is_last_a_flake, true) {
            true => wait_from(head.failing_since),
            false => wait_from(head.overtaken_at),
        };
        let competed = competed.filter(|_| attempt.count >= head.failed_count);
        let waited = wait_from(head.failing_since).min(Some(OUTAGE_COUNTS));
        health.handle_flake(waited.max(competed).unwrap_or_default(), now);
        if let Some(competed) = competed {
            self.rest.handle_wait(competed, now);
        }
        if is_recent(self.flaked_at.replace(now), now) || head.overtaken_at.is_some() {
            health.flaked_at = Some(now);
            // A larger batch may have been refused for one of its other messages.
            if answer == Answer::Refused && attempt.count >= head.failed_count {
                health.misjudged_at = Some(now);
            }
        }
        self.search = None;
        self.failed_witnesses.clear();
        self.pace.handle_flake();
    }

    fn handle_failed(&mut self, attempt: &Attempt, health: &mut Health) -> Next {
        let (count, answer) = (attempt.count, attempt.answer);
        if self.search.is_none_or(|(last, _)| last < self.head.number) {
            self.search = Some((*attempt.numbers.end(), attempt.ended));
            health.handle_failed();
        }
        self.head.note_failure(attempt, health);
        self.head.fails_with_others |= health.failing() > 1;
        self.head.has_company |=
            self.is_last_a_flake || health.failing() > 1 || !self.failed_witnesses.is_empty();
        if answer == Answer::TimedOut && count > 1 {
            self.pace.handle_timeout(count);
            return Next::Pause(self.pause());
        }
        let rule = Rule::of(answer, health, &self.head, attempt.ended);
        let is_short = |since: Instant| attempt.ended - since < rule.patience;
        let must_wait = self.head.failing_since.is_some_and(is_short);
        // The target may have shown only now that good batches wait this long.
        if must_wait && std::mem::take(&mut self.head.has_split) {
            (self.head.alone_since, self.head.strikes) = (None, 0);
            self.pace.handle_flake();
        }
        if (must_wait || self.head.pauses < rule.split_from) && !self.pace.is_searching() {
            return self.pause_for(answer);
        }
        self.head.has_split |= !self.pace.is_searching();
        self.pace.split(count);
        if count == 1 {
            let as_witness = self.failed_witnesses.get(&self.head.number);
            self.head
                .alone_since
                .get_or_insert(as_witness.map_or(attempt.ended, |witness| witness.at));
        }
        match self.head.alone_since {
            _ if rule.witnesses == 0 => self.pause_for(answer),
            Some(since) if count == 1 => self.judge(rule, since, attempt, health),
            _ => Next::Batch,
        }
    }

    /// The first message has failed alone again, or for the first time.
    fn judge(
        &mut self,
        rule: Rule,
        since: Instant,
        attempt: &Attempt,
        health: &mut Health,
    ) -> Next {
        // A target may refuse everything from some time on, like a table whose next partition is missing.
        let counts = |success: Success| {
            attempt.began.duration_since(success.ended) <= rule.evidence_within
                && success.newest_ms >= *attempt.times_ms.start()
        };
        let needs_none = self.holds_dead_letters
            || attempt.answer == Answer::Unsendable
            || attempt.answer == Answer::Refused && attempt.is_lane_full;
        let is_covered = self.head.strikes < self.head.covered_strikes;
        if needs_none || is_covered || self.evidence(since).is_some_and(counts) {
            self.head.strikes += 1;
            if self.head.strikes < rule.strikes || attempt.ended - since < rule.patience {
                return if rule.pause.is_zero() {
                    Next::Batch
                } else {
                    Next::Pause(rule.pause)
                };
            }
            if attempt.answer == Answer::Failed && !needs_none {
                health.buried_at = Some(attempt.ended);
            }
            return Next::Bury;
        }
        let head = &mut self.head;
        if head.repeats < rule.repeats {
            head.repeats += 1;
            return Next::Batch;
        }
        (head.witnesses, head.has_passed, head.took) = (rule.witnesses, false, attempt.took());
        (head.has_probed, head.may_pass_errors) = (false, false);
        head.planned.clear();
        let lanes = health.failing().clamp(1, 8);
        let known_run = head.took * KNOWN_RUN_TIMES.saturating_mul(self.bad_runs.followers(since));
        let part = (attempt.ended - since) / PASSING_PART / lanes + known_run;
        let likely_after = REFUSED_RUN_LIKELY_AFTER * if head.fails_with_others { 3 } else { 1 };
        let is_likely_a_run =
            attempt.answer == Answer::Refused && attempt.ended - since >= likely_after;
        let pauses = head.pauses_for(attempt.answer);
        head.passing_max = match rule.passing_from {
            0 if is_likely_a_run => Duration::MAX,
            0 => part + PASSING_AT_ONCE / lanes + head.took,
            _ if head.fails_with_others && attempt.ended - since < OUTAGE_LIKELY_FOR => {
                Duration::ZERO
            }
            from if pauses >= from + PASSING_AFTER => part.max(head.took * 3 / 2),
            from if pauses >= from => part,
            _ => Duration::ZERO,
        };
        Next::Witness
    }

    /// A batch that was sent after `since`, and taken. An earlier one may have passed just before an outage.
    fn evidence(&self, since: Instant) -> Option<Success> {
        self.success.filter(|success| success.began >= since)
    }

    fn handle_witness(&mut self, passes: Passes, attempt: &Attempt, health: &mut Health) -> Next {
        match attempt.answer {
            Answer::Taken => {
                self.note_success(attempt, health);
                self.head.covered_strikes = self.head.strikes + WITNESS_COVERS;
                return Next::Batch;
            }
            Answer::Empty => return Next::Witness,
            Answer::Throttled(_) | Answer::Away => return self.pause_for(attempt.answer),
            _ => {}
        }
        match passes {
            Passes::Others => self.head.fails_with_others = true,
            Passes::OwnPublisher | Passes::All => self.head.passing += attempt.took(),
        }
        let may_go_on = passes == Passes::All || self.note_failed_witness(passes, attempt, health);
        self.head.witnesses -= 1;
        if !may_go_on {
            Next::Pause(self.pause())
        } else if self.head.witnesses > 0 {
            Next::Witness
        } else if self.is_refused() && passes == Passes::OwnPublisher {
            // Their time limits these witnesses. The lane only reports its state, and tries its first message again.
            Next::Pause(Duration::ZERO)
        } else {
            Next::Pause(self.pause())
        }
    }

    /// Returns whether another witness may follow without a pause.
    fn note_failed_witness(&mut self, passes: Passes, attempt: &Attempt, health: &Health) -> bool {
        let number = *attempt.numbers.start();
        let mut witness = FailedWitness {
            at: attempt.ended,
            is_refused: matches!(attempt.answer, Answer::Refused | Answer::Unsendable),
            doubts: 0,
        };
        let may_go_on = if self.is_in_doubt(&witness) {
            let before = self.failed_witnesses.get(&number);
            witness.doubts = before.map_or(0, |before| before.doubts) + 1;
            let rule = Rule::of(attempt.answer, health, &self.head, attempt.ended);
            self.head.note_doubt(witness.doubts, passes, rule)
        } else {
            // The errors behind a refusal may be an outage. Each witness that passes them risks the order when that ends.
            witness.is_refused || passes == Passes::Others || !self.is_refused()
        };
        self.failed_witnesses.insert(number, witness);
        may_go_on
    }

    fn pause_for(&mut self, answer: Answer) -> Next {
        Next::Pause(self.pause().max(answer.asked_pause()))
    }
}

impl Answer {
    fn asked_pause(self) -> Duration {
        match self {
            Self::Throttled(pause) => pause,
            _ => Duration::ZERO,
        }
    }
}

/// Lengthens a pause by a random `part`, from 0 to 1. Otherwise lanes return together, or the same one always first.
pub(crate) fn with_jitter(pause: Duration, part: f64) -> Duration {
    pause + (pause / 2).min(JITTER_MAX).mul_f64(part)
}

impl Attempt {
    fn took(&self) -> Duration {
        self.ended - self.began
    }
}
