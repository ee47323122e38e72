//! Queued messages are checked at delivery, against the current user and the current rules.

use std::time::Duration;

use flotte_tests::run::until_blocking;
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Connect, Version, admin, block_on, connect, fresh, props, publish, unsubscribe, until,
};

use crate::access::acl::*;
use crate::common::{VERSIONS, durable, numbers, publish_numbers, take};
use crate::routing::durable_shares::{say, take_from};

/// The operator, who may do everything.
const ROOT: &str = "[[rule]]\neffect = \"allow\"\nclient = \"root*\"\n";
const WITHOUT_ANN: &str = "[[rule]]\neffect = \"allow\"\ntopics = [\"open/#\"]\n";

fn of(version: Version, name: &str, id: &str) -> Connect {
    durable(version, id).username(name).password(PASSWORD)
}

/// Copies dropped by the ACL. The node counts them for live sessions, the groups for durable sessions.
pub(crate) fn dropped(node: &flotte_tests::Broker) -> f64 {
    let groups = (1..=8).map(|group| format!("group=\"{group}\","));
    let labels = groups.chain([String::new()]);
    let series = labels.map(|of| format!("flotte_copies_dropped_total{{{of}reason=\"denied\"}}"));
    let dropped = series.filter_map(|series| admin::metric(node.admin(), &series));
    dropped.sum()
}

/// Waits for the count, because a group learns of a drop a moment later.
async fn wait_dropped(node: &flotte_tests::Broker, count: f64) {
    until(
        Duration::from_secs(10),
        "copies that are denied",
        || async {
            let dropped = dropped(node);
            assert!(dropped <= count, "{dropped} instead of {count}");
            (dropped == count).then_some(())
        },
    )
    .await;
}

/// Leaves ann's session with two messages in flight and two queued. Only ann may receive the first of each pair.
async fn leave_messages(node: &flotte_tests::Broker, version: Version, id: &str) {
    let mut ann = Client::connect(node.mqtt(), version, of(version, "ann", id)).await;
    ann.subscribe("ann/#", 1).await;
    ann.subscribe("open/#", 1).await;
    let mut root = Client::connect(node.mqtt(), version, connect(fresh("root"))).await;
    for (topic, text) in [("ann/x", "sent"), ("open/x", "sent too")] {
        root.publish(publish(topic).qos1(1).payload(text)).await;
        assert_eq!(ann.recv_publish().await.payload(), text.as_bytes());
    }
    ann.leave().await;
    for (topic, text) in [("ann/x", "waits"), ("open/x", "waits too")] {
        root.publish(publish(topic).qos1(1).payload(text)).await;
    }
    root.leave().await;
}

#[test]
fn queued_messages_are_checked_against_the_rules_at_reconnect() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), "");
    let node = files.start();
    block_on(async {
        for version in VERSIONS {
            let id = fresh("d");
            files.rules(&format!("{ROOT}{RULES}"));
            reload(&node);
            leave_messages(&node, version, &id).await;
            let before = dropped(&node);
            files.rules(&format!("{ROOT}{WITHOUT_ANN}"));
            reload(&node);
            let mut ann = Client::connect(node.mqtt(), version, of(version, "ann", &id)).await;
            assert!(ann.session_present());
            for text in ["sent too", "waits too"] {
                assert_eq!(ann.take(text).await.topic(), "open/x");
            }
            ann.fence().await;
            wait_dropped(&node, before + 2.0).await;
            // End the session, so that it gets no messages from the round for the next MQTT version.
            let end = connect(&id).username("ann").password(PASSWORD);
            Client::connect(node.mqtt(), version, end)
                .await
                .leave()
                .await;
        }
    });
}

