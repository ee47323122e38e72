//! Keeps the allocator from holding memory that the node has freed. mimalloc gives pages back only while their thread allocates
//! much. But the cluster's tasks move between threads, so an idle thread would keep what its last work took.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mimalloc::sys::mi_option_page_max_reclaim;

/// Memory that is needed again must be mapped again, so the interval is long.
const INTERVAL: Duration = Duration::from_secs(10);
/// The least time between two releases after blocking work on one thread.
const AFTER_WORK_INTERVAL: Duration = Duration::from_millis(20);
/// An idle thread for blocking work ends after this time, which frees its pages.
pub const IDLE_THREAD_MAX: Duration = Duration::from_secs(1);

static IS_TIGHT: AtomicBool = AtomicBool::new(false);

/// While the memory is tight, threads keep as few pages as they can. That costs CPU time.
pub fn set_tight(is_tight: bool) {
    IS_TIGHT.store(is_tight, Ordering::Relaxed);
    // A thread that frees memory in one of its former pages takes that page back, up to this many of one size. No other thread can
    // use it then. The default has no limit.
    mimalloc::option_set(mi_option_page_max_reclaim, if is_tight { 0 } else { 4 });
}

/// Call it after blocking work, because the thread may then be idle for long.
pub fn release_after_work() {
    thread_local! {
        static DUE: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    if IS_TIGHT.load(Ordering::Relaxed) && DUE.get().is_none_or(|due| due <= Instant::now()) {
        release();
        DUE.set(Some(Instant::now() + AFTER_WORK_INTERVAL));
    }
}

/// Releases the free memory of the calling thread, and the free memory that belongs to no thread.
pub fn release() {
    mimalloc::collect(true);
}

/// Calls [`release`] now and then. Never resolves.
pub async fn release_periodically() {
    loop {
        tokio::time::sleep(INTERVAL).await;
        release();
    }
}
