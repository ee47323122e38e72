//! The connections that the lanes of a sink on one node share. A lane holds one only during an attempt. So all lanes go on while
//! the target allows this node a single connection.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::targets::{Connection, Failure};

/// A connection of this age is replaced, to find new secrets and addresses.
const AGE_MAX: Duration = Duration::from_secs(300);
/// An idle connection is closed after this time. The last one stays longer.
const IDLE_MAX: Duration = Duration::from_secs(10);
const LAST_IDLE_MAX: Duration = Duration::from_secs(60);
/// A place that a pool has given up stays free for this long. That is longer than the pause of a lane, so a node without any
/// connection gets it.
const HELD: Duration = Duration::from_secs(6);
const GIVES_UP_EVERY: Duration = Duration::from_secs(10);
/// A full pooler does not refuse a client, but lets it wait. So a spare connect may take only this much longer than twice the first.
const SPARE_WITHIN: Duration = Duration::from_secs(2);
/// A target that has refused a further connection is not asked for more within this time.
const FULL_FOR: Duration = Duration::from_secs(60);
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How many connections a pool opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sharing {
    /// One for each busy lane.
    Freely,
    /// The same, but other nodes and sinks may wait for a place at the target. So the pool gives up one from time to time, and all
    /// spare ones when the target is full.
    Scarce,
    AtMost(usize),
}

/// Where a pool gets its connections.
pub(crate) trait Source: Send + Sync {
    fn sharing(&self) -> Sharing;

    /// It must have a timeout.
    fn connect(&self) -> BoxFuture<'static, Result<Box<dyn Connection>, Failure>>;
}

pub(crate) struct Pool {
    source: Box<dyn Source>,
    /// The lanes wait here in their order.
    line: tokio::sync::Mutex<()>,
    changed: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The one that was used last is at the end.
    idle: Vec<(Open, Instant)>,
    lent: usize,
    /// The connects for spare connections. They may hang, so an empty pool begins one of its own.
    opening: usize,
    opens_first: bool,
    /// The time that the last connect of an empty pool has taken.
    first_took: Duration,
    /// The lanes that hold a connection, or wait for one.
    lanes: usize,
    /// The last connect that has failed while the pool had no connection, and the count of those.
    failure: Option<Failure>,
    failures: u64,
    /// Limits for the number of connections, and when they end.
    caps: Vec<(usize, Instant)>,
    gives_up_at: Option<Instant>,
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

/// Counts a lane until it is dropped.
struct Place {
    pool: Arc<Pool>,
    is_lent: bool,
}

impl Pool {
    pub fn new(source: impl Source + 'static) -> Arc<Self> {
        Arc::new(Self {
            source: Box::new(source),
            line: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            state: Mutex::default(),
        })
    }

    /// Takes the first connection that is free, old or new. Fails only if a connect fails while the pool has none to wait for.
    pub async fn borrow(self: &Arc<Self>) -> Result<Loan, Failure> {
        let failures = {
            let mut state = self.state.lock();
            state.lanes += 1;
            state.failures
        };
        let mut place = Place {
            pool: Arc::clone(self),
            is_lent: false,
        };
        let _first = self.line.lock().await;
        loop {
            if let Some(open) = self.take(failures)? {
                place.is_lent = true;
                return Ok(Loan { open, place });
            }
            let _ = timeout(CHECK_EVERY, self.changed.notified()).await;
        }
    }

    /// Without an idle connection, the pool grows, at most to twice its size at once.
    fn take(self: &Arc<Self>, failures: u64) -> Result<Option<Open>, Failure> {
        let mut state = self.state.lock();
        let max = self.sweep(&mut state).min(state.lanes);
        if let Some((open, _)) = state.idle.pop() {
            state.lent += 1;
            return Ok(Some(open));
        }
        if let Some(failure) = state.failure.as_ref().filter(|_| state.failures > failures) {
            return Err(failure.clone());
        }
        if state.lent == 0 && !std::mem::replace(&mut state.opens_first, true) {
            self.open(true, Duration::MAX);
        }
        let patience = match self.source.sharing() {
            Sharing::Scarce => 2 * state.first_took + SPARE_WITHIN,
            Sharing::Freely | Sharing::AtMost(_) => Duration::MAX,
        };
        while state.opening < state.lent && state.lent + state.opening < max {
            state.opening += 1;
            self.open(false, patience);
        }
        Ok(None)
    }