/// The subscription is gone, so the permission cannot be derived from it.
#[test]
fn messages_of_a_removed_subscription_are_checked_too() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), NOBODYS);
    let node = files.start();
    block_on(async {
        for version in VERSIONS {
            let id = fresh("d");
            let mut ann = Client::connect(node.mqtt(), version, of(version, "ann", &id)).await;
            ann.subscribe("ann/#", 1).await;
            ann.subscribe("open/#", 1).await;
            let mut root = Client::connect(node.mqtt(), version, connect(fresh("root"))).await;
            for (topic, text) in [("ann/x", "hidden"), ("open/x", "seen")] {
                root.publish(publish(topic).qos1(1).payload(text)).await;
                assert_eq!(ann.recv_publish().await.payload(), text.as_bytes());
            }
            let unsubscribe_id = ann.fresh_id();
            ann.send(unsubscribe(unsubscribe_id).from("ann/#")).await;
            ann.recv_kind(11).await;
            ann.leave().await;
            let mut bob = Client::connect(node.mqtt(), version, of(version, "bob", &id)).await;
            assert!(bob.session_present());
            assert_eq!(bob.take("seen").await.topic(), "open/x");
            bob.fence().await;
        }
    });
}

#[test]
fn a_new_user_gets_only_the_queued_messages_it_may_read() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), NOBODYS);
    let node = files.start();
    block_on(async {
        for version in VERSIONS {
            let id = fresh("d");
            leave_messages(&node, version, &id).await;
            let mut bob = Client::connect(node.mqtt(), version, of(version, "bob", &id)).await;
            assert!(bob.session_present());
            for text in ["sent too", "waits too"] {
                assert_eq!(bob.take(text).await.topic(), "open/x");
            }
            bob.fence().await;
        }
    });
}

/// The client is connected but has not acknowledged its message. The reload applies to the messages queued behind it.
#[test]
fn messages_behind_a_full_window_are_checked_at_the_reload() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), "");
    let node = files.start();
    block_on(async {
        let narrow = props().u16(prop::RECEIVE_MAXIMUM, 1);
        let packet = user("ann", &fresh("s")).props(narrow);
        let mut ann = Client::connect(node.mqtt(), Version::V5, packet).await;
        ann.subscribe("ann/#", 1).await;
        ann.subscribe("open/#", 1).await;
        let mut root = Client::connect(node.mqtt(), Version::V5, connect(fresh("root"))).await;
        for (topic, text) in [("ann/x", "sent"), ("ann/x", "hidden"), ("open/x", "seen")] {
            root.publish(publish(topic).qos1(1).payload(text)).await;
        }
        let first = ann.recv_publish().await;
        assert_eq!(first.payload(), b"sent");
        files.rules(&format!("{ROOT}{WITHOUT_ANN}"));
        reload(&node);
        ann.acknowledge(&first).await;
        ann.take("seen").await;
        ann.fence().await;
        wait_dropped(&node, 1.0).await;
    });
}

/// If a member of a share may no longer receive a message, a permitted member gets it.
#[test]
fn a_denied_shared_message_goes_to_another_member() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), "");
    let node = files.start();
    block_on(async {
        let filter = "$share/group/ann/#";
        let narrow = props().u16(prop::RECEIVE_MAXIMUM, 1);
        let packet = user("ann", &fresh("s")).props(narrow);
        let mut ann = Client::connect(node.mqtt(), Version::V5, packet).await;
        ann.subscribe(filter, 1).await;
        let mut root = Client::connect(node.mqtt(), Version::V5, connect(fresh("root"))).await;
        for text in ["sent", "waits"] {
            root.publish(publish("ann/x").qos1(1).payload(text)).await;
        }
        let first = ann.recv_publish().await;
        assert_eq!(first.payload(), b"sent");
        let mut other = Client::connect(node.mqtt(), Version::V5, connect(fresh("root"))).await;
        other.subscribe(filter, 1).await;
        files.rules(&format!("{ROOT}{WITHOUT_ANN}"));
        reload(&node);
        other.take("waits").await;
        ann.acknowledge(&first).await;
        ann.fence().await;
    });
}

