//! Retained messages can be browsed by level, read and deleted under every legal topic.

use flotte_tests::{Broker, Client, Launch, Version, admin, block_on, connect, fresh, publish};
use serde_json::{Value, json};

use super::publish::published;
use crate::common::{ctl, on_shared};

fn encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// The children of `parent`, read in pages of `limit`.
fn levels(node: &Broker, parent: Option<&str>, limit: usize) -> Vec<Value> {
    let parent = parent.map_or_else(String::new, |parent| format!("&parent={}", encoded(parent)));
    let (mut all, mut cursor) = (Vec::new(), String::new());
    loop {
        let path = format!("/api/v1/retained/levels?limit={limit}{parent}{cursor}");
        let page = admin::json(node.admin(), &path).expect("a page");
        let items = page["items"].as_array().expect("a list");
        assert!(items.len() <= limit);
        all.extend(items.clone());
        match page["next"].as_str() {
            Some(next) => cursor = format!("&cursor={}", encoded(next)),
            None => return all,
        }
    }
}

/// The topics of all messages below `parent`. Checks the counts on the way.
fn walk(node: &Broker, parent: Option<&str>) -> Vec<String> {
    let mut topics = Vec::new();
    for level in levels(node, parent, 1) {
        let topic = level["topic"].as_str().expect("text");
        assert_eq!(level["level"].as_str(), topic.rsplit('/').next());
        let mut branch = walk(node, Some(topic));
        assert_eq!(level["has_children"], !branch.is_empty(), "{level}");
        if level["has_message"] == true {
            branch.insert(0, topic.to_owned());
        }
        assert_eq!(level["messages"], branch.len(), "{level}");
        topics.extend(branch);
    }
    topics
}

#[test]
fn every_legal_topic_is_found_read_and_deleted() {
    let node = Launch::new("levels")
        .env("FLOTTE_MQTT__DOLLAR_TOPICS", "allow")
        .start();
    let topics = [
        "/",
        "//",
        "/a",
        " ",
        "$app/x",
        "%",
        "%2F",
        "-x",
        "..",
        "a",
        "a/",
        "a//b",
        "a/b/c",
        "a\u{1}",
        "a\n",
        "a b/c&d=e?;",
        "a!",
        "é/温度",
    ];
    for topic in topics {
        published(
            &node,
            &json!({ "topic": topic, "payload": topic, "retain": true }),
        );
    }
    assert_eq!(walk(&node, None), topics);
    let (tree, _) = ctl(node.admin(), &["retained", "tree", ""]);
    let rows: Vec<Vec<&str>> = tree
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(
        rows[1..],
        [["/", "yes", "yes", "2"], ["/a", "yes", "no", "1"]]
    );
    for query in ["parent=a/%2B", "cursor=a"] {
        let answer = admin::get(node.admin(), &format!("/api/v1/retained/levels?{query}"));
        assert_eq!(answer.expect("an answer").0, 400, "{query}");
    }
    for topic in topics {
        assert_eq!(
            ctl(node.admin(), &["retained", "get", "--", topic]),
            (topic.to_owned(), Some(0))
        );
        assert_eq!(
            ctl(node.admin(), &["retained", "delete", "--", topic]).1,
            Some(0),
            "{topic}"
        );
    }
    assert!(levels(&node, None, 9).is_empty());
}

#[test]
fn counting_stops_in_a_large_branch_and_the_next_branch_follows() {
    let node = Launch::new("branches").start();
    block_on(async {
        let mut client = Client::connect(node.mqtt(), Version::V5, connect("c")).await;
        for (branch, count) in [("full", 1_000), ("more", 1_001), ("small", 1)] {
            for number in 0..count {
                client
                    .send(publish(format!("{branch}/{number}")).retain().payload("x"))
                    .await;
            }
        }
        client.fence().await;
    });
    let counts = levels(&node, None, 9).into_iter();
    let counts: Value = counts
        .map(|one| json!([one["level"], one["messages"], one["messages_capped"]]))
        .collect();
    assert_eq!(
        counts,
        json!([
            ["full", 1_000, false],
            ["more", 1_000, true],
            ["small", 1, false]
        ])
    );
    assert_eq!(levels(&node, Some("more"), 1_000).len(), 1_001);
}

#[test]
fn every_node_shows_a_message_that_another_node_has_confirmed() {
    on_shared(async |cluster| {
        let parent = fresh("t");
        for number in 0..9 {
            let message =
                json!({ "topic": format!("{parent}/{number}"), "payload": "x", "retain": true });
            published(&cluster.nodes[number % 3], &message);
            assert_eq!(
                levels(&cluster.nodes[(number + 1) % 3], Some(&parent), 9).len(),
                number + 1
            );
        }
    });
}
