//! Limits how many nodes the tests of one process run at a time. Nodes that are short of CPU time lose their leases.
//!
//! A test waits before its first nodes, in the order of arrival. Its later nodes count, but start at once: a wait would upset the
//! timing of the test, and two tests could wait for each other.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Condvar, LazyLock, Mutex, MutexGuard, PoisonError};

use crate::run::test_name;

const NODES_FOR_EACH_CORE: usize = 8;

static BUDGET: LazyLock<Budget> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let given = std::env::var("FLOTTE_TEST_NODES").ok();
    let given = given.map(|text| text.parse().expect("FLOTTE_TEST_NODES is a number"));
    Budget::new(given.unwrap_or(cores * NODES_FOR_EACH_CORE))
});

#[derive(Debug)]
struct Budget {
    nodes_max: usize,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    nodes: usize,
    /// The tests that hold seats, and how many [`Seats`] each has.
    admitted: BTreeMap<String, usize>,
    waiting: VecDeque<String>,
}

/// Room for some nodes, until it is dropped.
#[derive(Debug)]
pub struct Seats {
    budget: &'static Budget,
    test: String,
    count: usize,
}

impl Seats {
    /// Waits until the calling test may run `count` more nodes.
    pub fn take(count: usize) -> Self {
        BUDGET.take(test_name(), count)
    }
}

impl Budget {
    fn new(nodes_max: usize) -> Self {
        Self {
            nodes_max,
            state: Mutex::default(),
            changed: Condvar::new(),
        }
    }

    fn take(&'static self, test: String, count: usize) -> Seats {
        let mut state = self.lock();
        // A thread without a name belongs to a test that already runs.
        if count > 0 && !test.is_empty() {
            state.waiting.push_back(test.clone());
            let must_wait = |state: &mut State| {
                // A test that is larger than the budget runs alone.
                let fits = state.nodes == 0 || state.nodes + count <= self.nodes_max;
                let is_next = fits && state.waiting.front() == Some(&test);
                !is_next && !state.admitted.contains_key(&test)
            };
            let waited = self.changed.wait_while(state, must_wait);
            state = waited.unwrap_or_else(PoisonError::into_inner);
            state.waiting.retain(|other| *other != test);
        }
        state.nodes += count;
        *state.admitted.entry(test.clone()).or_default() += 1;
        self.changed.notify_all();
        Seats {
            budget: self,
            test,
            count,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Seats {
    fn drop(&mut self) {
        let mut state = self.budget.lock();
        state.nodes -= self.count;
        let held = state.admitted.entry(self.test.clone()).or_insert(1);
        *held -= 1;
        state.admitted.retain(|_, held| *held > 0);
        self.budget.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{JoinHandle, spawn};

    use super::*;
    use crate::run::{patience, until_blocking};

    fn budget_of(nodes_max: usize) -> &'static Budget {
        Box::leak(Box::new(Budget::new(nodes_max)))
    }

    /// Lets a test ask for seats, and returns when it has to wait.
    fn queue(budget: &'static Budget, test: &'static str, count: usize) -> JoinHandle<Seats> {
        let asking = spawn(move || budget.take(test.into(), count));
        until_blocking(patience(), "the test waits", || {
            budget.lock().waiting.contains(&test.into()).then_some(())
        });
        asking
    }

    #[test]
    fn a_small_test_does_not_pass_a_large_one() {
        let budget = budget_of(4);
        let first = budget.take("first".into(), 3);
        let (large, small) = (queue(budget, "large", 6), queue(budget, "small", 1));
        drop(first);
        let large = large.join().expect("no panic");
        assert_eq!(budget.lock().nodes, 6);
        drop(large);
        assert_eq!(small.join().expect("no panic").count, 1);
    }

    #[test]
    fn a_running_test_never_waits() {
        let budget = budget_of(3);
        let first = budget.take("running".into(), 3);
        let other = queue(budget, "other", 1);
        let more = budget.take("running".into(), 2);
        assert_eq!(budget.lock().nodes, 5);
        drop((first, more));
        drop(other.join().expect("no panic"));
        assert!(budget.lock().admitted.is_empty());
    }
}
