//! What reaches a target, also when it hangs or refuses.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use flotte_tests::Version::V5;
use flotte_tests::broker::START_LIMIT;
use flotte_tests::run::until_blocking;
use flotte_tests::service::Reply;
use flotte_tests::wire::prop;
use flotte_tests::{Broker, Client, Launch, admin, block_on, props, publish, will};
use serde_json::{Value, json};

use super::{Hook, column, sinks};
use crate::backup::{come_back, guest, leave_session};
use crate::common::{ctl, durable, numbers, publish_numbers, take};

#[test]
fn each_kind_of_message_gives_one_record_beside_a_subscriber() {
    let launch = Launch::new("one")
        .env("FLOTTE_SYS__PRESENCE", true)
        .env("FLOTTE_AUTH__CLUSTER", "{}")
        .env("FLOTTE_CLUSTER__SESSION_GROUPS", 1);
    let node = launch.device_topics("t/{client}/cmd").start();
    let user =
        json!({ "name": "ann", "password": "a long secret", "rules": [{ "effect": "allow" }] });
    assert_eq!(
        admin::post(node.admin(), "/api/v1/users", &user)
            .expect("an answer")
            .0,
        201
    );
    let all = Hook::add(
        &node,
        json!({ "topics": ["t/#", "t/+", "$SYS/presence/d"], "qos0": true }),
    );
    let reliable = Hook::add(&node, json!({ "topics": ["#"] }));
    let large = "x".repeat(700_000);
    block_on(async {
        let login = |id| durable(V5, id).username("ann").password("a long secret");
        let mut reader = Client::connect(node.mqtt(), V5, login("reader")).await;
        reader.subscribe("t/2", 1).await;
        let mut device = Client::connect(
            node.mqtt(),
            V5,
            login("d").will(will("t/will", "gone").qos(1)),
        )
        .await;
        all.records(1);
        device.publish(publish("t/0")).await;
        device
            .publish(
                publish("t/1")
                    .qos1(1)
                    .payload([0, 1])
                    .props(props().u32(prop::MESSAGE_EXPIRY, 600).user("k", "v")),
            )
            .await;
        device.publish(publish("t/2").qos2(2).payload(&large)).await;
        device
            .publish(publish("t/other/cmd").qos1(3).retain().payload("\"\n"))
            .await;
        assert_eq!(take(&mut reader, 1).await[0].payload(), large.as_bytes());
        device.cut();
    });
    let records = reliable.records(4);
    assert_eq!(
        column(&records, "topic"),
        ["t/1", "t/2", "t/other/cmd", "t/will"]
    );
    assert_eq!(column(&records, "qos"), [1, 2, 1, 1]);
    assert_eq!(column(&records, "retain"), [false, false, true, false]);
    assert!(
        column(&records, "payload") == [Value::Null, json!(large), json!("\"\n"), json!("gone")]
    );
    assert_eq!(records[0]["payload_base64"], "AAE=");
    assert_eq!(
        records[0]["properties"]["user_properties"],
        json!([{ "name": "k", "value": "v" }])
    );
    let more = all.records(7);
    assert_eq!(
        (column(&more, "username"), column(&more, "clientid")),
        (vec![json!("ann"); 7], vec![json!("d"); 7])
    );
    assert!(
        records
            .iter()
            .all(|one| more.contains(one) && one["id"].as_str().map(str::len) == Some(32))
    );
    all.wait(&node, "/delivered", 7);
    assert!(!ctl(node.admin(), &["sessions"]).0.contains("$sink"));
}

