//! Gives freed memory back to the operating system. mimalloc does that only while a thread allocates much, so a quiet node would
//! keep what its last peak took.

use std::time::Duration;

/// Memory that is needed again must be mapped again, so the interval is long.
const INTERVAL: Duration = Duration::from_secs(10);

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
