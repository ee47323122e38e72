//! The time after the last replay in which its messages may still arrive live.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::{Sleep, sleep};

#[derive(Default)]
pub(super) enum Lingering {
    #[default]
    NotBegun,
    Running(Pin<Box<Sleep>>),
    Over,
}

impl Lingering {
    pub(super) fn begin(time: Duration) -> Self {
        Self::Running(Box::pin(sleep(time)))
    }

    /// Ready once, when the time is over.
    pub(super) fn poll_over(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Self::Running(timer) = self else {
            return Poll::Pending;
        };
        ready!(timer.poll_unpin(cx));
        *self = Self::Over;
        Poll::Ready(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_end_is_reported_once_although_the_timer_has_fired_before_the_poll() {
        let mut lingering = Lingering::begin(Duration::from_secs(10));
        let poll = |one: &mut Lingering| poll_fn(|cx| one.poll_over(cx)).now_or_never();
        assert_eq!(poll(&mut lingering), None);
        sleep(Duration::from_secs(11)).await;
        assert_eq!(poll(&mut lingering), Some(()));
        assert_eq!(poll(&mut lingering), None);
    }
}
