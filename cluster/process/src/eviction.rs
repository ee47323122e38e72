//! Limits connections that have not sent their request yet. Each holds a scarce resource, such as a descriptor. When a new
//! connection needs the resource, the longest waiter is evicted, because a legitimate peer sends its request quickly.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

/// A waiter keeps its place for at least this long. Otherwise a burst of silent connections evicts it before the node has read
/// a request that has already arrived.
const GRACE: Duration = Duration::from_millis(5);

/// A fixed number of places. When all are taken, a new connection gets the place of the longest waiter in the queue. A connection
/// that is not in the queue keeps its place.
#[derive(Clone, Debug)]
pub struct Places {
    free: Arc<Semaphore>,
    /// Number of places freed in advance, because an evicted connection takes a moment to close.
    ahead: usize,
    queue: Arc<EvictionQueue>,
}

impl Places {
    /// Creates `count` free places.
    pub fn new(count: usize) -> Self {
        Self {
            free: Arc::new(Semaphore::new(count)),
            ahead: count.div_ceil(4),
            queue: Arc::default(),
        }
    }

    /// The queue of connections that may be evicted.
    pub fn queue(&self) -> &Arc<EvictionQueue> {
        &self.queue
    }

    /// Takes a place if one is free.
    pub fn try_take(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_owned().ok()
    }

    /// Waits for a place. Dropping the permit frees the place. Calls `evicted` for each eviction.
    pub async fn take(&self, evicted: impl Fn()) -> Option<OwnedSemaphorePermit> {
        loop {
            if self.free.available_permits() < self.ahead && self.queue.evict_oldest(GRACE) {
                evicted();
            }
            let free = Arc::clone(&self.free).acquire_owned();
            if let Ok(permit) = timeout(GRACE, free).await {
                return permit.ok();
            }
        }
    }
}

/// The waiters in arrival order, one per [`Place`]. The caller must limit their number.
#[derive(Debug, Default)]
pub struct EvictionQueue {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    waiting: BTreeMap<u64, Waiting>,
}

#[derive(Debug)]
struct Waiting {
    since: Instant,
    signal: Arc<EvictionSignal>,
}

/// A waiter's eviction signal, shared by all its queues. `None` after it was evicted or has left. Lock order: the queue first.
type EvictionSignal = Mutex<Option<oneshot::Sender<()>>>;

/// A waiter's position in one or more queues. Dropping it leaves the queues.
#[derive(Debug)]
pub struct Place {
    /// Each queue, with the waiter's number in it.
    queues: Vec<(Arc<EvictionQueue>, u64)>,
    signal: Arc<EvictionSignal>,
    /// `None` after the eviction signal was received.
    sent_away: Option<oneshot::Receiver<()>>,
}

impl EvictionQueue {
    /// Joins the end of the queue.
    pub fn enter(self: &Arc<Self>) -> Place {
        let (sender, sent_away) = oneshot::channel();
        let place = Place {
            queues: Vec::new(),
            signal: Arc::new(Mutex::new(Some(sender))),
            sent_away: Some(sent_away),
        };
        place.also_in(self)
    }

    /// Evicts the longest waiter if it has waited at least `after`. Returns whether a waiter was evicted.
    pub fn evict_oldest(&self, after: Duration) -> bool {
        let mut state = self.state.lock();
        loop {
            let first = state.waiting.first_entry();
            let first = first.filter(|first| first.get().since.elapsed() >= after);
            let Some(waiting) = first.map(|first| first.remove()) else {
                return false;
            };
            // Without a sender, another queue has already evicted this waiter. It must not count twice.
            if let Some(sender) = waiting.signal.lock().take() {
                // Ignore the error: a waiter that is leaving right now also frees its place.
                let _ = sender.send(());
                return true;
            }
        }
    }

    /// Whether any waiter has waited at least `after`.
    pub fn has(&self, after: Duration) -> bool {
        let state = self.state.lock();
        let first = state.waiting.first_key_value();
        first.is_some_and(|(_, waiting)| waiting.since.elapsed() >= after)
    }
}

