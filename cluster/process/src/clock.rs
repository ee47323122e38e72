//! The wall clock, and a monotonic clock that keeps running while the machine is suspended.

use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::time::{ClockId, clock_gettime};

/// This node's wall clock in ms since the epoch.
pub fn wall_ms() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// CLOCK_BOOTTIME in ns: monotonic, counts suspended time too.
pub fn boot_ns() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    seconds * 1_000_000_000 + u64::try_from(now.tv_nsec).unwrap_or(0)
}

/// The clock of [`boot_ns`] as an `Instant`. Do not compare it with `Instant::now()`, which stops while the machine is suspended.
pub fn boot_instant() -> Instant {
    static ORIGIN: LazyLock<(Instant, u64)> = LazyLock::new(|| (Instant::now(), boot_ns()));
    let (instant, ns) = *ORIGIN;
    instant + Duration::from_nanos(boot_ns().saturating_sub(ns))
}

/// The CPU time that the calling thread has used since its start.
pub fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
