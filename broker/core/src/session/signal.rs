//! Lets other tasks and threads wake the task of a connection. It uses flags and one waker, and no queue.

use std::future::poll_fn;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;

/// A set of reasons to wake a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wake(u32);

impl Wake {
    /// Acknowledgements may go out.
    pub const ACKS: Wake = Wake(1);
    /// The output is blocked. Wait until the socket is writable.
    pub const BLOCKED: Wake = Wake(2);
    /// A deadline passed.
    pub const TIMER: Wake = Wake(4);
    /// Another connection of the same client took over.
    pub const TAKEN_OVER: Wake = Wake(8);
    /// An operator disconnects the client.
    pub const CLOSE: Wake = Wake(16);
    /// The node's incarnation has ended. Close without reporting to the cluster.
    pub const RESET: Wake = Wake(32);
    /// A write to the socket failed, possibly in another task.
    pub const BROKEN: Wake = Wake(64);
    /// The node is draining. Disconnect the client now, unless work for it is pending.
    pub const DRAIN: Wake = Wake(128);
    /// The client is no longer authorized, for example because its user was removed.
    pub const UNAUTHORIZED: Wake = Wake(256);
    /// The node is draining. Disconnect the client even if work for it is pending.
    pub const GO: Wake = Wake(512);
    /// Another part of the client's large publish has reached its destination.
    pub const PROGRESS: Wake = Wake(1024);
    /// An operator has banned the client.
    pub const BANNED: Wake = Wake(2048);
    /// The client has as many messages in flight as its pace allows.
    pub const PACED: Wake = Wake(4096);
    /// A message that the client does not acknowledge blocks its durable queue.
    pub const UNACKNOWLEDGED: Wake = Wake(8192);
    /// The reasons after which no further publish of the client is accepted.
    pub const REVOKED: Wake =
        Wake(Self::CLOSE.0 | Self::RESET.0 | Self::UNAUTHORIZED.0 | Self::BANNED.0);

    /// Tells whether this set contains any reason of `other`.
    pub fn has(self, other: Wake) -> bool {
        self.0 & other.0 != 0
    }
}

/// Wakes one connection's task. Raising a flag that is already set costs one atomic operation.
#[derive(Debug, Default)]
pub struct Signal {
    flags: AtomicU32,
    task: AtomicWaker,
}

impl Signal {
    /// Adds reasons and wakes the task.
    pub fn raise(&self, wake: Wake) {
        if self.flags.fetch_or(wake.0, Ordering::AcqRel) & wake.0 != wake.0 {
            self.task.wake();
        }
    }

    /// Returns the reasons, and leaves them set.
    pub fn peek(&self) -> Wake {
        Wake(self.flags.load(Ordering::Acquire))
    }

    /// Waits for reasons and takes them all. One task waits at a time.
    pub fn poll_wait(&self, cx: &mut Context<'_>) -> Poll<Wake> {
        // Register before reading the flags, so that no wake-up is lost.
        self.task.register(cx.waker());
        if self.flags.load(Ordering::Acquire) == 0 {
            return Poll::Pending;
        }
        Poll::Ready(Wake(self.flags.swap(0, Ordering::AcqRel)))
    }

    /// As [`Signal::poll_wait`]. Cancel safe.
    pub async fn wait(&self) -> Wake {
        poll_fn(|cx| self.poll_wait(cx)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reasons_add_up_and_are_taken_once() {
        let signal = Signal::default();
        signal.raise(Wake::ACKS);
        signal.raise(Wake::TIMER);
        let woken = signal.wait().await;
        assert!(woken.has(Wake::ACKS) && woken.has(Wake::TIMER) && !woken.has(Wake::CLOSE));
        let nothing =
            tokio::time::timeout(std::time::Duration::from_millis(1), signal.wait()).await;
        assert!(nothing.is_err());
    }
}
