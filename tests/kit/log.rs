//! A node's output across restarts: bounded, searchable, and printed when a test fails.

use std::collections::VecDeque;
use std::io::{BufRead as _, BufReader, Read};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Lines kept for each node. Older lines are dropped.
const LINES_MAX: usize = 20_000;
/// Begins the line that marks a start of the process.
const MARK: &str = "--- ";
/// The panic hook of a node writes these words, as the default one does.
const PANIC: &str = " panicked at ";
/// A node writes these words when a comparison of replicas fails.
pub const DIFFERS: &str = "the local replica differs from that of the leader";
/// A node writes these words when a check of its files fails.
pub const DAMAGED: &str = "a file is damaged, so the node replaces it";

#[derive(Default)]
pub struct Log {
    lines: Mutex<Lines>,
    grown: Condvar,
}

#[derive(Default)]
struct Lines {
    newest: VecDeque<String>,
    /// How many old lines were dropped.
    gone: usize,
    /// The number of the line that marks the newest start.
    newest_start: usize,
    /// How many output streams are still open.
    followed: usize,
    first_panic: Option<String>,
}

impl Log {
    /// Marks the start of a process.
    pub fn mark(&self, what: &str) {
        let mut lines = self.lock();
        lines.newest_start = lines.gone + lines.newest.len();
        drop(lines);
        self.add(format!("{MARK}{what}"));
    }

    pub fn add(&self, line: String) {
        let mut lines = self.lock();
        if lines.first_panic.is_none() && line.contains(PANIC) {
            lines.first_panic = Some(line.clone());
        }
        if lines.newest.len() == LINES_MAX {
            lines.newest.pop_front();
            lines.gone += 1;
        }
        lines.newest.push_back(line);
        self.grown.notify_all();
    }

    /// Adds every line of `output` until it ends, on a thread of its own.
    pub fn follow(self: &Arc<Self>, output: impl Read + Send + 'static) {
        let log = Arc::clone(self);
        log.lock().followed += 1;
        std::thread::spawn(move || {
            for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
                log.add(String::from_utf8_lossy(&line).into_owned());
            }
            log.lock().followed -= 1;
            log.grown.notify_all();
        });
    }

    /// Waits until all output streams are read to the end, because a process may exit before its last lines are read. Gives up
    /// after `limit`, because a child of the process may hold the streams open.
    pub fn wait_complete(&self, limit: Duration) {
        let waited = self
            .grown
            .wait_timeout_while(self.lock(), limit, |lines| lines.followed > 0);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }

    /// Waits up to `limit` until `pick` matches a line written since the latest start.
    pub fn find<T>(&self, limit: Duration, pick: impl Fn(&str) -> Option<T>) -> Option<T> {
        let deadline = Instant::now() + limit;
        let mut lines = self.lock();
        let mut seen = lines.newest_start;
        loop {
            let fresh = lines.newest.iter().skip(seen.saturating_sub(lines.gone));
            if let Some(found) = fresh.map(String::as_str).find_map(&pick) {
                return Some(found);
            }
            seen = lines.gone + lines.newest.len();
            let left = deadline.checked_duration_since(Instant::now())?;
            lines = self
                .grown
                .wait_timeout(lines, left)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    /// Whether the log of any start contains `needle`.
    pub fn contains(&self, needle: &str) -> bool {
        self.lock().newest.iter().any(|line| line.contains(needle))
    }

    /// The line of the first panic, even if it is no longer stored.
    pub fn first_panic(&self) -> Option<String> {
        self.lock().first_panic.clone()
    }

    /// The last lines, under a heading with `name`.
    pub fn tail(&self, name: &str) -> String {
        const SHOWN_LINES: usize = 120;
        let lines = self.lock();
        let from = lines.newest.len().saturating_sub(SHOWN_LINES);
        let shown: Vec<_> = lines.newest.iter().skip(from).map(String::as_str).collect();
        let total = lines.gone + lines.newest.len();
        format!("{MARK}log of {name}, {total} lines\n{}\n", shown.join("\n"))
    }

    /// All stored lines.
    pub fn whole(&self) -> String {
        self.lock()
            .newest
            .iter()
            .flat_map(|line| [line, "\n"])
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Duration = Duration::ZERO;

    #[test]
    fn lines_of_an_earlier_start_are_not_found() {
        let log = Log::default();
        log.mark("first");
        log.add("ready".to_owned());
        let ready = |line: &str| (line == "ready").then_some(());
        assert_eq!(log.find(NOW, ready), Some(()));
        log.mark("second");
        assert_eq!(log.find(NOW, ready), None);
        assert!(log.contains("ready"));
    }

    #[test]
    fn wait_complete_waits_for_the_last_line() {
        let log = Arc::new(Log::default());
        let (words, mut mouth) = std::io::pipe().expect("a pipe");
        log.follow(words);
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            std::io::Write::write_all(&mut mouth, b"last").expect("someone listens");
        });
        log.wait_complete(Duration::from_secs(10));
        assert!(log.contains("last"));
    }

    #[test]
    fn newest_lines_are_kept() {
        let log = Log::default();
        log.mark("start");
        for number in 0..LINES_MAX + 10 {
            log.add(number.to_string());
        }
        let last = (LINES_MAX + 9).to_string();
        assert_eq!(log.find(NOW, |line| (line == last).then_some(())), Some(()));
        assert_eq!(log.lock().newest.len(), LINES_MAX);
    }
}
