//! Keeps slow calls out of the way of the others. A port has few slots for connections, and a busy one is never evicted. So a call that may
//! wait for long moves its connection into the *annex*, which has many. `/readyz` then always finds a slot.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster::descriptors::reserve;
use flotte_cluster::eviction::{EvictionQueue, Places};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// The descriptors that all ports together may take from the node's reserve, without the annex.
const OF_PORTS: usize = 640;
/// Requests leave this many places to publishes, or half of all.
const PUBLISHES_MIN: usize = 128;
const PUBLISHES_MAX: usize = 1_024;
/// If the annex is full, a publish waits this long for a place. It holds its slot meanwhile, so further callers wait in the kernel.
const PLACE_WITHIN: Duration = Duration::from_millis(500);
/// After such a wait has failed, no publish waits for this long.
const STUCK_FOR: Duration = Duration::from_secs(10);

/// The places for slow calls, for the port and the socket together.
pub(crate) struct Annex {
    /// An idle connection stays here until another needs its place.
    places: Places,
    /// Together these are as many as the places.
    requests: Arc<Semaphore>,
    publishes: Arc<Semaphore>,
    stuck_until: Mutex<Instant>,
}

/// The slots of one port.
#[derive(Clone)]
pub(crate) struct Slots {
    places: Places,
    /// Publishes may keep half of the slots.
    publishes: Arc<Semaphore>,
    annex: Arc<Annex>,
}

/// The slot of one connection. A handler that reads its request itself finds it among the extensions.
pub(crate) struct Slot {
    slots: Slots,
    held: Mutex<Held>,
    /// Cancelled when the connection has ended.
    pub closed: CancellationToken,
}

struct Held {
    _permit: Option<OwnedSemaphorePermit>,
    is_in_annex: bool,
}

impl Annex {
    /// The node keeps a quarter of its reserve of descriptors for its own files. With few of them, the annex gets an eighth.
    pub fn new(requests_max: usize) -> Arc<Self> {
        let reserve = reserve() as usize;
        let spare = (reserve / 4 * 3).saturating_sub(OF_PORTS).max(reserve / 8);
        let requests = requests_max.min(spare - PUBLISHES_MIN.min(spare / 2));
        let publishes = PUBLISHES_MAX.min(spare - requests);
        Arc::new(Self {
            places: Places::new(requests + publishes),
            requests: Arc::new(Semaphore::new(requests)),
            publishes: Arc::new(Semaphore::new(publishes)),
            stuck_until: Mutex::new(Instant::now()),
        })
    }

    async fn admit_publish(&self) -> Option<OwnedSemaphorePermit> {
        let publishes = Arc::clone(&self.publishes);
        if Instant::now() < *self.stuck_until.lock() {
            return publishes.try_acquire_owned().ok();
        }
        let waited = timeout(PLACE_WITHIN, publishes.acquire_owned()).await;
        if waited.is_err() {
            *self.stuck_until.lock() = Instant::now() + STUCK_FOR;
        }
        waited.ok()?.ok()
    }
}

impl Slots {
    pub fn new(count: usize, annex: &Arc<Annex>) -> Self {
        Self {
            places: Places::new(count),
            publishes: Arc::new(Semaphore::new(count / 2)),
            annex: Arc::clone(annex),
        }
    }

    /// Waits for a slot, and evicts an idle connection if need be.
    pub async fn take(&self) -> Arc<Slot> {
        let held = Held {
            _permit: self.places.take(|| super::ended("room")).await,
            is_in_annex: false,
        };
        Arc::new(Slot {
            slots: self.clone(),
            held: Mutex::new(held),
            closed: CancellationToken::new(),
        })
    }
}

impl Slot {
    /// Hold the permit during `POST /publish`. Returns `None` if too many wait.
    pub async fn admit_publish(&self) -> Option<OwnedSemaphorePermit> {
        if !self.held.lock().is_in_annex
            && let Ok(permit) = Arc::clone(&self.slots.publishes).try_acquire_owned()
        {
            return Some(permit);
        }
        let permit = self.slots.annex.admit_publish().await?;
        self.move_to_annex().await;
        Some(permit)
    }

    /// The same for `POST /requests`.
    pub async fn admit_request(&self) -> Option<OwnedSemaphorePermit> {
        let permit = Arc::clone(&self.slots.annex.requests)
            .try_acquire_owned()
            .ok()?;
        self.move_to_annex().await;
        Some(permit)
    }

    /// Where the connection waits while it is idle.
    pub(super) fn queue(&self) -> &Arc<EvictionQueue> {
        if self.held.lock().is_in_annex {
            self.slots.annex.places.queue()
        } else {
            self.slots.places.queue()
        }
    }

    /// Frees the slot, also if a handler still runs.
    pub(super) fn close(&self) {
        self.closed.cancel();
        self.held.lock()._permit = None;
    }

    async fn move_to_annex(&self) {
        if self.held.lock().is_in_annex {
            return;
        }
        let places = &self.slots.annex.places;
        let _permit = match places.try_take() {
            None => places.take(|| super::ended("room")).await,
            free => free,
        };
        *self.held.lock() = Held {
            _permit,
            is_in_annex: true,
        };
    }
}
