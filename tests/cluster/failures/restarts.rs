//! kill -9 of a leader or follower: the other nodes continue, the killed node returns, and no stale state remains.

use std::time::Duration;

use flotte_tests::cluster::{NODE_DOWN_AFTER, wait_node_ready};
use flotte_tests::{Client, Cluster, Version, block_on, connect, fresh, publish, will};

use crate::common::{Stubborn, VERSIONS, durable, reconnect, take_all_numbers};

/// The longest delay of an acknowledgement after a node dies. The node is Down within T plus an election.
/// The rest is slack for a debug build on a busy machine.
const RECOVERY_LIMIT: Duration = NODE_DOWN_AFTER.saturating_add(Duration::from_secs(8));

#[derive(Clone, Copy, Debug)]
enum Role {
    Leader,
    Follower,
}

/// The killed node, and the two that stay.
fn pick(cluster: &Cluster, role: Role) -> (usize, usize, usize) {
    let leader = cluster.leader();
    let victim = match role {
        Role::Leader => leader,
        Role::Follower => (leader + 1) % 3,
    };
    (victim, (victim + 1) % 3, (victim + 2) % 3)
}

/// Messages still flow between the surviving nodes, even on a topic with a subscriber at the dead node.
async fn rest_goes_on(role: Role) {
    let mut cluster = Cluster::start();
    let (victim, from, to) = pick(&cluster, role);
    let topic = fresh("flow");
    let mut on_victim = cluster.client(victim, Version::V5).await;
    on_victim.subscribe(&topic, 1).await;
    let mut subscriber = reconnect(cluster.mqtt(to), Version::V5, connect(fresh("s"))).await;
    subscriber.subscribe(&topic, 1).await;
    subscriber.patience = Duration::from_secs(30);
    let mut publisher = Stubborn::connect(cluster.mqtt(from), Version::V311).await;
    for number in 0..20 {
        publisher.publish(&topic, number).await;
    }
    cluster.nodes[victim].kill9();
    for number in 20..60 {
        publisher.publish(&topic, number).await;
    }
    take_all_numbers(&mut subscriber, 59).await;
    assert!(
        publisher.slowest < RECOVERY_LIMIT,
        "{role:?}: {:?} until a PUBACK",
        publisher.slowest
    );
    cluster.wait_state(from, victim, "down");
    cluster.nodes[victim].restart();
    wait_node_ready(&cluster.nodes[victim]);
    returned_node_takes_part(&cluster, victim, from).await;
}

/// Asserts that messages flow to and from the restarted node.
async fn returned_node_takes_part(cluster: &Cluster, returned: usize, other: usize) {
    let topic = fresh("back");
    let mut here = reconnect(cluster.mqtt(returned), Version::V5, connect(fresh("s"))).await;
    here.subscribe(format!("{topic}/in"), 1).await;
    let mut there = reconnect(cluster.mqtt(other), Version::V5, connect(fresh("s"))).await;
    there.subscribe(format!("{topic}/out"), 1).await;
    there
        .publish(publish(format!("{topic}/in")).qos1(100).payload("in"))
        .await;
    here.take("in").await;
    here.publish(publish(format!("{topic}/out")).qos1(100).payload("out"))
        .await;
    there.take("out").await;
}

#[test]
fn killed_leader_is_survived_and_returns() {
    block_on(rest_goes_on(Role::Leader));
}

#[test]
fn killed_follower_is_survived_and_returns() {
    block_on(rest_goes_on(Role::Follower));
}