    fn open(self: &Arc<Self>, is_first: bool, patience: Duration) {
        let (pool, connect) = (Arc::downgrade(self), self.source.connect());
        tokio::spawn(async move {
            let began = Instant::now();
            let connected = timeout(patience, connect).await.map_err(Failure::away);
            pool.upgrade()
                .map(|pool| pool.handle_connect(connected.flatten(), is_first, began))
        });
    }

    fn handle_connect(
        self: &Arc<Self>,
        connected: Result<Box<dyn Connection>, Failure>,
        is_first: bool,
        began: Instant,
    ) {
        let (mut state, since) = (self.state.lock(), Instant::now());
        let count = state.count();
        state.opens_first &= !is_first;
        state.opening -= usize::from(!is_first);
        if count == 0 {
            state.caps.clear();
        }
        match connected {
            Ok(connection) => {
                state.failure = None;
                if is_first {
                    state.first_took = since - began;
                }
                self.keep(&mut state, Open { connection, since });
            }
            Err(failure) if count == 0 && is_first => {
                (state.failure, state.failures) = (Some(failure), state.failures + 1);
            }
            Err(_) if count == 0 => {}
            Err(_) if self.source.sharing() == Sharing::Scarce => {
                (state.caps).extend([(1, since + HELD), (count, since + FULL_FOR)]);
            }
            Err(_) => state.caps.push((count, since + HELD)),
        }
        self.changed.notify_one();
    }

    fn keep(self: &Arc<Self>, state: &mut State, open: Open) {
        state.idle.push((open, Instant::now()));
        self.sweep(state);
        if !std::mem::replace(&mut state.has_sweeper, true) {
            tokio::spawn(Self::sweep_while_idle(Arc::downgrade(self)));
        }
    }

    /// Closes the idle connections that must go. Returns how many the pool may have.
    fn sweep(&self, state: &mut State) -> usize {
        let (now, mut count) = (Instant::now(), state.count());
        state.caps.retain(|(_, until)| now < *until);
        let max = match self.source.sharing() {
            Sharing::AtMost(max) => max,
            Sharing::Freely | Sharing::Scarce => usize::MAX,
        };
        let max = state.caps.iter().fold(max, |max, (cap, _)| max.min(*cap));
        state.idle.retain(|(open, idle_since)| {
            let idle_max = if count > 1 { IDLE_MAX } else { LAST_IDLE_MAX };
            let stays = count <= max
                && open.connection.is_open()
                && now < (open.since + AGE_MAX).min(*idle_since + idle_max);
            count -= usize::from(!stays);
            stays
        });
        max
    }

    async fn sweep_while_idle(pool: Weak<Self>) {
        let sweep = |pool: Arc<Self>| {
            let mut state = pool.state.lock();
            pool.sweep(&mut state);
            state.has_sweeper = !state.idle.is_empty();
            state.has_sweeper
        };
        while pool.upgrade().is_some_and(sweep) {
            sleep(CHECK_EVERY).await;
        }
    }
}

impl State {
    fn count(&self) -> usize {
        self.idle.len() + self.lent
    }
}

impl Loan {
    pub fn connection(&mut self) -> &mut dyn Connection {
        &mut *self.open.connection
    }

    pub fn give_back(self) {
        let (Self { open, mut place }, now) = (self, Instant::now());
        let mut state = place.pool.state.lock();
        let count = state.count();
        (state.lent, place.is_lent) = (state.lent - 1, false);
        if place.pool.source.sharing() == Sharing::Scarce
            && count > 1
            && now >= *state.gives_up_at.get_or_insert(now + GIVES_UP_EVERY)
        {
            state.gives_up_at = None;
            state.caps.push((count - 1, now + HELD));
        }
        place.pool.keep(&mut state, open);
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        state.lanes -= 1;
        state.lent -= usize::from(self.is_lent);
        self.pool.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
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

    struct Server {
        sharing: Sharing,
        seats: Arc<Semaphore>,
        /// When it is full, it lets a client wait this long before it refuses.
        silence: Duration,
    }

    impl Source for Server {
        fn sharing(&self) -> Sharing {
            self.sharing
        }

        fn connect(&self) -> BoxFuture<'static, Result<Box<dyn Connection>, Failure>> {
            let seat = timeout(self.silence, Arc::clone(&self.seats).acquire_owned());
            Box::pin(async {
                let permit = seat.await.map_err(Failure::away)?.map_err(Failure::away)?;
                Ok(Box::new(Seat { _permit: permit }) as _)
            })
        }
    }

