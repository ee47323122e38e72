//! The file descriptor limit of this process. Running out of descriptors is temporary and not a disk failure, so code that opens
//! the node's own files waits and retries.

use std::fmt::Display;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use metrics::counter;
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

use crate::log_limit::LogLimit;

/// The first pause before a retry. The pause doubles with each retry.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Enough for a few journal segments, links and callers, and for the current and the next snapshot of nine groups.
const RESERVE_MIN: u64 = 96;
/// Always enough: even with gigabytes of retained messages, the journal has only a few hundred segments.
const RESERVE_MAX: u64 = 4_096;

/// Rate limit for the log line about waiting, shared by all threads.
static LINES: Mutex<Option<LogLimit<()>>> = Mutex::new(None);

/// Set when the process shuts down. No thread waits after that.
static ENDS: AtomicBool = AtomicBool::new(false);

/// Number of threads that are waiting for a descriptor.
static WAITING: AtomicUsize = AtomicUsize::new(0);

/// Counts a thread in `WAITING` until dropped.
struct Waiting;

impl Waiting {
    fn begin() -> Self {
        WAITING.fetch_add(1, Ordering::Relaxed);
        Self
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        WAITING.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Whether the node itself is waiting for a descriptor. If so, a client must not get the next free one.
pub fn are_awaited() -> bool {
    WAITING.load(Ordering::Relaxed) > 0
}

/// Makes all current and future waits fail with their error, so the process can exit even without free descriptors.
pub fn stop_waiting() {
    ENDS.store(true, Ordering::Release);
}

/// The current descriptor limit. An operator can change it while the process runs.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Number of descriptors withheld from clients, in addition to those that a serving node has open. They are for the journal,
/// snapshots, links, and connections to the other ports. These connections get at most three quarters in total, see [`share`].
pub fn reserve() -> u64 {
    let limit = limit();
    (limit / 8).clamp(RESERVE_MIN, RESERVE_MAX).min(limit / 3)
}

/// Returns `eighths` eighths of the reserve, clamped to `1..=max`. This is the quota for non-essential connections.
pub fn share(eighths: u64, max: usize) -> usize {
    let share = usize::try_from(reserve() * eighths / 8).unwrap_or(usize::MAX);
    share.clamp(1, max)
}

/// Whether the error means that the process or the machine has reached its limit of open files.
pub fn is_shortage(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE))
}

/// Calls `open`, and blocks and retries while there are too many open files. Returns all other errors.
pub fn retry_on_shortage<T>(open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    patiently_where(is_shortage, open)
}

/// Like `retry_on_shortage`, for any error type. `is_shortage` selects the errors to retry. Each retry runs all of `open` again.
pub fn patiently_where<T, E: Display>(
    is_shortage: impl Fn(&E) -> bool,
    mut open: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let (mut pause, mut waiting) = (PAUSE, None);
    loop {
        match open() {
            Err(error) if is_shortage(&error) && !ENDS.load(Ordering::Acquire) => {
                waiting.get_or_insert_with(Waiting::begin);
                counter!("flotte_open_files_waits_total").increment(1);
                log(&error);
                sleep(pause);
                pause = (pause * 2).min(PAUSE_MAX);
            }
            opened => return opened,
        }
    }
}

fn log(error: &impl Display) {
    let mut lines = LINES.lock();
    let due = lines
        .get_or_insert_default()
        .handle((), Instant::now())
        .is_some();
    drop(lines);
    if due {
        tracing::error!(%error, limit = limit(), "the node cannot open its own files, and waits: raise the limit of open files (LimitNOFILE of the service or `ulimit -n`; the system-wide limit is fs.file-max)");
    }
}

/// Runs `work` while the process cannot open files. Panics if `work` waits for a descriptor. The limit would hit all tests
/// of this process, so the calling test is repeated in a process of its own.
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used)]
pub fn without_any<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) {
    const ALONE: &str = "FLOTTE_TEST_ALONE";
    // Tests that run in parallel have a thread with their name.
    let thread = std::thread::current();
    let test = thread.name().filter(|name| *name != "main");
    if let Some(test) = test.filter(|_| std::env::var_os(ALONE).is_none()) {
        let mut again = std::process::Command::new(std::env::current_exe().unwrap());
        let output = again.args([test, "--exact"]).env(ALONE, "1").output();
        let said = String::from_utf8(output.unwrap().stdout).unwrap();
        return assert!(said.contains("ok. 1 passed"), "{said}");
    }
    let before = getrlimit(Resource::Nofile);
    let none = rustix::process::Rlimit {
        current: Some(0),
        ..before
    };
    let (sender, done) = std::sync::mpsc::channel();
    rustix::process::setrlimit(Resource::Nofile, none).unwrap();
    std::thread::spawn(move || sender.send(work()));
    let done = done.recv_timeout(Duration::from_secs(5));
    rustix::process::setrlimit(Resource::Nofile, before).unwrap();
    done.expect("the work needs no new descriptor");
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_descriptor_shortages_are_retried() {
        let mut errors = vec![Errno::NFILE, Errno::MFILE, Errno::MFILE];
        let opened = retry_on_shortage(|| {
            assert_eq!(are_awaited(), errors.len() < 3, "clients have to wait");
            errors.pop().map_or(Ok(7), |errno| Err(errno.into()))
        });
        assert_eq!((opened.unwrap(), errors.len()), (7, 0));
        assert!(!are_awaited());
        let mut asked = 0;
        let broken = retry_on_shortage(|| {
            asked += 1;
            Err::<(), _>(Errno::IO.into())
        });
        assert_eq!(Errno::from_io_error(&broken.unwrap_err()), Some(Errno::IO));
        assert_eq!(asked, 1);
    }
}
