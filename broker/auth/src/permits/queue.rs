//! A fair queue of clients that wait for password verification. It is pure: no clock, no tasks, no passwords.
//!
//! Turns rotate between three policies: by address, by user name, and newest client. "By address" picks the least recently served
//! address, and then its newest client. "By user name" works the same way. A sender of many wrong passwords therefore mostly
//! delays itself, because other clients have a different address or at least a different name.
//!
//! Under overload, legitimate clients may look like the rest, and some must time out. With newest first, the remaining clients
//! are served immediately. With oldest first, every client would wait until just before its timeout.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};

use hashbrown::HashMap;

/// How many past turns count for fairness: half a minute of work on one core.
const REMEMBERED_PERMITS: u64 = 1_000;

/// A key by which turns are shared fairly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Key {
    /// An address as returned by [`network`].
    Address(IpAddr),
    /// The keyed hash of a user name. The name itself can be 64 KiB long.
    User(u64),
}

/// The part of an address that identifies one client. For IPv6 this is the /64 prefix, because a client gets a whole /64.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

#[derive(Debug)]
struct Waiting<T> {
    /// Address and name.
    keys: [Key; 2],
    client: T,
}

/// The waiting clients.
#[derive(Debug)]
pub struct Queue<T> {
    /// By arrival number. Each turn scans up to a few thousand entries, which is much faster than one verification.
    waiting: BTreeMap<u64, Waiting<T>>,
    /// The number of waiting clients per address. Entries are removed at zero.
    counts: HashMap<Key, u64, foldhash::quality::RandomState>,
    /// The number of the last turn of each recently served address and name.
    last_turns: HashMap<Key, u64, foldhash::quality::RandomState>,
    arrivals: u64,
    turns: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            waiting: BTreeMap::new(),
            counts: HashMap::default(),
            last_turns: HashMap::default(),
            arrivals: 0,
            turns: 0,
        }
    }
}

impl<T> Queue<T> {
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Adds a client and returns its arrival number.
    pub fn join(&mut self, address: Key, user: Key, client: T) -> u64 {
        self.arrivals += 1;
        *self.counts.entry(address).or_default() += 1;
        let keys = [address, user];
        self.waiting.insert(self.arrivals, Waiting { keys, client });
        self.arrivals
    }

    /// Removes the client with this arrival number.
    pub fn leave(&mut self, number: u64) -> Option<T> {
        let one = self.waiting.remove(&number)?;
        if let Some(crowd) = self.counts.get_mut(&one.keys[0]) {
            *crowd -= 1;
            if *crowd == 0 {
                self.counts.remove(&one.keys[0]);
            }
        }
        Some(one.client)
    }

    /// Removes and returns the client that gets the next turn.
    pub fn next(&mut self) -> Option<T> {
        // Every third turn ignores the keys, so a stream of new addresses and names cannot starve a known client.
        let by = (self.turns % 3) as usize;
        let last_turn = |one: &Waiting<T>| self.last_turns.get(one.keys.get(by)?);
        let next = self.waiting.iter();
        let next = next.min_by_key(|(number, one)| (last_turn(one), Reverse(**number)));
        let (&number, one) = next?;
        self.turns += 1;
        self.last_turns
            .extend(one.keys.map(|key| (key, self.turns)));
        let forgotten = self.turns.saturating_sub(REMEMBERED_PERMITS);
        self.last_turns.retain(|_, turn| *turn > forgotten);
        self.leave(number)
    }

    /// Evicts the oldest client of the busiest address.
    pub fn evict(&mut self) -> Option<T> {
        let busiest = Key::Address(self.busiest_address()?.0);
        let mut waiting = self.waiting.iter();
        let (&number, _) = waiting.find(|(_, one)| one.keys[0] == busiest)?;
        self.leave(number)
    }

    /// Removes and returns all clients with this user name.
    pub fn take_user(&mut self, user: Key) -> Vec<T> {
        let all = self.waiting.iter();
        let numbers = all.filter(|(_, one)| one.keys[1] == user);
        let numbers: Vec<u64> = numbers.map(|(number, _)| *number).collect();
        let taken = numbers.into_iter().filter_map(|number| self.leave(number));
        taken.collect()
    }

    /// The address with the most waiting clients, and their count.
    pub fn busiest_address(&self) -> Option<(IpAddr, u64)> {
        match self.counts.iter().max_by_key(|(_, crowd)| **crowd)? {
            (Key::Address(address), crowd) => Some((*address, *crowd)),
            (Key::User(_), _) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    fn address(last: u8) -> Key {
        Key::Address([10, 0, 0, last].into())
    }

    impl Queue<&'static str> {
        fn turns_until(&mut self, wanted: &str) -> usize {
            (1..)
                .find(|_| self.next().expect("it waits") == wanted)
                .unwrap()
        }
    }

    /// A queue of 500 clients with wrong passwords.
    fn crowded(who: impl Fn(u64) -> (Key, Key)) -> Queue<&'static str> {
        let mut queue = Queue::default();
        for number in 0..500 {
            let (address, user) = who(number);
            queue.join(address, user, "wrong");
        }
        queue
    }

    #[test]
    fn a_flood_does_not_delay_other_addresses_or_names() {
        let one_of_each = |_| (address(1), Key::User(1));
        let many_names = |number| (address(1), Key::User(number));
        let many_addresses = |number: u64| (address(number as u8), Key::User(1));
        for (crowd, others) in [
            (crowded(one_of_each), (address(2), Key::User(2))),
            (crowded(one_of_each), (address(1), Key::User(2))),
            (crowded(one_of_each), (address(2), Key::User(1))),
            (crowded(many_names), (address(2), Key::User(1_000))),
            (crowded(many_names), (address(1), Key::User(1_000))),
            (crowded(many_addresses), (address(1), Key::User(2))),
        ] {
            let mut queue = crowd;
            queue.next();
            queue.join(others.0, others.1, "right");
            // More wrong logins arrive right after it.
            for number in 0..3 {
                queue.join(address(1), Key::User(number), "wrong");
            }
            let turns = queue.turns_until("right");
            assert!(turns <= 12, "{others:?}: {turns}");
        }
    }

