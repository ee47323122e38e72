//! One node has much less disk space or memory than the others. That costs no message (P11).

use flotte_tests::cluster::{Cluster, launches, steady};
use flotte_tests::{Broker, Launch, Volume, admin, block_on, publish, skip, until};

use super::backlogs::{PATIENCE, abandon, drain, publisher};
use super::shortage::{long_topic, wait_too_small};
use crate::common::publish_numbers;

/// The first node is the small one.
fn start(make_small: impl FnOnce(Launch) -> Launch) -> Cluster {
    let mut all = launches(3)
        .into_iter()
        .map(|launch| steady(launch).env("FLOTTE_CLUSTER__SESSION_GROUPS", 1));
    let small = all.next().map(make_small);
    let mut cluster = Cluster {
        nodes: small.into_iter().chain(all).map(Launch::spawn).collect(),
    };
    cluster.wait_ready();
    block_on(abandon(cluster.mqtt(0), "away", "#"));
    cluster
}

fn with_little_memory(launch: Launch) -> Launch {
    launch.env("FLOTTE_LIMITS__MEMORY_HIGH_WATER", "128 MiB")
}

async fn wait_replicas(node: &Broker, count: usize) {
    let is_so = async || {
        let shape = admin::json(node.admin(), "/api/v1/cluster/shape")?;
        (shape["groups"][0]["nodes"].as_array()?.len() == count
            && (count < 3 || shape["done"] == true))
            .then_some(())
    };
    until(PATIENCE, "the number of replicas", is_so).await;
}

#[test]
fn a_tight_disk_gives_up_its_replica_and_gets_it_back() {
    const COUNT: u64 = 7_000;
    let Some(volume) = Volume::mount(200) else {
        skip!("nothing may be mounted here");
    };
    let cluster = start(|launch| launch.data_dir(&volume.data()));
    block_on(async {
        publish_numbers(
            &mut publisher(cluster.mqtt(1)).await,
            &long_topic(),
            0..COUNT,
        )
        .await;
        wait_too_small(&cluster.nodes[1], &cluster.nodes[0]).await;
        wait_replicas(&cluster.nodes[1], 2).await;
        assert_eq!(
            drain(cluster.mqtt(0), "away", COUNT - 1).await.len() as u64,
            COUNT
        );
        wait_replicas(&cluster.nodes[1], 3).await;
    });
}

#[test]
fn little_memory_refuses_messages_while_a_peer_is_down_and_deletes_none() {
    let mut cluster = start(with_little_memory);
    cluster.nodes[2].stop();
    block_on(async {
        let (mut client, topic, mut accepted) =
            (publisher(cluster.mqtt(1)).await, long_topic().repeat(8), 0);
        loop {
            client
                .send(publish(&topic).qos1(1).payload(accepted.to_string()))
                .await;
            if client.recv_kind(4).await.reason() != 0 {
                break;
            }
            accepted += 1;
            assert!(accepted < 8_000, "no message was refused");
        }
        cluster.nodes[2].restart();
        wait_replicas(&cluster.nodes[1], 2).await;
        assert_eq!(
            drain(cluster.mqtt(1), "away", accepted - 1).await.len() as u64,
            accepted
        );
    });
}

#[test]
fn device_topics_that_do_not_fit_stay_away_from_a_small_node() {
    let launch = |name| {
        steady(Launch::new(name))
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", 1)
            .device_topics("d/{client}/#")
    };
    let first = launch("first").start();
    block_on(async {
        let mut client = publisher(first.mqtt()).await;
        for device in 0..170 {
            client
                .publish(
                    publish(format!("d/{device}/state"))
                        .qos1(1)
                        .retain()
                        .payload(vec![b'x'; 200 << 10]),
                )
                .await;
        }
        let small = with_little_memory(launch("small"))
            .arg("--join")
            .arg(first.cluster().to_string())
            .start();
        wait_too_small(&first, &small).await;
        client
            .publish(publish("d/new/state").qos1(1).retain().payload("x"))
            .await;
    });
}
