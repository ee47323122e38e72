//! The watch channel for the consensus library, which sends dozens of values for each entry. Tokio's channel is made for many
//! receivers, and takes eight locks to wake them. These channels have few receivers, and often none of them waits.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use smallvec::SmallVec;
use tokio::task::coop::cooperative;

pub struct WatchChannel;

pub struct Sender<T>(Arc<Shared<T>>);

pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    id: u64,
    seen: u64,
}

struct Shared<T> {
    value: RwLock<T>,
    /// Lock it after `value`.
    state: Mutex<State>,
}

/// At most one for each receiver. A cancelled wait leaves its waker here, which costs one needless wake-up.
type Wakers = SmallVec<[(u64, Waker); 2]>;

#[derive(Default)]
struct State {
    /// It changes while the value is locked for writing.
    version: u64,
    senders: usize,
    receivers: usize,
    last_id: u64,
    wakers: Wakers,
}

impl Watch for WatchChannel {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Sender<T>, Receiver<T>) {
        let shared = Arc::new(Shared {
            value: RwLock::new(value),
            state: Mutex::default(),
        });
        (Sender::new(&shared), Receiver::new(&shared))
    }
}

impl<T> Sender<T> {
    fn new(shared: &Arc<Shared<T>>) -> Self {
        shared.state.lock().senders += 1;
        Self(Arc::clone(shared))
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<WatchChannel, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.state.lock().receivers == 0 {
            return Err(SendError(value));
        }
        self.send_if_modified(|old| {
            std::mem::swap(old, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        let is_modified = modify(&mut value);
        if is_modified {
            let wakers = self.0.state.lock().handle_change();
            drop(value);
            wake(wakers);
        }
        is_modified
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.0)
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self::new(&self.0)
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.senders -= 1;
        if state.senders == 0 {
            let wakers = std::mem::take(&mut state.wakers);
            drop(state);
            wake(wakers);
        }
    }
}

impl<T> Receiver<T> {
    fn new(shared: &Arc<Shared<T>>) -> Self {
        let mut state = shared.state.lock();
        state.receivers += 1;
        state.last_id += 1;
        Self {
            shared: Arc::clone(shared),
            id: state.last_id,
            seen: state.version,
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<WatchChannel, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        cooperative(poll_fn(|cx| {
            self.shared
                .state
                .lock()
                .poll_changed(self.id, &mut self.seen, cx)
        }))
        .await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.shared.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.shared.value.read();
        self.seen = self.shared.state.lock().version;
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        let mut clone = Self::new(&self.shared);
        clone.seen = self.seen;
        clone
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.receivers -= 1;
        state.wakers.retain(|(id, _)| *id != self.id);
    }
}

impl State {
    fn handle_change(&mut self) -> Wakers {
        self.version += 1;
        std::mem::take(&mut self.wakers)
    }

    fn poll_changed(
        &mut self,
        id: u64,
        seen: &mut u64,
        cx: &Context<'_>,
    ) -> Poll<Result<(), RecvError>> {
        if std::mem::replace(seen, self.version) != self.version {
            return Poll::Ready(Ok(()));
        }
        if self.senders == 0 {
            return Poll::Ready(Err(RecvError(())));
        }
        match self.wakers.iter_mut().find(|(owner, _)| *owner == id) {
            Some((_, waker)) => waker.clone_from(cx.waker()),
            None => self.wakers.push((id, cx.waker().clone())),
        }
        Poll::Pending
    }
}

fn wake(wakers: Wakers) {
    wakers.into_iter().for_each(|(_, waker)| waker.wake());
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::executor::block_on;

    use super::*;
    use crate::tick_runtime::TickRuntime;

    #[tokio::test(start_paused = true)]
    async fn it_passes_the_tests_of_the_library() {
        type Suite = openraft::testing::runtime::Suite<TickRuntime>;
        Suite::test_watch_overwrite_init_value().await;
        Suite::test_watch_send_error_no_receiver().await;
        Suite::test_watch_send_if_modified().await;
        Suite::test_watch_wait_until().await;
        Suite::test_watch_changed_marks_as_seen().await;
        Suite::test_watch_borrow_and_update_marks_seen().await;
        Suite::test_watch_changed_reports_final_value_before_close().await;
        Suite::test_watch_multiple_borrow_then_changed().await;
        Suite::test_watch_multiple_receivers().await;
        Suite::test_watch_subscribe().await;
    }

    #[test]
    fn no_change_and_no_end_is_missed_between_threads() {
        let ((ping, mut pinged), (pong, mut ponged)) =
            (WatchChannel::channel(0), WatchChannel::channel(0));
        std::thread::scope(|scope| {
            scope.spawn(move || {
                while block_on(pinged.changed()).is_ok() {
                    assert!(pong.send(*pinged.borrow_watched()).is_ok());
                }
            });
            for number in 1..2_000 {
                // This leaves another waker behind.
                assert_eq!(ponged.changed().now_or_never(), None);
                assert!(ping.clone().send(number).is_ok());
                assert_eq!(block_on(ponged.changed()), Ok(()));
                assert_eq!(*ponged.borrow_watched(), number);
            }
            drop(ping);
        });
    }

    #[test]
    fn a_dropped_receiver_leaves_no_waker() {
        let (sender, receiver) = WatchChannel::channel(0);
        assert_eq!(receiver.clone().changed().now_or_never(), None);
        assert!(sender.0.state.lock().wakers.is_empty());
    }
}