    /// Simulates `flood` wrong logins per second from address 1, with one shared name or a name each. Legitimate first logins
    /// have a name each and come from address 1 or from other addresses. One verification takes 25 ms. Returns the shares of
    /// legitimate logins that are served within a second, and before their timeout.
    fn served(flood: u32, own_names: bool, same_address: bool) -> (f64, f64) {
        const PATIENCE_MS: u64 = 5_000;
        let mut random = StdRng::seed_from_u64(1);
        let (mut queue, mut came) = (Queue::default(), BTreeMap::new());
        let (mut honest, mut soon, mut in_time) = (0.0, 0.0, 0.0);
        for now_ms in 0..60_000_u64 {
            for _ in 0..10 {
                if random.random_ratio(flood, 10_000) {
                    let name = Key::User(if own_names { random.random() } else { 0 });
                    came.insert(queue.join(address(1), name, None), now_ms);
                }
            }
            if random.random_ratio(5, 1_000) {
                let from = address(if same_address { 1 } else { random.random() });
                let name = Key::User(random.random());
                came.insert(queue.join(from, name, Some(now_ms)), now_ms);
                honest += 1.0;
            }
            while queue.len() > 4_096 {
                queue.evict();
            }
            while let Some(first) = came.first_entry()
                && first.get() + PATIENCE_MS < now_ms
            {
                queue.leave(first.remove_entry().0);
            }
            if now_ms % 25 == 0
                && let Some(Some(came_ms)) = queue.next()
            {
                in_time += 1.0;
                soon += f64::from(u8::from(now_ms - came_ms <= 1_000));
            }
        }
        (soon / honest, in_time / honest)
    }

    #[test]
    fn a_steady_flood_delays_only_clients_that_resemble_it() {
        for (flood, own_names, same_address, least) in [
            (100, true, false, 0.98),
            (100, false, false, 0.98),
            (100, false, true, 0.98),
            // Only 40 of the 105 logins per second are served, and the queue cannot tell them apart.
            (100, true, true, 0.33),
            // These floods overflow the queue.
            (2_000, true, false, 0.98),
            (2_000, false, true, 0.98),
        ] {
            let (soon, in_time) = served(flood, own_names, same_address);
            let case = format!("{flood}/s, own names: {own_names}, same address: {same_address}");
            let shares = format!("{case}: {soon:.2} soon, {in_time:.2} in time");
            assert!(soon >= least, "{shares}");
            // Turns must not be wasted on clients that are about to time out.
            assert!(in_time - soon < 0.02, "{shares}");
        }
    }

    #[test]
    fn a_stream_of_new_addresses_and_names_starves_no_client() {
        let mut queue = Queue::default();
        queue.join(address(1), Key::User(1), "known");
        queue.next();
        let is_served = (2..5).any(|new| {
            queue.join(address(new), Key::User(new.into()), "new");
            queue.join(address(1), Key::User(1), "known");
            queue.next() == Some("known")
        });
        assert!(is_served);
    }

    #[test]
    fn a_client_that_retries_at_once_gets_only_its_share() {
        let mut queue = Queue::default();
        for _ in 0..100 {
            queue.join(address(1), Key::User(1), "fleet");
        }
        queue.join(address(2), Key::User(2), "other");
        let mut served = 0;
        for _ in 0..150 {
            match queue.next().unwrap() {
                "other" => {
                    queue.join(address(2), Key::User(2), "other");
                }
                _ => served += 1,
            }
        }
        assert!(served >= 45, "{served}");
    }

    #[test]
    fn a_full_queue_evicts_from_the_busiest_address() {
        let mut queue = crowded(|_| (address(1), Key::User(1)));
        queue.join(address(1), Key::User(2), "fleet");
        queue.join(address(2), Key::User(1), "other");
        for _ in 0..240 {
            assert_eq!(queue.evict(), Some("wrong"));
        }
    }

    #[test]
    fn an_ipv6_prefix_counts_as_one_address() {
        let of = |text: &str| network(text.parse().unwrap());
        assert_eq!(of("2001:db8:1:2:3::4"), of("2001:db8:1:2:ffff::1"));
        assert_ne!(of("2001:db8:1:2::"), of("2001:db8:1:3::"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        assert_ne!(of("10.0.0.2"), of("10.0.0.1"));
    }

    proptest! {
        #[test]
        fn every_client_leaves_the_queue_exactly_once(steps in prop::collection::vec((0..6_u8, 0..4_u8, 0..4_u64), 1..200)) {
            let (mut queue, mut inside) = (Queue::default(), BTreeSet::new());
            for (kind, from, user) in steps {
                let gone: Vec<u64> = match kind {
                    0..=2 => {
                        let next = queue.arrivals + 1;
                        prop_assert_eq!(queue.join(address(from), Key::User(user), next), next);
                        inside.insert(next);
                        Vec::new()
                    }
                    3 => queue.next().into_iter().collect(),
                    4 => queue.evict().into_iter().collect(),
                    _ => queue.take_user(Key::User(user)),
                };
                for number in gone {
                    prop_assert!(inside.remove(&number));
                }
                prop_assert_eq!(queue.len(), inside.len());
            }
            while let Some(number) = queue.next() {
                prop_assert!(inside.remove(&number));
            }
            prop_assert!(inside.is_empty() && queue.counts.is_empty());
        }
    }
}
