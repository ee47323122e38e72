//! State time is the time recorded in a group's log entries. The leader stamps each entry. Between entries, replicas advance the
//! time with their own monotonic clocks. A wrong or adjusted wall clock slows it by at most 10 %, and advances it by at most a second.
//!
//! A replica *carries* the time after receiving it from a process that carries it, and until its own process ends. A leader must
//! carry the time before it stamps an entry, so it asks the other replicas if necessary ([`sync`]). The time jumps only if no
//! replica carries it, which means that all replicas were down.
//!
//! So a wall clock that is set forward stays ahead of state time. Its node stores this *lead*, which must not count as an outage.
//!
//! Each `Instant` here comes from [`boot_instant`], so the time goes on while a machine is suspended.

mod survey;
pub mod sync;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotte_cluster_process::clock::boot_instant;
use flotte_proto::TimeResponse;
use parking_lot::Mutex;
use tokio::sync::watch;

/// To approach the leader's wall clock, state time may run this many tenths slower or faster than its monotonic clock.
const SPEED_TENTHS: u64 = 1;

/// A wall clock that is further than this from state time is wrong, or was set. Catching up with it would shorten every lifetime.
const NEAR_MS: u64 = 1_000;

/// A lead up to this is none. A replica that applies entries late seems to have a lead, and must lose all of it afterwards.
const NO_LEAD_MS: u64 = 250;

/// How long a replica ignores entry times that are behind its carried time. A lagging replica applies old entries only for a
/// while. A replica that was cut off may have run ahead, and must eventually follow its group.
const BEHIND_MAX: Duration = Duration::from_secs(10);

/// An entry applied within this time after it was stamped does not count as old.
const UNDER_WAY_US: u64 = 100_000;

/// One replica's view of state time: the time of its last entry, plus the time elapsed on its monotonic clock.
#[derive(Debug)]
pub struct StateTime {
    last: Mutex<Option<Stamp>>,
    /// Since when entry times have been behind the carried time. `None` if they are not behind.
    behind: Mutex<Option<Instant>>,
    /// Whether this process carries the time. Once true, it stays true.
    carried: watch::Sender<bool>,
    /// How far this node's wall clock is ahead of state time.
    lead_ms: AtomicU64,
}

impl Default for StateTime {
    fn default() -> Self {
        StateTime {
            last: Mutex::default(),
            behind: Mutex::default(),
            carried: watch::Sender::new(false),
            lead_ms: AtomicU64::new(0),
        }
    }
}

/// A state time, and the instant at which this process learned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    us: u64,
    at: Instant,
}

impl StateTime {
    /// Records the time of an applied entry or an installed snapshot.
    pub fn moved_to(&self, time_ms: u64) {
        self.moved_at(time_ms, boot_instant());
    }

    pub fn moved_at(&self, time_ms: u64, at: Instant) {
        let said = Stamp::of_ms(time_ms, at);
        let mut last = self.last.lock();
        let mut behind = self.behind.lock();
        let is_old = *self.carried.borrow() && last.is_some_and(|last| said.is_older_than(last));
        let is_believed = !is_old || at.duration_since(*behind.get_or_insert(at)) >= BEHIND_MAX;
        if is_believed {
            (*last, *behind) = (Some(said), None);
        }
    }

    /// Starts carrying the time. `reported` comes from a process that carries the time, or is the new starting point if none does. A
    /// later time from entries applied in the meantime takes precedence.
    pub fn carry(&self, reported: Stamp) {
        {
            let mut last = self.last.lock();
            let is_later = |last: Stamp| last.us_at(reported.at) >= reported.us;
            if !last.is_some_and(is_later) {
                *last = Some(reported);
            }
        }
        self.carried.send_replace(true);
    }

    /// The last stamp, or `None` if this process does not carry the time.
    pub fn carried(&self) -> Option<Stamp> {
        self.carried.borrow().then(|| self.last()).flatten()
    }

    /// The answer to a node that asks for the time. This replica has applied the index `applied`.
    pub fn response(&self, applied: u64, wall_ms: u64, now: Instant) -> TimeResponse {
        TimeResponse {
            wall_ms,
            time_ms: self.carried().map_or(0, |carried| carried.ms_at(now)),
            applied,
        }
    }

