//! Network partitions among three nodes in namespaces: one link, an isolated node, one direction, shorter or longer than T.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_tests::budget::Seats;
use flotte_tests::cluster::{NODE_DOWN_AFTER, STEADY_DOWN_AFTER};
use flotte_tests::faults::netns::{self, Netns};
use flotte_tests::run::{patience, until_blocking};
use flotte_tests::{
    Client, Cluster, Launch, Version, admin, block_on, connect, fresh, publish, skip,
};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;

use crate::routing::barrier::report_suback;

/// Runs a test with three nodes in namespaces. The test gets the number of the leader's namespace.
pub fn with_three(test: impl AsyncFnOnce(&Netns, &Cluster, u8)) {
    with_three_of(|launch| launch, test);
}

/// Like [`with_three`], with other settings.
pub fn with_three_of(tune: fn(Launch) -> Launch, test: impl AsyncFnOnce(&Netns, &Cluster, u8)) {
    if let Some(reason) = netns::missing() {
        skip!(reason);
    }
    block_on(async {
        let netns = Netns::new(3);
        let cluster = start_in_namespaces(&netns, 3, tune);
        let leader = leader_inside(&netns);
        test(&netns, &cluster, leader).await;
    });
}

fn start_in_namespaces(netns: &Netns, count: u8, tune: fn(Launch) -> Launch) -> Cluster {
    let seats = Arc::new(Seats::take(count.into()));
    let launch = |number| {
        let launch = netns.launch(number, count).seated(&seats);
        let launch = launch.arg("--bootstrap-expect").arg(count.to_string());
        tune(launch.down_after(NODE_DOWN_AFTER))
    };
    let mut cluster = Cluster {
        nodes: (1..=count).map(|number| launch(number).spawn()).collect(),
    };
    cluster
        .nodes
        .iter_mut()
        .for_each(flotte_tests::Broker::wait_ready);
    for number in 1..=count {
        let what = format!("/readyz in namespace {number}");
        until_blocking(Duration::from_secs(30), &what, || {
            ready_inside(netns, number)
        });
    }
    cluster
}

fn ready_inside(netns: &Netns, number: u8) -> Option<()> {
    netns
        .inside(number, || admin::is_ready(netns::ADMIN_INSIDE))
        .then_some(())
}

/// The number of the leader's namespace.
fn leader_inside(netns: &Netns) -> u8 {
    until_blocking(Duration::from_secs(30), "a leader", || {
        let status = netns.inside(1, || admin::json(netns::ADMIN_INSIDE, "/api/v1/status"))?;
        let leader = flotte_tests::cluster::leader_name(&status)?;
        leader.strip_prefix('n')?.parse().ok()
    })
}

/// The numbers of the other two namespaces.
fn others(number: u8) -> [u8; 2] {
    match number {
        1 => [2, 3],
        2 => [1, 3],
        _ => [1, 2],
    }
}

/// Two followers cannot reach each other, though both reach the leader: SUBACK comes all the same.
#[test]
fn suback_comes_with_the_link_between_two_followers_cut() {
    with_three(async |netns, cluster, leader| {
        let [one, other] = others(leader);
        let mut client = cluster.client(usize::from(one - 1), Version::V5).await;
        client.subscribe(fresh("before"), 1).await;
        netns.cut(one, other);
        report_suback(&mut client, "with a cut link").await;
        netns.heal(one);
    });
}

