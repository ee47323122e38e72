//! A client retains "a" at QoS 1 and "b" at QoS 0, while a session group stalls. A slow subscriber gets them in order.

use flotte_tests::broker::START_LIMIT;
use flotte_tests::cluster::steady;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{Cluster, Launch, Version, admin, block_on, connect, props, publish};

use super::lost_group::{GROUPS, homes, id_in};
use crate::common::reconnect;

#[derive(Clone, Copy, PartialEq)]
enum Stall {
    GroupOfClient,
    /// "b" waits for the group of its topic, and the client connects to another node meanwhile.
    BeyondReconnect,
    /// The new connection also publishes "c" meanwhile.
    BeyondNextPublish,
}

#[test]
fn a_topic_becomes_ordered_while_the_group_of_its_client_is_silent() {
    block_on(change_qos(Stall::GroupOfClient));
}

#[test]
fn a_topic_becomes_ordered_after_its_client_has_connected_again() {
    block_on(change_qos(Stall::BeyondReconnect));
}

#[test]
fn a_late_qos_0_message_that_would_follow_a_newer_one_is_dropped_and_counted() {
    block_on(change_qos(Stall::BeyondNextPublish));
}

async fn change_qos(stall: Stall) {
    let Stallable {
        cluster,
        here,
        hung,
        other,
        working,
        stalled,
    } = stallable(|launch| launch.device_topics("own/{client}"));
    let (id, owner) = match stall {
        Stall::GroupOfClient => (id_in(stalled), id_in(working)),
        _ => (id_in(working), id_in(stalled)),
    };
    let message = |payload| publish(format!("own/{owner}")).payload(payload);
    let open = async |node, hello| reconnect(cluster.mqtt(node), Version::V5, hello).await;
    let slow = props()
        .u16(prop::RECEIVE_MAXIMUM, 1)
        .u32(prop::SESSION_EXPIRY, 60);
    let mut reader = open(here, connect(id_in(working)).props(slow)).await;
    let mut witness = open(here, connect(id_in(working))).await;
    witness.patience = START_LIMIT;
    // Without a replay.
    reader.subscribe("own/+", 0x21).await;
    reader.subscribe("flush", 1).await;
    let mut device = open(here, connect(&id)).await;
    device.publish(message("busy").qos1(1)).await;
    let busy = reader.recv_publish().await;
    device.publish(message("a").qos1(1).retain()).await;
    witness.subscribe("own/+", 0x20).await;

    cluster.nodes[hung].pause();
    device.send(message("b").retain()).await;
    device.send(message("plain")).await;
    if stall != Stall::GroupOfClient {
        device.leave().await;
        device = open(other, connect(&id)).await;
    }
    let mut expected = vec!["a", "b", "plain", "flush", "c"];
    if stall == Stall::BeyondNextPublish {
        device.send(message("c")).await;
        reader.take("c").await;
        cluster.nodes[hung].resume();
        until_blocking(START_LIMIT, "the drop is counted", || {
            admin::metric(
                cluster.nodes[here].admin(),
                "flotte_publishes_abandoned_total",
            )
            .filter(|count| *count >= 2.0)
        });
        expected.truncate(1);
    } else {
        if stall == Stall::BeyondReconnect {
            cluster.nodes[hung].resume();
        }
        witness.take("b").await;
        witness.take("plain").await;
        // This goes to the reader's group behind "b", so "c" cannot fence "b" there.
        witness
            .publish(publish("flush").qos1(1).payload("flush"))
            .await;
        device.send(message("c")).await;
        witness.take("c").await;
    }
    device.publish(message("end").qos1(1)).await;
    reader.acknowledge(&busy).await;
    for payload in expected.into_iter().chain(["end"]) {
        reader.take(payload).await;
    }
}

/// Each session group has one replica: `working` at the meta leader `here`, and `stalled` at `hung`.
pub struct Stallable {
    pub cluster: Cluster,
    pub here: usize,
    pub hung: usize,
    pub other: usize,
    pub working: u32,
    pub stalled: u32,
}

pub fn stallable(adjust: impl Fn(Launch) -> Launch) -> Stallable {
    let cluster = Cluster::start_with(|launch| {
        steady(adjust(launch))
            .env("FLOTTE_CLUSTER__REPLICATION_FACTOR", 1)
            .env("FLOTTE_CLUSTER__SESSION_GROUPS", GROUPS)
    });
    let (here, hung) = (cluster.leader(), cluster.follower());
    let other = (0..3).find(|node| ![here, hung].contains(node)).unwrap();
    let [working, stalled] = until_blocking(START_LIMIT, "a group at each node", || {
        let homes = homes(&cluster)?;
        let at = |node| Some(homes.iter().find(|(_, home)| *home == node)?.0);
        Some([at(here)?, at(hung)?])
    });
    Stallable {
        cluster,
        here,
        hung,
        other,
        working,
        stalled,
    }
}
