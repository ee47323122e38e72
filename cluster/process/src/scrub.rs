//! The common parts of a scrub: a slow read of stored files, which finds damage while the node can still repair it.

use std::fmt::Display;
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::time::{Duration, Instant};

use rustix::fs::{Advice, fadvise};

/// The size of one read.
pub const READ_BYTES: usize = 256 << 10;
const BYTES_PER_S_MAX: f64 = (32 << 20) as f64;

/// Makes the next reads of the first `bytes` come from the disk. The page cache would hide damage until the machine restarts.
pub fn bypass_cache(file: &File, bytes: u64) {
    // These are only hints. Reading ahead would defeat the limit on the rate.
    let _ = fadvise(file, 0, None, Advice::Random);
    let _ = fadvise(file, 0, NonZeroU64::new(bytes.max(1)), Advice::DontNeed);
}

/// Runs a read of `bytes`, and then sleeps. This limits the rate, and leaves at least half of the disk's time to others.
pub fn paced(bytes: usize, read: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let began = Instant::now();
    read()?;
    let least = Duration::from_secs_f64(bytes as f64 / BYTES_PER_S_MAX);
    std::thread::sleep(began.elapsed().max(least));
    Ok(())
}

/// Tells whether an error says nothing about the file.
pub fn is_transient(error: &io::Error) -> bool {
    crate::descriptors::is_shortage(error) || error.kind() == io::ErrorKind::OutOfMemory
}

/// Logs and counts a damaged file.
pub fn report(error: &dyn Display) {
    metrics::counter!("flotte_damaged_files_total").increment(1);
    tracing::error!(%error, "a file is damaged, so the node replaces it from memory: check the disk");
}