/// A node cut off from both others is Down for them, and returns once the cut is healed.
#[test]
fn isolated_node_returns_after_the_cut_is_healed() {
    with_three(async |netns, cluster, lonely| {
        let [one, other] = others(lonely);
        let topic = fresh("cut");
        let mut subscriber = cluster.client(usize::from(one - 1), Version::V5).await;
        subscriber.subscribe(&topic, 1).await;
        netns.cut(one, lonely);
        netns.cut(other, lonely);
        let mut publisher =
            crate::common::Stubborn::connect(cluster.mqtt(usize::from(other - 1)), Version::V5)
                .await;
        for number in 0..5 {
            publisher.publish(&topic, number).await;
        }
        subscriber.patience = Duration::from_secs(20);
        crate::common::take_all_numbers(&mut subscriber, 4).await;
        netns.heal(one);
        netns.heal(other);
        until_blocking(
            Duration::from_secs(30),
            "the isolated node is ready again",
            || ready_inside(netns, lonely),
        );
        let address = cluster.mqtt(usize::from(lonely - 1));
        let mut back = crate::common::reconnect(address, Version::V5, connect(fresh("p"))).await;
        back.publish(publish(&topic).qos1(9).payload("5")).await;
        // Duplicates of messages published during the failure may arrive first.
        while crate::common::numbers(&crate::common::take(&mut subscriber, 1).await) != [5] {}
        assert!(wait_is_up(netns, one, lonely), "n{one} sees n{lonely} up");
    });
}

fn wait_is_up(netns: &Netns, observer: u8, node: u8) -> bool {
    let name = format!("n{node}");
    until_blocking(Duration::from_secs(30), "the node is up again", || {
        let status = netns.inside(observer, || {
            admin::json(netns::ADMIN_INSIDE, "/api/v1/status")
        })?;
        let nodes = status["nodes"].as_array()?.clone();
        nodes
            .iter()
            .find(|entry| entry["name"] == *name && entry["state"] == "up")
            .map(|_| ())
    });
    true
}

/// Two followers cannot reach each other, though both reach the leader. One is declared Down, so that no client waits
/// for ever. It returns when the link is healed.
#[test]
fn a_cut_between_two_followers_takes_one_down_until_it_heals() {
    with_three(async |netns, cluster, leader| {
        let [one, other] = others(leader);
        let topic = fresh("cut");
        let mut subscribers = Vec::new();
        for number in [one, other] {
            let mut subscriber = cluster.client(usize::from(number - 1), Version::V5).await;
            subscriber.subscribe(&topic, 1).await;
            subscribers.push(subscriber);
        }
        netns.cut(one, other);
        let state = |number: u8| {
            let status = netns.inside(leader, || {
                admin::json(netns::ADMIN_INSIDE, "/api/v1/status")
            })?;
            let nodes = status["nodes"].as_array()?.clone();
            let name = format!("n{number}");
            let node = nodes.iter().find(|entry| entry["name"] == *name)?;
            node["state"].as_str().map(str::to_owned)
        };
        let gone = until_blocking(Duration::from_secs(30), "one of them is down", || {
            let mut both = [one, other].into_iter();
            both.find(|number| state(*number).as_deref() == Some("down"))
        });
        let stays = one + other - gone;
        let reasons = netns.inside(gone, || admin::get(netns::ADMIN_INSIDE, "/readyz"));
        assert!(reasons.is_some_and(|(code, _)| code == 503));
        let address = cluster.mqtt(usize::from(stays - 1));
        let mut publisher = crate::common::Stubborn::connect(address, Version::V5).await;
        publisher.publish(&topic, 1).await;
        let place = usize::from(stays == other);
        crate::common::take(&mut subscribers[place], 1).await;
        until_blocking(Duration::from_secs(30), "it says why it waits", || {
            let (code, why) = netns.inside(gone, || admin::get(netns::ADMIN_INSIDE, "/readyz"))?;
            assert_eq!(code, 503, "{why}");
            why.contains("for a cut link").then_some(())
        });
        netns.heal(one);
        assert!(wait_is_up(netns, leader, gone));
    });
}

/// The nodes of a large cluster ping each other seldom. They still find the node at fault, and it stays Down until the cut heals.
#[test]
fn among_six_nodes_the_one_that_reaches_only_the_leader_goes_down() {
    if let Some(reason) = netns::missing() {
        skip!(reason);
    }
    let netns = Netns::new(6);
    let _cluster = start_in_namespaces(&netns, 6, |launch| launch);
    let leader = leader_inside(&netns);
    let state = |number| {
        until_blocking(patience(), "the status of a node", || {
            state_at_leader(&netns, leader, number)
        })
    };
    // In a tie, the node with the higher id would go.
    let mut others: Vec<u8> = (1..=6).filter(|number| *number != leader).collect();
    others.sort_by_key(|number| state(*number).0);
    let lonely = others.remove(0);
    let before: Vec<_> = others.iter().map(|number| state(*number)).collect();
    netns.cut_from(lonely, &others);
    until_blocking(Duration::from_secs(30), "it says why it waits", || {
        let (_, why) = netns.inside(lonely, || admin::get(netns::ADMIN_INSIDE, "/readyz"))?;
        why.contains("for a cut link").then_some(())
    });
    netns.heal(lonely);
    assert!(wait_is_up(&netns, leader, lonely));
    assert!(others.iter().map(|number| state(*number)).eq(before));
}