/// A serve lease outlasts an election of the meta group. So messages of live sessions keep flowing between the surviving nodes
/// while the leader is dead but not yet Down. `interruptions` measures their pause.
#[test]
fn messages_flow_on_through_an_election() {
    block_on(async {
        let mut cluster = Cluster::start();
        let (victim, from, to) = pick(&cluster, Role::Leader);
        let topic = fresh("election");
        let mut subscriber = cluster.client(to, Version::V5).await;
        subscriber.subscribe(&topic, 1).await;
        let mut publisher = cluster.client(from, Version::V5).await;
        let before = [from, to].map(|node| cluster.leases_lost(node));
        cluster.nodes[victim].kill9();
        for number in 1..=1_500 {
            let message = publish(&topic).qos1(number).payload(number.to_string());
            publisher.publish(message).await;
            subscriber.take(number.to_string()).await;
            if cluster.state(from, victim).as_deref() == Some("down") {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(cluster.state(from, victim).as_deref(), Some("down"));
        // Without the lease, a publish would have waited for the election and the next renewal.
        assert_eq!([from, to].map(|node| cluster.leases_lost(node)), before);
        // New clients and subscriptions need the new leader.
        let mut late = cluster.client(to, Version::V5).await;
        late.subscribe(fresh("late"), 1).await;
    });
}

/// The node restarts before it is declared Down. Its old routes and owners are cleared, and durable sessions survive.
async fn quick_restart_leaves_nothing_stale(role: Role) {
    let mut cluster = Cluster::start();
    let (victim, from, _) = pick(&cluster, role);
    let (id, topic) = (fresh("d"), fresh("stale"));
    let mut stays =
        Client::connect(cluster.mqtt(victim), Version::V5, durable(Version::V5, &id)).await;
    stays.subscribe(&topic, 1).await;
    let mut publisher = Stubborn::connect(cluster.mqtt(from), Version::V5).await;
    publisher.publish(&topic, 0).await;
    let before = std::time::Instant::now();
    cluster.nodes[victim].kill9();
    cluster.nodes[victim].respawn();
    for number in 1..10 {
        publisher.publish(&topic, number).await;
    }
    assert!(
        publisher.slowest < RECOVERY_LIMIT,
        "{role:?}: {:?} until a PUBACK",
        publisher.slowest
    );
    cluster.nodes[victim].wait_ready();
    wait_node_ready(&cluster.nodes[victim]);
    eprintln!(
        "{role:?}: ready again {:?} after the kill, T is {NODE_DOWN_AFTER:?}",
        before.elapsed()
    );
    let mut back = reconnect(cluster.mqtt(victim), Version::V5, durable(Version::V5, &id)).await;
    assert!(back.session_present());
    back.patience = RECOVERY_LIMIT;
    take_all_numbers(&mut back, 9).await;
    drop(back);
    returned_node_takes_part(&cluster, victim, from).await;
}

#[test]
fn quick_restart_of_the_leader_leaves_nothing_stale() {
    block_on(quick_restart_leaves_nothing_stale(Role::Leader));
}

#[test]
fn quick_restart_of_a_follower_leaves_nothing_stale() {
    block_on(quick_restart_leaves_nothing_stale(Role::Follower));
}

/// The other nodes have the session of a client whose node died.
#[test]
fn clients_of_a_dead_node_connect_elsewhere() {
    block_on(async {
        let mut cluster = Cluster::start();
        let (victim, other, _) = pick(&cluster, Role::Follower);
        let id = fresh("d");
        let home =
            Client::connect(cluster.mqtt(victim), Version::V5, durable(Version::V5, &id)).await;
        cluster.nodes[victim].kill9();
        drop(home);
        let elsewhere =
            reconnect(cluster.mqtt(other), Version::V5, durable(Version::V5, &id)).await;
        assert!(elsewhere.session_present());
    });
}

/// The clients of a killed node leave wills: each reaches the subscribers of the others exactly once.
async fn wills_of_a_killed_node(role: Role) {
    const WILLS: u64 = 10;
    let mut cluster = Cluster::start();
    let (victim, one, other) = pick(&cluster, role);
    let topic = fresh("will");
    let mut watchers = Vec::new();
    for (node, version) in [(one, Version::V5), (other, Version::V311)] {
        let mut watcher = cluster.client(node, version).await;
        watcher.subscribe(format!("{topic}/+"), 1).await;
        watcher.patience = Duration::from_secs(20);
        watchers.push(watcher);
    }
    let mut dying = Vec::new();
    for number in 0..WILLS {
        let last = will(format!("{topic}/{number}"), number.to_string()).qos(1);
        let version = VERSIONS[usize::from(number % 2 == 0)];
        dying.push(
            Client::connect(
                cluster.mqtt(victim),
                version,
                connect(fresh("w")).will(last),
            )
            .await,
        );
    }
    cluster.nodes[victim].kill9();
    for watcher in &mut watchers {
        let mut got = crate::common::numbers(&crate::common::take(watcher, WILLS as usize).await);
        got.sort_unstable();
        assert!(got.iter().copied().eq(0..WILLS), "{got:?}");
    }
    // The restarted node must not publish the wills again.
    cluster.nodes[victim].restart();
    wait_node_ready(&cluster.nodes[victim]);
    for watcher in &mut watchers {
        watcher.expect_silence(NODE_DOWN_AFTER).await;
    }
}

#[test]
fn wills_of_a_killed_follower_come_once() {
    block_on(wills_of_a_killed_node(Role::Follower));
}

#[test]
fn wills_of_a_killed_leader_come_once() {
    block_on(wills_of_a_killed_node(Role::Leader));
}

/// Each node is killed in turn, and the cluster recovers every time.
#[test]
fn nodes_are_killed_one_after_the_other() {
    block_on(async {
        let mut cluster = Cluster::start();
        let topic = fresh("rolling");
        for victim in 0..3 {
            let (from, to) = ((victim + 1) % 3, (victim + 2) % 3);
            let mut subscriber =
                reconnect(cluster.mqtt(to), Version::V5, connect(fresh("s"))).await;
            subscriber.patience = Duration::from_secs(30);
            subscriber.subscribe(format!("{topic}/{victim}"), 1).await;
            let mut publisher = Stubborn::connect(cluster.mqtt(from), Version::V5).await;
            cluster.nodes[victim].kill9();
            for number in 0..10 {
                publisher
                    .publish(&format!("{topic}/{victim}"), number)
                    .await;
            }
            take_all_numbers(&mut subscriber, 9).await;
            cluster.nodes[victim].restart();
            wait_node_ready(&cluster.nodes[victim]);
        }
        cluster.leader();
    });
}

/// Retained messages survive the restart of every node, one at a time and all at once.
#[test]
fn retained_messages_survive_restarts() {
    block_on(async {
        let mut cluster = Cluster::start();
        let topic = fresh("kept");
        let mut publisher = cluster.client(0, Version::V5).await;
        publisher
            .publish(publish(&topic).qos1(1).retain().payload("kept"))
            .await;
        drop(publisher);
        cluster
            .nodes
            .iter_mut()
            .for_each(flotte_tests::Broker::kill9);
        cluster
            .nodes
            .iter_mut()
            .for_each(flotte_tests::Broker::respawn);
        cluster.wait_ready();
        for node in 0..3 {
            let mut late = reconnect(cluster.mqtt(node), Version::V5, connect(fresh("s"))).await;
            late.subscribe(&topic, 1).await;
            late.take("kept").await;
        }
    });
}

/// On SIGTERM the node disconnects its clients without wills and exits with code 0. The other nodes continue.
#[test]
fn sigterm_ends_a_node_cleanly() {
    block_on(async {
        let mut cluster = Cluster::start();
        let (victim, other, _) = pick(&cluster, Role::Leader);
        let topic = fresh("will");
        let mut watcher = cluster.client(other, Version::V5).await;
        watcher.subscribe(&topic, 1).await;
        let with_will = connect(fresh("w")).will(will(&topic, "never").qos(1));
        let mut client = Client::connect(cluster.mqtt(victim), Version::V5, with_will).await;
        assert_eq!(
            cluster.nodes[victim].sigterm(),
            Some(0),
            "{}",
            cluster.nodes[victim].log()
        );
        client.expect_refused(&[0x8b, 0x9c, 0x9d]).await;
        watcher
            .expect_silence(NODE_DOWN_AFTER + Duration::from_secs(1))
            .await;
        watcher.fence().await;
        cluster.nodes[victim].restart();
        wait_node_ready(&cluster.nodes[victim]);
        returned_node_takes_part(&cluster, victim, other).await;
    });
}

/// A stopping node proposes Down and nothing after it. A new incarnation would be Up but never serve,
/// and every SUBACK in the cluster would wait until it was declared Down.
#[test]
fn a_stopping_node_starts_no_new_incarnation() {
    let mut cluster = Cluster::start();
    let (victim, other, _) = pick(&cluster, Role::Follower);
    let name = cluster.nodes[victim].name().to_owned();
    cluster.wait_state(other, victim, "up");
    for stop in 0..4 {
        let before = start_of(&cluster, other, &name);
        let code = cluster.nodes[victim].sigterm();
        assert_eq!(code, Some(0), "{}", cluster.nodes[victim].log());
        cluster.wait_state(other, victim, "down");
        // Anything that the node proposed after its Down is committed before this subscription.
        block_on(async {
            let mut late = reconnect(cluster.mqtt(other), Version::V5, connect(fresh("s"))).await;
            late.subscribe(fresh("late"), 1).await;
        });
        assert_eq!(start_of(&cluster, other, &name), before, "stop {stop}");
        cluster.nodes[victim].restart();
        wait_node_ready(&cluster.nodes[victim]);
        cluster.wait_state(other, victim, "up");
        let back = start_of(&cluster, other, &name);
        assert_eq!(back, before + 1, "stop {stop}: one incarnation each");
    }
}

/// The incarnation of a node as `observer` reports it.
fn start_of(cluster: &Cluster, observer: usize, name: &str) -> u64 {
    let status = flotte_tests::admin::json(cluster.nodes[observer].admin(), "/api/v1/status");
    let status = status.expect("a status");
    let nodes = status["nodes"].as_array().expect("nodes");
    let node = nodes.iter().find(|node| node["name"] == name);
    let incarnation = node.and_then(|node| node["incarnation"].as_u64());
    incarnation.expect("it is a member")
}
