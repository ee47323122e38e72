//! Where replicas are: spread over zones, made anew after a loss, moved past a dead node, and changed in number.

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_tests::cluster::{launches, steady, wait_node_ready};
use flotte_tests::run::until_blocking;
use flotte_tests::{Broker, Cluster, Launch, Version, admin, block_on, fresh};
use serde_json::{Value, json};

use super::leaders::groups_led;
use crate::common::{ctl, durable, numbers, publish_numbers, reconnect, take};
use crate::large::is_long;

const LIMIT: Duration = Duration::from_secs(60);

/// Starts nodes n1, n2, ... `adjust` gets the position of each.
fn start(count: usize, adjust: impl Fn(usize, Launch) -> Launch) -> Cluster {
    let nodes = launches(count).into_iter().enumerate();
    let nodes = nodes
        .map(|(at, launch)| adjust(at, launch).spawn())
        .collect();
    let mut cluster = Cluster { nodes };
    cluster.wait_ready();
    cluster
}

/// Three zones take turns.
fn zone(position: usize) -> &'static str {
    ["a", "b", "c"][position % 3]
}

/// The answer of `/cluster/shape`, with each node as its position.
#[derive(Debug)]
struct Shape {
    meta: Vec<usize>,
    groups: Vec<Vec<usize>>,
    /// The nodes that are getting a replica.
    targets: Vec<usize>,
    is_done: bool,
}

impl Shape {
    fn at(node: &Broker) -> Option<Shape> {
        let shape = admin::json(node.admin(), "/api/v1/cluster/shape")?;
        let positions = |names: &Value| -> Vec<usize> {
            let names = names.as_array().into_iter().flatten();
            let number = |name: &Value| name.as_str()?[1..].parse::<usize>().ok();
            names
                .map(|name| number(name).expect("n and a number") - 1)
                .collect()
        };
        let groups = shape["groups"].as_array()?;
        let moving = groups.iter().filter(|group| group["moves_from"].is_array());
        let targets = moving.flat_map(|group| {
            let (from, to) = (positions(&group["moves_from"]), positions(&group["nodes"]));
            to.into_iter().filter(move |node| !from.contains(node))
        });
        Some(Shape {
            meta: positions(&shape["meta_voters"]),
            groups: groups.iter().map(|one| positions(&one["nodes"])).collect(),
            targets: targets.collect(),
            is_done: shape["done"] == true,
        })
    }

    fn wait(node: &Broker, what: &str, holds: impl Fn(&Shape) -> bool) -> Shape {
        until_blocking(LIMIT, what, || Shape::at(node).filter(&holds))
    }

    fn replicas(&self, node: usize) -> usize {
        self.groups.iter().filter(|one| one.contains(&node)).count()
    }

    /// No zone has half of the nodes of a group.
    fn is_safe(&self) -> bool {
        let mut all = self.groups.iter().chain([&self.meta]);
        all.all(|nodes| {
            let beside = |a: &usize| nodes.iter().filter(|b| zone(*a) == zone(**b)).count();
            nodes.iter().all(|node| beside(node) * 2 < nodes.len())
        })
    }
}

/// Tells whether the counts of two nodes in one zone differ by one at most.
fn is_even(counts: impl Iterator<Item = usize>) -> bool {
    let mut zones: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (node, count) in counts.enumerate() {
        zones.entry(zone(node)).or_default().push(count);
    }
    let is_near = |all: &Vec<usize>| all.iter().all(|a| all.iter().all(|b| *a <= b + 1));
    zones.values().all(is_near)
}

/// Durable sessions in all groups, for which three messages wait.
struct Sessions {
    ids: Vec<String>,
    topic: String,
}

