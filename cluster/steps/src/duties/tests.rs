//! Step tests of the leader duties: pass in events, then check the orders.

use flotte_cluster_state::group::{Effects, parse_filter};
use flotte_cluster_types::id::NodeId;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::session_command::Command;
use flotte_proto::{
    Batch, Close, Enqueue, GroupEntry, JoinShare, Open, OutboxDone, OutboxMessage, Publication,
    QueueLimits, SessionCommand, Subscribe, Subscription, Wants,
};
use prost::Message;

use super::*;

const GROUP: GroupId = GroupId(3);
const ME: NodeRef = node(1);
const OTHER: NodeRef = node(2);

const fn node(id: u64) -> NodeRef {
    NodeRef {
        node: NodeId(id),
        incarnation: 1,
    }
}

/// A group that this node leads, and the routes to it.
struct Rig {
    duties: Duties,
    state: GroupState,
    routes: Routes,
    now_ms: u64,
    gone: Vec<NodeRef>,
    sequence: u64,
}

impl Rig {
    fn new() -> Rig {
        let mut duties = Duties::new(GROUP, ME, 0);
        duties.handle_leadership(true);
        Rig {
            duties,
            state: GroupState::default(),
            routes: Routes::default(),
            // At the time 0, epochs begin with 1.
            now_ms: 0,
            gone: Vec::new(),
            sequence: 0,
        }
    }

    /// Applies commands from another node in one entry.
    fn apply(&mut self, commands: Vec<Command>) {
        self.sequence += 1;
        let encode = |command| SessionCommand {
            command: Some(command),
        };
        let commands = commands.into_iter().map(encode);
        let batch = Batch {
            node_id: OTHER.node.0,
            incarnation: OTHER.incarnation,
            sequence: self.sequence,
            commands: commands.map(|one| one.encode_to_vec().into()).collect(),
            ..Batch::default()
        };
        let entry = GroupEntry {
            copies_max: 0,
            comparison: None,
            spill: None,
            time_ms: self.now_ms,
            batches: vec![batch],
            feature_level: FeatureLevel::KNOWN.number(),
        };
        let (index, entry) = (self.state.index() + 1, entry.encode_to_vec());
        let mut effects = Effects::default();
        self.state
            .apply(GROUP, index, &entry, &mut effects)
            .unwrap();
        let mut applied = Applied::default();
        applied.add(&mut effects);
        let gone = &self.gone;
        self.duties
            .handle_applied(applied, |node| gone.contains(&node));
    }

    fn poll(&mut self) -> Vec<Order> {
        let gone = &self.gone;
        self.duties.poll(&View {
            state: &self.state,
            now_ms: self.now_ms,
            up_ms: 0,
            open_ms: 0,
            is_gone: &|node| gone.contains(&node),
            ended_index: &|_| 0,
            ended_ms: &|_| Some(0),
        })
    }

    /// Advances the time and applies the proposed route changes. Returns those changes.
    fn route(&mut self, ms: u64) -> Vec<(String, Wants)> {
        let mut set = Vec::new();
        for _ in 0..ms / 100 {
            self.now_ms += 100;
            let (state, now_ms) = (&self.state, self.now_ms);
            for order in self.duties.poll_tick(state, &self.routes, now_ms) {
                let Order::Route(routes) = order else {
                    panic!("{order:?}")
                };
                for route in routes {
                    let filter = parse_filter(route.filter.clone()).unwrap().filter;
                    self.routes
                        .set_group(&filter, GROUP, route.wants(), route.version, 7);
                    set.push((filter.as_str().to_owned(), route.wants()));
                }
                self.duties.handle_done(Done::Routed);
            }
        }
        set
    }
}

fn open(client: &'static str, will: Option<&'static str>) -> Command {
    Command::Open(Open {
        client: client.into(),
        expiry_s: 60,
        will: will.map(|topic| OutboxMessage {
            topic: topic.into(),
            ..OutboxMessage::default()
        }),
        displaces: u64::MAX,
        queue: Some(QueueLimits {
            messages: 10,
            ..QueueLimits::default()
        }),
        ..Open::default()
    })
}

fn close(client: &'static str, epoch: u64) -> Command {
    Command::Close(Close {
        client: client.into(),
        epoch,
        ..Close::default()
    })
}

