//! A snapshot that is written late, a sweep of routes and a search for orphans, all while the state changes.

use std::sync::Arc;

use flotte_cluster_types::id::NodeRef;
use flotte_mqtt::topic::{SubscriptionFilter, TopicFilter};
use flotte_proto::meta_command::Command as Meta;
use flotte_proto::session_command::Command as Session;
use flotte_proto::*;
use prost::Message;

use super::{
    Bytes, GroupId, GroupMachine, Machine, RngExt, SeedableRng, StdRng, a_founded_machine, batch,
    sorted, up, written,
};
use crate::group::OrphanSearch;

const ENTRIES: u64 = 30;
const COMMANDS: usize = 40;
/// Enough names for several chunks of each structure.
const NAMES: u32 = 400;
const SHARE: &str = "$share/g/n/#";

fn name(rng: &mut StdRng) -> Bytes {
    format!("n/{}", rng.random_range(0..NAMES)).into()
}

fn meta(command: Meta) -> Bytes {
    let command = Some(command);
    MetaCommand { command }.encode_to_vec().into()
}

fn session(command: Session) -> Bytes {
    let command = Some(command);
    SessionCommand { command }.encode_to_vec().into()
}

fn route(filter: Bytes, present: bool) -> Bytes {
    meta(Meta::SetRoute(SetRoute {
        filter,
        present,
        qos0_only: false,
    }))
}

fn meta_change(rng: &mut StdRng) -> Bytes {
    if rng.random_bool(0.5) {
        route(name(rng), rng.random_bool(0.7))
    } else {
        meta(Meta::Retain(retain(rng)))
    }
}

/// Stores or deletes a message, and may set a fence.
fn retain(rng: &mut StdRng) -> Retain {
    let payload = rng.random_bool(0.7).then(|| name(rng));
    Retain {
        message: Some(RetainedMessage {
            topic: name(rng),
            publisher: name(rng),
            payload: payload.unwrap_or_default(),
            ..Default::default()
        }),
        origin: Some(Origin {
            epoch: rng.random_range(1..4),
            overtakes: rng.random_bool(0.5),
            will: rng.random_bool(0.2),
            early: rng.random_bool(0.2),
            overtakes_early: rng.random_bool(0.5),
            by_topic: rng.random_bool(0.3),
            repeat: rng.random_bool(0.1),
        }),
        ..Default::default()
    }
}

