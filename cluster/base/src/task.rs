//! Starts tasks. Each future is boxed first, because tokio's task code is compiled again for each type of future.

use std::io;

use futures::FutureExt as _;
use rustix::process::setpriority_process;
use rustix::thread::gettid;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The `nice` value of a thread for background work.
const BACKGROUND_NICE: i32 = 10;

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