/// The leader's view of a node: its id, whether it is up, and its incarnation.
fn state_at_leader(netns: &Netns, leader: u8, number: u8) -> Option<(u64, bool, u64)> {
    let status = netns.inside(leader, || {
        admin::json(netns::ADMIN_INSIDE, "/api/v1/status")
    })?;
    let name = format!("n{number}");
    let mut nodes = status["nodes"].as_array()?.iter();
    let node = nodes.find(|entry| entry["name"] == *name)?;
    let (id, incarnation) = (node["id"].as_str()?, node["incarnation"].as_u64()?);
    let id = u64::from_str_radix(id, 16).ok()?;
    Some((id, node["state"] == "up", incarnation))
}

/// Connections between two nodes can be opened in one direction only. The unreachable node stays Down until both directions
/// work. If it came up at once, it would go Down again after every T.
#[test]
fn a_node_stays_down_until_a_one_way_cut_heals() {
    with_three(async |netns, _, leader| {
        let seen_by_leader = |number| {
            until_blocking(patience(), "the status of a node", || {
                state_at_leader(netns, leader, number)
            })
        };
        // If the direction did not count, the node with the higher id would go.
        let [mut caller, mut callee] = others(leader);
        if seen_by_leader(caller).0 < seen_by_leader(callee).0 {
            std::mem::swap(&mut caller, &mut callee);
        }
        let (_, _, before) = seen_by_leader(callee);
        netns.bar(callee, &[caller], netns::CLUSTER);
        until_blocking(Duration::from_secs(30), "the node is down", || {
            let (_, is_up, incarnation) = seen_by_leader(callee);
            (!is_up || incarnation > before).then_some(())
        });
        let gone = Instant::now();
        while gone.elapsed() < 3 * NODE_DOWN_AFTER {
            let (_, is_up, incarnation) = seen_by_leader(callee);
            assert!(!is_up, "start {incarnation} after {:?}", gone.elapsed());
            std::thread::sleep(Duration::from_millis(50));
        }
        netns.heal(callee);
        assert!(wait_is_up(netns, leader, callee));
        assert!(seen_by_leader(caller).1, "the caller stays up");
    });
}

/// Drops all that comes in to the cluster port of `barred`. That node goes Down, and the clients of the others stay.
async fn only_the_barred_node_goes(netns: &Netns, cluster: &Cluster, barred: u8) {
    let [one, other] = others(barred);
    let topic = fresh("barred");
    let mut subscriber = cluster.client(usize::from(one - 1), Version::V5).await;
    subscriber.subscribe(&topic, 1).await;
    let mut publisher = cluster.client(usize::from(other - 1), Version::V5).await;
    netns.bar(barred, &[one, other], netns::CLUSTER);
    until_blocking(Duration::from_secs(30), "the node is down", || {
        state_at_leader(netns, one, barred).filter(|(_, is_up, _)| !is_up)
    });
    for number in [one, other] {
        let state = state_at_leader(netns, one, number);
        assert!(matches!(state, Some((_, true, 1))), "n{number}: {state:?}");
    }
    publisher
        .publish(publish(&topic).qos1(1).payload("x"))
        .await;
    subscriber.take("x").await;
    // New clients need a leader in each group.
    for _ in 0..24 {
        let address = cluster.mqtt(usize::from(one - 1));
        crate::common::reconnect(address, Version::V5, connect(fresh("c"))).await;
    }
    netns.heal(barred);
    assert!(wait_is_up(netns, one, barred));
}

#[test]
fn a_meta_leader_that_nobody_can_call_goes_down_alone() {
    with_three(only_the_barred_node_goes);
}

