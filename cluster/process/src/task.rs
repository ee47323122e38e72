//! Starts tasks. Each future is boxed first, because tokio's task code is compiled again for each type of future.

use std::io;
use std::task::{Context, Poll};

use futures::FutureExt as _;
use rustix::process::setpriority_process;
use rustix::thread::gettid;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, block_in_place};
use tokio_util::sync::CancellationToken;

/// The `nice` value of a thread for background work.
const BACKGROUND_NICE: i32 = 10;
/// A visit of this many sessions takes some milliseconds.
pub const MANY_ITEMS: usize = 10_000;

/// How often a task lets all other ready tasks run before it sends or writes what it has collected. By then, all groups that the
/// same tick, window or frame has woken have added their part, so no timer is needed.
pub const YIELDS: u8 = 4;

/// Lets the ready tasks of this thread run, [`YIELDS`] times. Unlike tokio's `yield_now`, this needs no system call.
pub async fn let_others_run() {
    let mut turns = 0..YIELDS;
    let turn = |cx: &mut Context<'_>| {
        if turns.next().is_none() {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    };
    std::future::poll_fn(turn).await;
}

/// Runs `task` on the current runtime.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Runs `task` on the current runtime, until it finishes or `stop` is cancelled.
pub fn spawn_until(stop: &CancellationToken, task: impl Future<Output = ()> + Send + 'static) {
    Tasks::new(stop.clone()).spawn(task);
}

/// Runs slow, non-urgent work on a low-priority thread with this name.
pub async fn in_background<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, done) = oneshot::channel();
    let run = move || {
        // If this is not permitted, the thread keeps its normal priority.
        let _ = setpriority_process(Some(gettid()), BACKGROUND_NICE);
        let _ = sender.send(work());
    };
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)?;
    let stopped = |_| io::Error::other(format!("the thread for a {name} has failed"));
    done.await.map_err(stopped)?
}

/// Runs work that blocks or takes long. On the cluster's runtime, another thread takes over the other tasks meanwhile. With two
/// cores they all share one thread, and that includes the leases.
pub fn long_step<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => {
            let result = block_in_place(work);
            crate::allocator::release_after_work();
            result
        }
        _ => work(),
    }
}

/// Runs work that visits `items` items: as a [`long_step`] if they are many.
pub fn step_over<T>(items: usize, work: impl FnOnce() -> T) -> T {
    if items >= MANY_ITEMS {
        long_step(work)
    } else {
        work()
    }
}

/// Starts the tasks of one incarnation on the cluster's runtime, from any thread.
#[derive(Clone)]
pub struct Tasks {
    runtime: Handle,
    /// Cancelled when the incarnation ends.
    pub end: CancellationToken,
}

impl Tasks {
    /// Must be called inside the cluster's runtime.
    pub fn new(end: CancellationToken) -> Self {
        let runtime = Handle::current();
        Tasks { runtime, end }
    }

    /// The result is `None` if the incarnation ends first.
    pub fn spawn<F>(&self, task: F) -> JoinHandle<Option<F::Output>>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let task = self.end.clone().run_until_cancelled_owned(task.boxed());
        self.runtime.spawn(task)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_a_step_over_many_items() {
        let has_run = spawn(async {
            let (sender, sent) = mpsc::channel();
            spawn(async move { sender.send(()) });
            step_over(MANY_ITEMS, || sent.recv_timeout(Duration::from_secs(30)))
        });
        assert_eq!(has_run.await.unwrap(), Ok(()));
    }

    #[tokio::test]
    async fn a_client_thread_does_a_long_step_itself() {
        assert_eq!(long_step(|| 7), 7);
    }
}
