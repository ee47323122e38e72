//! Decides when the leader of a session group publishes which presence events. Pure: times are arguments.
//!
//! Events go out in *rounds*. Former leaders may still have rounds in flight, and subscribers come and go. One rule keeps the order:
//! **a round gives a destination all events of a client from the floor on, or none of them.** The destination drops keys that it
//! knows, and keys below a floor. So it never takes an event after a newer one of that client.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use flotte_cluster_base::id::GroupId;
use flotte_cluster_state::group::PresenceEvents;
use flotte_proto::{OutboxKey, PresenceDone, PresenceEvent};

/// This bit in the group of an [`OutboxKey`] marks presence events. Shared queues use bits 30 and 31.
const PRESENCE: u32 = 1 << 29;
/// The new events of a round: about a thousand.
const ROUND_BYTES: usize = 192 << 10;
/// A round that takes this long waits for a silent node or group. The next one begins, for the sake of the other subscribers.
const STUCK: Duration = Duration::from_millis(500);
/// No round begins while those in flight have this size.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// The floor is committed this late, once for many rounds. A new leader repeats the events since then.
const COMMIT_AFTER: Duration = Duration::from_millis(500);

/// Events to route. Match the topic of each client only once.
#[derive(Debug)]
pub struct Round {
    /// The events of each client, oldest first.
    pub clients: Vec<Vec<PresenceEvent>>,
    /// Above all keys of the round. It identifies the round.
    pub end: u64,
    group: GroupId,
    floor: u64,
}

impl Round {
    /// The key by which destinations drop a repeat.
    pub fn key_of(&self, event: &PresenceEvent) -> OutboxKey {
        OutboxKey {
            group: self.group.0 | PRESENCE,
            key: event.key,
            floor: self.floor,
        }
    }
}

/// The rounds of one leader. Pass events to `handle_*`, and fetch work with `poll_*`. If a round fails, begin with a new value.
#[derive(Debug)]
pub struct Rounds {
    group: GroupId,
    /// There is one round for each tick, unless rounds are full. So the busy groups of a node share the commits of their subscribers.
    next_tick: fn(Instant) -> Instant,
    /// The events below this key are in all their queues.
    floor: u64,
    in_flight: VecDeque<InFlight>,
    /// When the last round began.
    began: Option<Instant>,
    /// The last round had no room for all events.
    was_full: bool,
    commit_at: Option<Instant>,
}

#[derive(Debug)]
struct InFlight {
    end: u64,
    bytes: usize,
    is_enqueued: bool,
}

impl Rounds {
    pub fn new(group: GroupId, next_tick: fn(Instant) -> Instant) -> Self {
        Self {
            next_tick,
            group,
            floor: 0,
            in_flight: VecDeque::new(),
            began: None,
            was_full: false,
            commit_at: None,
        }
    }

    /// Tells whether events wait for a round. More events then change nothing about [`Rounds::due_at`].
    pub fn is_behind(&self, events: &PresenceEvents) -> bool {
        events.starting_at(self.next_key()).next().is_some()
    }

    /// When to poll again, if nothing else happens.
    pub fn due_at(&self, events: &PresenceEvents, now: Instant) -> Option<Instant> {
        self.round_at(events, now)
            .into_iter()
            .chain(self.commit_at)
            .min()
    }

    /// All destinations have enqueued the round with this [`Round::end`].
    pub fn handle_enqueued(&mut self, end: u64, now: Instant) {
        if let Some(round) = self.in_flight.iter_mut().find(|round| round.end == end) {
            round.is_enqueued = true;
        }
        while let Some(round) = self.in_flight.front().filter(|round| round.is_enqueued) {
            self.floor = self.floor.max(round.end);
            self.commit_at.get_or_insert(now + COMMIT_AFTER);
            self.in_flight.pop_front();
        }
    }

    /// Returns a command to propose. It needs no report.
    pub fn poll_commit(&mut self, now: Instant) -> Option<PresenceDone> {
        self.commit_at.take_if(|at| *at <= now)?;
        Some(PresenceDone { floor: self.floor })
    }