impl Sessions {
    fn store(node: &Broker) -> Sessions {
        let sessions = Sessions {
            ids: (0..40).map(|_| fresh("d")).collect(),
            topic: fresh("kept"),
        };
        block_on(async {
            for id in &sessions.ids {
                let mut client =
                    reconnect(node.mqtt(), Version::V5, durable(Version::V5, id)).await;
                client.subscribe(&sessions.topic, 1).await;
                client.leave().await;
            }
            let packet = durable(Version::V5, &fresh("p"));
            let mut publisher = reconnect(node.mqtt(), Version::V5, packet).await;
            publish_numbers(&mut publisher, &sessions.topic, 0..3).await;
        });
        sessions
    }

    /// Each session gets the messages that have waited, and then a new one.
    fn assert_served(self, node: &Broker) {
        block_on(async {
            let mut clients = Vec::new();
            for id in &self.ids {
                let mut client =
                    reconnect(node.mqtt(), Version::V5, durable(Version::V5, id)).await;
                assert_eq!(numbers(&take(&mut client, 3).await), [0, 1, 2], "{id}");
                clients.push(client);
            }
            let packet = durable(Version::V5, &fresh("p"));
            let mut publisher = reconnect(node.mqtt(), Version::V5, packet).await;
            publish_numbers(&mut publisher, &self.topic, 3..4).await;
            for client in &mut clients {
                assert_eq!(numbers(&take(client, 1).await), [3]);
            }
        });
    }
}

/// Kills these nodes at once. Returns a survivor, once it knows that they are Down.
fn kill(cluster: &mut Cluster, victims: &[usize]) -> usize {
    victims.iter().for_each(|node| cluster.nodes[*node].kill9());
    let survivor = cluster.nodes.iter().position(Broker::is_started);
    let survivor = survivor.expect("a node runs");
    for node in victims {
        cluster.wait_state(survivor, *node, "down");
    }
    survivor
}

/// Kills the zone of the meta leader. Returns its nodes and a survivor.
fn kill_zone(cluster: &mut Cluster) -> (Vec<usize>, usize) {
    let (all, leader) = (0..cluster.nodes.len(), cluster.leader());
    let lost: Vec<usize> = all.filter(|node| zone(*node) == zone(leader)).collect();
    let survivor = kill(cluster, &lost);
    (lost, survivor)
}

fn ask_to_leave(node: &Broker) {
    let body = json!({ "node": node.name() });
    let answer = admin::post(node.admin(), "/api/v1/cluster/leave", &body);
    assert!(matches!(answer, Some((202, _))), "{answer:?}");
}

#[test]
fn all_sessions_are_served_after_the_loss_of_a_zone() {
    let count = if is_long() { 9 } else { 6 };
    let mut cluster = start(count, |at, launch| {
        let launch = launch.arg("--zone").arg(zone(at));
        launch.env("FLOTTE_CLUSTER__REPLACE_AFTER_S", 1)
    });
    let is_in_shape = |shape: &Shape| {
        shape.is_done && shape.is_safe() && is_even((0..count).map(|node| shape.replicas(node)))
    };
    Shape::wait(&cluster.nodes[0], "the first shape", is_in_shape);
    let (said, code) = ctl(
        cluster.nodes[0].admin(),
        &["reshape", "--replication-factor", "2"],
    );
    assert!(
        code == Some(1) && said.contains("the loss of a zone"),
        "{said}"
    );
    let sessions = Sessions::store(&cluster.nodes[0]);
    let (lost, survivor) = kill_zone(&mut cluster);
    sessions.assert_served(&cluster.nodes[survivor]);

    // The replicas of the zone are overdue, but they wait for a node of that zone.
    cluster.nodes[lost[0]].restart();
    let shape = Shape::wait(&cluster.nodes[survivor], "the repair", |shape| {
        shape.is_done && shape.replicas(lost[0]) == 8 && shape.meta.contains(&lost[0])
    });
    assert!(shape.is_safe(), "{shape:?}");
    lost[1..]
        .iter()
        .for_each(|node| cluster.nodes[*node].restart());
    Shape::wait(&cluster.nodes[survivor], "even replicas", is_in_shape);
    if is_long() {
        until_blocking(LIMIT, "even leaders", || {
            let led: Option<Vec<usize>> = cluster.nodes.iter().map(groups_led).collect();
            led.filter(|led| led.iter().sum::<usize>() == 8 && led.iter().all(|count| *count <= 1))
        });
    }
}

