//! Gives freed memory back to the operating system. mimalloc does that only while a thread allocates much, so a quiet node would
//! keep what its last peak took.

use std::time::Duration;

/// Memory that is needed again must be mapped again, so the interval is long.
const INTERVAL: Duration = Duration::from_secs(10);

/// A thread takes back at most this many of its former pages of one size, when it frees memory in them.
const RECLAIMED_PAGES_MAX: std::ffi::c_long = 4;

/// Lets all threads use the memory that one has freed. By default, a thread takes back all such pages. The cluster's tasks move
/// between threads, so idle threads would keep what a spill of queues has freed. [`release`] cannot reach that.
pub fn configure() {
    mimalloc::option_set(
        mimalloc::sys::mi_option_page_max_reclaim,
        RECLAIMED_PAGES_MAX,
    );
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
