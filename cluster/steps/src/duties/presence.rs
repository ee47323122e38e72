//! Decides when the leader of a session group publishes which presence events. Pure: times are arguments.
//!
//! Events go out in *rounds*. Former leaders may still have rounds in flight, and subscribers come and go. One rule keeps the order:
//! **a round gives a destination all events of a client from the floor on, or none of them.** The destination drops keys that it
//! knows, and keys below a floor. So it never takes an event after a newer one of that client.
//!
//! A session group may be without a majority for hours. If it holds up a round, it gets rounds and a floor of its own, until it has
//! caught up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use flotte_cluster_state::group::PresenceEvents;
use flotte_cluster_types::id::GroupId;
use flotte_proto::{OutboxKey, PresenceDone, PresenceEvent};

/// This bit in the group of an [`OutboxKey`] marks presence events. Shared queues use bits 30 and 31.
const PRESENCE: u32 = 1 << 29;
/// The new events of a round: about a thousand.
const ROUND_BYTES: usize = 192 << 10;
/// A round that takes this long waits for a silent node or group. The next one begins, for the sake of the other subscribers.
const STUCK: Duration = Duration::from_millis(500);
/// No common round begins while this much waits for nodes. A silent node is soon Down.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;
/// The floor is committed this late, once for many rounds. A new leader repeats the events since then.
const COMMIT_AFTER: Duration = Duration::from_millis(500);

/// Where a round waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Receiver {
    /// The live sessions of all nodes.
    Nodes,
    /// The durable sessions and shared queues of a group.
    Group(GroupId),
}

/// Events to route. Match the topic of each client only once.
#[derive(Debug)]
pub struct Round {
    /// The events of each client, oldest first.
    pub clients: Vec<Vec<PresenceEvent>>,
    /// Above all keys of the round. It identifies the round at a receiver.
    pub end: u64,
    audience: Audience,
    group: GroupId,
    floor: u64,
}

#[derive(Debug)]
enum Audience {
    AllBut(Vec<GroupId>),
    Only(GroupId),
}

impl Round {
    pub fn is_for(&self, receiver: Receiver) -> bool {
        match (&self.audience, receiver) {
            (Audience::AllBut(groups), Receiver::Group(group)) => !groups.contains(&group),
            _ => receiver == self.first_receiver(),
        }
    }

    /// The round needs a report of this receiver, even if no subscription matches.
    pub fn first_receiver(&self) -> Receiver {
        match self.audience {
            Audience::AllBut(_) => Receiver::Nodes,
            Audience::Only(group) => Receiver::Group(group),
        }
    }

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
    /// The events that this leader has found, until all receivers have them. A late commit of the former leader may remove them from the
    /// state. A new subscriber would then get a client's event, but not the next one.
    inherited: Option<PresenceEvents>,
    /// The events below this key are in all their queues, except in those of the `lagging` groups.
    floor: u64,
    /// The common rounds. Only the last one waits for groups.
    in_flight: VecDeque<InFlight>,
    lagging: BTreeMap<GroupId, Lagging>,
    /// When the last common round began.
    began: Option<Instant>,
    /// It had no room for all events.
    was_full: bool,
    commit_at: Option<Instant>,
}

#[derive(Debug)]
struct InFlight {
    end: u64,
    bytes: usize,
    waits_for: BTreeSet<Receiver>,
}

/// A group that the common rounds leave out. It has at most one round in flight.
#[derive(Debug)]
struct Lagging {
    floor: u64,
    is_busy: bool,
}

impl Rounds {
    pub fn new(group: GroupId, events: &PresenceEvents, next_tick: fn(Instant) -> Instant) -> Self {
        Self {
            next_tick,
            group,
            inherited: events.oldest().map(|_| events.clone()),
            floor: 0,
            in_flight: VecDeque::new(),
            lagging: BTreeMap::new(),
            began: None,
            was_full: false,
            commit_at: None,
        }
    }

    /// Tells whether events wait for a common round. More events then change nothing about [`Rounds::due_at`].
    pub fn is_behind(&self, events: &PresenceEvents) -> bool {
        self.source(events, self.next_key())
            .starting_at(self.next_key())
            .next()
            .is_some()
    }

