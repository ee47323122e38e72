//! Spaces the messages for a target that takes only so many a second. The rate is configured, or learned from what the target took
//! before it refused or ignored a message. It does no IO.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The time over which brokers count messages. After a pause this long, they take messages again.
pub const PERIOD: Duration = Duration::from_secs(1);
/// The messages that a late timer has delayed by up to this time go at once.
const SLACK: Duration = Duration::from_millis(10);
/// A learned rate is this part of what the target took.
const MARGIN: f64 = 0.9;
/// The factor by which it then grows in each second, and the rate at which it ends.
const GROWTH: f64 = 1.2;
const LEARNED_MAX: f64 = 100_000.0;

/// It passes from one relay to the next.
#[derive(Debug, Default)]
pub struct Pace {
    /// The configured number of messages a second, of any QoS.
    pub limit: Option<u32>,
    /// No message goes before this time, because of `limit` or a pause.
    next: Option<Instant>,
    learned: Option<Learned>,
    /// How many messages the target took in the period before the latest one, in steps of [`SLACK`].
    taken: VecDeque<(Instant, u32)>,
    /// The most that it took in a period since the last slowdown.
    peak: u32,
}

/// A rate for QoS 1 and 2. Nothing tells whether the target has taken a message of QoS 0.
#[derive(Debug)]
struct Learned {
    rate: f64,
    grows_from: Instant,
    next: Instant,
}

impl Pace {
    /// When any message may go, unless that is now.
    pub fn next(&self, now: Instant) -> Option<Instant> {
        self.next.filter(|next| *next > now)
    }

    /// The same by the learned rate.
    pub fn next_learned(&self, now: Instant) -> Option<Instant> {
        Some(self.learned.as_ref()?.next).filter(|next| *next > now)
    }

    /// Counts a message of any QoS against `limit`.
    pub fn handle_sent(&mut self, now: Instant) {
        if let Some(limit) = self.limit {
            self.next = Some(following(self.next.unwrap_or(now), limit.into(), now));
        }
    }

    /// Counts a message against the learned rate.
    pub fn handle_sent_with_id(&mut self, now: Instant) {
        self.learned
            .take_if(|learned| learned.rate_at(now) > LEARNED_MAX);
        if let Some(learned) = &mut self.learned {
            learned.next = following(learned.next, learned.rate_at(now), now);
        }
    }

    pub fn handle_taken(&mut self, now: Instant) {
        match self.taken.back_mut() {
            Some((since, count)) if now < *since + SLACK => *count = count.saturating_add(1),
            _ => {
                self.peak = self
                    .peak
                    .max(self.taken.iter().map(|(_, count)| count).sum());
                self.taken.retain(|(since, _)| now < *since + PERIOD);
                self.taken.push_back((now, 1));
            }
        }
    }

    /// Pauses for a period, and then stays below what the target took for the time `hold`.
    pub fn slow_down(&mut self, hold: Duration, now: Instant) {
        self.pause(now + PERIOD);
        let taken: u32 = self.taken.drain(..).map(|(_, count)| count).sum();
        // The burst that met the limit may be over. It may also have used the allowance of two periods.
        let taken = taken.max(std::mem::take(&mut self.peak) / 2);
        if taken > 0 {
            let rate = f64::from(taken) * MARGIN;
            self.learned = Some(Learned {
                rate,
                grows_from: now + hold,
                next: now,
            });
        }
    }

    pub fn pause(&mut self, until: Instant) {
        self.next = self.next.max(Some(until));
    }

    /// Forgets the learned rate, because the target has refused a message for another reason.
    pub fn forget(&mut self) {
        self.learned = None;
    }
}

impl Learned {
    fn rate_at(&self, now: Instant) -> f64 {
        self.rate * GROWTH.powf((now - self.grows_from).as_secs_f64())
    }
}

/// The time of the message after the one that was `due`. The gap makes up for the slack, so no period has more than `rate`.
fn following(due: Instant, rate: f64, now: Instant) -> Instant {
    due.max(now - SLACK) + (PERIOD + 2 * SLACK).div_f64(rate)
}
