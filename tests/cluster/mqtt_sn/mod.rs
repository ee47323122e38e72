//! MQTT-SN over real UDP sockets, in literal bytes, beside ordinary clients.

mod device;
mod dtls;
mod forwarder;
mod kept;
mod undeliverable;
mod will_updates;

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use flotte_tests::broker::binary;
use flotte_tests::cluster::steady;
use flotte_tests::ports::free_address;
use flotte_tests::{
    Client, Cluster, Launch, Shared, Version, admin, block_on, connect, fresh, publish, until,
};

use crate::access::acl::Files;
use crate::common::publish_numbers;
use device::{CLEAN, CONNACK, DISCONNECT, Device, PINGRESP, WILL, frame};

const PATIENCE: Duration = Duration::from_secs(15);

const RULES: &str = r#"
[[rule]]
effect = "allow"
user = "meters"
topics = ["meters/#"]
[[rule]]
effect = "deny"
action = "publish"
topics = ["meters/#", "no"]
[[rule]]
effect = "allow"
topics = ["+/#"]
"#;

/// The listener `strict` takes only known users.
const LISTENERS: &str = r#"
[session]
will_max_bytes = 1024
[[listener]]
protocol = "mqtt-sn"
bind = "127.0.0.1:0"
sn.gateway_id = 7
sn.topics = [{ id = 100, topic = "pre/defined" }, { id = 101, topic = "pre/other" }]
sn.qos_minus_one = ["127.0.0.1"]
[[listener]]
name = "strict"
protocol = "mqtt-sn"
bind = "127.0.0.1:0"
allow_anonymous = false
sn.users = [{ network = "127.0.0.1", client = "meter-*", user = "meters" }]
sn.retry_interval_ms = 300
sn.retries = 2
"#;

fn on_shared(body: impl AsyncFnOnce(&Cluster)) {
    static SHARED: Shared = Shared::new(|| {
        let files = Files::new("flotte", RULES, LISTENERS);
        Cluster::start_with(|launch| files.configure(steady(launch)))
    });
    SHARED.run(body);
}

fn gateway(cluster: &Cluster, node: usize) -> SocketAddr {
    cluster.nodes[node].listener("mqtt-sn")
}

async fn watcher(cluster: &Cluster, filter: &str) -> Client {
    let mut client = cluster.client(1, Version::V5).await;
    client.subscribe(filter, 2).await;
    client
}

/// Waits until this node knows that so many messages wait for a client.
async fn await_queue(node: SocketAddr, id: &str, messages: u64) {
    let path = format!("/api/v1/clients/{id}");
    until(PATIENCE, "the queue", || async {
        let client = admin::json(node, &path)?;
        (client["queued"] == messages).then_some(())
    })
    .await;
}

#[test]
fn messages_of_every_qos_and_kind_of_topic_cross_the_cluster() {
    on_shared(async |cluster| {
        let mut far = watcher(cluster, "up/x").await;
        let device = Device::connected(gateway(cluster, 0), CLEAN, &fresh("d")).await;
        device
            .ask(
                b"\x0a\x0a\x00\x00\x00\x01up/x",
                b"\x07\x0b\x00\x01\x00\x01\x00",
            )
            .await;
        device.send(b"\x08\x0c\x00\x00\x01\x00\x000").await;
        assert_eq!(far.take("0").await.qos(), 0);
        device
            .ask(
                b"\x08\x0c\x20\x00\x01\x00\x021",
                b"\x07\x0d\x00\x01\x00\x02\x00",
            )
            .await;
        assert_eq!(far.take("1").await.qos(), 1);
        device
            .ask(b"\x08\x0c\x40\x00\x01\x00\x032", b"\x04\x0f\x00\x03")
            .await;
        device
            .ask(b"\x08\x0c\xc0\x00\x01\x00\x032", b"\x04\x0f\x00\x03")
            .await;
        device.ask(b"\x04\x10\x00\x03", b"\x04\x0e\x00\x03").await;
        assert_eq!(far.take("2").await.qos(), 2);
        let long = [&b"\x01\x07\xd9\x0c\x20\x00\x01\x00\x04"[..], &[b'l'; 2_000]].concat();
        device.ask(&long, b"\x07\x0d\x00\x01\x00\x04\x00").await;
        far.take([b'l'; 2_000]).await;
        device
            .ask(
                b"\x08\x0c\x20\x00\x09\x00\x05x",
                b"\x07\x0d\x00\x09\x00\x05\x02",
            )
            .await;
        subscriptions_of_every_kind_get_messages(&device, &mut far).await;
    });
}