fn subscribe(client: &'static str, epoch: u64, set: &[&'static str]) -> Command {
    let subscription = |filter: &&'static str| Subscription {
        filter: (*filter).into(),
        options: 1,
        ..Subscription::default()
    };
    Command::Subscribe(Subscribe {
        client: client.into(),
        epoch,
        set: set.iter().map(subscription).collect(),
        removed: Vec::new(),
    })
}

fn unsubscribe(client: &'static str, epoch: u64, filter: &'static str) -> Command {
    Command::Subscribe(Subscribe {
        client: client.into(),
        epoch,
        set: Vec::new(),
        removed: vec![filter.into()],
    })
}

fn published(orders: Vec<Order>) -> Vec<u64> {
    let keys = orders.into_iter().filter_map(|order| match order {
        Order::Publish(key, _) => Some(key.key),
        _ => None,
    });
    keys.collect()
}

#[test]
fn wills_of_one_client_are_published_in_order() {
    let mut rig = Rig::new();
    rig.apply(vec![open("a", Some("1")), close("a", 1)]);
    rig.apply(vec![open("a", Some("2")), close("a", 2)]);
    rig.apply(vec![open("b", Some("3")), close("b", 3)]);
    assert_eq!(published(rig.poll()), [1, 3]);
    assert!(published(rig.poll()).is_empty(), "wills are in flight");
    rig.duties.handle_done(Done::Sent(1));
    assert_eq!(published(rig.poll()), [2]);
    rig.duties.handle_done(Done::Published(3));
    assert_eq!(published(rig.poll()), [3], "it was not committed");
    rig.apply(vec![Command::OutboxDone(OutboxDone { key: 3 })]);
    rig.duties.handle_done(Done::Published(3));
    assert!(published(rig.poll()).is_empty());
}

#[test]
fn clients_of_nodes_that_are_gone_are_taken_offline_in_rounds() {
    let mut rig = Rig::new();
    assert!(rig.poll().is_empty());
    rig.apply(vec![open("a", None)]);
    assert!(rig.poll().is_empty());
    rig.gone.push(OTHER);
    assert!(rig.poll().is_empty(), "not notified yet");
    rig.duties.handle_members();
    let orders = rig.poll();
    let Some(Order::Propose(commands)) = orders.first() else {
        panic!("{orders:?}")
    };
    assert!(matches!(commands[..], [Command::Offline(_)]));
    rig.apply(vec![open("b", None)]);
    assert!(rig.poll().is_empty(), "one round at a time");
    rig.duties.handle_done(Done::Proposed);
    assert!(matches!(rig.poll()[..], [Order::Propose(_)]));
}

#[test]
fn a_follower_ends_only_its_own_sessions() {
    let mut rig = Rig::new();
    rig.duties.handle_leadership(false);
    rig.apply(vec![open("a", Some("1")), close("a", 1)]);
    let ended = Ended {
        home: ME,
        client: "c".into(),
        epoch: 1,
    };
    let elsewhere = Ended {
        home: OTHER,
        ..ended.clone()
    };
    let applied = Applied {
        ended: vec![ended.clone(), elsewhere],
        ..Applied::default()
    };
    rig.duties.handle_applied(applied, |_| false);
    assert_eq!(rig.poll(), [Order::End(ended)]);
    assert!(rig.route(1_000).is_empty());
    rig.duties.handle_leadership(true);
    assert_eq!(published(rig.poll()), [1]);
}

#[test]
fn the_leader_sets_routes_that_the_clients_node_did_not_set() {
    let mut rig = Rig::new();
    rig.apply(vec![open("a", None), subscribe("a", 1, &["x", "y/+"])]);
    let mut set = rig.route(1_000);
    set.sort();
    let expected = ["x", "y/+"].map(|filter| (filter.to_owned(), Wants::Reliable));
    assert_eq!(set, expected);
    assert!(rig.route(60_000).is_empty(), "routes are up to date");
}

#[test]
fn an_unwanted_route_is_withdrawn_unless_a_subscriber_returns() {
    let mut rig = Rig::new();
    rig.apply(vec![open("a", None), subscribe("a", 1, &["x", "y"])]);
    rig.route(1_000);
    rig.apply(vec![unsubscribe("a", 1, "x")]);
    rig.apply(vec![unsubscribe("a", 1, "y")]);
    assert!(rig.route(500).is_empty(), "withdrawal is delayed");
    rig.apply(vec![subscribe("a", 1, &["y"])]);
    assert_eq!(rig.route(1_000), [("x".to_owned(), Wants::Nothing)]);
    assert_eq!(rig.routes.count_group(), 1);
}

