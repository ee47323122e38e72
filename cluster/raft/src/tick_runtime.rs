//! The async runtime for the consensus library: tokio, with timers aligned to the node's common tick.
//!
//! Each group has timers for its election and its reads. Unaligned, each of them would wake an idle node at a time of its own.

use std::future::Future;
use std::time::Duration;

use flotte_cluster_process::{task, tick};
use openraft::{AsyncRuntime, Instant, OptionalSend, TokioInstant, TokioRuntime};

use super::watch_channel::WatchChannel;

/// Waits up to this length serve to batch pending work, so they are not aligned.
const TIMER_MIN: Duration = Duration::from_millis(2);

/// Tokio's runtime, except that it delays deadlines more than [`TIMER_MIN`] away to the next tick.
#[derive(Debug)]
pub struct TickRuntime(TokioRuntime);

impl AsyncRuntime for TickRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = WatchChannel;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        task::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: TokioInstant) -> Self::Sleep {
        tokio::time::sleep_until(aligned(deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: TokioInstant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(aligned(deadline), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

fn aligned(deadline: TokioInstant) -> tokio::time::Instant {
    let wait = deadline - TokioInstant::now();
    let deadline = tokio::time::Instant::now() + wait;
    if wait > TIMER_MIN {
        tick::at_or_after(deadline)
    } else {
        deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timers_fall_on_the_beat_and_short_waits_do_not() {
        let now = tokio::time::Instant::now;
        tick::interval(tick::TICK).tick().await;
        TickRuntime::sleep_until(TokioInstant::now() + Duration::from_millis(3)).await;
        // Timers are exact to a millisecond.
        let just_before = now() - TIMER_MIN;
        assert!(tick::at_or_after(just_before) <= now(), "on the beat");
        let begin = now();
        TickRuntime::sleep_until(TokioInstant::now() + Duration::from_millis(1)).await;
        assert!(now() - begin < tick::TICK);
    }
}