async fn subscriptions_of_every_kind_get_messages(device: &Device, far: &mut Client) {
    device
        .ask(
            b"\x0b\x12\x40\x00\x06down/#",
            b"\x08\x13\x40\x00\x00\x00\x06\x00",
        )
        .await;
    far.publish(publish("down/a").qos2(1).payload("q")).await;
    device.recv(b"\x0c\x0a\x00\x02\x00\x02down/a").await;
    device
        .ask(
            b"\x07\x0b\x00\x02\x00\x02\x00",
            b"\x08\x0c\x40\x00\x02\x00\x01q",
        )
        .await;
    device.ask(b"\x04\x0f\x00\x01", b"\x04\x10\x00\x01").await;
    device.send(b"\x04\x0e\x00\x01").await;
    device
        .ask(b"\x0b\x14\x00\x00\x07down/#", b"\x04\x15\x00\x07")
        .await;
    device
        .ask(
            b"\x07\x12\x02\x00\x08sh",
            b"\x08\x13\x00\x00\x00\x00\x08\x00",
        )
        .await;
    device
        .ask(b"\x08\x0c\x02sh\x00\x00s", b"\x08\x0c\x02sh\x00\x00s")
        .await;
    far.publish(publish("pre/other").qos1(2).retain().payload("r"))
        .await;
    device
        .ask(
            b"\x07\x12\x01\x00\x09\x00\x65",
            b"\x08\x13\x00\x00\x65\x00\x09\x00",
        )
        .await;
    device.recv(b"\x08\x0c\x11\x00\x65\x00\x00r").await;
    device.ask(DISCONNECT, DISCONNECT).await;
    device.ask(b"\x02\x16", DISCONNECT).await;
}

#[test]
fn strangers_get_no_more_bytes_than_they_sent() {
    on_shared(async |cluster| {
        let device = Device::new(gateway(cluster, 0)).await;
        let unanswered: [&[u8]; 7] = [
            b"",
            b"\x09\x04\x04\x01\x00\x0ac",
            b"\x02\x7f",
            b"\x04\xfe\x00n\x04\xfe\x00m\x02\x16",
            CONNACK,
            b"\x05\x00\x01\x00\x09",
            b"\x08\x0c\x61\x00\x09\x00\x00m",
        ];
        for datagram in unanswered {
            device.send(datagram).await;
            device.ask(b"\x03\x01\x00", b"\x03\x02\x07").await;
        }
        for datagram in [
            &b"\x02\x16"[..],
            b"\x03\x16x",
            b"\x02\x09",
            b"\x07\x0c\x20\x00\x01\x00\x01",
        ] {
            device.ask(datagram, DISCONNECT).await;
        }
        device
            .ask(b"\x06\x04\x04\x01\x00\x0a", b"\x03\x05\x03")
            .await;
    });
}

#[test]
fn an_unknown_client_that_leaves_is_answered_but_not_each_time() {
    on_shared(async |cluster| {
        let device = Device::new(cluster.nodes[1].listener("strict")).await;
        let began = std::time::Instant::now();
        device.ask(DISCONNECT, DISCONNECT).await;
        for _ in 0..50 {
            device.send(DISCONNECT).await;
        }
        device.send(b"\x03\x01\x00").await;
        let mut answers = 0;
        while device.next().await == DISCONNECT {
            answers += 1;
        }
        assert!(answers <= began.elapsed().as_secs() + 1, "{answers}");
    });
}

