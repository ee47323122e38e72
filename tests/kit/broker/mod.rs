//! Runs real `flotte` processes on free ports, each with its own data directory and log. A test can kill, pause and restart them.
//! The API is blocking because tests with different runtimes may share one broker.
//!
//! A test fails if one of its nodes panics, crashes, or exits although the test did not wait for that.

mod launch;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::log::Log;
use crate::run::{fresh, test_name, until_blocking};
use crate::{reaper, retries};
pub use launch::Launch;

/// How long a node may take from its start to the ready line; debug builds on busy machines are slow.
pub const START_LIMIT: Duration = Duration::from_secs(30);
/// How long a node may take to end after SIGTERM.
pub const STOP_LIMIT: Duration = Duration::from_secs(30);

/// The `flotte` binary: `FLOTTE_BIN`, or the one built beside this test executable.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("FLOTTE_BIN") {
        return path.into();
    }
    let test = std::env::current_exe().expect("the test knows its own path");
    let profile = test.ancestors().nth(2).expect("target/PROFILE/deps/TEST");
    let beside = profile.join("flotte");
    assert!(
        beside.exists(),
        "build it first, or set FLOTTE_BIN: {}",
        beside.display()
    );
    beside
}

/// A directory that is removed when this test process ends.
pub fn fresh_dir(name: &str) -> PathBuf {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let path = reaper::root().join(format!("{name}-{}", NEXT.fetch_add(1, Ordering::Relaxed)));
    std::fs::create_dir_all(&path).expect("a directory can be made");
    path
}

/// A node that was started.
pub struct Broker {
    /// The test that started the node.
    test: String,
    launch: Launch,
    /// Listeners that have no command-line flag, with their addresses from the ready line.
    learned: BTreeMap<String, SocketAddr>,
    child: Option<Child>,
    /// Whether the running process got SIGTERM or SIGKILL.
    is_asked_to_end: AtomicBool,
    log: Arc<Log>,
    data_dir: PathBuf,
}

impl Broker {
    pub fn name(&self) -> &str {
        &self.launch.name
    }

    pub fn mqtt(&self) -> SocketAddr {
        self.launch.binds["mqtt"]
    }

    pub fn cluster(&self) -> SocketAddr {
        self.launch.binds["cluster"]
    }

    pub fn admin(&self) -> SocketAddr {
        self.launch.binds["admin"]
    }