    /// When to poll again, if nothing else happens.
    pub fn due_at(&self, events: &PresenceEvents, now: Instant) -> Option<Instant> {
        let own_round_at = self.lagging.values().any(|one| !one.is_busy).then_some(now);
        [self.round_at(events, now), own_round_at, self.commit_at]
            .into_iter()
            .flatten()
            .min()
    }

    /// The latest round has gone to a receiver. Call it before the next poll.
    pub fn handle_routed(&mut self, receiver: Receiver) {
        if self.lagging_of(receiver).is_none()
            && let Some(round) = self.in_flight.back_mut()
        {
            round.waits_for.insert(receiver);
        }
    }

    /// A receiver has enqueued the round with this [`Round::end`].
    pub fn handle_enqueued(&mut self, receiver: Receiver, end: u64, now: Instant) {
        let before = self.lowest_floor();
        if let Some(lagging) = self.lagging_of(receiver) {
            (lagging.floor, lagging.is_busy) = (end, false);
        } else if let Some(round) = self.in_flight.iter_mut().find(|round| round.end == end) {
            round.waits_for.remove(&receiver);
        }
        self.advance();
        if self.lowest_floor() > before {
            self.commit_at.get_or_insert(now + COMMIT_AFTER);
        }
    }

    /// Returns a command to propose. It needs no report.
    pub fn poll_commit(&mut self, now: Instant) -> Option<PresenceDone> {
        self.commit_at.take_if(|at| *at <= now)?;
        Some(PresenceDone {
            floor: self.lowest_floor(),
        })
    }

    pub fn poll_round(&mut self, events: &PresenceEvents, now: Instant) -> Option<Round> {
        let next_key = self.next_key();
        if let Some((group, lagging)) = self.lagging.iter_mut().find(|(_, one)| !one.is_busy) {
            lagging.is_busy = true;
            let (audience, floor) = (Audience::Only(*group), lagging.floor);
            let events = self.source(events, floor);
            let (clients, end) = gather(events, floor, floor..next_key.min(events.end()));
            return Some(Round {
                clients,
                end,
                audience,
                group: self.group,
                floor,
            });
        }
        self.round_at(events, now).filter(|at| *at <= now)?;
        self.leave_out_stuck_groups();
        let events = self.source(events, next_key);
        let (clients, end) = gather(events, self.floor, next_key..events.end());
        let floor = self.floor.max(events.floor());
        (self.began, self.was_full) = (Some(now), end < events.end());
        let bytes = clients.iter().flatten().map(PresenceEvents::bytes_of).sum();
        self.in_flight.push_back(InFlight {
            end,
            bytes,
            waits_for: [Receiver::Nodes].into(),
        });
        let audience = Audience::AllBut(self.lagging.keys().copied().collect());
        Some(Round {
            clients,
            end,
            audience,
            group: self.group,
            floor,
        })
    }

    fn round_at(&self, events: &PresenceEvents, now: Instant) -> Option<Instant> {
        let bytes: usize = self.in_flight.iter().map(|round| round.bytes).sum();
        let waits_for_nodes = self
            .in_flight
            .iter()
            .any(|round| round.waits_for.contains(&Receiver::Nodes));
        let at = match (self.began, bytes) {
            (_, IN_FLIGHT_BYTES_MAX..) if waits_for_nodes => return None,
            (Some(began), 1..) => began + STUCK,
            (Some(began), 0) if !self.was_full => (self.next_tick)(began),
            _ => now,
        };
        self.is_behind(events).then_some(at)
    }

    fn leave_out_stuck_groups(&mut self) {
        let Some(round) = self.in_flight.back_mut() else {
            return;
        };
        for receiver in &round.waits_for {
            if let Receiver::Group(group) = receiver {
                self.lagging.insert(
                    *group,
                    Lagging {
                        floor: self.floor,
                        is_busy: true,
                    },
                );
            }
        }
        round
            .waits_for
            .retain(|receiver| *receiver == Receiver::Nodes);
        self.advance();
    }