#[test]
fn a_copy_that_rules_lower_to_qos_0_comes_once() {
    let low = "[[rule]]\neffect = \"deny\"\ntopics = [\"open/low\"]\nqos = [1, 2]\n";
    let files = Files::new("flotte", &format!("{ROOT}{low}{WITHOUT_ANN}"), "");
    let node = files.start();
    block_on(async {
        let version = Version::V5;
        let mut ann = Client::connect(node.mqtt(), version, of(version, "ann", "d")).await;
        ann.subscribe("open/#", 1).await;
        let mut root = Client::connect(node.mqtt(), version, connect(fresh("root"))).await;
        for text in ["1", "2"] {
            root.publish(publish("open/low").qos1(1).payload(text))
                .await;
            ann.take(text).await;
        }
        ann.fence().await;
    });
}

#[test]
fn rules_judge_a_job_by_the_qos_of_its_subscription() {
    let files = Files::new(
        "flotte",
        &format!("{ROOT}{HIDDEN}{WITHOUT_ANN}qos = [2]\n"),
        STICKY,
    );
    let node = files.start();
    block_on(async {
        let mut ann = Client::connect(node.mqtt(), Version::V5, of(Version::V5, "ann", "a")).await;
        ann.subscribe("$share/g/open/#", 2).await;
        let mut root = Client::connect(node.mqtt(), Version::V5, connect("root")).await;
        publish_numbers(&mut root, "open/y", 0..1).await;
        assert_eq!(numbers(&take(&mut ann, 1).await), [0]);
    });
}

/// A reload joins each member to its queue again, on another thread than that of its connection.
#[test]
fn a_reload_undoes_no_subscribe_or_unsubscribe_of_a_member() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), "");
    let node = files.start();
    let (version, filter) = (Version::V5, "$share/group/ann/#");
    let come_and_go = async {
        // The queue lasts as long as it has a durable member.
        let mut away = Client::connect(node.mqtt(), version, of(version, "ann", "away")).await;
        away.subscribe(filter, 1).await;
        away.leave().await;
        let mut ann = Client::connect(node.mqtt(), version, of(version, "ann", "d")).await;
        let mut root = Client::connect(node.mqtt(), version, connect(fresh("root"))).await;
        for round in 0..30 {
            let [waits, live] = ["waits", "live"].map(|text| format!("{text} {round}"));
            root.publish(publish("ann/x").qos1(1).payload(&waits)).await;
            ann.fence().await;
            ann.subscribe(filter, 1).await;
            ann.take(waits).await;
            root.publish(publish("ann/x").qos1(1).payload(&live)).await;
            ann.take(live).await;
            let id = ann.fresh_id();
            ann.send(unsubscribe(id).from(filter)).await;
            ann.recv_kind(11).await;
        }
    };
    std::thread::scope(|scope| {
        let member = scope.spawn(|| block_on(come_and_go));
        while !member.is_finished() {
            reload(&node);
        }
    });
}

const STICKY: &str = "[shared]\nstrategy = \"sticky\"\n";
const HIDDEN: &str = "[[rule]]\neffect = \"deny\"\ntopics = [\"open/x\"]\n";

#[test]
fn jobs_do_not_wait_for_a_busy_member_that_may_not_read_them() {
    let files = Files::new("flotte", &format!("{ROOT}{HIDDEN}{RULES}"), STICKY);
    let node = files.start();
    block_on(async {
        let narrow = props()
            .u16(prop::RECEIVE_MAXIMUM, 1)
            .u32(prop::SESSION_EXPIRY, 60);
        let mut ann =
            Client::connect(node.mqtt(), Version::V5, user("ann", "a").props(narrow)).await;
        let mut other = Client::connect(node.mqtt(), Version::V5, connect("root-1")).await;
        for member in [&mut ann, &mut other] {
            member.subscribe("$share/g/open/#", 1).await;
        }
        let mut root = Client::connect(node.mqtt(), Version::V5, connect("root-2")).await;
        publish_numbers(&mut root, "open/y", 0..5).await;
        publish_numbers(&mut root, "open/x", 5..10).await;
        assert_eq!(numbers(&take(&mut other, 5).await), Vec::from_iter(5..10));
        assert_eq!(numbers(&take(&mut ann, 5).await), Vec::from_iter(0..5));
    });
}