#[test]
fn users_come_from_the_configuration_and_their_rules_apply() {
    on_shared(async |cluster| {
        let strict = cluster.nodes[0].listener("strict");
        let (id, refused) = (fresh("meter-"), b"\x03\x05\x03");
        Device::new(strict)
            .await
            .connect(CLEAN | WILL, 60, "other", refused)
            .await;
        Device::at("127.0.0.2", strict)
            .await
            .connect(CLEAN, 60, &id, refused)
            .await;
        for (at, id, code) in [
            (strict, id.clone(), 0),
            (gateway(cluster, 0), fresh("meter-"), 3),
        ] {
            let device = Device::connected(at, CLEAN, &id).await;
            device
                .ask(
                    b"\x0e\x0a\x00\x00\x00\x01meters/a",
                    b"\x07\x0b\x00\x01\x00\x01\x00",
                )
                .await;
            device
                .ask(
                    b"\x07\x0c\x20\x00\x01\x00\x02",
                    &[7, 0x0d, 0, 1, 0, 2, code],
                )
                .await;
        }
        let shown = admin::json(cluster.nodes[0].admin(), &format!("/api/v1/clients/{id}"));
        let shown = shown.expect("it is connected");
        assert_eq!(
            [&shown["username"], &shown["listener"]],
            ["meters", "strict"]
        );
    });
}

#[test]
fn qos_minus_one_needs_its_network_and_obeys_the_rules() {
    on_shared(async |cluster| {
        let mut far = watcher(cluster, "pre/defined").await;
        far.subscribe("no", 0).await;
        let outside = Device::at("127.0.0.2", gateway(cluster, 2)).await;
        outside.send(b"\x08\x0c\x61\x00\x64\x00\x00x").await;
        outside.ask(b"\x03\x01\x00", b"\x03\x02\x07").await;
        let device = Device::new(gateway(cluster, 2)).await;
        device.send(b"\x08\x0c\x62no\x00\x00y").await;
        for payload in [b"1", b"2"] {
            device
                .send(&frame(0x0c, &[b"\x61\x00\x64\x00\x00", payload]))
                .await;
            far.take(payload).await;
        }
        device.ask(b"\x02\x16", DISCONNECT).await;
    });
}

#[test]
fn the_will_fires_after_silence_a_long_sleep_or_unanswered_repeats_but_not_after_disconnect() {
    on_shared(async |cluster| {
        let mut far = watcher(cluster, "will/#").await;
        let at = gateway(cluster, 0);
        let gone = Device::with_will(at, CLEAN, 2, &fresh("d"), "will/gone").await;
        gone.ask(DISCONNECT, DISCONNECT).await;
        let _silent = Device::with_will(at, CLEAN, 2, &fresh("d"), "will/silent").await;
        let id = fresh("d");
        let rested = Device::with_will(at, CLEAN, 2, &id, "will/rested").await;
        rested.ask(b"\x04\x18\x01\x00", DISCONNECT).await;
        let late = Device::with_will(at, CLEAN, 600, &fresh("d"), "will/late").await;
        // This sleep outlasts the keep alives above, so a wrong will would come first.
        late.ask(b"\x04\x18\x00\x03", DISCONNECT).await;
        let strict = cluster.nodes[0].listener("strict");
        let deaf = Device::with_will(strict, CLEAN, 600, &fresh("meter-"), "will/deaf").await;
        deaf.ask(
            b"\x07\x12\x22\x00\x01re",
            b"\x08\x13\x20\x00\x00\x00\x01\x00",
        )
        .await;
        let mut near = cluster.client(0, Version::V5).await;
        near.publish(publish("re").qos1(1)).await;
        for flags in [0x22, 0xa2, 0xa2] {
            deaf.recv(&[7, 0x0c, flags, b'r', b'e', 0, 1]).await;
        }
        let mut topics = Vec::new();
        for _ in 0..3 {
            topics.push(far.take("bye").await.topic());
        }
        topics.sort();
        assert_eq!(topics, ["will/deaf", "will/late", "will/silent"]);
        rested.ask(&frame(0x16, &[id.as_bytes()]), PINGRESP).await;
    });
}

