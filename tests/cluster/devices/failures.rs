//! Device topics while nodes die.

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_tests::cluster::steady;
use flotte_tests::wire::prop;
use flotte_tests::{
    Broker, Cluster, Version, admin, block_on, connect, fresh, props, publish, will,
};

use super::{
    cluster, come, device, expect_replay, guest, patterned, retain, retain_fleet, until_metric,
};
use crate::common::{ctl, durable, take};

/// The time between the death of a node and the messages before and after it. The state times of two nodes differ by less.
const APART: Duration = Duration::from_millis(200);

#[test]
fn a_durable_replay_of_the_fleet_goes_on_after_a_kill() {
    let mut cluster = cluster(4, 3, patterned);
    block_on(async {
        let all = retain_fleet(cluster.mqtt(0), "s", 600).await;
        let window = props()
            .u32(prop::SESSION_EXPIRY, 300)
            .u16(prop::RECEIVE_MAXIMUM, 5);
        let mut reader = come(
            cluster.mqtt(3),
            durable(Version::V5, "reader").props(window),
        )
        .await;
        reader.subscribe("s/fleet/+/state", 1).await;
        let mut seen = take(&mut reader, 250).await;
        let mut owner = device(cluster.mqtt(3), "d").await;
        owner.subscribe("s/fleet/d/cmd/#", 1).await;
        cluster.nodes[3].kill9();
        retain(&mut guest(cluster.mqtt(1)).await, "s/fleet/d/cmd/go", "go").await;
        device(cluster.mqtt(2), "d").await.take("go").await;
        let mut reader = device(cluster.mqtt(0), "reader").await;
        while seen.last().map(|one| one.payload()) != Some(b"600".to_vec()) {
            seen.extend(take(&mut reader, 1).await);
        }
        let text = |bytes| String::from_utf8(bytes).expect("text");
        let seen = seen.iter().map(|one| (one.topic(), text(one.payload())));
        assert_eq!(BTreeMap::from_iter(seen), all);
        expect_replay(
            &mut guest(cluster.mqtt(1)).await,
            "s/fleet/+/state",
            1,
            &all,
        )
        .await;
    });
}

#[test]
fn a_replay_waits_for_a_silent_group_and_skips_nothing() {
    let cluster = cluster(3, 1, |launch| steady(patterned(launch)));
    let (silent, other) = (cluster.follower(), cluster.leader());
    block_on(async {
        let all = retain_fleet(cluster.mqtt(other), "s", 100).await;
        let mut first = guest(cluster.mqtt(other)).await;
        let mut second = guest(cluster.mqtt(other)).await;
        // The route exists afterwards, so the second SUBACK needs no answer of the silent node.
        expect_replay(&mut first, "s/#", 1, &all).await;
        cluster.nodes[silent].pause();
        second.subscribe("s/#", 1).await;
        second.fence().await;
        cluster.nodes[silent].resume();
        let topics = take(&mut second, all.len())
            .await
            .into_iter()
            .map(|one| one.topic());
        assert!(topics.eq(all.into_keys()));
    });
}

/// No node is declared Down here, so only the broken streams tell when the victim died.
#[test]
fn held_wills_yield_only_to_messages_from_after_a_crash_with_a_restart() {
    let cluster = super::unpatterned();
    let victim = cluster.follower();
    wills_yield(cluster, victim, Broker::respawn);
}

/// The victim alone holds some groups, and cannot know when it died.
#[test]
fn held_wills_yield_only_to_messages_from_after_a_crash_that_their_leader_did_not_see() {
    let cluster = cluster(3, 1, steady);
    let victim = cluster.follower();
    wills_yield(cluster, victim, Broker::respawn);
}

#[test]
fn held_wills_yield_only_to_messages_from_after_the_death_of_the_leader() {
    let cluster = Cluster::start();
    let victim = cluster.leader();
    wills_yield(cluster, victim, |_| ());
}

