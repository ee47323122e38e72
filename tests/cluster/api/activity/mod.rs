//! What clients do: their events, `$SYS` messages about them, traces, and the live view. The tests share one cluster.

mod events;
mod live;
mod sys;
mod traces;

use flotte_tests::cluster::steady;
use flotte_tests::{Cluster, Shared, admin, run};
use serde_json::Value;

use crate::access::acl::{Files, RULES};

/// Runs a test on a cluster with users, rules, short queues and `$SYS` client events. Only ann may read `$SYS`.
fn on_cluster(body: impl AsyncFnOnce(&Cluster)) {
    static SHARED: Shared = Shared::new(|| {
        let sys = r#"
[[rule]]
effect = "allow"
user = "ann"
action = "subscribe"
topics = ["$SYS/#"]
"#;
        let config =
            "[sys]\nclient_events = true\n[session]\nqueue_max_messages = 20\nqueue_qos0 = true\n";
        let files = Files::new("flotte", &format!("{RULES}{sys}"), config);
        Cluster::start_with(|launch| files.configure(steady(launch)))
    });
    SHARED.run(body);
}

/// The items of all pages of a list. `path` ends with `?` or `&`.
fn all_items(node: &flotte_tests::Broker, path: &str) -> Vec<Value> {
    let (mut items, mut cursor) = (Vec::new(), String::new());
    loop {
        let asked = format!("/api/v1{path}{cursor}");
        let page = run::until_blocking(run::patience(), &asked, || {
            admin::json(node.admin(), &asked)
        });
        items.extend(page["items"].as_array().expect("a page").iter().cloned());
        match page["next"].as_str() {
            Some(next) => cursor = format!("cursor={next}"),
            None => return items,
        }
    }
}

/// One text field of each item. A missing field is empty.
fn column<'a>(items: &'a [Value], field: &str) -> Vec<&'a str> {
    let text = |item: &'a Value| item[field].as_str().unwrap_or_default();
    items.iter().map(text).collect()
}