#[test]
fn a_failing_target_holds_up_nobody_and_gets_the_same_ids_again() {
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({ "timeout_ms": 300 }));
    let other = Hook::add(&node, json!({ "topics": [hook.topic("#")] }));
    hook.service.always(Reply::Stall(""));
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..3_000).await });
    other.expect(0..3_000);
    let down = hook.wait(&node, "/state", "down");
    assert!(
        down["queue"]["messages"] == 3_000
            && down["error"]
                .to_string()
                .contains("no answer within 300 ms"),
        "{down}"
    );
    assert_eq!(
        admin::metric(
            node.admin(),
            &format!("flotte_sink_up{{sink=\"{}\"}}", hook.name)
        ),
        Some(0.0)
    );
    assert!(
        ctl(
            node.admin(),
            &["why", &format!("$sink/{}", hook.name), &hook.topic("a")]
        )
        .0
        .contains("The sink is down")
    );

    let (url, began) = (hook.service.url("/in"), Instant::now());
    hook.service.always(Reply::Stall(
        "HTTP/1.1 307 X\r\nlocation: /\r\nretry-after: 2\r\ncontent-length: 0\r\n\r\n",
    ));
    hook.change(&node, json!({ "timeout_ms": 30_000 }));
    hook.wait(
        &node,
        "/error",
        format!("{url} answers 307 Temporary Redirect: a sink follows no redirect (at node one)"),
    );
    hook.answer(|_| 200);
    hook.expect(0..3_000);
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert_eq!(hook.service.requests()[0].json[0], hook.records(1)[0]);
    assert_eq!(hook.wait(&node, "/queue/messages", 0)["state"], "up");
}

#[test]
fn refused_messages_become_dead_letters_and_can_be_sent_again() {
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({ "paused": true }));
    hook.answer(|payload| {
        if ["7", "300"].contains(&payload) {
            422
        } else {
            200
        }
    });
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..500).await });
    assert!(hook.service.requests().is_empty());
    sinks(&node, &["resume", &hook.name]);
    hook.expect((0..500).filter(|number| ![7, 300].contains(number)));
    let first = hook.get(&node, "/dead?limit=1");
    let second = hook.get(
        &node,
        &format!("/dead?cursor={}", first["next"].as_str().expect("a cursor")),
    );
    assert_eq!(
        json!([
            first["items"][0]["payload"],
            second["items"][0]["payload"],
            second["next"]
        ]),
        json!(["7", "300", null])
    );
    assert!(sinks(&node, &["dead", &hook.name]).contains("422 Unprocessable Entity: as you wish"));

    hook.answer(|payload| if payload == "7" { 400 } else { 200 });
    sinks(&node, &["resend", &hook.name]);
    assert_eq!(hook.wait(&node, "/delivered", 499)["dead"], 1);
    assert_eq!(hook.records(499)[498]["id"], second["items"][0]["id"]);
    assert!(sinks(&node, &["dead", &hook.name]).contains("400 Bad Request"));
    let kinds = || {
        column(
            admin::json(node.admin(), "/api/v1/status").expect("an answer")["problem_details"]
                .as_array()
                .expect("a list"),
            "kind",
        )
    };
    assert_eq!(kinds(), ["sink_dead_letters"]);
    assert!(sinks(&node, &["dead", &hook.name, "--drop"]).contains("this deletes 1 dead letter"));
    assert_eq!(hook.get(&node, "")["dead"], 0);

    sinks(&node, &["pause", &hook.name]);
    assert!(kinds().is_empty(), "a short pause is no problem");
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..200).await });
    let (said, code) =
        crate::common::ctl(node.admin(), &["sinks", "remove", &hook.name, "--if-safe"]);
    assert!(
        code == Some(1) && said.contains("this deletes 200 messages"),
        "{said}"
    );
}

/// Each range has its own publisher. A lane lets another publisher pass refused records at once. For the same publisher, it may wait
/// 100 times as long as its requests take, so a test would depend on the speed of the machine.
fn publish_in_turn(node: &Broker, hook: &Hook, ranges: [Range<u64>; 2]) {
    for numbers in ranges {
        block_on(async {
            publish_numbers(&mut guest(node).await, &hook.topic("a"), numbers).await
        });
    }
}