#[test]
fn a_cluster_moves_into_zones_when_its_nodes_name_them() {
    let mut cluster = start(6, |_, launch| launch);
    let sessions = Sessions::store(&cluster.nodes[0]);
    for (at, node) in cluster.nodes.iter_mut().enumerate() {
        assert_eq!(node.sigterm(), Some(0));
        node.set_env("FLOTTE_NODE__ZONE", zone(at));
        node.restart();
        wait_node_ready(node);
    }
    Shape::wait(&cluster.nodes[5], "a safe and even shape", |shape| {
        shape.is_done && shape.is_safe() && (0..6).all(|node| shape.replicas(node) == 4)
    });
    let (_, survivor) = kill_zone(&mut cluster);
    sessions.assert_served(&cluster.nodes[survivor]);
}

#[test]
fn a_node_that_does_not_know_its_zone_keeps_the_recorded_one() {
    let mut node = Launch::new("n1").env("FLOTTE_NODE__ZONE", "a").start();
    wait_node_ready(&node);
    for (named, recorded) in [("?", json!("a")), ("", Value::Null), ("?", Value::Null)] {
        assert_eq!(node.sigterm(), Some(0));
        node.set_env("FLOTTE_NODE__ZONE", named);
        node.restart();
        wait_node_ready(&node);
        let status = admin::json(node.admin(), "/api/v1/status").expect("an answer");
        assert_eq!(status["nodes"][0]["zone"], recorded, "after {named:?}");
    }
}

#[test]
fn the_replicas_of_a_dead_node_are_made_anew_and_it_may_return() {
    let mut cluster = start(4, |_, launch| {
        launch.env("FLOTTE_CLUSTER__REPLACE_AFTER_S", 1)
    });
    let [before, after] = [0; 2].map(|_| Sessions::store(&cluster.nodes[0]));
    kill(&mut cluster, &[3]);
    Shape::wait(&cluster.nodes[0], "the repair", |shape| {
        shape.is_done && shape.replicas(3) == 0 && !shape.meta.contains(&3)
    });
    // Without the repair, half of the groups would now have one replica left.
    kill(&mut cluster, &[2]);
    before.assert_served(&cluster.nodes[0]);
    cluster.nodes[2..].iter_mut().for_each(Broker::restart);
    Shape::wait(&cluster.nodes[3], "even replicas", |shape| {
        shape.is_done && (0..4).all(|node| shape.replicas(node) == 6)
    });
    cluster.wait_ready();
    after.assert_served(&cluster.nodes[3]);
}

#[test]
fn a_move_whose_target_dies_does_not_block_a_leave() {
    let mut cluster = start(4, |_, launch| steady(launch));
    let sessions = Sessions::store(&cluster.nodes[0]);
    // The target lacks two groups, and is the only place for them. It has no vote, so the meta group does not need it.
    let shape = Shape::wait(&cluster.nodes[0], "the first shape", |shape| shape.is_done);
    let target = (0..4)
        .find(|node| !shape.meta.contains(node))
        .expect("three of four vote");
    let (leaving, staying) = (shape.meta[0], shape.meta[1]);
    cluster.nodes[target].pause();
    ask_to_leave(&cluster.nodes[leaving]);
    Shape::wait(&cluster.nodes[staying], "a move", |shape| {
        shape.targets.contains(&target)
    });
    until_blocking(LIMIT, "the status says how far the move is", || {
        let (said, _) = ctl(cluster.nodes[staying].admin(), &["status"]);
        (said.contains("(moving from ") && said.contains("; 0 % of ")).then_some(())
    });
    kill(&mut cluster, &[target]);
    let reason = format!(
        "waits for a new node or for {} (down)",
        cluster.nodes[target].name()
    );
    until_blocking(LIMIT, "the status says what the leave waits for", || {
        let (said, _) = ctl(cluster.nodes[staying].admin(), &["status"]);
        said.contains(&reason).then_some(())
    });
    let address = cluster.nodes[staying].cluster().to_string();
    let new = Launch::new("n5").arg("--join").arg(address).start();
    assert!(cluster.nodes[leaving].wait_end(LIMIT).success());
    sessions.assert_served(&new);
}