#[test]
fn a_follower_that_nobody_can_call_goes_down_alone() {
    with_three(async |netns, cluster, leader| {
        let id = |number: &u8| state_at_leader(netns, leader, *number).map(|(id, ..)| id);
        let lower = others(leader).into_iter().min_by_key(id);
        only_the_barred_node_goes(netns, cluster, lower.expect("two followers")).await;
    });
}

/// A node cut off from the meta leader can take over the leader's clients while its lease lasts, in the groups that it leads.
/// The meta leader learns this only after those groups change leaders. They must, though the node is unaware that it is Down.
#[test]
fn a_takeover_at_a_node_cut_off_from_the_leader_closes_the_old_connection() {
    const CLIENTS: usize = 48;
    with_three(async |netns, cluster, leader| {
        let [one, _] = others(leader);
        until_blocking(Duration::from_secs(30), "the node leads its share", || {
            let status =
                netns.inside(one, || admin::json(netns::ADMIN_INSIDE, "/api/v1/status"))?;
            let groups = status["groups"].as_array()?;
            let led = groups.iter().filter(|group| group["role"] == "leader");
            (4 * led.count() >= groups.len() - 1).then_some(())
        });
        let address = |number: u8| cluster.mqtt(usize::from(number - 1));
        let mut older = Vec::new();
        for _ in 0..CLIENTS {
            let id = fresh("twin");
            let client = Client::connect(address(leader), Version::V5, connect(&id)).await;
            older.push((id, client));
        }
        netns.cut(leader, one);
        let moves = older.into_iter().map(|(id, older)| async move {
            let mut newer = Client::dial(address(one), Version::V5).await;
            newer.send(connect(&id)).await;
            newer.patience = NODE_DOWN_AFTER;
            let answer = newer.next_or_end().await;
            let is_there =
                matches!(answer, Ok(Some(answer)) if answer.kind() == 2 && answer.reason() == 0);
            is_there.then_some((older, newer))
        });
        let moved: Vec<_> = futures::future::join_all(moves).await;
        let moved: Vec<_> = moved.into_iter().flatten().collect();
        assert!(
            !moved.is_empty(),
            "no group was led by the node that was cut off"
        );
        // Allow for the lease, the election in the group, and a busy machine.
        let limit = 3 * NODE_DOWN_AFTER;
        let closed = moved.into_iter().map(|(mut older, _newer)| async move {
            older.patience = limit;
            older.expect_refused(&[0x8e]).await;
        });
        futures::future::join_all(closed).await;
    });
}

/// A CONNECT waits at an isolated node and is committed after the cut heals. Meanwhile the client has hung up and connected
/// to another node. The stale CONNECT must not take over the new connection.
#[test]
fn a_connect_delayed_by_a_cut_does_not_displace_a_newer_connection() {
    const CLIENTS: u16 = 24;
    /// The cut lasts at least this long, and until a client is connected elsewhere. That is shorter than a lease.
    const CUT_FOR: Duration = Duration::from_millis(1_200);
    let tune = |launch: Launch| launch.down_after(STEADY_DOWN_AFTER);
    with_three_of(tune, async |netns, cluster, leader| {
        let [cut_off, whole] = others(leader);
        let address = |number: u8| cluster.mqtt(usize::from(number - 1));
        let connects = || {
            let series = "flotte_packets_total{direction=\"in\",type=\"connect\"}";
            let count = netns.inside(cut_off, || admin::metric(netns::ADMIN_INSIDE, series));
            count.unwrap_or_default()
        };
        let before = connects();
        netns.cut(leader, cut_off);
        netns.cut(whole, cut_off);
        let healed_at = tokio::time::Instant::now() + CUT_FOR;
        let mut first = Vec::new();
        for _ in 0..CLIENTS {
            let (id, mut client) = (
                fresh("late"),
                Client::dial(address(cut_off), Version::V5).await,
            );
            client.send(connect(&id)).await;
            first.push((id, client));
        }
        until_blocking(patience(), "the node has read the CONNECTs", || {
            (connects() >= before + f64::from(CLIENTS)).then_some(())
        });
        let moves = first.into_iter().map(|(id, client)| async move {
            client.cut();
            Client::connect(address(whole), Version::V5, connect(&id)).await
        });
        let mut moves: FuturesUnordered<_> = moves.collect();
        let mut moved = Vec::from_iter(moves.next().await);
        // Groups that the node led elect another leader first, so not all clients are in time.
        while let Ok(Some(client)) = tokio::time::timeout_at(healed_at, moves.next()).await {
            moved.push(client);
        }
        drop(moves);
        tokio::time::sleep_until(healed_at).await;
        netns.heal(leader);
        netns.heal(whole);
        // This client's requests queue behind everything that the node proposed during the cut.
        let mut last =
            crate::common::reconnect(address(cut_off), Version::V5, connect(fresh("c"))).await;
        last.subscribe(fresh("s"), 1).await;
        for client in &mut moved {
            client.fence().await;
        }
    });
}