impl Place {
    /// Waits in another queue, too.
    pub fn also_in(mut self, queue: &Arc<EvictionQueue>) -> Self {
        let mut state = queue.state.lock();
        let number = state.next;
        state.next += 1;
        let (since, signal) = (Instant::now(), Arc::clone(&self.signal));
        state.waiting.insert(number, Waiting { since, signal });
        drop(state);
        self.queues.push((Arc::clone(queue), number));
        self
    }

    /// Ready once the waiter is evicted.
    pub fn poll_sent_away(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(sent_away) = &mut self.sent_away {
            let _ = ready!(sent_away.poll_unpin(cx));
            self.sent_away = None;
        }
        Poll::Ready(())
    }

    /// Leaves all queues. Returns `false` if the waiter was already evicted.
    pub fn leave(&mut self) -> bool {
        let stayed = self.signal.lock().take().is_some();
        for (queue, number) in self.queues.drain(..) {
            queue.state.lock().waiting.remove(&number);
        }
        stayed
    }

    /// Resolves once the waiter is evicted. Cancel-safe.
    pub async fn sent_away(&mut self) {
        std::future::poll_fn(|cx| self.poll_sent_away(cx)).await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(queue: &EvictionQueue) -> usize {
        queue.state.lock().waiting.len()
    }

    #[tokio::test]
    async fn a_new_connection_evicts_only_a_waiting_one() {
        let places = Arc::new(Places::new(2));
        let busy = places.take(|| ()).await;
        let waiting = places.take(|| ()).await;
        let mut place = places.queue().enter();
        let gone = tokio::spawn(async move {
            place.sent_away().await;
            drop(waiting);
        });
        let newcomer = places.take(|| ()).await;
        assert!(newcomer.is_some() && gone.await.is_ok());
        let late = timeout(3 * GRACE, places.take(|| ()));
        assert!(late.await.is_err(), "both are busy");
        drop(busy);
        assert!(places.take(|| ()).await.is_some());
    }

    #[tokio::test]
    async fn a_waiter_has_time_to_send_its_request() {
        let places = Places::new(1);
        let waiting = places.take(|| ()).await;
        let (entered, mut place) = (Instant::now(), places.queue().enter());
        let evicted = async {
            place.sent_away().await;
            drop(waiting);
            entered.elapsed()
        };
        let (_, after) = tokio::join!(places.take(|| ()), evicted);
        assert!(after >= GRACE, "evicted after {after:?}");
    }

    #[tokio::test]
    async fn the_longest_waiter_is_evicted_first() {
        let queue = Arc::new(EvictionQueue::default());
        let now = Duration::ZERO;
        assert!(!queue.evict_oldest(now) && !queue.has(now));
        let (gone, mut first, mut second) = (queue.enter(), queue.enter(), queue.enter());
        drop(gone);
        assert_eq!(waiting(&queue), 2);
        assert!(!queue.evict_oldest(Duration::from_secs(60)) && queue.has(now));
        assert!(queue.evict_oldest(now));
        assert!(!first.leave());
        first.sent_away().await;
        assert!(second.sent_away().now_or_never().is_none());
        drop(first);
        assert!(queue.evict_oldest(now) && !queue.evict_oldest(now));
        second.sent_away().await;
        assert!(queue.enter().leave() && waiting(&queue) == 0);
    }

    #[tokio::test]
    async fn a_waiter_in_two_queues_is_evicted_once() {
        let (all, some) = (
            Arc::new(EvictionQueue::default()),
            Arc::new(EvictionQueue::default()),
        );
        let mut both = all.enter().also_in(&some);
        let now = Duration::ZERO;
        assert!(some.evict_oldest(now) && !all.evict_oldest(now));
        both.sent_away().await;
        assert!(!both.leave());
        drop(all.enter().also_in(&some));
        assert_eq!((waiting(&all), waiting(&some)), (0, 0));
    }
}