/// The outgoing leader of a group can hand it only to the drained node, which must then complete the move.
#[test]
fn a_drained_voter_does_not_block_a_move() {
    let cluster = start(2, |_, launch| {
        steady(launch).env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 2)
    });
    let first = &cluster.nodes[0];
    let (said, code) = ctl(cluster.nodes[1].admin(), &["drain"]);
    assert_eq!(code, Some(0), "{said}");
    until_blocking(LIMIT, "the other node leads all groups", || {
        groups_led(first).filter(|led| *led == 8)
    });
    let address = first.cluster().to_string();
    let _new = steady(Launch::new("n3")).arg("--join").arg(address).spawn();
    Shape::wait(first, "the share of the new node", |shape| {
        shape.is_done && shape.replicas(2) == 5
    });
}

#[test]
fn a_move_of_the_only_replica_survives_the_kill_of_both_its_nodes() {
    let mut cluster = start(4, |_, launch| {
        let launch = steady(launch).env("FLOTTE_CLUSTER__SESSION_GROUPS", 12);
        launch.env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
    });
    let sessions = Sessions::store(&cluster.nodes[0]);
    // Each node has three groups, so each of the others gets one.
    let shape = Shape::wait(&cluster.nodes[0], "the first shape", |shape| shape.is_done);
    let leaving = (0..4)
        .find(|node| !shape.meta.contains(node))
        .expect("three of four vote");
    let staying = cluster.leader();
    let target = shape
        .meta
        .into_iter()
        .find(|node| *node != staying)
        .expect("a follower");
    cluster.nodes[target].pause();
    ask_to_leave(&cluster.nodes[leaving]);
    Shape::wait(&cluster.nodes[staying], "a move", |shape| {
        shape.targets.contains(&target)
    });
    for node in [leaving, target] {
        cluster.nodes[node].kill9();
        cluster.nodes[node].respawn();
    }
    assert!(cluster.nodes[leaving].wait_end(LIMIT).success());
    cluster.wait_ready();
    sessions.assert_served(&cluster.nodes[staying]);
}

#[test]
fn voters_and_replicas_change_while_the_cluster_runs() {
    let mut cluster = start(5, |_, launch| launch);
    let [first, second] = [0; 2].map(|_| Sessions::store(&cluster.nodes[0]));
    let address = cluster.nodes[0].admin();
    let reshape = |voters: &str, factor: &str| {
        ctl(
            address,
            &[
                "reshape",
                "--voters",
                voters,
                "--replication-factor",
                factor,
            ],
        )
    };
    for (voters, factor, reason) in [
        ("4", "5", "must be 3 or 5"),
        ("5", "0", "cannot be 0"),
        ("5", "7", "needs 7 nodes"),
    ] {
        let (said, code) = reshape(voters, factor);
        assert!(code == Some(1) && said.contains(reason), "{said}");
    }
    let (said, _) = ctl(address, &["reshape"]);
    assert!(
        said.contains("voters 3, replication factor 3: done"),
        "{said}"
    );

    let (said, code) = reshape("5", "5");
    assert_eq!(code, Some(0), "{said}");
    kill(&mut cluster, &[3, 4]);
    first.assert_served(&cluster.nodes[0]);
    cluster.nodes[3..].iter_mut().for_each(Broker::restart);
    cluster.wait_ready();

    let (said, code) = reshape("3", "1");
    assert_eq!(code, Some(0), "{said}");
    let shape = Shape::at(&cluster.nodes[0]).expect("an answer");
    assert!(
        shape.meta.len() == 3 && shape.groups.iter().all(|nodes| nodes.len() == 1),
        "{shape:?}"
    );
    second.assert_served(&cluster.nodes[4]);
}
