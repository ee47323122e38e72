//! Runs a test's future, waits for conditions, and makes names that no other test uses.

use std::fs::OpenOptions;
use std::future::Future;
use std::io::Write as _;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The polling interval for conditions.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// Runs a test body with two worker threads, so its clients continue while the body blocks.
pub fn block_on<F: Future>(body: F) -> F::Output {
    let mut output = None;
    // Tests share one instance of the runtime's code. An instance for each test would take long to compile.
    block_on_dyn(Box::pin(async { output = Some(body.await) }));
    output.expect("the body has ended")
}

fn block_on_dyn(body: Pin<Box<dyn Future<Output = ()> + '_>>) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).enable_all();
    builder.thread_name(test_name());
    builder.build().expect("a runtime starts").block_on(body);
}

/// The name of the running test. It is empty on a thread that a test has spawned by itself.
pub fn test_name() -> String {
    let thread = std::thread::current();
    thread.name().unwrap_or_default().to_owned()
}

/// Prints a measured time or cost. `tests/bench/limits` holds its limit, and judges it with a release build.
pub fn figure(name: &str, value: f64) {
    println!("figure: {name} = {value:.3}");
}

/// Appends a line to the file that an environment variable names, if it is set.
pub(crate) fn append_line(variable: &str, line: &str) {
    let Some(path) = std::env::var_os(variable) else {
        return;
    };
    let file = OpenOptions::new().create(true).append(true).open(&path);
    let written = file.and_then(|mut file| {
        file.write_all(
            format!(
                "{line}
"
            )
            .as_bytes(),
        )
    });
    assert!(written.is_ok(), "{variable}: {path:?}: {written:?}");
}

/// Polls `condition` until it returns a value. After `limit`, panics with `what` in the message.
pub async fn until<T, F, Fut>(limit: Duration, what: &str, mut condition: F) -> T
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Option<T>>,
{
    let start = Instant::now();
    loop {
        if let Some(value) = condition().await {
            return value;
        }
        assert!(start.elapsed() < limit, "not within {limit:?}: {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// As [`until`], for a thread that may block.
pub fn until_blocking<T>(
    limit: Duration,
    what: &str,
    mut condition: impl FnMut() -> Option<T>,
) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(start.elapsed() < limit, "not within {limit:?}: {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A short alphanumeric name that no other test of any run against the same broker uses.
pub fn fresh(prefix: &str) -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    format!("{prefix}{:x}x{number}", std::process::id())
}

/// The default timeout for an expected event. `FLOTTE_TEST_PATIENCE_S` overrides it.
pub fn patience() -> Duration {
    let seconds = std::env::var("FLOTTE_TEST_PATIENCE_S")
        .ok()
        .and_then(|text| text.parse().ok());
    Duration::from_secs(seconds.unwrap_or(15))
}

/// The seed of a test's random choices: `FLOTTE_TEST_SEED`, or 1. `tests/run --long` sets a fresh one.
pub fn seed() -> u64 {
    let given = std::env::var("FLOTTE_TEST_SEED").ok();
    given.map_or(1, |text| {
        text.parse().expect("FLOTTE_TEST_SEED is a number")
    })
}
