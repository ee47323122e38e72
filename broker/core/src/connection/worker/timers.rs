//! A timer wheel for the connections of one worker, instead of one timer per connection. A connection postpones its deadline by
//! writing a number. The wheel sees the new value when it reaches the old slot.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use slab::Slab;

use crate::session::{Signal, Wake};

/// How late a deadline may be noticed.
pub const TICK_MS: u64 = 100;
const SLOTS: usize = 256;

/// All deadlines of a worker.
#[derive(Debug)]
pub struct Wheel {
    inner: RefCell<Inner>,
    /// The origin of this worker's monotonic clock; see [`Wheel::now_ms`].
    began: tokio::time::Instant,
}

#[derive(Debug)]
struct Inner {
    entries: Slab<Entry>,
    /// Entry keys, grouped by the tick at which they are checked.
    slots: Vec<Vec<usize>>,
    /// The next tick.
    tick: u64,
}

#[derive(Debug)]
struct Entry {
    /// Moved by the connection.
    deadline_ms: u64,
    signal: Arc<Signal>,
    /// The tick at which this entry is checked. Its keys in other slots are stale, and are dropped when their slot is reached.
    due: u64,
}

/// A connection's entry in the wheel. Dropping it removes the entry.
#[derive(Debug)]
pub struct Deadline {
    wheel: Rc<Wheel>,
    key: usize,
}

impl Wheel {
    pub fn new() -> Rc<Wheel> {
        let inner = Inner {
            entries: Slab::new(),
            slots: vec![Vec::new(); SLOTS],
            tick: 0,
        };
        Rc::new(Wheel {
            inner: RefCell::new(inner),
            began: tokio::time::Instant::now(),
        })
    }

    /// Milliseconds since the worker began.
    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Adds a connection. `signal` is raised with [`Wake::TIMER`] when the deadline has passed.
    pub fn insert(self: &Rc<Self>, signal: Arc<Signal>, at_ms: u64) -> Deadline {
        let mut inner = self.inner.borrow_mut();
        let key = inner.entries.insert(Entry {
            deadline_ms: at_ms,
            signal,
            due: u64::MAX,
        });
        inner.schedule(key, at_ms);
        drop(inner);
        Deadline {
            wheel: Rc::clone(self),
            key,
        }
    }

    /// Makes every connection check its timeouts now, for example after the lease is lost.
    pub fn wake_all(&self) {
        for (_, entry) in &self.inner.borrow().entries {
            entry.signal.raise(Wake::TIMER);
        }
    }

    /// How long no deadline needs a turn, up to `most`.
    pub fn quiet_for(&self, most: Duration) -> Duration {
        let (inner, now_ms) = (self.inner.borrow(), self.now_ms());
        let until = |tick: u64| Duration::from_millis((tick * TICK_MS).saturating_sub(now_ms));
        let mut ticks = (inner.tick..).take_while(|tick| until(*tick) < most);
        let next = ticks.find(|tick| !inner.slots[slot_of(*tick)].is_empty());
        next.map_or(most, until)
    }

    /// Fires all expired deadlines. Call it every `TICK_MS`, unless the wheel is [quiet](Self::quiet_for).
    pub fn turn(&self) {
        self.turn_to(self.now_ms());
    }

    fn turn_to(&self, now_ms: u64) {
        let mut inner = self.inner.borrow_mut();
        // After a long stall, visit each slot only once. A second pass would find nothing new.
        let last = now_ms / TICK_MS;
        inner.tick = inner.tick.max(last.saturating_sub(SLOTS as u64 - 1));
        while inner.tick <= last {
            let tick = inner.tick;
            inner.tick += 1;
            for key in std::mem::take(&mut inner.slots[slot_of(tick)]) {
                inner.visit(key, tick, now_ms);
            }
        }
    }
}

impl Inner {
    fn visit(&mut self, key: usize, tick: u64, now_ms: u64) {
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        // Skip a stale key. `due` is below `tick` only after a stall, when all slots are visited.
        if entry.due > tick {
            return;
        }
        entry.due = u64::MAX;
        let deadline = entry.deadline_ms;
        if deadline > now_ms {
            return self.schedule(key, deadline);
        }
        entry.signal.raise(Wake::TIMER);
        // Check again at the next tick. By then the connection has moved its deadline or has closed.
        self.schedule(key, now_ms + TICK_MS);
    }

    /// Schedules a check of the entry at `at_ms` or earlier.
    fn schedule(&mut self, key: usize, at_ms: u64) {
        let tick = at_ms
            .div_ceil(TICK_MS)
            .clamp(self.tick, self.tick + SLOTS as u64 - 1);
        let Some(entry) = self.entries.get_mut(key) else {
            return;
        };
        if tick < entry.due {
            entry.due = tick;
            self.slots[slot_of(tick)].push(key);
        }
    }
}

