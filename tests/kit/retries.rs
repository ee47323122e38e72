//! Decides whether a client may try again after a node has refused it, and counts these retries.
//!
//! A healthy node refuses nobody. So a retry fails the test, unless the test has injected a fault or a node has just started.
//! The kit notes its own faults. A test that causes trouble in another way calls [`fault_injected`].
//!
//! A test is known by the name of its thread, which [`block_on`](crate::block_on) passes on to its workers. A node belongs to the
//! test that started it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::run::{append_line, test_name};

/// After a node has become ready, its groups may still hand over their leadership for this long.
const START_GRACE: Duration = Duration::from_secs(2);

static TESTS: Mutex<Tests> = Mutex::new(Tests {
    by_name: BTreeMap::new(),
    owners: BTreeMap::new(),
});

struct Tests {
    by_name: BTreeMap<String, Disturbances>,
    /// The test that started the node at each address.
    owners: BTreeMap<SocketAddr, String>,
}

#[derive(Default)]
struct Disturbances {
    has_fault: bool,
    /// When a node of the test last started or became ready.
    started: Option<Instant>,
}

/// One client's attempts to connect to a node.
pub struct Retries {
    address: SocketAddr,
    /// When the first attempt began, until it is judged.
    first: Option<Instant>,
}

impl Retries {
    pub fn at(address: SocketAddr) -> Self {
        Self {
            address,
            first: Some(Instant::now()),
        }
    }

    /// Counts a failed attempt in the file that `FLOTTE_RETRIES` names. Panics if nothing explains the first one.
    pub fn count(&mut self, why: impl Debug) {
        let (test, address) = (test_name(), self.address);
        append_line("FLOTTE_RETRIES", &format!("{test}: {address}"));
        if let Some(began) = self.first.take() {
            assert!(
                is_explained(&test, address, began),
                "{address} refused a client, but the test injected no fault: {why:?}"
            );
        }
    }
}

/// Allows retries for the rest of the calling test.
pub fn fault_injected() {
    fault_injected_by(&test_name());
}

/// Allows retries for the rest of the test if `command`, for `flotte ctl` or the API, takes a node out of service.
pub fn note_command(command: &str) {
    const DISRUPTIVE: [&str; 6] = ["drain", "join", "leave", "recover", "remove", "restore"];
    if DISRUPTIVE.iter().any(|word| command.contains(word)) {
        fault_injected();
    }
}

pub(crate) fn fault_injected_by(test: &str) {
    tests().of(test).has_fault = true;
}

/// Notes that a node of `test` with these listeners starts, or has just become ready.
pub(crate) fn note_start(test: &str, listeners: impl Iterator<Item = SocketAddr>) {
    let mut tests = tests();
    tests.of(test).started = Some(Instant::now());
    let owners = listeners.map(|address| (address, test.to_owned()));
    tests.owners.extend(owners);
}

fn is_explained(test: &str, address: SocketAddr, attempt: Instant) -> bool {
    let tests = tests();
    let owner = tests.owners.get(&address).map_or(test, String::as_str);
    let mut known = [test, owner]
        .into_iter()
        .filter_map(|name| tests.by_name.get(name));
    known.any(|one| one.has_fault || one.started.is_some_and(|at| attempt < at + START_GRACE))
}

impl Tests {
    fn of(&mut self, test: &str) -> &mut Disturbances {
        self.by_name.entry(test.to_owned()).or_default()
    }
}

fn tests() -> MutexGuard<'static, Tests> {
    TESTS.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block_on;
    use crate::ports::free_address;

    #[test]
    #[should_panic(expected = "injected no fault")]
    fn a_retry_fails_a_test_although_another_test_has_a_fault() {
        fault_injected_by("another test");
        Retries::at(free_address()).count("unavailable");
    }

    #[test]
    fn a_fault_on_a_worker_thread_explains_retries() {
        let injected = block_on(async { tokio::task::spawn_blocking(fault_injected).await });
        injected.expect("no panic");
        assert!(is_explained(&test_name(), free_address(), Instant::now()));
    }

    #[test]
    fn a_start_explains_retries_only_for_a_while() {
        let (address, before) = (free_address(), Instant::now());
        note_start("owner", [address].into_iter());
        assert!(is_explained("guest", address, before));
        assert!(!is_explained(
            "guest",
            address,
            Instant::now() + START_GRACE
        ));
    }
}