/// Opens a client, and makes it the only member of a share that holds this many messages.
fn share_of(messages: u32) -> Vec<Bytes> {
    let join = JoinShare {
        share: SHARE.into(),
        client: "member".into(),
        epoch: 1,
        options: 1,
        window: 1,
        durable: true,
        limits: Some(QueueLimits {
            messages,
            bytes: 1 << 30,
            overflow: Overflow::DropOld.into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    vec![
        open("member".into(), true),
        session(Session::JoinShare(join)),
    ]
}

fn enqueue(topic: Bytes, share: &'static str) -> Bytes {
    session(Session::Enqueue(Enqueue {
        message: Some(Publication {
            topic,
            qos: 1,
            ..Default::default()
        }),
        share: share.into(),
        ..Default::default()
    }))
}

fn open(client: Bytes, clean: bool) -> Bytes {
    session(Session::Open(Open {
        will: Some(OutboxMessage {
            topic: client.clone(),
            ..Default::default()
        }),
        queue: Some(QueueLimits {
            messages: 3,
            bytes: 1 << 20,
            window: 1,
            ..Default::default()
        }),
        client,
        clean,
        expiry_s: 100,
        displaces: u64::MAX,
        ..Default::default()
    }))
}

/// One rule for all queues.
fn rules(messages: u32) -> Bytes {
    let limits = Some(QueueLimits {
        messages,
        bytes: 1 << 30,
        ..Default::default()
    });
    let rules = vec![QueueRule {
        limits,
        ..Default::default()
    }];
    session(Session::ApplyQueueRules(ApplyQueueRules { rules }))
}

fn group_change(rng: &mut StdRng, group: &GroupMachine) -> Bytes {
    let client = name(rng);
    let epoch = group.read().client(&client).map(|known| known.epoch);
    match (rng.random_range(0..7), epoch) {
        (0, _) | (_, None) => open(client, rng.random_bool(0.3)),
        (1, Some(epoch)) => session(Session::Close(Close {
            client,
            epoch,
            ..Default::default()
        })),
        (2, _) => session(Session::Purge(Purge {
            client,
            ..Default::default()
        })),
        (3, Some(epoch)) => session(Session::Subscribe(Subscribe {
            client,
            epoch,
            set: vec![Subscription {
                filter: "n/+".into(),
                options: 1,
                ..Default::default()
            }],
            removed: Vec::new(),
        })),
        (4, _) => session(Session::DeviceRetain(DeviceRetain {
            retain: Some(retain(rng)),
            ..Default::default()
        })),
        _ => enqueue(client, ""),
    }
}

fn run(machine: &dyn Machine, index: u64, batch: Batch) -> EntryReply {
    let entry = GroupEntry {
        // Fences end within a test. At the time 0, epochs begin with 1.
        time_ms: (index - 1) * 5_000,
        batches: vec![batch],
        feature_level: super::FeatureLevel::KNOWN.number(),
        ..Default::default()
    };
    let reply = machine.apply(index, super::TERM, entry.encode_to_vec().into());
    let reply = EntryReply::decode(reply.expect("a known level")).expect("a reply");
    assert!(
        matches!(
            reply.batches[0].result,
            Some(batch_reply::Result::Replies(_))
        ),
        "{reply:?}"
    );
    reply
}

/// Freezes the machine after each step, and writes all these snapshots at the end. Each must equal the snapshot that was written
/// while the machine stood still at that index.
fn late_snapshots_show_their_index(machine: &dyn Machine, mut step: impl FnMut(u64)) {
    let steps = (1..=ENTRIES).map(|number| {
        step(number);
        (machine.freeze(), written(machine))
    });
    let all = Vec::from_iter(steps);
    assert!(all[ENTRIES as usize - 1].1.len() > 2 * all[0].1.len());
    for (frozen, at_once) in all {
        let mut late = Vec::new();
        frozen.write(&mut late).expect("to memory");
        assert!(late == at_once);
    }
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(4))]

    #[test]
    fn a_late_snapshot_of_a_session_group_shows_its_index(seed in proptest::prelude::any::<u64>()) {
        let (mut rng, group) = (StdRng::seed_from_u64(seed), GroupMachine::new(GroupId(1)));
        // This replica shares nothing with a snapshot, and is restored from time to time.
        let other = GroupMachine::new(GroupId(1));
        late_snapshots_show_their_index(&group, |number| {
            let mut commands = if number == 1 { share_of(700) } else { Vec::new() };
            for _ in 0..COMMANDS {
                commands.extend([group_change(&mut rng, &group), enqueue(name(&mut rng), SHARE)]);
            }
            let batch = batch(1, number, commands);
            assert_eq!(run(&group, number, batch.clone()), run(&other, number, batch));
            group.read().check_invariants();
            assert_eq!(group.digest(), other.digest());
            if number % 6 == 0 {
                let snapshot = written(&group);
                assert!(snapshot == written(&other));
                other.restore(number, &mut &snapshot[..]).expect("a whole snapshot");
            }
        });
        assert!(group.read().sessions().counts().queued() >= 700 && !group.read().retained().is_empty());
    }

    #[test]
    fn a_late_snapshot_of_the_meta_group_shows_its_index_however_far_the_sweep_is(seed in proptest::prelude::any::<u64>()) {
        let mut rng = StdRng::seed_from_u64(seed);
        let (lazy, swept) = (a_founded_machine(3), a_founded_machine(3));
        late_snapshots_show_their_index(&lazy, |number| {
            // The node comes Up again and again, and loses its routes each time.
            let (incarnation, sequence) = (10 + (number - 1) / 8, 1 + (number - 1) % 8);
            let mut commands = Vec::from_iter((sequence == 1).then(up));
            commands.extend((0..COMMANDS).map(|_| meta_change(&mut rng)));
            let batch = batch(incarnation, sequence, commands);
            assert_eq!(run(&lazy, 10 + number, batch.clone()), run(&swept, 10 + number, batch));
            while swept.sweep() {}
            assert!(sorted(&written(&lazy)) == sorted(&written(&swept)));
            assert_eq!(lazy.digest(), swept.digest());
            let (lazy, swept) = (lazy.read(), swept.read());
            let (lazy, swept) = (lazy.routes(), swept.routes());
            assert_eq!((lazy.has_stale(), swept.has_stale()), (number > 8, false));
            assert_eq!(lazy.counts(), swept.counts());
            for topic in (0..NAMES).map(|number| format!("n/{number}")) {
                assert_eq!(lazy.destinations(&topic), swept.destinations(&topic));
                let filter = TopicFilter::try_from(&*topic).expect("a filter");
                let (filter, former) = (SubscriptionFilter { share: None, filter }, NodeRef::new(1, 10));
                assert_eq!(lazy.route_of(&filter, former), swept.route_of(&filter, former));
            }
        });
    }
}

/// The names of the parts in which two digests differ.
fn differing(one: &[DigestPart], other: &[DigestPart]) -> Vec<String> {
    let parts = one.iter().filter(|part| !other.contains(part));
    parts.map(|part| part.name.clone()).collect()
}

#[test]
fn a_digest_names_the_part_that_differs() {
    let of_queue = |topics: [&'static str; 2]| {
        let (group, mut commands) = (GroupMachine::new(GroupId(1)), share_of(9));
        commands.extend(topics.map(|topic| enqueue(topic.into(), SHARE)));
        run(&group, 1, batch(1, 1, commands));
        group.digest()
    };
    for topics in [["n/1", "n/3"], ["n/2", "n/1"]] {
        assert_eq!(
            differing(&of_queue(["n/1", "n/2"]), &of_queue(topics)),
            ["shared queues"]
        );
    }
    let of_routes = |filters: [&'static str; 2]| {
        let (meta, routes) = (
            a_founded_machine(3),
            filters.map(|one| route(one.into(), true)),
        );
        run(
            &meta,
            11,
            batch(10, 1, [up()].into_iter().chain(routes).collect()),
        );
        meta.digest()
    };
    assert_eq!(of_routes(["a", "b"]), of_routes(["b", "a"]));
    assert_eq!(
        differing(&of_routes(["a", "b"]), &of_routes(["a", "c"])),
        ["routes"]
    );
}

#[test]
fn a_snapshot_and_a_backup_copy_only_the_front_of_a_long_queue() {
    let group = GroupMachine::new(GroupId(1));
    let mut commands = share_of(10_000);
    commands.push(session(Session::Subscribe(Subscribe {
        client: "member".into(),
        epoch: 1,
        set: vec![Subscription {
            filter: "n/+".into(),
            options: 1,
            ..Default::default()
        }],
        removed: Vec::new(),
    })));
    commands.push(rules(10_000));
    commands.extend((0..2_000).map(|_| enqueue("n/1".into(), "")));
    run(&group, 1, batch(1, 1, commands));
    let number = group.read().session_of(b"member", 1).expect("a session");
    let copies = group.read().sessions().copies(number);
    let references = || -> usize {
        let messages = copies.iter().flat_map(|copy| &copy.message);
        messages.map(Arc::strong_count).sum()
    };
    let (before, watch) = (references(), group.watch());
    let _held = (group.freeze(), group.read().capture_sessions(&watch));
    assert_eq!((copies.len(), references()), (2_000, before));
    run(&group, 2, batch(1, 2, vec![enqueue("n/1".into(), "")]));
    assert!(references() - before <= 512);
}

#[test]
fn a_step_of_the_search_for_orphans_looks_at_a_part_of_the_clients() {
    let group = GroupMachine::new(GroupId(1));
    let others = (0..120).map(|number| open(format!("a{number}").into(), true));
    run(&group, 1, batch(1, 1, others.collect()));
    let mut orphan = batch(1, 1, vec![open("z".into(), true)]);
    orphan.node_id = 2;
    run(&group, 2, orphan);
    let mut search = OrphanSearch::default();
    let steps = [(); 3].map(|()| {
        let found = group
            .read()
            .orphans(|node| node.node.0 == 1, 10, &mut search);
        (found.len(), search.has_more())
    });
    assert_eq!(steps, [(0, true), (0, true), (1, false)]);
}

#[test]
fn the_search_for_orphans_finds_those_behind_its_position() {
    let group = GroupMachine::new(GroupId(1));
    let opens = |names: [&'static str; 2]| Vec::from(names.map(|name| open(name.into(), true)));
    run(
        &group,
        1,
        Batch {
            node_id: 2,
            ..batch(1, 1, opens(["a", "b"]))
        },
    );
    run(&group, 2, batch(1, 1, opens(["c", "d"])));
    let (mut search, mut found) = (OrphanSearch::default(), Vec::new());
    for step in 0..10 {
        // Node 2 goes Down when the search has passed its clients.
        let is_up = |node: NodeRef| node.node.0 == 2 && step == 0;
        let commands = group.read().orphans(is_up, 1 + step, &mut search);
        found.extend(commands.iter().filter_map(|command| match command {
            Session::Offline(offline) => Some(offline.client.clone()),
            _ => None,
        }));
        let commands = Vec::from_iter(commands.into_iter().map(session));
        if !commands.is_empty() {
            run(&group, 3 + step as u64, batch(2 + step as u64, 1, commands));
        }
        if !search.has_more() {
            break;
        }
    }
    assert_eq!(found, ["c", "d", "a", "b"]);
    assert!(!search.has_more());
}

#[test]
fn repeated_queue_rules_reach_a_session_that_came_with_other_limits() {
    let group = GroupMachine::new(GroupId(1));
    let commands = vec![rules(7), open("a".into(), true), rules(7)];
    run(&group, 1, batch(1, 1, commands));
    let state = group.read();
    let session = state.client(b"a").and_then(|client| client.session);
    let limits = session.and_then(|session| state.sessions().limits(session));
    assert_eq!(limits.map(|limits| limits.messages), Some(7));
}