    pub fn poll_round(&mut self, events: &PresenceEvents, now: Instant) -> Option<Round> {
        self.round_at(events, now).filter(|at| *at <= now)?;
        self.floor = self.floor.max(events.floor());
        let (mut places, mut end, mut new_bytes) = (BTreeMap::new(), 0, 0);
        for event in events.starting_at(self.next_key()) {
            let next_place = places.len();
            places.entry(&event.client).or_insert(next_place);
            (end, new_bytes) = (event.key + 1, new_bytes + PresenceEvents::bytes_of(event));
            if new_bytes >= ROUND_BYTES {
                break;
            }
        }
        // This includes the events of these clients in rounds that are stuck.
        let (mut clients, mut bytes) = (vec![Vec::new(); places.len()], 0);
        for event in events
            .starting_at(self.floor)
            .take_while(|event| event.key < end)
        {
            if let Some(place) = places.get(&event.client) {
                clients[*place].push(event.clone());
                bytes += PresenceEvents::bytes_of(event);
            }
        }
        (self.began, self.was_full) = (Some(now), new_bytes >= ROUND_BYTES);
        self.in_flight.push_back(InFlight {
            end,
            bytes,
            is_enqueued: false,
        });
        Some(Round {
            clients,
            end,
            group: self.group,
            floor: self.floor,
        })
    }

    fn round_at(&self, events: &PresenceEvents, now: Instant) -> Option<Instant> {
        let bytes: usize = self.in_flight.iter().map(|round| round.bytes).sum();
        let at = match (self.began, bytes) {
            (_, IN_FLIGHT_BYTES_MAX..) => return None,
            (Some(began), 1..) => began + STUCK,
            (Some(began), 0) if !self.was_full => (self.next_tick)(began),
            _ => now,
        };
        self.is_behind(events).then_some(at)
    }

    /// The events from this key on were in no round.
    fn next_key(&self) -> u64 {
        self.in_flight.back().map_or(self.floor, |round| round.end)
    }
}

#[cfg(test)]
mod tests {
    //! Steps of one leader, and a model of several leaders that race, hang and die while subscribers come.

    use std::rc::Rc;

    use flotte_cluster_state::outbox_keys::OutboxKeys;
    use proptest::prelude::*;

    use super::*;

    const GROUP: GroupId = GroupId(1);
    const GAP: Duration = Duration::from_millis(50);
    const DESTINATIONS: usize = 3;

    fn push(events: &mut PresenceEvents, client: &str) {
        events.push(
            PresenceEvent {
                client: client.to_owned().into(),
                ..PresenceEvent::default()
            },
            0,
        );
    }

    fn keys(round: Option<Round>) -> Vec<Vec<u64>> {
        let clients = round.into_iter().flat_map(|round| round.clients);
        clients
            .map(|events| events.iter().map(|one| one.key).collect())
            .collect()
    }

    #[test]
    fn a_quiet_event_goes_at_once_and_the_next_ones_together() {
        let (mut rounds, mut events, now) = (
            Rounds::new(GROUP, |now| now + GAP),
            PresenceEvents::default(),
            Instant::now(),
        );
        assert_eq!(rounds.due_at(&events, now), None);
        push(&mut events, "a");
        assert_eq!(keys(rounds.poll_round(&events, now)), [[1]]);
        rounds.handle_enqueued(2, now);
        for client in ["b", "a", "b", "a"] {
            push(&mut events, client);
            assert!(rounds.poll_round(&events, now).is_none());
        }
        assert_eq!(rounds.due_at(&events, now), Some(now + GAP));
        assert_eq!(
            keys(rounds.poll_round(&events, now + GAP)),
            [[2, 4], [3, 5]]
        );
        rounds.handle_enqueued(6, now + GAP);
        assert_eq!(rounds.poll_commit(now + GAP), None);
        assert_eq!(
            rounds.poll_commit(now + COMMIT_AFTER),
            Some(PresenceDone { floor: 6 })
        );
        assert_eq!(rounds.due_at(&events, now), None);
    }