    /// Resolves once this process carries the time.
    pub async fn wait_carried(&self) {
        // The sender lives as long as `self`.
        let _ = self.carried.subscribe().wait_for(|carried| *carried).await;
    }

    /// The last stamp, or `None` if there is none yet.
    pub fn last(&self) -> Option<Stamp> {
        self.last.lock().filter(|stamp| stamp.us > 0)
    }

    /// The approximate current state time in ms since the Unix epoch. 0 while the group has no time yet.
    pub fn now_ms(&self) -> u64 {
        self.at_ms(boot_instant())
    }

    pub fn at_ms(&self, now: Instant) -> u64 {
        self.last().map_or(0, |stamp| stamp.ms_at(now))
    }

    /// Sets the lead that an earlier process has stored.
    pub fn set_lead_ms(&self, lead_ms: u64) {
        self.lead_ms.store(lead_ms, Ordering::Relaxed);
    }

    /// Compares the wall clock with state time. Returns the lead if it has changed. A clock that is far behind changes nothing: it
    /// may not be set yet, and then has its former lead again.
    pub fn measure_lead(&self, wall_ms: u64, now: Instant) -> Option<u64> {
        let time_ms = self.carried()?.ms_at(now);
        let lead_ms = match wall_ms.saturating_sub(time_ms) {
            0..=NO_LEAD_MS => 0,
            lead_ms => lead_ms,
        };
        let former_ms = self.lead_ms.load(Ordering::Relaxed);
        let is_behind = time_ms.saturating_sub(wall_ms) > NEAR_MS;
        let has_ended = lead_ms == 0 && former_ms > 0;
        if is_behind || !has_ended && lead_ms.abs_diff(former_ms) <= NEAR_MS {
            return None;
        }
        self.set_lead_ms(lead_ms);
        Some(lead_ms)
    }

    /// Converts a state time to a date on this node's wall clock. 0 stays 0, because it stands for no time.
    pub fn date_ms(&self, time_ms: u64) -> u64 {
        match time_ms {
            0 => 0,
            _ => time_ms.saturating_add(self.lead_ms.load(Ordering::Relaxed)),
        }
    }
}

/// The state time that a wall clock with this lead indicates. Never 0, which stands for no time.
pub fn without_lead(wall_ms: u64, lead_ms: u64) -> u64 {
    wall_ms.saturating_sub(lead_ms).max(1)
}

impl Stamp {
    /// Creates a stamp: at the instant `at`, the time is `ms` since the Unix epoch.
    pub fn of_ms(ms: u64, at: Instant) -> Stamp {
        let us = ms.saturating_mul(1_000);
        Stamp { us, at }
    }

    /// The time at `now` in ms, advanced with the monotonic clock.
    pub fn ms_at(self, now: Instant) -> u64 {
        self.us_at(now) / 1_000
    }

    /// The time at `now` in microseconds. An instant before the stamp gives the stamp's own time.
    fn us_at(self, now: Instant) -> u64 {
        self.us.saturating_add(self.since_us(now))
    }

    /// Whether this stamp is too far behind `other` to be recent, even if the leader's clock runs 10 % slow.
    fn is_older_than(self, other: Stamp) -> bool {
        let since = other.since_us(self.at);
        let slowest = other.us.saturating_add(since - since / 10 * SPEED_TENTHS);
        self.us.saturating_add(UNDER_WAY_US) < slowest
    }

    fn since_us(self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.at).as_micros()).unwrap_or(u64::MAX)
    }
}

/// The clock that a leader uses to stamp entries. Pure: wall time and monotonic time are arguments.
#[derive(Debug, Default)]
pub struct LeaderClock {
    term: u64,
    last: Option<Stamp>,
}

impl LeaderClock {
    /// Returns the time for the next entry, or `None` until this process carries the time. If this node leads in no term, resets
    /// the clock and returns 0: the log will reject the entry.
    pub fn poll(
        &mut self,
        term_led: Option<u64>,
        carried: Option<Stamp>,
        wall_ms: u64,
        now: Instant,
    ) -> Option<u64> {
        let Some(term) = term_led else {
            *self = Self::default();
            return Some(0);
        };
        self.lead(term);
        Some(self.stamp(wall_ms, now, carried?))
    }

    /// Sets the term in which this node leads. A stamp from an earlier term is discarded: other nodes may have led since, and the
    /// stamp may never have been committed.
    fn lead(&mut self, term: u64) {
        if self.term != term {
            *self = LeaderClock { term, last: None };
        }
    }