    fn pool(sharing: Sharing, seats: &Arc<Semaphore>, silence_s: u64) -> Arc<Pool> {
        Pool::new(Server {
            sharing,
            seats: Arc::clone(seats),
            silence: Duration::from_secs(silence_s),
        })
    }

    /// Runs eight busy lanes. Returns the longest wait of a lane.
    async fn work(pool: &Arc<Pool>, from_s: u64) -> Duration {
        let lane = |_| async {
            sleep(Duration::from_secs(from_s)).await;
            let (began, mut served, mut longest) = (Instant::now(), Instant::now(), Duration::ZERO);
            while began.elapsed() < Duration::from_secs(200) {
                let loan = pool.borrow().await;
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
    async fn lanes_take_turns_at_one_connection_whether_the_server_refuses_more_or_is_silent() {
        for silence_s in [0, 30] {
            let pool = pool(Sharing::Scarce, &Arc::new(Semaphore::new(1)), silence_s);
            let longest = work(&pool, 0).await;
            assert!(longest < Duration::from_secs(1), "{longest:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_lane_learns_of_a_silent_server_within_one_timeout() {
        let pool = &pool(Sharing::Scarce, &Arc::new(Semaphore::new(0)), 30);
        let lane = |number: u64| async move {
            sleep(Duration::from_secs(10 * number)).await;
            let answer = timeout(Duration::from_secs(31), pool.borrow()).await;
            assert!(matches!(answer, Ok(Err(_))));
        };
        join_all((0..8).map(lane)).await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_pool_does_not_wait_for_a_spare_connection_that_hangs() {
        struct SecondHangs(Mutex<u32>, Server);

        impl Source for SecondHangs {
            fn sharing(&self) -> Sharing {
                Sharing::Scarce
            }

            fn connect(&self) -> BoxFuture<'static, Result<Box<dyn Connection>, Failure>> {
                let mut count = self.0.lock();
                *count += 1;
                match *count {
                    2 => Box::pin(std::future::pending()),
                    _ => self.1.connect(),
                }
            }
        }

        let server = Server {
            sharing: Sharing::Scarce,
            seats: Arc::new(Semaphore::new(1)),
            silence: Duration::ZERO,
        };
        let pool = Pool::new(SecondHangs(Mutex::new(0), server));
        let first = pool.borrow().await;
        let lose = async move {
            sleep(CHECK_EVERY).await;
            drop(first);
        };
        let (second, ()) = tokio::join!(timeout(2 * CHECK_EVERY, pool.borrow()), lose);
        assert!(matches!(second, Ok(Ok(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_sink_makes_room_for_one_without_a_connection() {
        let seats = Arc::new(Semaphore::new(8));
        let pools = [(); 2].map(|()| pool(Sharing::Scarce, &seats, 0));
        let (first, second) = tokio::join!(work(&pools[0], 0), work(&pools[1], 1));
        assert!(first < Duration::from_secs(1), "{first:?}");
        assert!(second < GIVES_UP_EVERY + HELD, "{second:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn nine_pools_soon_share_nine_connections() {
        for (silence_s, together, limit_s) in [(0, 3, 12), (0, 1, 20), (30, 3, 20), (30, 1, 20)] {
            let seats = Arc::new(Semaphore::new(9));
            let pools = [(); 9].map(|()| pool(Sharing::Scarce, &seats, silence_s));
            let all = pools
                .iter()
                .zip(0..)
                .map(|(pool, at)| work(pool, at / together));
            let waits = join_all(all).await;
            assert!(
                waits.iter().all(|wait| wait.as_secs() < limit_s),
                "{silence_s}, {together}: {waits:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_are_closed() {
        let seats = Arc::new(Semaphore::new(8));
        let pool = pool(Sharing::AtMost(3), &seats, 0);
        work(&pool, 0).await;
        for (wait, open) in [(Duration::ZERO, 3), (IDLE_MAX, 1), (LAST_IDLE_MAX, 0)] {
            sleep(wait + CHECK_EVERY).await;
            assert_eq!(8 - seats.available_permits(), open);
        }
    }
}