    /// The real address of a listener that the ready line named.
    pub fn listener(&self, name: &str) -> SocketAddr {
        let found = self
            .launch
            .binds
            .get(name)
            .or_else(|| self.learned.get(name));
        *found.unwrap_or_else(|| panic!("no listener {name} in the ready line"))
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    pub fn pid(&self) -> u32 {
        self.child
            .as_ref()
            .expect("the node was started and not waited for")
            .id()
    }

    /// Waits for the ready line of the newest start and learns the real addresses from it.
    pub fn wait_ready(&mut self) {
        self.wait_ready_within(START_LIMIT);
    }

    /// As [`Broker::wait_ready`] with a custom timeout, for a node that must catch up first.
    pub fn wait_ready_within(&mut self, limit: Duration) {
        let begin = Instant::now();
        loop {
            let found = self.log.find(Duration::from_millis(50), parse_ready);
            if let Some(addresses) = found {
                for (name, address) in addresses {
                    // A restart reuses the ports. Listeners from the configuration file have no flag for that.
                    if let Some(bind) = self.launch.binds.get_mut(&name) {
                        *bind = address;
                    } else {
                        self.learned.insert(name, address);
                    }
                }
                return self.note_start();
            }
            let ended = self
                .child
                .as_mut()
                .and_then(|child| child.try_wait().ok().flatten());
            if let Some(status) = ended {
                self.fail_start(status);
            }
            assert!(
                begin.elapsed() < limit,
                "{} is not ready\n{}",
                self.name(),
                self.log()
            );
        }
    }

    /// Panics with the node's last error in the first line, because the summary of a run shows only that line.
    fn fail_start(&self, status: ExitStatus) -> ! {
        self.log.wait_complete(STOP_LIMIT);
        let (name, log) = (self.name(), self.log());
        let error = log.lines().rfind(|line| line.contains("ERROR"));
        let error = error.unwrap_or("no error in its log");
        panic!("{name} ended before it was ready ({status}): {error}\n{log}");
    }

    pub(crate) fn note_start(&self) {
        let listeners = self.launch.binds.values().chain(self.learned.values());
        retries::note_start(&self.test, listeners.copied());
    }

    /// Sends SIGKILL and waits until the process is gone.
    pub fn kill9(&mut self) {
        self.signal(Signal::KILL);
        self.wait_end(STOP_LIMIT);
    }

    /// Sends SIGTERM, waits, and expects the exit code 0.
    pub fn stop(&mut self) {
        assert_eq!(self.sigterm(), Some(0), "the exit code of {}", self.name());
    }

    /// Sends SIGTERM, waits, and returns the exit code.
    #[must_use]
    pub fn sigterm(&mut self) -> Option<i32> {
        self.signal(Signal::TERM);
        self.wait_end(STOP_LIMIT).code()
    }

    /// Sends SIGTERM without waiting.
    pub fn ask_to_end(&self) {
        self.signal(Signal::TERM);
    }

    pub fn sighup(&self) {
        self.signal(Signal::HUP);
    }

    /// Sends SIGSTOP, and waits until it has stopped all threads. They run on until one of them takes the signal. The node's sockets
    /// stay open.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        let stopped = rustix::io::retry_on_intr(|| waitid(WaitId::Pid(self.process()), options));
        stopped.expect("the node is our child");
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Also works in a namespace: `ip netns exec` execs the node, so the PID is the node's.
    fn signal(&self, signal: Signal) {
        self.assert_healthy();
        if signal != Signal::HUP {
            retries::fault_injected_by(&self.test);
        }
        if [Signal::TERM, Signal::KILL].contains(&signal) {
            self.is_asked_to_end.store(true, Ordering::Relaxed);
        }
        kill_process(self.process(), signal)
            .unwrap_or_else(|e| panic!("cannot signal {}: {e}", self.name()));
    }

    fn process(&self) -> Pid {
        let number = i32::try_from(self.pid()).expect("a process number");
        Pid::from_raw(number).expect("not zero")
    }

    /// Panics if the node has panicked, or has ended by itself.
    pub fn assert_healthy(&self) {
        if let Some(fault) = self.logged_fault().or_else(|| self.unasked_end()) {
            panic!("{fault}");
        }
    }

    fn logged_fault(&self) -> Option<String> {
        if self.launch.compares && self.log.contains(crate::log::DIFFERS) {
            return Some(format!("a replica of node {} differs", self.name()));
        }
        if self.launch.compares && self.log.contains(crate::log::DAMAGED) {
            return Some(format!("node {} reports a damaged file", self.name()));
        }
        let line = self.log.first_panic()?;
        Some(format!("node {} has a panic: {line}", self.name()))
    }

    /// Says how the process has ended, unless it runs, or has done what a signal of the test asked for.
    fn unasked_end(&self) -> Option<String> {
        self.child.as_ref()?;
        let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let end = waitid(WaitId::Pid(self.process()), peek).ok()??;
        let (code, signal) = (end.exit_status(), end.terminating_signal());
        let is_orderly = code == Some(0) || signal.is_some_and(is_of_a_test);
        let is_asked = is_orderly && self.is_asked_to_end.load(Ordering::Relaxed);
        let name = self.name();
        (!is_asked)
            .then(|| format!("node {name} ended by itself: code {code:?}, signal {signal:?}"))
    }

    /// Waits for the end of the process. Panics if it still runs after `limit`, or if it crashes.
    pub fn wait_end(&mut self, limit: Duration) -> ExitStatus {
        retries::fault_injected_by(&self.test);
        let pid = self.pid();
        let child = self.child.as_mut().expect("checked by `pid`");
        let what = format!("the end of {}", self.launch.name);
        let status = until_blocking(limit, &what, || child.try_wait().expect("own child"));
        reaper::forget(pid);
        self.child = None;
        self.is_asked_to_end.store(false, Ordering::Relaxed);
        self.log.wait_complete(STOP_LIMIT);
        self.assert_healthy();
        let has_crashed = status.signal().is_some_and(|signal| !is_of_a_test(signal));
        assert!(!has_crashed, "node {} crashed: {status}", self.name());
        status
    }

    /// Waits until the process exits, and returns its exit code. If it logs `needle` first, kills it and returns `None`.
    pub fn wait_end_or_line(&mut self, needle: &str, limit: Duration) -> Option<i32> {
        let child = self.child.as_mut().expect("the node was started");
        until_blocking(limit, needle, || {
            let ended = child.try_wait().expect("own child").map(drop);
            let says = |line: &str| line.contains(needle).then_some(());
            ended.or_else(|| self.log.find(Duration::ZERO, says))
        });
        let _ = child.kill();
        self.wait_end(limit).code()
    }

    /// Waits for the ready line of the newest start. Returns how the process has ended if it ends first.
    pub fn wait_ready_or_end(&mut self, limit: Duration) -> Option<ExitStatus> {
        let child = self.child.as_mut().expect("the node was started");
        let has_ended = until_blocking(limit, "the ready line", || {
            let ended = child.try_wait().expect("own child").map(|_| true);
            ended.or_else(|| self.log.find(Duration::ZERO, parse_ready).map(|_| false))
        });
        has_ended.then(|| self.wait_end(limit))
    }

    /// Restarts the node with the same data directory and ports, and returns at once.
    pub fn respawn(&mut self) {
        assert!(self.child.is_none(), "{} still runs", self.name());
        self.child = Some(self.launch.spawn_process(&self.log));
    }

    /// Restarts the node and waits for the ready line.
    pub fn restart(&mut self) {
        self.respawn();
        self.wait_ready();
    }

    /// Restarts the node with the same name and ports but an empty data directory, and waits for the ready line.
    pub fn restart_empty(&mut self) {
        let path = &self.data_dir;
        std::fs::remove_dir_all(path).expect("the directory is there");
        std::fs::create_dir_all(path).expect("a directory can be made");
        self.restart();
    }

    /// Uses the binary under test from the next start on.
    pub fn take_binary_under_test(&mut self) {
        self.launch.program = None;
    }

    /// Uses this program from the next start on.
    pub fn take_program(&mut self, path: &Path) {
        self.launch.program = Some(path.to_owned());
    }

    /// Adds a variable for the next start.
    pub fn set_env(&mut self, key: &str, value: impl ToString) {
        self.launch.env.insert(key.to_owned(), value.to_string());
    }

    /// The last lines of the log.
    pub fn log(&self) -> String {
        self.log.tail(self.name())
    }

    /// Saves the log in the folder of the calling test below `FLOTTE_NODE_LOGS`. `tests/run` keeps the folders of failed tests.
    pub(crate) fn keep_log(&self) {
        let Some(logs) = std::env::var_os("FLOTTE_NODE_LOGS") else {
            return;
        };
        let test = Some(test_name()).filter(|name| !name.is_empty());
        let folder = Path::new(&logs).join(test.as_deref().unwrap_or("shared"));
        let file = folder.join(format!("{}-{}.log", self.name(), fresh("")));
        let saved =
            std::fs::create_dir_all(&folder).and_then(|()| std::fs::write(&file, self.whole_log()));
        if let Err(why) = saved {
            eprintln!("cannot write {}: {why}", file.display());
        }
    }

    /// The log of all starts.
    pub fn whole_log(&self) -> String {
        self.log.whole()
    }

    /// Whether the log of any start contains `needle`.
    pub fn logged(&self, needle: &str) -> bool {
        self.log.contains(needle)
    }

    /// Waits until the log contains `needle`. A line arrives through a pipe, so it may come later than what it reports.
    pub fn wait_logged(&self, needle: &str) {
        until_blocking(START_LIMIT, needle, || self.logged(needle).then_some(()));
    }

    /// Resident memory of the process.
    pub fn resident_kib(&self) -> u64 {
        let path = format!("/proc/{}/status", self.pid());
        let status = std::fs::read_to_string(path).expect("the process runs");
        let line = status
            .lines()
            .find(|line| line.starts_with("VmRSS:"))
            .expect("a resident size");
        let number = line
            .split_whitespace()
            .nth(1)
            .and_then(|text| text.parse().ok());
        number.expect("a number of KiB")
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let unasked_end = self.unasked_end();
        if let Some(mut child) = self.child.take() {
            let pid = child.id();
            let _ = child.kill();
            let _ = child.wait();
            reaper::forget(pid);
            self.log.wait_complete(STOP_LIMIT);
        }
        self.keep_log();
        let (fault, has_failed) = (
            self.logged_fault().or(unasked_end),
            std::thread::panicking(),
        );
        if has_failed || fault.is_some() {
            eprintln!("{}", self.log());
        } else if self.data_dir.starts_with(reaper::root()) {
            let _ = std::fs::remove_dir_all(&self.data_dir);
        }
        match fault {
            Some(fault) if has_failed => eprintln!("{fault}"),
            Some(fault) => panic!("{fault}"),
            None => {}
        }
    }
}

/// Whether tests end nodes with this signal.
fn is_of_a_test(signal: i32) -> bool {
    [Signal::TERM, Signal::KILL]
        .map(Signal::as_raw)
        .contains(&signal)
}

/// The addresses of `ready mqtt=127.0.0.1:41883 cluster=... admin=...`.
fn parse_ready(line: &str) -> Option<BTreeMap<String, SocketAddr>> {
    let json = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
    let mut words = json["message"].as_str().unwrap_or(line).split_whitespace();
    if words.next() != Some("ready") {
        return None;
    }
    let pair = |word: &str| {
        let (name, address) = word.split_once('=')?;
        Some((name.to_owned(), address.parse().ok()?))
    };
    // Skip unix sockets: the test already knows their paths.
    let is_path = |word: &&str| word.contains("=unix:");
    // Skip a cluster address that is advertised as a host name: the bind address stays valid.
    let is_name = |word: &&str| {
        let port = word.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
        word.starts_with("cluster=") && pair(word).is_none() && matches!(port, Some(Ok(_)))
    };
    let words = words.filter(|word| !is_path(word) && !is_name(word));
    words.map(pair).collect()
}

#[cfg(test)]
pub(crate) use tests::stand_in;