    /// Returns the time for the next entry in ms. It follows a wall clock that is not far ahead. It never goes backwards, and
    /// stays within 10 % of the monotonic clock's speed. The base is this clock's last stamp or `carried`, whichever is later.
    fn stamp(&mut self, wall_ms: u64, now: Instant, carried: Stamp) -> u64 {
        let wall_us = wall_ms.saturating_mul(1_000);
        let base = match self.last {
            Some(own) if carried.us_at(now) <= own.us_at(now) => own,
            _ => carried,
        };
        let since = base.since_us(now);
        let slack = since / 10 * SPEED_TENTHS;
        let right = base.us.saturating_add(since);
        let is_far_ahead = wall_us.saturating_sub(right) > NEAR_MS * 1_000;
        let us = match is_far_ahead {
            true => right,
            false => wall_us.clamp(right - slack, right.saturating_add(slack)),
        };
        self.last = Some(Stamp { us, at: now });
        us / 1_000
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WALL: u64 = 1_000_000;

    fn after(begin: Instant, ms: u64) -> Instant {
        begin + Duration::from_millis(ms)
    }

    #[test]
    fn a_right_wall_clock_is_followed() {
        let (mut clock, t) = (LeaderClock::default(), Instant::now());
        let begin = Stamp::of_ms(WALL, t);
        assert_eq!(clock.stamp(WALL, t, begin), WALL);
        assert_eq!(clock.stamp(WALL + 500, after(t, 500), begin), WALL + 500);
    }

    #[test]
    fn a_wall_clock_jump_changes_the_speed_by_a_tenth_at_most() {
        let (mut clock, t) = (LeaderClock::default(), Instant::now());
        let begin = Stamp::of_ms(WALL, t);
        clock.stamp(WALL, t, begin);
        let ahead = clock.stamp(WALL + 1_900, after(t, 1_000), begin);
        assert_eq!(ahead, WALL + 1_100);
        let back = clock.stamp(0, after(t, 2_000), begin);
        assert_eq!(back, WALL + 1_100 + 900);
        let same = clock.stamp(0, after(t, 2_000), begin);
        assert_eq!(same, back);
    }

    #[test]
    fn a_wall_clock_that_is_far_ahead_is_not_followed() {
        let (mut clock, t) = (LeaderClock::default(), Instant::now());
        let stamped = clock.stamp(WALL * 9, after(t, 30_000), Stamp::of_ms(WALL, t));
        assert_eq!(stamped, WALL + 30_000);
    }

    #[test]
    fn the_lead_follows_a_wall_clock_unless_that_is_far_behind() {
        let (time, t) = (StateTime::default(), Instant::now());
        time.moved_at(WALL, t);
        assert_eq!(time.measure_lead(WALL * 9, t), None, "it is not carried");
        time.carry(Stamp::of_ms(WALL, t));
        assert_eq!(time.measure_lead(WALL + 900, t), None);
        assert_eq!(time.measure_lead(WALL * 9, t), Some(WALL * 8));
        assert_eq!(time.measure_lead(WALL * 9 + 5_000, after(t, 5_000)), None);
        assert_eq!(time.measure_lead(5, t), None);
        assert_eq!((time.date_ms(WALL), time.date_ms(0)), (WALL * 9, 0));
        assert_eq!(time.measure_lead(WALL, t), Some(0));
    }

    #[test]
    fn entries_that_were_applied_late_leave_no_lead() {
        for late_ms in [1_003, 1_081] {
            let (time, t) = (StateTime::default(), Instant::now());
            time.carry(Stamp::of_ms(WALL, t));
            assert_eq!(time.measure_lead(WALL + late_ms, t), Some(late_ms));
            assert_eq!(time.measure_lead(WALL + 55, t), Some(0));
            assert_eq!(time.date_ms(WALL), WALL);
        }
    }

    #[test]
    fn many_small_steps_run_no_faster_than_one_large() {
        let (mut clock, t) = (LeaderClock::default(), Instant::now());
        let begin = Stamp::of_ms(WALL, t);
        let steps = (0..=1_000).map(|ms| clock.stamp(WALL + 900 + ms, after(t, ms), begin));
        assert_eq!(steps.last(), Some(WALL + 1_100));
    }

    #[test]
    fn a_new_leader_with_a_wrong_clock_continues_the_carried_time() {
        let (mut clock, t) = (LeaderClock::default(), Instant::now());
        let now = after(t, 60_000);
        let first = clock.stamp(WALL * 50, now, Stamp::of_ms(WALL, t));
        assert_eq!(first, WALL + 60_000);
    }

    #[test]
    fn a_reelected_leader_continues_from_the_latest_stamp() {
        let (mut clock, t) = (LeaderClock::default(), Instant::now());
        clock.stamp(WALL, t, Stamp::of_ms(WALL, t));
        let others = Stamp::of_ms(WALL + 20_000, after(t, 10_000));
        let again = clock.stamp(WALL + 10_000, after(t, 10_000), others);
        assert_eq!(again, WALL + 20_000, "never backwards");
    }

    #[test]
    fn a_stamp_of_an_earlier_term_is_discarded() {
        let (mut clock, t) = (LeaderClock::default(), Instant::now());
        clock.lead(1);
        clock.stamp(WALL * 9, t, Stamp::of_ms(WALL * 9, t));
        let others = Stamp::of_ms(WALL, after(t, 10_000));
        clock.lead(3);
        let again = clock.stamp(WALL * 9, after(t, 11_000), others);
        assert_eq!(again, WALL + 1_000, "it continues what others stamped");
        clock.lead(3);
        let next = clock.stamp(WALL * 9, after(t, 12_000), others);
        assert_eq!(next, WALL + 2_000);
    }

    #[test]
    fn entries_alone_do_not_make_a_replica_carry_the_time() {
        let (time, t) = (StateTime::default(), Instant::now());
        time.moved_at(WALL, t);
        assert_eq!(time.carried(), None, "they may be as old as the log");
        time.carry(Stamp::of_ms(WALL + 5_000, after(t, 10)));
        let carried = time.carried().map(|stamp| stamp.ms_at(after(t, 110)));
        assert_eq!(carried, Some(WALL + 5_100));
        time.moved_at(WALL + 5_200, after(t, 200));
        let carried = time.carried().map(|stamp| stamp.ms_at(after(t, 300)));
        assert_eq!(carried, Some(WALL + 5_300), "the entries say where it is");
    }

    #[test]
    fn a_lagging_replica_keeps_its_carried_time() {
        let (time, t) = (StateTime::default(), Instant::now());
        time.carry(Stamp::of_ms(WALL, t));
        let at = |ms| time.carried().map(|stamp| stamp.ms_at(after(t, ms)));
        time.moved_at(WALL + 1_000, after(t, 6_000));
        time.moved_at(WALL + 2_000, after(t, 6_001));
        assert_eq!(
            at(6_001),
            Some(WALL + 6_001),
            "these were under way for long"
        );
        time.moved_at(WALL + 9_500, after(t, 10_000));
        assert_eq!(at(10_000), Some(WALL + 9_500), "the leader's clock is slow");
        time.moved_at(WALL + 12_000, after(t, 11_000));
        assert_eq!(at(11_000), Some(WALL + 12_000), "or fast");
    }

    #[test]
    fn a_replica_that_ran_ahead_follows_its_group_in_the_end() {
        let (time, t) = (StateTime::default(), Instant::now());
        time.carry(Stamp::of_ms(WALL * 9, t));
        for ms in (0..=10_000).step_by(100) {
            time.moved_at(WALL + ms, after(t, ms));
        }
        let carried = time.carried().map(|stamp| stamp.ms_at(after(t, 10_000)));
        assert_eq!(carried, Some(WALL + 10_000));
    }

    #[test]
    fn a_late_answer_does_not_set_the_time_back() {
        let (time, t) = (StateTime::default(), Instant::now());
        time.moved_at(WALL + 9_000, after(t, 50));
        time.carry(Stamp::of_ms(WALL, t));
        let carried = time.carried().map(|stamp| stamp.ms_at(after(t, 50)));
        assert_eq!(carried, Some(WALL + 9_000));
    }

    #[tokio::test]
    async fn a_leader_can_wait_until_the_time_is_carried() {
        let time = StateTime::default();
        let reported = Stamp::of_ms(WALL, Instant::now());
        tokio::join!(time.wait_carried(), async { time.carry(reported) });
        assert!(time.carried().is_some());
    }
}
