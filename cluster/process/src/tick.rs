//! Aligns the periodic timers of a node to one time grid, the tick. Timers with the same period fire together, so an idle node
//! wakes only once and their messages are sent together.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep_until};

/// Time between two ticks. Timer periods should be multiples of it.
pub const TICK: Duration = Duration::from_millis(50);

/// The period of the timers that run even on an idle node. Each further period would wake the node at further ticks.
pub const SLOW: Duration = Duration::from_millis(250);

/// The tick at or after an instant.
pub fn at_or_after(instant: Instant) -> Instant {
    aligned(instant, TICK)
}

/// The first multiple of `period` at or after `instant`, counted from the first timer of this process. Each node has its own
/// origin, which keeps the elections of different nodes apart.
pub fn aligned(instant: Instant, period: Duration) -> Instant {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    let origin = *ORIGIN.get_or_init(Instant::now);
    let since = instant.saturating_duration_since(origin).as_nanos();
    let periods = since.div_ceil(period.as_nanos().max(1));
    let periods = u32::try_from(periods).unwrap_or(u32::MAX);
    (origin + period * periods).max(instant)
}

/// Sleeps for about this time, until a moment at which the node wakes anyway. For loops that do something now and then.
pub async fn pause(time: Duration) {
    // The caller has usually just woken at such a moment. It must not skip one because of its own work.
    let soonest = Instant::now() + time / 10 * 9;
    sleep_until(aligned(soonest, time.min(SLOW))).await;
}

/// A timer that fires at each multiple of `period`. The first tick comes within one period. Missed ticks are skipped.
pub fn interval(period: Duration) -> Interval {
    let mut interval = interval_at(aligned(Instant::now(), period), period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pauses_keep_to_the_slow_tick_despite_the_work_between_them() {
        let begin = interval(SLOW).tick().await;
        for round in 1..4 {
            tokio::time::advance(TICK).await;
            pause(4 * SLOW).await;
            // Timers are exact to a millisecond.
            assert_eq!(begin.elapsed().as_millis() / 10, 100 * round);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn timers_set_at_different_times_fire_together() {
        let mut first = interval(TICK * 2);
        tokio::time::advance(TICK + TICK / 3).await;
        let mut second = interval(TICK * 2);
        tokio::time::advance(TICK).await;
        let mut seldom = interval(TICK * 4);
        let begin = first.tick().await;
        for timer in [&mut second, &mut seldom] {
            let since = timer.tick().await - begin;
            assert_eq!(since.as_nanos() % (2 * TICK).as_nanos(), 0, "{since:?}");
        }
    }
}