    #[test]
    fn rounds_pass_a_stuck_one_up_to_a_limit() {
        let (mut rounds, mut events, mut now) = (
            Rounds::new(GROUP, |now| now + GAP),
            PresenceEvents::default(),
            Instant::now(),
        );
        push(&mut events, "a");
        push(&mut events, "b");
        rounds.poll_round(&events, now);
        push(&mut events, "a");
        now += STUCK;
        assert_eq!(keys(rounds.poll_round(&events, now)), [[1, 3]]);
        rounds.handle_enqueued(4, now);
        assert_eq!(rounds.poll_commit(now + COMMIT_AFTER), None);

        let begun = (0..100).filter(|_| {
            push(&mut events, &"c".repeat(60_000));
            now += STUCK;
            rounds.poll_round(&events, now).is_some()
        });
        assert_eq!(begun.count(), 24);
    }

    /// A node that believes to lead.
    struct Leader {
        rounds: Rounds,
        /// The end of each round. Its messages share it until they have arrived.
        open: Vec<Rc<u64>>,
        links: [VecDeque<(OutboxKey, Rc<u64>)>; DESTINATIONS],
    }

    impl Default for Leader {
        fn default() -> Self {
            Self {
                rounds: Rounds::new(GROUP, |now| now + GAP),
                open: Vec::new(),
                links: Default::default(),
            }
        }
    }

    #[derive(Default)]
    struct Destination {
        /// The first key that is newer than its subscription.
        since: Option<u64>,
        keys: OutboxKeys,
        taken: Vec<u64>,
    }

    #[derive(Default)]
    struct Model {
        events: PresenceEvents,
        /// The client of each key.
        clients: BTreeMap<u64, usize>,
        leaders: [Leader; 2],
        destinations: [Destination; DESTINATIONS],
    }

    impl Model {
        fn poll(&mut self, leader: usize, now: Instant) {
            let Leader {
                rounds,
                open,
                links,
            } = &mut self.leaders[leader];
            for end in open.extract_if(.., |end| Rc::strong_count(end) == 1) {
                rounds.handle_enqueued(*end, now);
            }
            if let Some(done) = rounds.poll_commit(now) {
                self.events.remove_below(done.floor);
            }
            let Some(round) = rounds.poll_round(&self.events, now) else {
                return;
            };
            let end = Rc::new(round.end);
            for (link, _) in links
                .iter_mut()
                .zip(&self.destinations)
                .filter(|(_, to)| to.since.is_some())
            {
                link.extend(
                    round
                        .clients
                        .iter()
                        .flatten()
                        .map(|event| (round.key_of(event), Rc::clone(&end))),
                );
            }
            open.push(end);
        }

        fn deliver(&mut self, leader: usize, to: usize, count: usize) {
            let (link, to) = (
                &mut self.leaders[leader].links[to],
                &mut self.destinations[to],
            );
            for (key, _) in link.drain(..count.min(link.len())) {
                to.taken.extend(to.keys.insert(&key).then_some(key.key));
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1_000))]
        #[test]
        fn each_subscriber_gets_all_later_events_once_and_in_order(
            steps in prop::collection::vec((0..20, 0..2_usize, 0..DESTINATIONS), 1..200),
        ) {
            let (mut model, mut now) = (Model::default(), Instant::now());
            for (kind, leader, which) in steps {
                now += Duration::from_millis(100);
                let next_key = model.clients.len() as u64 + 1;
                match kind {
                    0 => model.leaders[leader] = Leader::default(),
                    1 => _ = model.destinations[which].since.get_or_insert(next_key),
                    2..6 => {
                        push(&mut model.events, &which.to_string());
                        model.clients.insert(next_key, which);
                    }
                    6..11 => model.poll(leader, now),
                    _ => model.deliver(leader, which, 2),
                }
            }
            // The first leader finishes. What the other one has sent comes late.
            for leader in [0, 0, 0, 0, 1] {
                now += STUCK + COMMIT_AFTER;
                model.poll(0, now);
                (0..DESTINATIONS).for_each(|to| model.deliver(leader, to, usize::MAX));
            }
            prop_assert_eq!(model.events.oldest(), None);
            for Destination { since, taken, .. } in &model.destinations {
                prop_assert!(model.clients.range(since.unwrap_or(u64::MAX)..).all(|(key, _)| taken.contains(key)), "{taken:?}");
                for client in 0..DESTINATIONS {
                    prop_assert!(taken.iter().filter(|key| model.clients[key] == client).is_sorted_by(|a, b| a < b), "{taken:?}");
                }
            }
        }
    }
}