#[test]
fn a_jump_of_the_time_during_a_comparison_does_not_delay_the_next() {
    let mut rig = Rig::new();
    rig.apply(vec![open("a", None)]);
    rig.route(100);
    rig.now_ms += 86_400_000;
    rig.route(1_000);
    rig.apply(vec![subscribe("a", 1, &["x"])]);
    assert_eq!(rig.route(6_000), [("x".to_owned(), Wants::Reliable)]);
}

#[test]
fn a_route_that_came_too_late_is_found_by_the_next_comparison() {
    let mut rig = Rig::new();
    rig.apply(vec![open("a", None), subscribe("a", 1, &["x"])]);
    rig.apply(vec![unsubscribe("a", 1, "x")]);
    rig.route(2_000);
    let filter = parse_filter("x".into()).unwrap().filter;
    rig.routes.set_group(&filter, GROUP, Wants::Reliable, 1, 9);
    assert_eq!(rig.route(10_000), [("x".to_owned(), Wants::Nothing)]);
    rig.routes
        .set_group(&filter, GROUP, Wants::Reliable, rig.state.index() + 1, 10);
    assert!(rig.route(10_000).is_empty(), "the route is newer");
}

#[test]
fn expired_messages_leave_queues_that_nobody_reads() {
    let mut rig = Rig::new();
    let join = Command::JoinShare(JoinShare {
        share: "$share/g/t".into(),
        options: 1,
        durable: true,
        ..JoinShare::default()
    });
    rig.apply(vec![
        open("c", None),
        subscribe("c", 1, &["t"]),
        close("c", 1),
        join,
    ]);
    let expiring = |share: &'static str| {
        Command::Enqueue(Enqueue {
            message: Some(Publication {
                topic: "t".into(),
                qos: 1,
                expiry_ms: Some(500),
                ..Publication::default()
            }),
            share: share.into(),
            ..Enqueue::default()
        })
    };
    rig.apply(vec![expiring(""), expiring("$share/g/t")]);
    assert_eq!(rig.poll(), []);
    rig.now_ms += 1_000;
    let Some(Order::Propose(commands)) = rig.poll().pop() else {
        panic!("nothing is proposed")
    };
    rig.apply(commands);
    rig.state.check_invariants();
    let counts = rig.state.sessions().counts();
    assert_eq!((counts.expired, counts.queued()), (2, 0));
}

#[test]
fn a_withdrawal_that_a_newer_route_has_overtaken_changes_nothing() {
    let mut routes = Routes::default();
    let filter = parse_filter("t".into()).unwrap().filter;
    assert!(routes.set_group(&filter, GROUP, Wants::Reliable, 9, 1));
    assert!(!routes.set_group(&filter, GROUP, Wants::Nothing, 8, 2));
    assert!(routes.set_group(&filter, GROUP, Wants::Nothing, 10, 3));
}

/// The withdrawal of the older route may be in flight.
#[test]
fn a_route_from_before_a_subscription_does_not_serve_it() {
    let mut routes = Routes::default();
    let filter = parse_filter("t".into()).unwrap().filter;
    routes.set_group(&filter, GROUP, Wants::Reliable, 9, 1);
    let serving = [9, 10].map(|version| {
        let wants = Wants::Reliable.into();
        routes.index_serving(
            &filter,
            GROUP,
            &flotte_proto::GroupWants {
                wants,
                version,
                lanes: 0,
                added: 0,
            },
        )
    });
    assert_eq!(serving, [Some(1), None]);
}

#[test]
fn wills_that_wait_for_a_silent_group_let_the_others_pass() {
    for bytes in [0, 20_000] {
        let mut rig = Rig::new();
        for epoch in 1..=70 {
            let client = String::leak(format!("c{epoch}"));
            let mut open = open(client, Some("t"));
            if let Command::Open(Open {
                will: Some(will), ..
            }) = &mut open
            {
                will.payload = vec![0; bytes].into();
            }
            rig.apply(vec![open, close(client, epoch)]);
        }
        assert_eq!(published(rig.poll()).len(), 64);
        rig.now_ms += 2_999;
        assert_eq!(published(rig.poll()).len(), 0);
        rig.now_ms += 1;
        assert_eq!(published(rig.poll()).len(), 6);
    }
}
