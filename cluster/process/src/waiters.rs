//! Tasks that wait for room in a queue. They are woken in the order in which they began to wait, and one that finds the room
//! taken keeps its place. With tokio's `Notify`, it would line up behind the winners each time, and starve.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, Waker};

use parking_lot::Mutex;

#[derive(Debug, Default)]
pub struct Waiters {
    /// One for each waiting task, by its place.
    wakers: Mutex<BTreeMap<u64, Waker>>,
    next_place: AtomicU64,
}

struct Place<'a> {
    waiters: &'a Waiters,
    number: u64,
}

impl Waiters {
    /// Checks `is_ready` now, and after each [`Waiters::wake`]. A waiter that is not polled holds up no other.
    pub async fn until(&self, mut is_ready: impl FnMut() -> bool) {
        let place = Place {
            waiters: self,
            number: self.next_place.fetch_add(1, Ordering::Relaxed),
        };
        poll_fn(|context| {
            self.wakers
                .lock()
                .insert(place.number, context.waker().clone());
            if is_ready() {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }

    pub fn wake(&self) {
        let wakers = std::mem::take(&mut *self.wakers.lock());
        wakers.into_values().for_each(Waker::wake);
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.waiters.wakers.lock().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};

    use super::*;

    #[test]
    fn tasks_that_always_want_more_take_turns() {
        let (waiters, has_room, served) = (
            Waiters::default(),
            Cell::new(false),
            RefCell::new(Vec::new()),
        );
        let task = async |number| {
            for _ in 0..9 {
                waiters.until(|| has_room.take()).await;
                served.borrow_mut().push(number);
            }
        };
        let mut tasks = FuturesUnordered::from_iter([task(0), task(1), task(2)]);
        for _ in 0..7 {
            tasks.next().now_or_never();
            has_room.set(true);
            waiters.wake();
        }
        assert_eq!(*served.borrow(), [0, 1, 2, 0, 1, 2]);
    }
}