    /// Forgets the rounds that are done, and the groups that have caught up.
    fn advance(&mut self) {
        while let Some(round) = self
            .in_flight
            .pop_front_if(|round| round.waits_for.is_empty())
        {
            self.floor = round.end;
        }
        let next_key = self.next_key();
        self.lagging.retain(|_, one| one.floor < next_key);
        let floor = self.lowest_floor();
        self.inherited.take_if(|events| events.end() <= floor);
    }

    /// Where to read the events from a key on.
    fn source<'a>(&'a self, events: &'a PresenceEvents, key: u64) -> &'a PresenceEvents {
        self.inherited
            .as_ref()
            .filter(|inherited| key < inherited.end())
            .unwrap_or(events)
    }

    fn lagging_of(&mut self, receiver: Receiver) -> Option<&mut Lagging> {
        let Receiver::Group(group) = receiver else {
            return None;
        };
        self.lagging.get_mut(&group)
    }

    fn lowest_floor(&self) -> u64 {
        self.lagging
            .values()
            .map(|one| one.floor)
            .fold(self.floor, u64::min)
    }

    /// The events from this key on were in no round.
    fn next_key(&self) -> u64 {
        self.in_flight.back().map_or(self.floor, |round| round.end)
    }
}

/// Takes as many of the `new` events as fit into a round, and all earlier ones of their clients from `floor` on. Returns the events
/// of each client, and the end of the round.
fn gather(events: &PresenceEvents, floor: u64, new: Range<u64>) -> (Vec<Vec<PresenceEvent>>, u64) {
    let (mut places, mut end, mut bytes) = (BTreeMap::new(), new.end, 0);
    for event in events
        .starting_at(new.start)
        .take_while(|event| event.key < new.end)
    {
        let next_place = places.len();
        places.entry(&event.client).or_insert(next_place);
        bytes += PresenceEvents::bytes_of(event);
        if bytes >= ROUND_BYTES {
            end = event.key + 1;
            break;
        }
    }
    let mut clients = vec![Vec::new(); places.len()];
    for event in events
        .starting_at(floor)
        .take_while(|event| event.key < end)
    {
        if let Some(place) = places.get(&event.client) {
            clients[*place].push(event.clone());
        }
    }
    (clients, end)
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
    const RECEIVERS: [Receiver; DESTINATIONS] = [
        Receiver::Nodes,
        Receiver::Group(GroupId(1)),
        Receiver::Group(GroupId(2)),
    ];

    fn leader_of(events: &PresenceEvents) -> Rounds {
        Rounds::new(GROUP, events, |now| now + GAP)
    }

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
            leader_of(&PresenceEvents::default()),
            PresenceEvents::default(),
            Instant::now(),
        );
        assert_eq!(rounds.due_at(&events, now), None);
        push(&mut events, "a");
        assert_eq!(keys(rounds.poll_round(&events, now)), [[1]]);
        rounds.handle_enqueued(Receiver::Nodes, 2, now);
        for client in ["b", "a", "b", "a"] {
            push(&mut events, client);
            assert!(rounds.poll_round(&events, now).is_none());
        }
        assert_eq!(rounds.due_at(&events, now), Some(now + GAP));
        assert_eq!(
            keys(rounds.poll_round(&events, now + GAP)),
            [[2, 4], [3, 5]]
        );
        rounds.handle_enqueued(Receiver::Nodes, 6, now + GAP);
        assert_eq!(rounds.poll_commit(now + GAP), None);
        assert_eq!(
            rounds.poll_commit(now + COMMIT_AFTER),
            Some(PresenceDone { floor: 6 })
        );
        assert_eq!(rounds.due_at(&events, now), None);
    }

    #[test]
    fn rounds_pass_a_silent_node_up_to_a_limit() {
        let (mut rounds, mut events, mut now) = (
            leader_of(&PresenceEvents::default()),
            PresenceEvents::default(),
            Instant::now(),
        );
        push(&mut events, "a");
        push(&mut events, "b");
        rounds.poll_round(&events, now);
        push(&mut events, "a");
        now += STUCK;
        assert_eq!(keys(rounds.poll_round(&events, now)), [[1, 3]]);
        rounds.handle_enqueued(Receiver::Nodes, 4, now);
        assert_eq!(rounds.poll_commit(now + COMMIT_AFTER), None);

        let begun = (0..100).filter(|_| {
            push(&mut events, &"c".repeat(60_000));
            now += STUCK;
            rounds.poll_round(&events, now).is_some()
        });
        assert_eq!(begun.count(), 24);
    }

    #[test]
    fn a_silent_group_slows_nobody_and_catches_up_by_itself() {
        let (mut events, mut now, silent) =
            (PresenceEvents::default(), Instant::now(), RECEIVERS[1]);
        let mut rounds = leader_of(&events);
        push(&mut events, "a");
        rounds.poll_round(&events, now);
        rounds.handle_routed(silent);
        rounds.handle_enqueued(Receiver::Nodes, 2, now);
        now += STUCK;
        for key in 2..5_000 {
            push(&mut events, "a");
            let round = rounds
                .poll_round(&events, now)
                .filter(|round| !round.is_for(silent));
            assert_eq!(keys(round), [[key]]);
            rounds.handle_enqueued(Receiver::Nodes, key + 1, now);
            assert_eq!(rounds.poll_commit(now), None);
            now += GAP;
        }
        rounds.handle_enqueued(silent, 2, now);
        let mut missed = Vec::new();
        while let Some(round) = rounds.poll_round(&events, now) {
            assert_eq!(RECEIVERS.map(|one| round.is_for(one)), [false, true, false]);
            rounds.handle_enqueued(silent, round.end, now);
            missed.extend(keys(Some(round)).concat());
        }
        assert_eq!(missed, Vec::from_iter(2..5_000));
        assert_eq!(
            rounds.poll_commit(now + COMMIT_AFTER),
            Some(PresenceDone { floor: 5_000 })
        );
        push(&mut events, "a");
        assert!(
            rounds
                .poll_round(&events, now)
                .is_some_and(|round| round.is_for(silent) && round.is_for(Receiver::Nodes))
        );
    }

    #[test]
    fn a_late_commit_of_the_former_leader_does_not_cut_a_repeat_short() {
        let (mut events, now) = (PresenceEvents::default(), Instant::now());
        (0..6).for_each(|_| push(&mut events, &"c".repeat(60_000)));
        let mut rounds = leader_of(&events);
        assert_eq!(keys(rounds.poll_round(&events, now)), [[1, 2, 3, 4]]);
        events.remove_below(7);
        rounds.handle_enqueued(Receiver::Nodes, 5, now);
        assert_eq!(keys(rounds.poll_round(&events, now)), [[5, 6]]);
    }

    /// A node that believes to lead.
    struct Leader {
        rounds: Rounds,
        /// The receiver and the end of each round. Its messages share it until they have arrived.
        open: Vec<(Receiver, Rc<u64>)>,
        links: [VecDeque<(OutboxKey, Rc<u64>)>; DESTINATIONS],
    }

    impl Default for Leader {
        fn default() -> Self {
            Self {
                rounds: leader_of(&PresenceEvents::default()),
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
            for (receiver, end) in open.extract_if(.., |(_, end)| Rc::strong_count(end) == 1) {
                rounds.handle_enqueued(receiver, *end, now);
            }
            if let Some(done) = rounds.poll_commit(now) {
                self.events.remove_below(done.floor);
            }
            let Some(round) = rounds.poll_round(&self.events, now) else {
                return;
            };
            for ((link, to), receiver) in links.iter_mut().zip(&self.destinations).zip(RECEIVERS) {
                let (end, is_matched) = (
                    Rc::new(round.end),
                    to.since.is_some() && round.is_for(receiver),
                );
                let events = round.clients.iter().flatten().filter(|_| is_matched);
                link.extend(events.map(|event| (round.key_of(event), Rc::clone(&end))));
                if is_matched || receiver == round.first_receiver() {
                    rounds.handle_routed(receiver);
                    open.push((receiver, end));
                }
            }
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
                    0 => model.leaders[leader] = Leader { rounds: leader_of(&model.events), ..Leader::default() },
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
            for leader in [0; 12].into_iter().chain([1]) {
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
