//! The connections that the lanes of a sink on one node share. A lane holds one only during an attempt. So all lanes go on while
//! the target allows this node a single connection.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::targets::{Connection, Failure};

/// A connection of this age is replaced, to find new secrets, addresses and partitions.
const AGE_MAX: Duration = Duration::from_secs(300);
/// An idle connection is closed after this time. The last one stays longer.
const IDLE_MAX: Duration = Duration::from_secs(10);
const LAST_IDLE_MAX: Duration = Duration::from_secs(60);
/// After a connect has failed, or a connection was given up, the pool does not grow for this long. That is longer than the pause
/// of a lane, so a node without any connection gets the free place.
const HELD: Duration = Duration::from_secs(6);
const GIVES_UP_EVERY: Duration = Duration::from_secs(30);
const TICK: Duration = Duration::from_secs(1);

/// How many connections a pool opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// One for each busy lane.
    Freely,
    /// The same, but other nodes and sinks may wait for a place at the target. So the pool gives up one from time to time.
    Scarce,
    AtMost(usize),
}

pub(crate) struct Pool {
    sharing: Sharing,
    /// The lanes wait here in their order.
    line: tokio::sync::Mutex<()>,
    changed: Notify,
    state: Mutex<State>,
}

struct State {
    /// The one that was used last is at the end.
    idle: Vec<(Open, Instant)>,
    /// The connections that lanes hold or are opening.
    lent: usize,
    grows_from: Instant,
    gives_up_at: Instant,
    has_sweeper: bool,
}

struct Open {
    connection: Box<dyn Connection>,
    since: Instant,
}

/// A lane's use of a connection. That is closed at the end, unless [`Loan::give_back`] is called.
pub(crate) struct Loan {
    open: Open,
    place: Place,
}

/// Counts as lent until it is dropped.
struct Place(Arc<Pool>);

impl Pool {
    pub fn new(sharing: Sharing) -> Arc<Self> {
        let now = Instant::now();
        Arc::new(Self {
            sharing,
            line: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            state: Mutex::new(State {
                idle: Vec::new(),
                lent: 0,
                grows_from: now,
                gives_up_at: now + GIVES_UP_EVERY,
                has_sweeper: false,
            }),
        })
    }

    /// Fails only if `connect` has failed, and the pool has no other connection to wait for.
    pub async fn borrow<F>(self: &Arc<Self>, connect: impl Fn() -> F) -> Result<Loan, Failure>
    where
        F: Future<Output = Result<Box<dyn Connection>, Failure>>,
    {
        loop {
            let (place, idle) = self.wait_in_line().await;
            if let Some(open) = idle {
                return Ok(Loan { open, place });
            }
            let (since, connected) = (Instant::now(), connect().await);
            let mut state = self.state.lock();
            let is_only = state.count() == 1;
            state.grows_from = match connected {
                Ok(_) if is_only => since,
                Ok(_) => state.grows_from,
                Err(_) => Instant::now() + HELD,
            };
            drop(state);
            if connected.is_ok() || is_only {
                let open = connected.map(|connection| Open { connection, since })?;
                return Ok(Loan { open, place });
            }
        }
    }

    /// Gives an idle connection, or the right to open one.
    async fn wait_in_line(self: &Arc<Self>) -> (Place, Option<Open>) {
        let _first = self.line.lock().await;
        loop {
            if let Some(idle) = self.take(Instant::now()) {
                return (Place(Arc::clone(self)), idle);
            }
            let _ = timeout(TICK, self.changed.notified()).await;
        }
    }

    fn take(&self, now: Instant) -> Option<Option<Open>> {
        let mut state = self.state.lock();
        state.sweep(now);
        let idle = state.idle.pop().map(|(open, _)| open);
        let is_full = matches!(self.sharing, Sharing::AtMost(max) if state.lent >= max);
        let is_free = idle.is_some() || state.lent == 0 || !is_full && now >= state.grows_from;
        state.lent += usize::from(is_free);
        is_free.then_some(idle)
    }

    async fn sweep_while_idle(pool: Weak<Self>) {
        let sweep = |pool: Arc<Self>| {
            let mut state = pool.state.lock();
            state.sweep(Instant::now());
            state.has_sweeper = !state.idle.is_empty();
            state.has_sweeper
        };
        while pool.upgrade().is_some_and(sweep) {
            sleep(TICK).await;
        }
    }
}