#[test]
fn a_lane_waits_while_the_dead_letters_are_full() {
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({ "lanes": 1, "paused": true }));
    hook.answer(|payload| if payload.len() < 2 { 400 } else { 200 });
    publish_in_turn(&node, &hook, [0..10, 10..20]);
    hook.change(&node, json!({ "paused": false, "queue_max_bytes": 1_000 }));
    hook.names(&node, "no room");
    hook.change(&node, json!({ "queue_max_bytes": 100_000 }));
    let done = hook.wait(&node, "/queue/messages", 0);
    assert_eq!([&done["dead"], &done["queue"]["overflowed"]], [10, 0]);
}

#[test]
fn a_sink_that_looks_for_a_witness_loses_before_a_smaller_queue() {
    let launch = Launch::new("one").env("FLOTTE_SESSION__BACKLOG_DISK", "8 MiB");
    let node = launch.start();
    let hook = Hook::add(&node, json!({ "lanes": 1, "paused": true }));
    hook.answer(|_| 500);
    block_on(async {
        leave_session(&node, "backend", "b", 1).await;
        let mut device = guest(&node).await;
        let mut send = async |topic: &str, count: u64| {
            for number in 0..count {
                let message = publish(topic).payload(format!("{number:050000}"));
                device.publish(message.qos1(1)).await;
            }
        };
        send(&hook.topic("a"), 140).await;
        sinks(&node, &["resume", &hook.name]);
        hook.names(&node, "failed alone");
        let seen = hook.service.requests().len();
        until_blocking(START_LIMIT, "a further attempt", || {
            (hook.service.requests().len() > seen).then_some(())
        });
        send("b", 70).await;
        until_blocking(START_LIMIT, "the sink is cut", || {
            (hook.get(&node, "")["queue"]["overflowed"] != 0).then_some(())
        });
        let got = take(&mut come_back(&node, "backend").await, 70).await;
        assert_eq!(numbers(&got), Vec::from_iter(0..70));
    });
}

#[test]
fn a_record_that_keeps_failing_alone_becomes_a_dead_letter_whatever_the_status() {
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({ "paused": true }));
    hook.answer(|payload| if payload == "3" { 500 } else { 200 });
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..9).await });
    sinks(&node, &["resume", &hook.name]);
    hook.expect((0..9).filter(|number| *number != 3));
    let done = hook.wait(&node, "/queue/messages", 0);
    assert_eq!([&done["dead"], &done["delivered"]], [1, 8]);
    assert!(sinks(&node, &["dead", &hook.name]).contains("500 Internal Server Error"));
}

#[test]
fn a_record_that_went_ahead_at_the_end_of_an_outage_is_sent_again_in_its_place() {
    static IS_OVER: AtomicBool = AtomicBool::new(false);
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({ "paused": true, "batch_max_messages": 1 }));
    hook.answer(|payload| {
        let is_over = IS_OVER.fetch_or(payload == "1", Ordering::Relaxed) || payload == "1";
        if is_over { 200 } else { 400 }
    });
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..3).await });
    sinks(&node, &["resume", &hook.name]);
    let done = hook.wait(&node, "/queue/messages", 0);
    assert_eq!([&done["dead"], &done["delivered"]], [0, 3]);
    let taken = hook.taken.lock().expect("no panic");
    assert_eq!(column(&taken, "payload"), ["1", "0", "1", "2"]);
}

#[test]
fn a_record_that_fails_once_behind_a_refused_one_keeps_its_place() {
    static HAS_FAILED: AtomicBool = AtomicBool::new(false);
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({ "paused": true, "batch_max_messages": 1 }));
    hook.answer(|payload| match payload {
        "0" => 422,
        "1" if !HAS_FAILED.swap(true, Ordering::Relaxed) => 503,
        _ => 200,
    });
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..4).await });
    sinks(&node, &["resume", &hook.name]);
    hook.expect(1..4);
    hook.wait(&node, "/dead", 1);
}

