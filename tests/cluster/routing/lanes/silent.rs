//! Lanes while some groups do not answer. Each group has one replica.

use flotte_tests::broker::START_LIMIT;
use flotte_tests::disconnect;
use flotte_tests::run::until_blocking;

use super::*;
use crate::common::publish_numbers;
use crate::failures::lost_group::{GROUPS, group_of, homes, id_in};

/// Returns a cluster, the groups of its leader, and a subscription whose home is the first of them.
fn start(adjust: fn(Launch) -> Launch) -> (Cluster, Vec<u32>, String) {
    let mut cluster = Cluster::start_with(|launch| {
        adjust(laned(launch))
            .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", GROUPS)
    });
    let leader = cluster.leader();
    cluster.nodes.swap(0, leader);
    let all = until_blocking(START_LIMIT, "one replica for each group", || {
        homes(&cluster)
    });
    let own = all.into_iter().filter(|(_, node)| *node == 0);
    let own: Vec<u32> = own.map(|(group, _)| group).collect();
    let mut filters = (0..).map(|number| format!("$share/g/t{number}"));
    let filter = filters.find(|filter| group_of(filter) == own[0]);
    (cluster, own, filter.expect("a filter"))
}

fn topic_of(filter: &str) -> &str {
    filter.trim_start_matches("$share/g/")
}

#[test]
fn a_lost_lane_keeps_no_member_from_the_other_lanes() {
    let (mut cluster, own, filter) = start(|launch| launch);
    block_on(async {
        let node = cluster.mqtt(0);
        let mut first = come(node, &id_in(own[0])).await;
        first.subscribe(&filter, 1).await;
        first.leave().await;
        cluster.nodes[1].kill9();
        let mut publisher = come(node, &id_in(own[1])).await;
        let job = publish(topic_of(&filter)).qos1(1).payload("job");
        publisher.publish(job).await;
        let mut second = come(node, &id_in(own[0])).await;
        second.subscribe(&filter, 1).await;
        second.take("job").await;
    });
}

/// The meta group has no majority, so the route outlives the queue.
#[test]
fn a_message_for_an_ended_lane_goes_to_a_live_member() {
    let (cluster, own, filter) = start(|launch| launch.down_after(2 * RECOVERY));
    block_on(async {
        let (node, others) = (cluster.mqtt(0), &cluster.nodes[1..]);
        let mut last = come(node, &id_in(own[0])).await;
        last.subscribe(&filter, 2).await;
        let mut live = reconnect(node, Version::V5, connect(id_in(own[0]))).await;
        let mut publishers = join_all(
            own[1..]
                .iter()
                .map(async |group| reconnect(node, Version::V5, connect(id_in(*group))).await),
        )
        .await;
        let subscriptions = async |count: f64| {
            let series = "flotte_subscriptions";
            let is_it = || admin::metric(cluster.nodes[0].admin(), series) == Some(count);
            until(RECOVERY, series, async || is_it().then_some(())).await;
        };
        others.iter().for_each(Broker::pause);
        part(&mut last, &filter).await;
        subscriptions(0.0).await;
        live.send(subscribe(1).to(&filter, 2)).await;
        subscriptions(1.0).await;
        for (publisher, number) in publishers.iter_mut().zip(0..) {
            let job = publish(topic_of(&filter)).qos2(1);
            publisher.publish(job.payload(number.to_string())).await;
        }
        others.iter().for_each(Broker::resume);
        // SUBACK and the messages come in any order.
        let mut got = Vec::new();
        while got.len() < publishers.len() {
            got.extend(Some(live.next().await).filter(|one| one.kind() == 3));
        }
        assert_eq!(BTreeSet::from_iter(numbers(&got)).len(), got.len());
    });
}

#[test]
fn a_queue_waits_for_a_live_member_whose_node_could_not_join_it() {
    let (cluster, own, filter) = start(|launch| {
        launch
            .down_after(2 * RECOVERY)
            .env("FLOTTE_SHARED__LANES", "other")
    });
    block_on(async {
        let (node, admin) = (cluster.mqtt(0), cluster.nodes[0].admin());
        let mut live = cluster.client(1, Version::V5).await;
        live.subscribe(&filter, 1).await;
        let mut publisher = come(node, &id_in(own[0])).await;
        let mut brief = worker(node, &id_in(own[0]), 1).await;
        cluster.nodes[1].pause();
        brief.send(subscribe(1).to(&filter, 1)).await;
        let routes = || admin::metric(admin, r#"flotte_routes{kind="group"}"#);
        until(RECOVERY, "the queue", async || {
            (routes()? > 0.0).then_some(())
        })
        .await;
        publish_numbers(&mut publisher, topic_of(&filter), 0..20).await;
        brief
            .send(disconnect().props(props().u32(prop::SESSION_EXPIRY, 0)))
            .await;
        while brief.next_or_end().await.unwrap().is_some() {}
        publish_numbers(&mut publisher, topic_of(&filter), 20..21).await;
        cluster.nodes[1].resume();
        live.patience = RECOVERY;
        assert_eq!(
            BTreeSet::from_iter(numbers(&take(&mut live, 21).await)).len(),
            21
        );
    });
}