fn slot_of(tick: u64) -> usize {
    usize::try_from(tick % SLOTS as u64).unwrap_or(0)
}

impl Deadline {
    /// Moves the deadline. An earlier deadline gets its slot now. A later deadline is noticed when the old slot is reached.
    pub fn move_to(&self, at_ms: u64) {
        let mut inner = self.wheel.inner.borrow_mut();
        let Some(entry) = inner.entries.get_mut(self.key) else {
            return;
        };
        let nearer = at_ms < entry.deadline_ms;
        entry.deadline_ms = at_ms;
        if nearer {
            inner.schedule(self.key, at_ms);
        }
    }

    /// Tells whether the deadline has passed. [`Wake::TIMER`] alone does not, because [`Wheel::wake_all`] raises it, too.
    pub fn has_passed(&self) -> bool {
        let (inner, now_ms) = (self.wheel.inner.borrow(), self.now_ms());
        let entry = inner.entries.get(self.key);
        entry.is_none_or(|entry| entry.deadline_ms <= now_ms)
    }

    /// Like [`Deadline::move_to`], but never postpones the deadline.
    pub fn bring_forward(&self, at_ms: u64) {
        let mut inner = self.wheel.inner.borrow_mut();
        if let Some(entry) = inner.entries.get_mut(self.key)
            && at_ms < entry.deadline_ms
        {
            entry.deadline_ms = at_ms;
            inner.schedule(self.key, at_ms);
        }
    }

    /// Milliseconds since the worker began.
    pub fn now_ms(&self) -> u64 {
        self.wheel.now_ms()
    }
}

impl Drop for Deadline {
    fn drop(&mut self) {
        let mut inner = self.wheel.inner.borrow_mut();
        inner.entries.remove(self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn fired(signal: &Signal) -> bool {
        tokio::time::timeout(std::time::Duration::ZERO, signal.wait())
            .await
            .is_ok_and(|wake| wake.has(Wake::TIMER))
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_fires_when_it_passed_and_not_before() {
        let (wheel, signal) = (Wheel::new(), Arc::new(Signal::default()));
        let deadline = wheel.insert(Arc::clone(&signal), 1_000);
        wheel.turn_to(900);
        assert!(!fired(&signal).await);
        deadline.move_to(5_000);
        wheel.turn_to(1_100);
        assert!(!fired(&signal).await, "the deadline was moved");
        wheel.turn_to(5_000);
        assert!(fired(&signal).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_deadline_beyond_the_wheel_and_one_pulled_nearer_fire() {
        let (wheel, signal) = (Wheel::new(), Arc::new(Signal::default()));
        let deadline = wheel.insert(Arc::clone(&signal), 100_000);
        for now in (0..100_000).step_by(100) {
            wheel.turn_to(now);
        }
        assert!(!fired(&signal).await);
        wheel.turn_to(100_000);
        assert!(fired(&signal).await);
        deadline.move_to(300_000);
        wheel.turn_to(100_200);
        deadline.move_to(101_000);
        wheel.turn_to(101_000);
        assert!(fired(&signal).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_frequently_moved_deadline_occupies_few_slots() {
        let (wheel, signal) = (Wheel::new(), Arc::new(Signal::default()));
        let deadline = wheel.insert(signal, 100_000);
        for now in (0..50_000).step_by(100) {
            deadline.move_to(now + 20_000);
            deadline.move_to(now + 1_000);
            wheel.turn_to(now);
        }
        let held: usize = wheel.inner.borrow().slots.iter().map(Vec::len).sum();
        assert!(held <= SLOTS, "{held}");
    }

    #[tokio::test(start_paused = true)]
    async fn removed_deadlines_do_not_leak() {
        let (wheel, signal) = (Wheel::new(), Arc::new(Signal::default()));
        let deadline = wheel.insert(Arc::clone(&signal), 2_000);
        for now in (0..60_000).step_by(10) {
            deadline.move_to(now + 1_000);
            deadline.move_to(now + 2_000);
            wheel.turn_to(now);
        }
        let keys: usize = wheel.inner.borrow().slots.iter().map(Vec::len).sum();
        assert!(keys <= 4, "{keys} keys of one connection");
        assert!(!fired(&signal).await);
        wheel.turn_to(62_000);
        assert!(fired(&signal).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_that_left_is_not_woken_nor_its_successor_early() {
        let (wheel, first, second) = (
            Wheel::new(),
            Arc::new(Signal::default()),
            Arc::new(Signal::default()),
        );
        drop(wheel.insert(Arc::clone(&first), 1_000));
        let _deadline = wheel.insert(Arc::clone(&second), 9_000);
        wheel.turn_to(2_000);
        assert!(!fired(&first).await && !fired(&second).await);
        wheel.turn_to(9_000);
        assert!(fired(&second).await);
    }
}