#[test]
fn the_last_arrivals_of_two_publishers_are_in_order_whenever_an_outage_ends() {
    let node = Launch::new("one").start();
    let hooks = Vec::from_iter((1..=10).map(|refusals| {
        let hook = Hook::add(&node, json!({ "lanes": 1, "paused": true }));
        let (taken, requests) = (Arc::clone(&hook.taken), AtomicU32::new(0));
        hook.service.answer(move |request| {
            if requests.fetch_add(1, Ordering::Relaxed) < refusals {
                return Reply::With(400, "not yet".into());
            }
            let records = request.json.as_array().cloned().unwrap_or_default();
            taken.lock().expect("no panic").extend(records);
            Reply::With(200, String::new())
        });
        block_on(async {
            let mut publishers = [guest(&node).await, guest(&node).await];
            for number in 0..8 {
                let publisher = &mut publishers[number as usize % 2];
                publish_numbers(publisher, &hook.topic("a"), number..number + 1).await;
            }
        });
        hook.change(&node, json!({ "paused": false }));
        hook
    }));
    for hook in hooks {
        assert_eq!(hook.wait(&node, "/queue/messages", 0)["dead"], 0);
        let all = column(&hook.taken.lock().expect("no panic"), "payload");
        let last = |number: u32| {
            let payload = json!(number.to_string());
            all.iter().rposition(|one| *one == payload)
        };
        let is_before = |number| last(number).is_some() && last(number) < last(number + 2);
        assert!((0..6).all(is_before), "{all:?}");
    }
}

#[test]
fn a_target_that_refuses_everything_is_down_and_an_operator_can_skip_a_record() {
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({}));
    assert_eq!(ctl(node.admin(), &["sinks", "skip", &hook.name]).1, Some(1));
    hook.answer(|_| 400);
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..50).await });
    let down = hook.names(&node, "has failed alone");
    assert_eq!([&down["dead"], &down["queue"]["messages"]], [0, 50]);
    let skipped = sinks(&node, &["skip", &hook.name]);
    hook.wait(&node, "/dead", 1);
    let letter = &hook.get(&node, "/dead")["items"][0];
    let id = letter["id"].as_str().expect("an id");
    assert!(skipped.contains(id) && down["error"].to_string().contains(id));
    Hook::take_over(&node, &hook.name).expect(1..50);
}

#[test]
fn an_operator_can_skip_a_run_of_failing_records_up_to_the_first_good_one() {
    let node = Launch::new("one").start();
    let hook = Hook::add(&node, json!({ "paused": true }));
    hook.answer(|payload| if payload.len() < 3 { 500 } else { 200 });
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 60..110).await });
    sinks(&node, &["resume", &hook.name]);
    hook.names(&node, "has failed alone");
    sinks(&node, &["skip", &hook.name, "--run"]);
    hook.expect(100..110);
    hook.wait(&node, "/dead", 40);
    block_on(async { publish_numbers(&mut guest(&node).await, &hook.topic("a"), 0..2).await });
    assert_eq!(hook.names(&node, "has failed alone")["dead"], 40);
}

#[test]
fn a_run_of_refused_records_blocks_neither_a_small_claim_nor_a_small_queue() {
    let node = Launch::new("one").start();
    let status_of = |payload: &str| if payload.len() < 3 { 400 } else { 200 };
    let hook = Hook::add(&node, json!({ "lanes": 1, "batch_max_messages": 1 }));
    hook.answer(status_of);
    // The claim has four records.
    publish_in_turn(&node, &hook, [92..100, 100..110]);
    hook.expect(100..110);
    hook.wait(&node, "/dead", 8);

    let small = Hook::add(
        &node,
        json!({ "lanes": 1, "queue_max_messages": 10, "overflow": "drop-new" }),
    );
    small.answer(status_of);
    block_on(async { publish_numbers(&mut guest(&node).await, &small.topic("a"), 0..10).await });
    until_blocking(START_LIMIT, "room in the lane", || {
        (small.get(&node, "")["queue"]["messages"].as_u64() < Some(10)).then_some(())
    });
    block_on(async { publish_numbers(&mut guest(&node).await, &small.topic("a"), 100..101).await });
    // The refused records that had not failed alone by then wait for further traffic.
    small.expect(100..101);
}