#[test]
fn a_sleeper_fetches_all_its_messages_from_a_new_port_and_then_resumes() {
    on_shared(async |cluster| {
        for (flags, topic) in [(CLEAN, "s1"), (0, "s2")] {
            let (id, at) = (fresh("d"), gateway(cluster, 0));
            let wake = frame(0x16, &[id.as_bytes()]);
            let device = Device::connected(at, flags, &id).await;
            device.subscribe(topic, 0x20).await;
            device.ask(b"\x04\x18\x01\x00", DISCONNECT).await;
            let mut near = cluster.client(0, Version::V5).await;
            publish_numbers(&mut near, topic, 0..100).await;
            await_queue(cluster.nodes[0].admin(), &id, 100).await;
            device.ask(b"\x02\x16", PINGRESP).await;
            Device::at("127.0.0.2", at)
                .await
                .ask(&wake, DISCONNECT)
                .await;

            let moved = Device::new(at).await;
            moved.send(&wake).await;
            for number in 0..100 {
                moved.take(&number.to_string()).await;
            }
            moved.recv(PINGRESP).await;
            for _ in 0..40 {
                near.publish(publish(topic).payload("zero")).await;
            }
            near.fence().await;
            moved.send(&wake).await;
            for _ in 0..40 {
                moved
                    .recv(&frame(0x0c, &[b"\x02", topic.as_bytes(), b"\0\0zero"]))
                    .await;
            }
            moved.recv(PINGRESP).await;
            near.publish(publish(topic).qos1(1).payload("more")).await;
            device.connect(0, 60, &id, CONNACK).await;
            device.take("more").await;
        }
    });
}

#[test]
fn another_connection_takes_a_device_over() {
    on_shared(async |cluster| {
        let id = fresh("d");
        let device = Device::connected(gateway(cluster, 0), CLEAN, &id).await;
        device.ask(b"\x02\x16", PINGRESP).await;
        let mut other = Client::connect(cluster.mqtt(1), Version::V5, connect(&id)).await;
        device.recv(DISCONNECT).await;
        Device::connected(gateway(cluster, 2), CLEAN, &id).await;
        other.expect_refused(&[0x8e]).await;
    });
}

#[test]
fn pub_and_sub_speak_mqtt_sn() {
    on_shared(async |cluster| {
        let flotte = |node: usize, words: &str| {
            let mut command = Command::new(binary());
            let port = gateway(cluster, node).port().to_string();
            command
                .args(words.split(' '))
                .args(["--sn", "-h", "127.0.0.1", "-p", &port]);
            command.stdout(Stdio::piped()).output().expect("it runs")
        };
        assert!(flotte(0, "pub -t cli/it -m hello -q 2 -r").status.success());
        assert_eq!(
            flotte(2, "sub -t cli/# -q 2 -v -C 1 -W 15").stdout,
            b"cli/it hello\n"
        );
        assert_eq!(flotte(0, "pub -t no -m x -q 1").status.code(), Some(1));
    });
}

