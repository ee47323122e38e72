//! Advances a worker's timer wheel. An idle worker sleeps until a deadline or the end of the lease is near.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::timers::{TICK_MS, Wheel};

const TICK: Duration = Duration::from_millis(TICK_MS);
/// The longest sleep of an idle worker.
const REST_MAX: Duration = Duration::from_secs(2);

pub(super) struct Ticker {
    next: Pin<Box<Sleep>>,
    /// The worker has had a turn since the last tick.
    is_busy: bool,
    /// The lease was held at the last tick.
    was_leased: bool,
}

impl Ticker {
    pub(super) fn new() -> Self {
        Self {
            next: Box::pin(sleep(TICK)),
            is_busy: true,
            was_leased: true,
        }
    }

    /// Ends a rest, because the turn may set a deadline.
    pub(super) fn begin_turn(&mut self) {
        if !self.is_busy && !self.next.is_elapsed() {
            self.is_busy = true;
            let soon = self.next.deadline().min(Instant::now() + TICK);
            self.next.as_mut().reset(soon);
        }
    }

    /// Fires the deadlines if a tick is due. `lease` tells how long the lease still lasts.
    /// When that is lost, all connections are woken, so that idle clients are disconnected in time.
    pub(super) fn end_turn(
        &mut self,
        cx: &mut Context<'_>,
        wheel: &Wheel,
        lease: impl Fn() -> Duration,
    ) {
        while self.next.as_mut().poll(cx).is_ready() {
            crate::metrics::loop_lag(self.next.deadline().elapsed());
            wheel.turn();
            let lease = lease();
            if std::mem::replace(&mut self.was_leased, !lease.is_zero()) && lease.is_zero() {
                wheel.wake_all();
            }
            let rest = match std::mem::take(&mut self.is_busy) {
                true => TICK,
                false => wheel.quiet_for(lease.min(REST_MAX)).max(TICK),
            };
            self.next.as_mut().reset(Instant::now() + rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::Arc;

    use super::*;
    use crate::session::Signal;

    /// Runs `work` as a worker does. Returns how long it took, and the turns.
    async fn run(wheel: &Wheel, lease_end: Instant, work: impl Future) -> (Duration, u32) {
        let (mut ticker, mut work, began) = (Ticker::new(), pin!(work), Instant::now());
        let mut turns = 0;
        let turn = |cx: &mut Context<'_>| {
            turns += 1;
            ticker.begin_turn();
            let done = work.as_mut().poll(cx);
            ticker.end_turn(cx, wheel, || lease_end - Instant::now());
            done
        };
        poll_fn(turn).await;
        (began.elapsed(), turns)
    }

    const MINUTE: Duration = Duration::from_secs(60);

    #[tokio::test(start_paused = true)]
    async fn an_idle_worker_wakes_seldom_and_misses_no_deadline() {
        let (wheel, signal) = (Wheel::new(), Arc::new(Signal::default()));
        let _deadline = wheel.insert(Arc::clone(&signal), 60_000);
        let (took, turns) = run(&wheel, Instant::now() + 2 * MINUTE, signal.wait()).await;
        assert!((MINUTE..=MINUTE + TICK).contains(&took), "{took:?}");
        assert!(turns < 40, "{turns}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_that_is_set_during_a_rest_ends_it() {
        let (wheel, signal) = (Wheel::new(), Arc::new(Signal::default()));
        let work = async {
            sleep(5 * TICK).await;
            let _deadline = wheel.insert(Arc::clone(&signal), wheel.now_ms() + 3 * TICK_MS);
            signal.wait().await;
        };
        let (took, _) = run(&wheel, Instant::now() + MINUTE, work).await;
        assert!((8 * TICK..=9 * TICK).contains(&took), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_end_of_the_lease_wakes_idle_connections() {
        let (wheel, signal) = (Wheel::new(), Arc::new(Signal::default()));
        let _deadline = wheel.insert(Arc::clone(&signal), 60_000);
        let (took, _) = run(&wheel, Instant::now() + 35 * TICK, signal.wait()).await;
        assert!((35 * TICK..=36 * TICK).contains(&took), "{took:?}");
    }
}
