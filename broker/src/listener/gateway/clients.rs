//! The clients of a gateway, by address, by client id and by the time of their next timeout.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};

use flotte_mqtt::ByteStr;
use foldhash::fast::RandomState;
use hashbrown::HashMap;
use metrics::{Gauge, gauge};
use slab::Slab;

use super::slot::Slot;

/// Bounded by the limits on connections, plus `sn.max_pending`.
pub(super) struct Clients {
    entries: Slab<Entry>,
    /// A client that has lost its address to another is not in here. Senders of QoS -1 have port 0.
    by_address: HashMap<SocketAddr, usize, RandomState>,
    sleepers: HashMap<ByteStr, usize, RandomState>,
    /// One for each client.
    timers: BTreeSet<(u64, usize)>,
    /// The clients that have sent nothing after their CONNACK, by the time of their arrival.
    unconfirmed: BTreeSet<(u64, usize)>,
    /// The addresses that have lost their client in this turn.
    freed: Vec<SocketAddr>,
    gauges: [Gauge; 3],
}

struct Entry {
    slot: Slot,
    since_ms: u64,
    due_ms: u64,
}

impl Clients {
    pub(super) fn new(listener: &str) -> Self {
        let of_state = |state: &'static str| gauge!("flotte_sn_clients", "listener" => listener.to_owned(), "state" => state);
        Self {
            entries: Slab::new(),
            by_address: HashMap::default(),
            sleepers: HashMap::default(),
            timers: BTreeSet::new(),
            unconfirmed: BTreeSet::new(),
            freed: Vec::new(),
            gauges: ["pending", "asleep", "active"].map(of_state),
        }
    }

    pub(super) fn at(&self, address: SocketAddr) -> Option<usize> {
        self.by_address.get(&address).copied()
    }

    pub(super) fn sleeper(&self, id: &str) -> Option<usize> {
        self.sleepers.get(id).copied()
    }

    pub(super) fn those(&self, is_wanted: impl Fn(&Slot) -> bool) -> Vec<usize> {
        let wanted = self.entries.iter().filter(|(_, one)| is_wanted(&one.slot));
        wanted.map(|(key, _)| key).collect()
    }

    pub(super) fn take_freed(&mut self) -> Vec<SocketAddr> {
        std::mem::take(&mut self.freed)
    }

    pub(super) fn get_mut(&mut self, key: usize) -> Option<&mut Slot> {
        Some(&mut self.entries.get_mut(key)?.slot)
    }

    /// Whether datagrams may be sent to the client's address.
    pub(super) fn is_bound(&self, key: usize) -> bool {
        self.at(self[key].address) == Some(key)
    }

    /// How many clients are unconfirmed, and the arrival and key of the oldest.
    pub(super) fn unconfirmed(&self) -> (usize, Option<(u64, usize)>) {
        (self.unconfirmed.len(), self.unconfirmed.first().copied())
    }

    /// The earliest timer.
    pub(super) fn due_ms(&self) -> u64 {
        self.timers.first().map_or(u64::MAX, |(due_ms, _)| *due_ms)
    }

    pub(super) fn due(&self, now_ms: u64, count_max: usize) -> Vec<usize> {
        let due = self.timers.range(..=(now_ms, usize::MAX));
        due.take(count_max).map(|(_, key)| *key).collect()
    }

    /// Adds a client under an address that is free. Call [`Clients::update`] next.
    pub(super) fn insert(&mut self, slot: Slot, address: SocketAddr, now_ms: u64) -> usize {
        let key = self.entries.insert(Entry {
            slot,
            since_ms: now_ms,
            due_ms: u64::MAX,
        });
        self.by_address.insert(address, key);
        self.unconfirmed.insert((now_ms, key));
        key
    }

    /// Moves a client to an address that is free.
    pub(super) fn rebind(&mut self, key: usize, address: SocketAddr) {
        self.unbind(key);
        self[key].address = address;
        self.by_address.insert(address, key);
    }

    pub(super) fn unbind(&mut self, key: usize) {
        let address = self[key].address;
        for address in [address, SocketAddr::new(address.ip(), 0)] {
            if self.at(address) == Some(key) {
                self.by_address.remove(&address);
                self.freed.push(address);
            }
        }
    }

    /// The client no longer counts as unconfirmed.
    pub(super) fn stop_counting(&mut self, key: usize) {
        self.unconfirmed.remove(&(self.entries[key].since_ms, key));
    }

    /// Sets the timer of a client, and follows its state.
    pub(super) fn update(&mut self, key: usize, due_ms: u64) {
        let entry = &mut self.entries[key];
        self.timers
            .remove(&(std::mem::replace(&mut entry.due_ms, due_ms), key));
        self.timers.insert((due_ms, key));
        let client = &entry.slot.client;
        if client.is_confirmed() {
            self.unconfirmed.remove(&(entry.since_ms, key));
        }
        if client.is_sleeper() {
            self.sleepers.insert(client.id().clone(), key);
        } else {
            self.forget_sleeper(key);
        }
    }

    pub(super) fn remove(&mut self, key: usize) {
        self.unbind(key);
        self.stop_counting(key);
        self.forget_sleeper(key);
        let entry = self.entries.remove(key);
        self.timers.remove(&(entry.due_ms, key));
    }

    /// Sets the gauges.
    pub(super) fn report(&self) {
        let (pending, asleep) = (self.unconfirmed.len(), self.sleepers.len());
        let active = self.entries.len().saturating_sub(pending + asleep);
        for (gauge, count) in self.gauges.iter().zip([pending, asleep, active]) {
            gauge.set(count as f64);
        }
    }

    fn forget_sleeper(&mut self, key: usize) {
        let id = self.entries[key].slot.client.id();
        if self.sleepers.get(id) == Some(&key) {
            self.sleepers.remove(id);
        }
    }
}

impl Index<usize> for Clients {
    type Output = Slot;

    fn index(&self, key: usize) -> &Slot {
        &self.entries[key].slot
    }
}

impl IndexMut<usize> for Clients {
    fn index_mut(&mut self, key: usize) -> &mut Slot {
        &mut self.entries[key].slot
    }
}