#[test]
fn jobs_keep_their_order_when_a_busy_member_loses_a_topic() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), STICKY);
    let node = files.start();
    block_on(async {
        let narrow = props()
            .u16(prop::RECEIVE_MAXIMUM, 4)
            .u32(prop::SESSION_EXPIRY, 60);
        let mut ann =
            Client::connect(node.mqtt(), Version::V5, user("ann", "a").props(narrow)).await;
        let mut other = Client::connect(node.mqtt(), Version::V5, connect("root-1")).await;
        for member in [&mut ann, &mut other] {
            member.subscribe("$share/g/open/#", 1).await;
        }
        let mut root = Client::connect(node.mqtt(), Version::V5, connect("root-2")).await;
        // A member that has taken nothing for long would give its jobs back at once.
        publish_numbers(&mut root, "open/y", 0..1).await;
        take(&mut ann, 1).await;
        ann.subscribe("ann/#", 1).await;
        publish_numbers(&mut root, "ann/x", 0..4).await;
        let mut open = Vec::new();
        for _ in 0..4 {
            open.push(ann.recv_publish().await);
        }
        publish_numbers(&mut root, "open/x", 0..2).await;
        files.rules(&format!("{ROOT}{HIDDEN}{RULES}"));
        reload(&node);
        publish_numbers(&mut root, "open/x", 2..10).await;
        for message in &open {
            ann.acknowledge(message).await;
        }
        assert_eq!(numbers(&take(&mut other, 10).await), Vec::from_iter(0..10));
    });
}

#[test]
fn jobs_keep_their_order_while_the_rights_of_their_reader_come_and_go() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), STICKY);
    let node = files.start();
    let work = async {
        let mut away = Client::connect(node.mqtt(), Version::V5, of(Version::V5, "bob", "b")).await;
        let mut ann = Client::connect(node.mqtt(), Version::V5, of(Version::V5, "ann", "a")).await;
        for member in [&mut away, &mut ann] {
            member.subscribe("$share/g/open/#", 1).await;
        }
        away.leave().await;
        let mut root = Client::connect(node.mqtt(), Version::V5, connect("root")).await;
        let ((), jobs) = tokio::join!(
            publish_numbers(&mut root, "open/x", 0..3_000),
            take(&mut ann, 3_000)
        );
        assert_eq!(numbers(&jobs), Vec::from_iter(0..3_000));
    };
    std::thread::scope(|scope| {
        let member = scope.spawn(|| block_on(work));
        for _ in 0..10 {
            let before = denied(&node, "deliver");
            files.rules(&format!("{ROOT}{HIDDEN}{RULES}"));
            reload(&node);
            until_blocking(Duration::from_secs(30), "refusals", || {
                (member.is_finished() || denied(&node, "deliver") > before).then_some(())
            });
            files.rules(&format!("{ROOT}{RULES}"));
            reload(&node);
        }
    });
}

#[test]
fn no_qos_2_job_is_lost_when_its_member_loses_the_topic() {
    let files = Files::new("flotte", &format!("{ROOT}{RULES}"), "");
    let node = files.start();
    let work = async {
        let mut members = Vec::new();
        for packet in [of(Version::V5, "ann", "a"), durable(Version::V5, "root-1")] {
            let mut member = Client::connect(node.mqtt(), Version::V5, packet).await;
            member.subscribe("$share/g/open/#", 2).await;
            members.push(member);
        }
        for from in (0..200).step_by(20) {
            let ((), mut jobs) = tokio::join!(
                say(node.mqtt(), "open/x", 2, from, from + 20),
                take_from(&mut members, 20)
            );
            jobs.sort_unstable();
            assert_eq!(jobs, Vec::from_iter(from..from + 20));
        }
    };
    std::thread::scope(|scope| {
        let members = scope.spawn(|| block_on(work));
        let hidden = format!("{HIDDEN}user = \"ann\"\n");
        for rule in [&hidden, ""]
            .iter()
            .cycle()
            .take_while(|_| !members.is_finished())
        {
            files.rules(&format!("{ROOT}{rule}{RULES}"));
            reload(&node);
            // Jobs must move between two changes.
            std::thread::sleep(Duration::from_millis(30));
        }
    });
}