impl State {
    fn count(&self) -> usize {
        self.idle.len() + self.lent
    }

    fn sweep(&mut self, now: Instant) {
        let mut count = self.count();
        self.idle.retain(|(open, idle_since)| {
            let idle_max = if count > 1 { IDLE_MAX } else { LAST_IDLE_MAX };
            let stays = open.connection.is_open()
                && now < (open.since + AGE_MAX).min(*idle_since + idle_max);
            count -= usize::from(!stays);
            stays
        });
    }
}

impl Loan {
    pub fn connection(&mut self) -> &mut dyn Connection {
        &mut *self.open.connection
    }

    pub fn give_back(self) {
        let (pool, now) = (&self.place.0, Instant::now());
        let mut state = pool.state.lock();
        if !self.open.connection.is_open() {
            return;
        }
        if pool.sharing == Sharing::Scarce && state.count() > 1 && now >= state.gives_up_at {
            (state.grows_from, state.gives_up_at) = (now + HELD, now + GIVES_UP_EVERY);
            return;
        }
        state.idle.push((self.open, now));
        if !std::mem::replace(&mut state.has_sweeper, true) {
            tokio::spawn(Pool::sweep_while_idle(Arc::downgrade(pool)));
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.0.state.lock().lent -= 1;
        self.0.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::{BoxFuture, join_all};
    use tokio::sync::{OwnedSemaphorePermit, Semaphore};

    use super::*;
    use crate::batch::Item;
    use crate::targets::Tested;

    struct Seat {
        _permit: OwnedSemaphorePermit,
    }

    impl Connection for Seat {
        fn send<'a>(
            &'a mut self,
            _: &'a mut [Item],
            _: Instant,
        ) -> BoxFuture<'a, Result<(), Failure>> {
            unreachable!("a pool sends nothing")
        }

        fn test(&mut self) -> BoxFuture<'_, Result<Tested, Failure>> {
            unreachable!("a pool tests nothing")
        }

        fn is_open(&self) -> bool {
            true
        }
    }

    /// Runs eight busy lanes against a server with these seats. Returns the longest wait of a lane.
    async fn work(pool: &Arc<Pool>, seats: &Arc<Semaphore>, from_s: u64) -> Duration {
        let connect = || async {
            let permit = Arc::clone(seats)
                .try_acquire_owned()
                .map_err(Failure::away)?;
            Ok(Box::new(Seat { _permit: permit }) as _)
        };
        let lane = |_| async {
            sleep(Duration::from_secs(from_s)).await;
            let (began, mut served, mut longest) = (Instant::now(), Instant::now(), Duration::ZERO);
            while began.elapsed() < Duration::from_secs(200) {
                let loan = pool.borrow(connect).await;
                longest = longest.max(served.elapsed());
                let Ok(loan) = loan else {
                    sleep(Duration::from_secs(5)).await;
                    continue;
                };
                sleep(Duration::from_millis(100)).await;
                loan.give_back();
                served = Instant::now();
            }
            longest
        };
        let waits = join_all((0..8).map(lane)).await;
        waits.into_iter().max().unwrap_or_default()
    }

    #[tokio::test(start_paused = true)]
    async fn lanes_take_turns_at_one_connection() {
        let longest = work(&Pool::new(Sharing::Scarce), &Arc::new(Semaphore::new(1)), 0).await;
        assert!(longest < Duration::from_secs(2), "{longest:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_sink_makes_room_for_one_without_a_connection() {
        let seats = Arc::new(Semaphore::new(8));
        let pools = [Pool::new(Sharing::Scarce), Pool::new(Sharing::Scarce)];
        let (first, second) = tokio::join!(work(&pools[0], &seats, 0), work(&pools[1], &seats, 1));
        assert!(first < Duration::from_secs(2), "{first:?}");
        assert!(second < GIVES_UP_EVERY + HELD, "{second:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_closed() {
        let (pool, seats) = (Pool::new(Sharing::AtMost(3)), Arc::new(Semaphore::new(8)));
        work(&pool, &seats, 0).await;
        for (wait, open) in [(Duration::ZERO, 3), (IDLE_MAX, 1), (LAST_IDLE_MAX, 0)] {
            sleep(wait + TICK).await;
            assert_eq!(8 - seats.available_permits(), open);
        }
    }
}
