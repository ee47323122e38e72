//! The queue of a shared subscription with a lane in each session group.

mod added;
mod ends;
mod members;
mod silent;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;

use flotte_tests::cluster::{launches, steady};
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Client, Cluster, Launch, Version, admin, block_on, connect, fresh, props, puback,
    publish, subscribe, unsubscribe, until,
};
use futures::future::join_all;
use serde_json::Value;

use crate::common::{ctl, numbers, on_shared, reconnect, take};
use crate::routing::durable_shares::{come, finish_jobs, open_jobs, take_from};
use crate::routing::shared::{RECOVERY, part, take_what_is_there};

/// The ids of this many devices are spread evenly over eight groups.
pub const DEVICES: u64 = 24;

/// The queues of `$share/g/...` get lanes in a cluster of any size.
pub fn laned(launch: Launch) -> Launch {
    steady(launch).env("FLOTTE_SHARED__LANES", "g")
}

fn cluster_of(nodes: usize, adjust: impl Fn(Launch) -> Launch) -> Cluster {
    let nodes = launches(nodes).into_iter().map(|one| adjust(one).spawn());
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    cluster
}

/// A durable member with this Receive Maximum.
async fn worker(node: SocketAddr, id: &str, window: u16) -> Client {
    let limits = props()
        .u16(prop::RECEIVE_MAXIMUM, window)
        .u32(prop::SESSION_EXPIRY, 300);
    let mut worker = reconnect(node, Version::V5, connect(id).resume().props(limits)).await;
    worker.patience = RECOVERY;
    worker
}

/// A report is the number `device * STEP + round`.
const STEP: u64 = 1_000;

/// Each device publishes these rounds at one of the nodes, and waits for each acknowledgement.
pub async fn report(nodes: &[SocketAddr], topic: &str, qos: u8, rounds: Range<u64>) {
    let devices = (0..DEVICES).zip(nodes.iter().cycle());
    let reports = devices.map(async |(device, node)| {
        let mut client = reconnect(*node, Version::V5, connect(format!("device-{device}"))).await;
        client.patience = RECOVERY;
        for (round, id) in rounds.clone().zip(1..) {
            let payload = (device * STEP + round).to_string();
            client
                .publish(publish(topic).qos_bits(qos, id).payload(payload))
                .await;
        }
        client.leave().await;
    });
    join_all(reports).await;
}

/// Checks that each device's rounds came once and in order.
pub fn assert_rounds(got: &[u64], rounds: Range<u64>) {
    let mut by_device: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for number in got {
        by_device
            .entry(number / STEP)
            .or_default()
            .push(number % STEP);
    }
    let all = (0..DEVICES).map(|device| (device, rounds.clone().collect()));
    assert_eq!(by_device, all.collect());
}

/// Waits until the API shows a share with this many messages and lanes. Returns the messages of each lane.
pub async fn lanes_of(node: SocketAddr, filter: &str, messages: u64, lanes: usize) -> Vec<u64> {
    let what = format!("{messages} messages in {lanes} lanes");
    until(RECOVERY, &what, async || {
        let page = admin::json(node, "/api/v1/shares?limit=1000")?;
        let mut shares = page["items"].as_array()?.iter();
        let share = shares.find(|share| share["filter"] == filter)?;
        let all = share["lanes"].as_array().map_or(&[][..], Vec::as_slice);
        let each = |lane: &Value| lane["messages"].as_u64().expect("a number");
        let is_it = share["durable"] == true && share["messages"] == messages && all.len() == lanes;
        is_it.then(|| all.iter().map(each).collect())
    })
    .await
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    (0..cluster.nodes.len())
        .map(|node| cluster.mqtt(node))
        .collect()
}

