//! A cluster for all tests that leave it as they found it. It runs only while tests use it.

use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use crate::budget::Seats;
use crate::run::block_on;
use crate::{Broker, Cluster};

/// How long the cluster waits for another test before it stops.
const LINGER: Duration = Duration::from_secs(2);

pub struct Shared {
    start: fn() -> Cluster,
    running: Mutex<Weak<Cluster>>,
}

impl Shared {
    pub const fn new(start: fn() -> Cluster) -> Self {
        Self {
            start,
            running: Mutex::new(Weak::new()),
        }
    }

    /// Runs a test on the cluster. If it fails, the logs of the nodes are printed and kept. Nodes of its own start inside `body`:
    /// another test may be waiting for seats to start this cluster.
    pub fn run(&self, body: impl AsyncFnOnce(&Cluster)) {
        self.run_blocking(Box::new(|cluster| block_on(body(cluster))));
    }

    /// As [`Shared::run`]. This function is not generic, so that it is compiled only once.
    pub fn run_blocking(&self, body: Box<dyn FnOnce(&Cluster) + '_>) {
        let cluster = self.cluster();
        // The test uses seats now, so it must not wait for more.
        let _admitted = Seats::take(0);
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            body(&cluster);
            cluster.nodes.iter().for_each(Broker::assert_healthy);
        }));
        if outcome.is_err() {
            for node in &cluster.nodes {
                node.keep_log();
                eprintln!("{}", node.log());
            }
        }
        std::thread::spawn(move || linger(cluster));
        outcome.unwrap_or_else(|panic| resume_unwind(panic));
    }

    fn cluster(&self) -> Arc<Cluster> {
        let mut running = self
            .running
            .lock()
            .expect("the cluster did not start: see the first failure");
        running.upgrade().unwrap_or_else(|| {
            let cluster = Arc::new((self.start)());
            *running = Arc::downgrade(&cluster);
            cluster
        })
    }
}

/// Stops the cluster unless another test takes it. No test is left that a fault could fail, so it gets a result line of its own.
fn linger(cluster: Arc<Cluster>) {
    std::thread::sleep(LINGER);
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| drop(cluster))) {
        let why = panic.downcast_ref::<String>().map_or("", String::as_str);
        let lines = format!("\nFAIL a shared cluster: {why}\nshared: 0 passed, 1 failed\n");
        // `eprintln` would write to the captured output of a test that has ended.
        let _ = std::io::stderr().write_all(lines.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::stand_in;
    use crate::run::{patience, until_blocking};

    static SHARED: Shared = Shared::new(|| Cluster {
        nodes: vec![stand_in("").start()],
    });

    #[test]
    fn tests_share_the_nodes_and_the_last_one_stops_them() {
        let mut pid = 0;
        SHARED.run_blocking(Box::new(|outer| {
            pid = outer.nodes[0].pid();
            SHARED.run(async |inner| assert_eq!(inner.nodes[0].pid(), pid));
        }));
        until_blocking(patience(), "the node is gone", || {
            std::fs::metadata(format!("/proc/{pid}")).err()
        });
    }
}
