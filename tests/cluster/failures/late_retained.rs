//! A retained message is stuck for longer than the will or the next connection of its client waits. It must not come last (P6).

use flotte_tests::broker::START_LIMIT;
use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{Version, admin, block_on, connect, props, publish, will};

use super::lost_group::id_in;
use super::stalled_order::stallable;
use crate::common::reconnect;

#[test]
fn it_does_not_follow_the_will_on_a_link_or_in_a_queue() {
    die_behind_a_large_message(1);
}

#[test]
fn it_does_not_follow_a_will_of_qos_0() {
    die_behind_a_large_message(0);
}

fn die_behind_a_large_message(will_qos: u8) {
    block_on(async {
        let rig = stallable(|launch| launch);
        let open = async |node, hello| reconnect(rig.cluster.mqtt(node), Version::V5, hello).await;
        let durable = props().u32(prop::SESSION_EXPIRY, 60);
        let mut readers = [
            open(rig.hung, connect(id_in(rig.working))).await,
            open(rig.here, connect(id_in(rig.stalled)).props(durable)).await,
        ];
        for reader in &mut readers {
            reader.subscribe("+", 0x21).await;
            reader.patience = START_LIMIT;
        }
        let mut witness = open(rig.here, connect(id_in(rig.working))).await;
        witness.subscribe("state", 0).await;
        witness.patience = START_LIMIT;
        // The will comes from the leader of the client's group, and so from another node.
        let hello = connect(id_in(rig.working)).will(will("state", "off").qos(will_qos).retain());
        let mut device = open(rig.other, hello).await;
        rig.cluster.nodes[rig.hung].pause();
        // This needs several round trips, and the others wait behind it.
        device
            .send(publish("large").qos1(1).payload(vec![0; 900 << 10]))
            .await;
        device
            .send(publish("state").qos1(2).retain().payload("on"))
            .await;
        device
            .send(publish("other").qos1(3).retain().payload("last"))
            .await;
        witness.take("on").await;
        drop(device);
        witness.take("off").await;
        rig.cluster.nodes[rig.hung].resume();
        for reader in &mut readers {
            let (mut has_will, mut has_last) = (false, false);
            while !(has_will && has_last) {
                let message = reader.recv_publish().await;
                assert!(
                    !has_will || message.payload() != b"on",
                    "a dead device is online"
                );
                has_will |= message.payload() == b"off";
                has_last |= message.payload() == b"last";
            }
        }
    });
}

#[test]
fn it_does_not_follow_a_newer_one_after_a_takeover_at_the_same_node() {
    block_on(async {
        let rig = stallable(|launch| launch.device_topics("own/{client}"));
        let (node, id) = (&rig.cluster.nodes[rig.here], id_in(rig.working));
        let open = async |id: &str| reconnect(node.mqtt(), Version::V5, connect(id)).await;
        let mut reader = open(&id_in(rig.working)).await;
        reader.subscribe("state", 0x20).await;
        let mut first = open(&id).await;
        rig.cluster.nodes[rig.hung].pause();
        let stuck = publish(format!("own/{}", id_in(rig.stalled)));
        first.send(stuck.retain().payload("stuck")).await;
        first.send(publish("state").retain().payload("old")).await;
        let mut next = open(&id).await;
        next.send(publish("state").retain().payload("new")).await;
        reader.take("new").await;
        rig.cluster.nodes[rig.hung].resume();
        until_blocking(START_LIMIT, "the drop is counted", || {
            admin::metric(node.admin(), "flotte_publishes_abandoned_total")
                .filter(|count| *count > 0.0)
        });
        reader.fence().await;
    });
}