/// Of five nodes, each lacks some lanes. The member's node dies while the member has open messages from all lanes.
#[test]
fn reports_spread_over_all_groups_and_keep_their_order_across_a_kill() {
    block_on(async {
        let mut cluster = cluster_of(5, steady);
        let (victim, mut nodes) = (cluster.follower(), addresses(&cluster));
        let observer = cluster.nodes[(victim + 1) % 5].admin();
        let mut members = Vec::new();
        for (qos, topic) in [(1, "once"), (2, "exact")] {
            let (filter, mut member) = (
                format!("$share/g/{topic}"),
                come(nodes[victim], topic).await,
            );
            member.subscribe(&filter, qos).await;
            member.leave().await;
            report(&nodes, topic, qos, 0..5).await;
            let lanes = lanes_of(observer, &filter, 5 * DEVICES, 8).await;
            assert_eq!(lanes, [5 * DEVICES / 8; 8]);
            let mut member = come(nodes[victim], topic).await;
            member.recv_publish().await;
            members.push(member);
        }
        cluster.nodes[victim].kill9();
        nodes.remove(victim);
        nodes.rotate_left(1);
        for (qos, topic) in [(1, "once"), (2, "exact")] {
            report(&nodes, topic, qos, 5..10).await;
            let mut member = come(nodes[0], topic).await;
            let got = take_from(std::slice::from_mut(&mut member), 10 * DEVICES as usize).await;
            assert_rounds(&got, 0..10);
            lanes_of(observer, &format!("$share/g/{topic}"), 0, 8).await;
            assert_eq!(take_what_is_there(&mut member).await, [0; 0]);
        }
    });
}

/// The lanes of an ended queue take messages until they hear of its end.
#[test]
fn a_subscriber_after_the_end_of_a_queue_gets_all_later_messages_and_no_earlier_one() {
    block_on(async {
        let cluster = Cluster::start_with(laned);
        let (nodes, filter) = (addresses(&cluster), "$share/g/reports");
        let mut first = come(nodes[0], "first").await;
        first.subscribe(filter, 1).await;
        report(&nodes, "reports", 1, 0..1).await;
        let open = open_jobs(&mut first, DEVICES as usize).await;
        part(&mut first, filter).await;
        first.subscribe(filter, 1).await;
        finish_jobs(&mut first, &open).await;
        report(&nodes, "reports", 1, 1..3).await;
        assert_rounds(
            &numbers(&take(&mut first, 2 * DEVICES as usize).await),
            1..3,
        );
        first.leave().await;
        report(&nodes, "reports", 1, 3..4).await;
        lanes_of(cluster.nodes[1].admin(), filter, DEVICES, 8).await;

        let mut first = come(nodes[0], "first").await;
        open_jobs(&mut first, DEVICES as usize).await;
        part(&mut first, filter).await;
        let mut live = reconnect(nodes[0], Version::V5, connect("live")).await;
        live.subscribe(filter, 1).await;
        report(&nodes, "reports", 1, 4..6).await;
        assert_rounds(&numbers(&take(&mut live, 2 * DEVICES as usize).await), 4..6);
        until(RECOVERY, "the end of all lanes", async || {
            let mut nodes = cluster.nodes.iter();
            let queued = |node: &Broker| admin::metric(node.admin(), "flotte_shared_queued");
            nodes.all(|node| queued(node) == Some(0.0)).then_some(())
        })
        .await;
    });
}

/// Each lane assigns a whole window, so the member's node must hold most of them back.
#[test]
fn a_member_gets_distinct_and_lasting_packet_ids_within_its_receive_maximum() {
    const WINDOW: usize = 20;
    block_on(async {
        let cluster = Cluster::start_with(laned);
        let (id, topic, nodes) = (fresh("d"), fresh("t"), addresses(&cluster));
        let filter = format!("$share/g/{topic}");
        let mut member = come(nodes[0], &id).await;
        member.subscribe(&filter, 1).await;
        report(&nodes, &topic, 1, 0..2).await;
        let jobs = open_jobs(&mut member, 2 * DEVICES as usize).await;
        assert_eq!(
            jobs.iter().map(|job| job.1).collect::<BTreeSet<_>>().len(),
            jobs.len()
        );
        member.leave().await;

        let mut member = worker(nodes[1], &id, WINDOW as u16).await;
        let mut again = open_jobs(&mut member, WINDOW).await;
        assert!(member.collect_to_fence().await.is_empty());
        for at in 0..jobs.len() - WINDOW {
            member.send(puback(again[at].1)).await;
            again.extend(open_jobs(&mut member, 1).await);
        }
        again.sort_unstable();
        let repeats: Vec<_> = jobs.iter().map(|(job, id, _)| (*job, *id, true)).collect();
        assert_eq!(again, repeats);
    });
}

