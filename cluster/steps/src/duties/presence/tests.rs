//! Steps of one leader, and a model of several leaders that race, hang and die while subscribers come.

use std::rc::Rc;

use flotte_cluster_state::outbox_keys::OutboxKeys;
use proptest::prelude::*;

use super::*;

const GROUP: GroupId = GroupId(1);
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
        Rounds::new(GROUP),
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
        Rounds::new(GROUP),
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
            rounds: Rounds::new(GROUP),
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
