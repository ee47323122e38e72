//! Bridges to brokers that differ from Flotte. A filter in front of a real node plays their habits.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flotte_tests::bridge::{wait_down, wait_for, wait_up};
use flotte_tests::broker::START_LIMIT;
use flotte_tests::client::received::split_packet;
use flotte_tests::{Broker, Cluster, Launch, Received, Relay, Version, admin, publish, until};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::bridges::{client, reader, send, wait_subscribed};
use crate::common::{numbers, publish_numbers, take};

const CONNECT: u8 = 1;
const SUBSCRIBE: u8 = 8;

/// What the remote broker does with a packet of the bridge.
#[derive(Clone, Copy)]
enum Habit {
    Takes,
    Ignores,
    /// It answers with "quota exceeded".
    Refuses,
    /// It sends these bytes, and closes the connection.
    Closes(&'static [u8]),
}

/// Returns the address of the filter.
async fn filtered(
    remote: &Broker,
    version: Version,
    habit: impl Fn(&Received) -> Habit + Send + Sync + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, target, habit) = (
        listener.local_addr().unwrap(),
        remote.mqtt(),
        Arc::new(habit),
    );
    let serve = move |mut near: TcpStream| {
        let habit = Arc::clone(&habit);
        async move {
            let mut far = TcpStream::connect(target).await?;
            let (mut asked, mut answered) = (Vec::new(), Vec::new());
            loop {
                let bytes = tokio::select! {
                    read = near.read_buf(&mut asked) => read?,
                    read = far.read_buf(&mut answered) => read?,
                };
                while let Some(packet) = split_packet(&mut answered, version) {
                    near.write_all(&packet.bytes).await?;
                }
                while let Some(packet) = split_packet(&mut asked, version) {
                    match habit(&packet) {
                        Habit::Takes => far.write_all(&packet.bytes).await?,
                        Habit::Ignores => {}
                        Habit::Refuses => {
                            let [high, low] = packet.packet_id().to_be_bytes();
                            near.write_all(&[0x40, 3, high, low, 0x97]).await?;
                        }
                        Habit::Closes(last) => return near.write_all(last).await,
                    }
                }
                if bytes == 0 {
                    return Ok(());
                }
            }
        }
    };
    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            tokio::spawn(serve(near));
        }
    });
    address
}