#[test]
fn by_default_three_nodes_give_a_queue_no_lanes() {
    on_shared(async |cluster| {
        let (node, filter) = (cluster.nodes[0].admin(), format!("$share/g/{}", fresh("t")));
        let mut member = come(cluster.mqtt(0), &fresh("d")).await;
        member.subscribe(&filter, 1).await;
        lanes_of(node, &filter, 0, 0).await;
    });
}

#[test]
fn four_nodes_give_lanes_to_new_queues_and_show_each_as_one_queue() {
    block_on(async {
        let cluster = cluster_of(4, |launch| {
            let launch = steady(launch).env("FLOTTE_SHARED__NO_LANES", "ordered-*");
            launch.env("FLOTTE_SESSION__QUEUE", "share=g;max_messages=5")
        });
        let admin = cluster.nodes[0].admin();
        for (name, window, lanes) in [("jobs", 1, 0), ("ordered-1", 100, 0), ("g", 100, 8)] {
            let filter = format!("$share/{name}/t");
            // The second member changes nothing.
            for (node, window) in [(0, window), (1, 101 - window)] {
                let mut member = worker(cluster.mqtt(node), &fresh("d"), window).await;
                member.subscribe(&filter, 1).await;
                member.leave().await;
            }
            lanes_of(admin, &filter, 0, lanes).await;
        }
        let shown = ctl(admin, &["shares"]).0;
        assert_eq!(shown.matches("yes, 8 lanes").count(), 1, "{shown}");
        let rounds = std::cell::Cell::new(0);
        let said = until(RECOVERY, "the overflow of all lanes", async || {
            let round = rounds.replace(rounds.get() + 1);
            report(&addresses(&cluster), "t", 1, round..round + 1).await;
            // Only the leader of a group reports its lane. A node may lead none, but no node has replicas of all groups.
            let nodes = cluster.nodes.iter();
            let reporting = nodes.filter(|node| node.logged("is full in at least one lane"));
            let are_several = reporting.count() > 1;
            let said = ctl(admin, &["status"]).0;
            (are_several && said.contains("`$share/g/t` is full")).then_some(said)
        })
        .await;
        assert_eq!(said.matches("`$share/g/t` is full").count(), 1, "{said}");
    });
}

/// The third node does not confirm the message, so it stays in the outbox. Its publisher's return repeats it.
#[test]
fn a_queue_that_begins_again_with_lanes_does_not_repeat_a_qos_2_message() {
    const FILTER: &str = "$share/g/t";
    block_on(async {
        let asking = std::cell::Cell::new(0);
        let cluster = cluster_of(3, |launch| {
            let launch = match asking.replace(asking.get() + 1) {
                1 => laned(launch),
                _ => launch,
            };
            launch.down_after(2 * RECOVERY)
        });
        let routes = async |count: f64| {
            let series = "flotte_routes{kind=\"group\"}";
            let is_it = || admin::metric(cluster.nodes[0].admin(), series) == Some(count);
            until(RECOVERY, "the route", async || is_it().then_some(())).await;
        };
        let mut frozen = cluster.client(2, Version::V5).await;
        frozen.subscribe("t", 2).await;
        let mut member = come(cluster.mqtt(0), "first").await;
        member.subscribe(FILTER, 2).await;
        cluster.nodes[2].pause();
        // At least one of them has its lane outside the home group.
        let publishers = ["device-0", "device-1", "device-2"];
        for id in publishers {
            let mut publisher = come(cluster.mqtt(0), id).await;
            publisher.send(publish("t").qos2(1).payload("1")).await;
            member.take("1").await;
            publisher.cut();
        }
        member.send(unsubscribe(9).from(FILTER)).await;
        routes(0.0).await;
        let mut member = come(cluster.mqtt(1), "second").await;
        member.send(subscribe(9).to(FILTER, 2)).await;
        routes(1.0).await;
        let mut returned = Vec::new();
        for id in publishers {
            let mut publisher = come(cluster.mqtt(0), id).await;
            publisher.send(publish("t").qos1(2).payload("2")).await;
            member.take("2").await;
            returned.push(publisher);
        }
    });
}