#[test]
fn after_the_death_of_its_node_a_sleeper_finds_its_session_at_another() {
    block_on(async {
        let with_gateway = |launch: Launch| launch.arg("--sn-bind").arg("127.0.0.1:0");
        let mut cluster = Cluster::start_with(with_gateway);
        let (id, mut far) = (fresh("d"), watcher(&cluster, "will/#").await);
        let mut device = Device::with_will(gateway(&cluster, 0), 0, 60, &id, "will/d").await;
        device.ask(b"\x06\x1cgone", b"\x03\x1d\x00").await;
        device.subscribe("in", 0x20).await;
        device.send(b"\x09\x0a\x00\x00\x00\x02out").await;
        let old_id = device.next().await[2..4].to_vec();
        far.subscribe("q2", 1).await;
        device
            .ask(b"\x08\x0c\x42q2\x00\x032", b"\x04\x0f\x00\x03")
            .await;
        far.take("2").await;
        device.ask(b"\x04\x18\x01\x00", DISCONNECT).await;
        publish_numbers(&mut far, "in", 0..3).await;
        cluster.nodes[0].kill9();
        far.take("gone").await;

        device.gateway = gateway(&cluster, 2);
        device.ask(&frame(0x16, &[id.as_bytes()]), DISCONNECT).await;
        device.reconnect(&id).await;
        for payload in ["0", "1", "2"] {
            device.take(payload).await;
        }
        // The open exchange of QoS 2 is finished here, and the repeat is not published again.
        device
            .ask(b"\x08\x0c\xc2q2\x00\x032", b"\x04\x0f\x00\x03")
            .await;
        device.ask(b"\x04\x10\x00\x03", b"\x04\x0e\x00\x03").await;
        far.subscribe("out", 1).await;
        let with_old_id = frame(0x0c, &[b"\x20", &old_id, b"\x00\x04kept"]);
        let accepted = frame(0x0d, &[&old_id, b"\x00\x04\x00"]);
        device.ask(&with_old_id, &accepted).await;
        far.take("kept").await;
        device
            .ask(b"\x08\x0c\x42q2\x00\x053", b"\x04\x0f\x00\x05")
            .await;
        far.take("3").await;
    });
}

#[test]
fn a_node_advertises_bounds_unfinished_connects_and_says_goodbye() {
    block_on(async {
        let listening = Device::new(free_address()).await;
        let mut node = Launch::new("gateway")
            .env("FLOTTE_LISTENER__MQTT_SN__BIND", "127.0.0.1:0")
            .env(
                "FLOTTE_LISTENER__MQTT_SN__SN__BROADCAST",
                listening.address(),
            )
            .env("FLOTTE_LISTENER__MQTT_SN__SN__MAX_PENDING", 3)
            .env("FLOTTE_MQTT__CONNECT_TIMEOUT_S", 6)
            .env("FLOTTE_MQTT__SERVER_KEEP_ALIVE_S", 1)
            .start();
        let at = node.listener("mqtt-sn");
        listening.recv(b"\x05\x00\x01\x03\x84").await;
        let established = Device::connected(at, CLEAN, "established").await;
        established.ask(b"\x02\x16", PINGRESP).await;
        let silent = Device::connected(at, 0, "silent").await;
        let mut others = Vec::new();
        for answer in [&b"\x02\x06"[..], b"\x02\x06", b"\x03\x05\x01"] {
            let device = Device::new(at).await;
            device.connect(WILL, 60, "half", answer).await;
            others.push(device);
        }
        established.ask(b"\x02\x16", PINGRESP).await;
        silent.recv(b"\x02\x16").await;
        let pending = "flotte_sn_clients{listener=\"mqtt-sn\",state=\"pending\"}";
        let is_one = || async { (admin::metric(node.admin(), pending)? == 1.0).then_some(()) };
        until(PATIENCE, "the end of the unfinished CONNECTs", is_one).await;
        // The third of these takes the place of the silent client, whose new session goes with it.
        for device in &others {
            device.connect(WILL, 60, "half", b"\x02\x06").await;
        }
        let has_none = || async {
            let (status, _) = admin::get(node.admin(), "/api/v1/clients/silent")?;
            (status == 404).then_some(())
        };
        until(PATIENCE, "the end of the session", has_none).await;
        // It has been silent for longer than the keep alive that the broker gives to clients of 5.0.
        established.ask(b"\x02\x16", PINGRESP).await;
        assert_eq!(node.sigterm(), Some(0));
        established.recv(DISCONNECT).await;
    });
}
