//! Keeps slow calls out of the way of the others. A port has few slots for connections, and a busy one is never evicted. So a call that may
//! wait for long moves its connection into the *annex*, which has many. `/readyz` then always finds a slot.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster::descriptors::{reserve, share};
use flotte_cluster::eviction::{EvictionQueue, Places};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::CONNECTIONS_MAX;

/// Strangers at the cluster port, and clients that are being refused, may each take this many descriptors from the node's reserve.
const STRANGERS_MAX: usize = 256;
/// Requests leave this many places to publishes, or half of all.
const PUBLISHES_MIN: usize = 128;
const PUBLISHES_MAX: usize = 1_024;
/// If the annex is full, a publish waits for a place until no other has got one for this long. It holds its slot meanwhile.
const STUCK_AFTER: Duration = Duration::from_secs(2);
/// A connection that has been idle for less time is evicted only if the annex is full. An event loop opens all its connections before it
/// writes to any.
const YOUNG: Duration = Duration::from_secs(1);

/// The places for slow calls, and for a burst of new connections. The port and the socket share them.
pub(crate) struct Annex {
    /// An idle connection stays here until another needs its place.
    places: Places,
    /// One permit for each place.
    calls: Arc<Semaphore>,
    requests: Arc<Semaphore>,
    /// When a publish has last got a place.
    moved_at: Mutex<Instant>,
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
        let of_ports =
            share(2, CONNECTIONS_MAX) + share(1, CONNECTIONS_MAX) + 2 * share(1, STRANGERS_MAX);
        let spare = (reserve / 4 * 3).saturating_sub(of_ports).max(reserve / 8);
        let requests = requests_max.min(spare - PUBLISHES_MIN.min(spare / 2));
        let count = spare.min(requests + PUBLISHES_MAX);
        Arc::new(Self {
            places: Places::new(count),
            calls: Arc::new(Semaphore::new(count)),
            requests: Arc::new(Semaphore::new(requests)),
            moved_at: Mutex::new(Instant::now()),
        })
    }

    async fn admit_publish(&self) -> Option<OwnedSemaphorePermit> {
        let permit = match Arc::clone(&self.calls).try_acquire_owned() {
            Ok(permit) => permit,
            Err(_) => {
                let left = STUCK_AFTER.checked_sub(self.moved_at.lock().elapsed())?;
                timeout(left, Arc::clone(&self.calls).acquire_owned())
                    .await
                    .ok()?
                    .ok()?
            }
        };
        *self.moved_at.lock() = Instant::now();
        Some(permit)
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
        let (own, annex) = (&self.places, &self.annex.places);
        let has_old = |places: &Places| places.queue().has(YOUNG);
        let held = |_permit, is_in_annex| Held {
            _permit,
            is_in_annex,
        };
        let held = match own.try_take() {
            Some(permit) => held(Some(permit), false),
            None if has_old(own) => held(take_from(own).await, false),
            None => match annex.try_take() {
                Some(permit) => held(Some(permit), true),
                None if has_old(annex) => held(take_from(annex).await, true),
                None => held(take_from(own).await, false),
            },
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
        if !self.is_in_annex()
            && let Ok(permit) = Arc::clone(&self.slots.publishes).try_acquire_owned()
        {
            return Some(permit);
        }
        let permit = self.slots.annex.admit_publish().await?;
        self.move_to_annex().await;
        Some(permit)
    }

    /// The same for `POST /requests`.
    pub async fn admit_request(&self) -> Option<[OwnedSemaphorePermit; 2]> {
        let Annex {
            requests, calls, ..
        } = &*self.slots.annex;
        let take = |permits: &Arc<Semaphore>| Arc::clone(permits).try_acquire_owned().ok();
        let permits = [take(requests)?, take(calls)?];
        self.move_to_annex().await;
        Some(permits)
    }

    pub(super) fn is_in_annex(&self) -> bool {
        self.held.lock().is_in_annex
    }

    /// Where the connection waits while it is idle.
    pub(super) fn queue(&self) -> &Arc<EvictionQueue> {
        if self.is_in_annex() {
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
        if self.is_in_annex() {
            return;
        }
        let places = &self.slots.annex.places;
        let _permit = match places.try_take() {
            None => take_from(places).await,
            free => free,
        };
        *self.held.lock() = Held {
            _permit,
            is_in_annex: true,
        };
    }
}

async fn take_from(places: &Places) -> Option<OwnedSemaphorePermit> {
    places.take(|| super::ended("room")).await
}