/// The pattern is added while the wills are stored. Another client writes to the topics below `late` right after the kill, and to
/// those below `early` before it.
fn wills_yield(mut cluster: Cluster, victim: usize, afterwards: fn(&mut Broker)) {
    const EACH: usize = 8;
    let other = (victim + 1) % 3;
    let topic = |when: &str, number| format!("{when}/fleet/d{number}/status");
    block_on(async {
        let mut devices = Vec::new();
        for (when, number) in ["early", "late"]
            .into_iter()
            .flat_map(|when| (0..EACH).map(move |n| (when, n)))
        {
            let last = will(topic(when, number), "offline").qos(1);
            let last = if number % 2 == 0 { last.retain() } else { last };
            devices.push(come(cluster.mqtt(victim), connect(fresh("c")).will(last)).await);
        }
        let added = ctl(
            cluster.nodes[other].admin(),
            &["device-topics", "add", "+/fleet/{client}/status"],
        );
        assert_eq!(added.1, Some(0), "{}", added.0);
        let (mut writers, mut watcher) = (Vec::new(), guest(cluster.mqtt(other)).await);
        for number in 0..EACH {
            writers.push(guest(cluster.mqtt(other)).await);
            retain(&mut writers[number], &topic("early", number), "online").await;
        }
        // No retained messages.
        watcher.subscribe("+/fleet/+/status", 0b10_0001).await;
        tokio::time::sleep(APART).await;
        cluster.nodes[victim].kill9();
        tokio::time::sleep(APART).await;
        for (number, writer) in writers.iter_mut().enumerate() {
            let online = publish(topic("late", number)).qos1(7).retain();
            writer.send(online.payload("online")).await;
        }
        // The node dates a message when it reads it.
        tokio::time::sleep(APART).await;
        afterwards(&mut cluster.nodes[victim]);
        let heard = take(&mut watcher, 3 * EACH).await;
        let wills = heard
            .iter()
            .filter(|message| message.payload() == b"offline");
        let topics: std::collections::BTreeSet<String> = wills.map(|will| will.topic()).collect();
        assert_eq!(topics.len(), 2 * EACH, "{topics:?}");
        watcher.expect_silence(5 * APART).await;
        for when in ["early", "late"] {
            let word = |number| {
                if when == "early" && number % 2 == 0 {
                    "offline"
                } else {
                    "online"
                }
            };
            let states = (0..EACH).map(|number| (topic(when, number), word(number).to_owned()));
            let mut late = guest(cluster.mqtt(other)).await;
            expect_replay(&mut late, &format!("{when}/#"), 1, &states.collect()).await;
        }
    });
}

#[test]
fn a_restart_and_a_recovery_keep_patterns_and_messages() {
    let mut cluster = Cluster::start_with(patterned);
    let all = block_on(async {
        device(cluster.mqtt(0), "d")
            .await
            .subscribe("s/fleet/d/cmd", 1)
            .await;
        retain_fleet(cluster.mqtt(0), "s", 50).await
    });
    for node in &cluster.nodes {
        block_on(until_metric(node.admin(), "flotte_retained_messages", 50.0));
    }
    cluster.nodes.iter_mut().for_each(|node| node.kill9());
    let mut node = cluster.nodes.remove(0);
    node.set_env("FLOTTE_CLUSTER__DEVICE_TOPICS", "");
    node.respawn();
    let plan = crate::membership::recovery::recover(&node, &[]);
    assert_eq!(plan["retained"], 50);
    block_on(async {
        expect_replay(&mut guest(node.mqtt()).await, "s/+/+/state", 1, &all).await;
        retain(&mut guest(node.mqtt()).await, "s/fleet/d/cmd", "go").await;
        device(node.mqtt(), "d").await.take("go").await;
        assert_eq!(
            admin::metric(node.admin(), "flotte_routes{kind=\"group\"}"),
            Some(0.0)
        );
    });
}

/// The sockets of a frozen node stay open, so its streams end only after a timeout.
#[test]
fn the_will_of_a_frozen_node_yields_to_a_message_from_right_after_the_freeze() {
    let mut cluster = cluster(3, 3, |launch| steady(patterned(launch)));
    let (victim, topic) = (cluster.follower(), "frozen/fleet/d1/status");
    let other = cluster.mqtt((victim + 1) % 3);
    block_on(async {
        let last = will(topic, "offline").qos(1).retain();
        let _device = come(cluster.mqtt(victim), connect(fresh("c")).will(last)).await;
        let (mut writer, mut watcher) = (guest(other).await, guest(other).await);
        watcher.subscribe(topic, 1).await;
        cluster.nodes[victim].pause();
        tokio::time::sleep(APART).await;
        retain(&mut writer, topic, "online").await;
        // A will that yields still reaches the subscribers.
        take(&mut watcher, 2).await;
        cluster.nodes[victim].kill9();
        let mut reader = guest(other).await;
        reader.subscribe(topic, 1).await;
        reader.take("online").await;
    });
}