fn is_on(packet: &Received, topic: &str) -> bool {
    packet.is_publish() && packet.topic() == topic
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_at_which_the_remote_broker_closes_does_not_block_the_rest() {
    for (version, key, last) in [
        (Version::V5, "5", &[0xE0, 2, 0x87, 0][..]),
        (Version::V311, "4", &[]),
    ] {
        let remote = Launch::new("remote").start();
        let habit = move |packet: &Received| {
            if is_on(packet, "a/forbidden") {
                Habit::Closes(last)
            } else {
                Habit::Takes
            }
        };
        let address = filtered(&remote, version, habit).await;
        let local = Launch::new("local")
            .bridge("up", address, &[("topics", "a/#"), ("version", key)])
            .start();
        wait_up(local.admin(), "up");
        let (mut there, mut sender) = (
            reader(remote.mqtt(), "a/#").await,
            client(local.mqtt()).await,
        );
        there.patience = START_LIMIT;
        send(&mut sender, "a/forbidden", "x").await;
        publish_numbers(&mut sender, "a/fine", 0..50).await;
        assert_eq!(numbers(&take(&mut there, 50).await), Vec::from_iter(0..50));
        wait_for(local.admin(), "up", "one is dropped", |bridge| {
            bridge["dropped"] == 1
        });
        local.wait_logged("a/forbidden");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_hangs_up_at_newer_dialects_and_at_nine_filters_is_served() {
    let remote = Launch::new("remote").start();
    let address = filtered(&remote, Version::V311, |packet| {
        let has = |text: &[u8]| {
            packet
                .bytes
                .windows(text.len())
                .filter(|part| *part == text)
                .count()
        };
        match packet.kind() {
            CONNECT if has(b"MQTT\x04") == 0 => Habit::Closes(&[]),
            SUBSCRIBE if has(b"in/") > 8 => Habit::Closes(&[]),
            _ if packet.is_publish() && packet.retain() => Habit::Closes(&[]),
            _ => Habit::Takes,
        }
    });
    let address = address.await;
    let topics = Vec::from_iter((0..20).map(|number| format!("in/{number}"))).join(",");
    let local = Launch::new("local")
        .bridge("in", address, &[("topics", &topics), ("direction", "in")])
        .bridge("out", address, &[("topics", "out"), ("retain", "false")])
        .bridge("fixed", address, &[("topics", "other"), ("version", "5")])
        .start();
    assert_eq!(wait_up(local.admin(), "in")["version"], "3.1.1");
    wait_subscribed(&remote, "in/19");
    wait_up(local.admin(), "out");
    let (mut here, mut there) = (
        reader(local.mqtt(), "in/#").await,
        reader(remote.mqtt(), "out").await,
    );
    send(&mut there, "in/19", "last").await;
    here.take("last").await;
    here.publish(publish("out").qos1(1).retain().payload("kept"))
        .await;
    assert!(!there.take("kept").await.retain());
    let error = wait_down(local.admin(), "fixed")["error"].to_string();
    assert!(error.contains("`version`"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hang_up_during_the_start_of_the_remote_broker_costs_no_version() {
    let (remote, connects) = (Launch::new("remote").start(), Mutex::new(0));
    let address = filtered(&remote, Version::V5, move |packet| {
        let mut connects = connects.lock().unwrap();
        *connects += usize::from(packet.kind() == CONNECT);
        if *connects == 1 {
            Habit::Closes(&[])
        } else {
            Habit::Takes
        }
    });
    let local = Launch::new("local")
        .bridge("up", address.await, &[("topics", "a")])
        .start();
    assert_eq!(wait_up(local.admin(), "up")["version"], "5.0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_puback_does_not_keep_a_bridge_from_subscribing() {
    let remote = Launch::new("remote").start();
    let habit = |packet: &Received| {
        if is_on(packet, "a/ignored") {
            Habit::Ignores
        } else {
            Habit::Takes
        }
    };
    let line = Relay::to(filtered(&remote, Version::V311, habit).await);
    line.cut();
    let keys = [("topics", "a/#"), ("direction", "both"), ("version", "4")];
    let local = Launch::new("local")
        .bridge("up", line.address(), &keys)
        .start();
    wait_down(local.admin(), "up");
    send(&mut client(local.mqtt()).await, "a/ignored", "x").await;
    line.heal();
    wait_subscribed(&remote, "a/b");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retained_message_does_not_come_back_from_3_1_1_and_is_restored_there() {
    let mut remote = Launch::new("remote").start();
    let line = Relay::to(remote.mqtt());
    line.cut();
    let keys = [("topics", "a/#"), ("direction", "both"), ("version", "4")];
    let local = Launch::new("local")
        .bridge("up", line.address(), &keys)
        .start();
    wait_down(local.admin(), "up");
    let mut here = reader(local.mqtt(), "a/#").await;
    let retained = |topic, payload| publish(topic).qos1(1).retain().payload(payload);
    client(local.mqtt())
        .await
        .publish(retained("a/1", "ours"))
        .await;
    client(remote.mqtt())
        .await
        .publish(retained("a/2", "theirs"))
        .await;
    here.take("ours").await;
    line.heal();
    // The echo would come first.
    here.patience = START_LIMIT;
    here.take("theirs").await;
    line.cut();
    remote.kill9();
    remote.restart_empty();
    let mut there = reader(remote.mqtt(), "a/1").await;
    there.patience = START_LIMIT;
    line.heal();
    there.take("ours").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_that_cover_each_other_share_one_subscription() {
    let remote = Launch::new("remote").start();
    let keys = [
        ("topics", "a/b/#,a/#"),
        ("direction", "in"),
        ("qos", "2"),
        ("client_id", "flotte-up"),
    ];
    let _local = Launch::new("local")
        .bridge("up", remote.mqtt(), &keys)
        .start();
    wait_subscribed(&remote, "a/c");
    let shown = admin::json(remote.admin(), "/api/v1/clients/flotte-up").unwrap();
    assert_eq!(shown["subscriptions"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bridge_without_a_queue_drops_the_messages_of_an_outage() {
    let remote = Launch::new("remote").start();
    let line = Relay::to(remote.mqtt());
    let keys = [("topics", "a"), ("queue_offline", "false")];
    let local = Launch::new("local")
        .bridge("up", line.address(), &keys)
        .start();
    let (mut there, mut sender) = (reader(remote.mqtt(), "a").await, client(local.mqtt()).await);
    let is_subscribed = |wanted: bool| {
        let admin = local.admin();
        until(START_LIMIT, "the local subscription", move || async move {
            let (_, receivers) = admin::get(admin, "/api/v1/receivers?topic=a")?;
            (receivers.contains("$bridge/up/queue") == wanted).then_some(())
        })
    };
    is_subscribed(true).await;
    line.cut();
    is_subscribed(false).await;
    send(&mut sender, "a", "late").await;
    line.heal();
    is_subscribed(true).await;
    send(&mut sender, "a", "fresh").await;
    there.take("fresh").await;
}

/// Sends a backlog to a broker that takes 100 messages a second. Returns how long it took.
async fn cross_limited(with_the_rest: Habit, keys: &[(&str, &str)]) -> Duration {
    const BACKLOG: u64 = 300;
    let (remote, taken) = (
        Launch::new("remote").start(),
        Mutex::new(Vec::<Instant>::new()),
    );
    let address = filtered(&remote, Version::V5, move |packet| {
        let mut taken = taken.lock().unwrap();
        taken.retain(|at| at.elapsed() < Duration::from_secs(1));
        if packet.is_publish() && taken.len() >= 100 {
            return with_the_rest;
        }
        taken.extend(packet.is_publish().then(Instant::now));
        Habit::Takes
    });
    let line = Relay::to(address.await);
    line.cut();
    let local = Launch::new("local")
        .bridge(
            "up",
            line.address(),
            &[&[("topics", "a"), ("version", "5")], keys].concat(),
        )
        .start();
    wait_down(local.admin(), "up");
    publish_numbers(&mut client(local.mqtt()).await, "a", 0..BACKLOG).await;
    let (mut there, mut missing) = (
        reader(remote.mqtt(), "a").await,
        BTreeSet::from_iter(0..BACKLOG),
    );
    there.patience = Duration::from_secs(60);
    let began = Instant::now();
    line.heal();
    while !missing.is_empty() {
        missing.remove(&numbers(&take(&mut there, 1).await)[0]);
    }
    assert_eq!(wait_up(local.admin(), "up")["dropped"], 0);
    began.elapsed()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_crosses_a_broker_that_refuses_messages_above_its_rate() {
    cross_limited(Habit::Refuses, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_crosses_a_broker_that_ignores_messages_above_its_rate() {
    cross_limited(Habit::Ignores, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bridge_keeps_to_its_publish_rate() {
    let took = cross_limited(Habit::Takes, &[("publish_rate", "100")]).await;
    assert!(took >= Duration::from_secs(3), "{took:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_refuses_user_properties_in_connect_is_served_with_5_0() {
    for last in [&[0x20, 3, 0, 0x83, 0][..], &[]] {
        let remote = Launch::new("remote").start();
        let address = filtered(&remote, Version::V5, move |packet| {
            let has_property = packet
                .bytes
                .windows(13)
                .any(|text| text == b"flotte-bridge");
            if packet.kind() == CONNECT && has_property {
                Habit::Closes(last)
            } else {
                Habit::Takes
            }
        });
        let local = Launch::new("local")
            .bridge("up", address.await, &[("topics", "a")])
            .start();
        assert_eq!(wait_up(local.admin(), "up")["version"], "5.0");
        let mut there = reader(remote.mqtt(), "a").await;
        send(&mut client(local.mqtt()).await, "a", "x").await;
        there.take("x").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeat_from_the_next_holder_replaces_no_newer_retained_message() {
    let messages = [
        ("a/changed", "old"),
        ("a/same", "old"),
        ("a/gone", "old"),
        ("a/gone", ""),
        ("a/changed", "new"),
    ];
    assert_eq!(flags_of_repeats(&messages, 100).await, [false, true, false]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeat_keeps_its_retain_flag_if_the_local_store_had_no_room() {
    let messages = [
        ("a/changed", "old"),
        ("a/1", "old"),
        ("a/2", "old"),
        ("a/changed", "new"),
    ];
    assert_eq!(flags_of_repeats(&messages, 2).await, [false, true, true]);
}

/// Retains these messages. The remote broker takes "old" only from the next holder. Returns the retain flags of those repeats.
async fn flags_of_repeats(messages: &[(&str, &str)], retained_max: u32) -> Vec<bool> {
    let (remote, has_moved) = (Launch::new("remote").start(), Arc::new(Mutex::new(false)));
    let takes_all = Arc::clone(&has_moved);
    let habit = move |packet: &Received| match packet.is_publish()
        && packet.payload() == b"old"
        && !*takes_all.lock().unwrap()
    {
        true => Habit::Ignores,
        false => Habit::Takes,
    };
    let address = filtered(&remote, Version::V5, habit).await;
    let mut cluster = Cluster::start_with(|launch| {
        launch
            .bridge("up", address, &[("topics", "a/#")])
            .env("FLOTTE_RETAINED__MAX_MESSAGES", retained_max)
    });
    let holder = wait_up(cluster.nodes[0].admin(), "up")["node"].clone();
    let (mut there, mut sender) = (
        reader(remote.mqtt(), "a/#").await,
        cluster.client(0, Version::V311).await,
    );
    for &(topic, payload) in messages {
        sender
            .publish(publish(topic).qos1(1).retain().payload(payload))
            .await;
    }
    for (_, payload) in messages.iter().filter(|(_, payload)| *payload != "old") {
        there.take(payload).await;
    }
    cluster
        .nodes
        .iter_mut()
        .find(|node| holder == node.name())
        .unwrap()
        .kill9();
    *has_moved.lock().unwrap() = true;
    there.patience = START_LIMIT;
    let mut flags = Vec::new();
    for _ in messages.iter().filter(|(_, payload)| *payload == "old") {
        flags.push(there.take("old").await.retain());
    }
    flags
}