/// A node whose lease has expired delivers nothing, even if a peer still forwards messages to it.
/// Its clients may already be connected elsewhere.
#[test]
fn clients_of_a_node_without_a_lease_are_given_nothing() {
    /// Long enough that the lease ends well before the node is Down. Peers forward nothing to a Down node.
    /// Both bounds below have a margin of T/8.
    const LONG: Duration = Duration::from_secs(16);
    let tune = |launch: Launch| launch.down_after(LONG);
    with_three_of(tune, async |netns, cluster, leader| {
        let [lonely, other] = others(leader);
        let address = |number: u8| cluster.mqtt(usize::from(number - 1));
        let topic = fresh("late");
        let mut subscriber =
            Client::connect(address(lonely), Version::V5, connect(fresh("s"))).await;
        subscriber.subscribe(&topic, 0).await;
        subscriber.patience = 3 * LONG;
        let mut publisher = Client::connect(address(other), Version::V5, connect(fresh("p"))).await;
        netns.cut(leader, lonely);
        let cut = Instant::now();
        let publishes = async {
            loop {
                publisher.send(publish(&topic).payload("x")).await;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let deliveries = async {
            let mut last = Duration::ZERO;
            while let Ok(Some(packet)) = subscriber.next_or_end().await {
                if packet.is_publish() {
                    last = cut.elapsed();
                }
            }
            last
        };
        let last = tokio::select! {
            last = deliveries => last,
            () = publishes => unreachable!(),
        };
        // The lease lasts 3/4 T from when the last renewal was sent. Renewals are sent every T/8.
        assert!(last > LONG / 2, "{last:?}: it was served under its lease");
        assert!(
            last < LONG * 7 / 8,
            "{last:?}: it was served without a lease"
        );
    });
}

/// Publishes wait behind a retained message that cannot be committed. They are not delivered after the lease expires.
#[test]
fn waiting_publishes_are_not_delivered_after_the_lease_expires() {
    with_three(async |netns, cluster, leader| {
        let [lonely, other] = others(leader);
        let address = cluster.mqtt(usize::from(lonely - 1));
        let (topic, kept) = (fresh("waits"), fresh("kept"));
        let mut subscribers = Vec::new();
        for _ in 0..4 {
            let mut subscriber = Client::connect(address, Version::V5, connect(fresh("s"))).await;
            subscriber.subscribe(&topic, 1).await;
            subscribers.push(subscriber);
        }
        let mut publisher = Client::connect(address, Version::V5, connect(fresh("p"))).await;
        netns.cut(leader, lonely);
        netns.cut(other, lonely);
        publisher
            .send(publish(&kept).qos1(1).payload("kept").retain())
            .await;
        publisher
            .send(publish(&topic).qos1(2).payload("waits"))
            .await;
        until_blocking(Duration::from_secs(30), "the node is down", || {
            state_at_leader(netns, other, lonely).and_then(|(_, is_up, _)| (!is_up).then_some(()))
        });
        netns.heal(leader);
        netns.heal(other);
        for subscriber in &mut subscribers {
            subscriber.patience = Duration::from_secs(20);
            subscriber.expect_refused(&[0x9c]).await;
        }
    });
}
