//! The rules of a token or of the HTTP service meet every check, on all nodes, with and without a rule file.

use flotte_tests::cluster::steady;
use flotte_tests::{Cluster, block_on, puback, publish, will};
use serde_json::{Value, json};

use super::issuer::{SECRET, token};
use super::*;
use crate::access::acl::{ask, denied, reload};
use crate::common::{ctl, durable};
use flotte_tests::service::{Service, ok};

/// Makes a password that gives its client these rules.
type Source = fn(Value) -> String;

fn by_token(rules: Value) -> String {
    token(json!({"rules": rules}))
}

/// The service of [`cluster`] returns the password as the rules.
fn by_service(rules: Value) -> String {
    rules.to_string()
}

fn cluster(more: &str, adjust: fn(Launch) -> Launch) -> Cluster {
    let service = Service::start(None);
    service.answer(|request| {
        let rules: Value = request.json["password"].as_str().unwrap().parse().unwrap();
        ok(json!({"result": "allow", "rules": rules}))
    });
    let (secret, url) = (file(SECRET), service.url("/"));
    let config = file(&format!(
        "[auth]\njwt.secret_file = {secret:?}\nhttp.url = {url:?}\n{more}"
    ));
    Cluster::start_with(|launch| adjust(launch).arg("--config").arg(&config))
}

/// Everything below `root`, except `root/secret`.
fn limited(root: &str) -> Value {
    json!([
        {"effect": "deny", "topics": [format!("{root}/secret")]},
        {"effect": "allow", "topics": [format!("{root}/#")]},
    ])
}

async fn join(node: &Broker, packet: Connect, password: &str) -> Client {
    Client::connect(
        node.mqtt(),
        Version::V5,
        packet.username("ann").password(password),
    )
    .await
}

async fn operator(node: &Broker) -> Client {
    join(
        node,
        connect(fresh("op")),
        &by_token(json!([{"effect": "allow"}])),
    )
    .await
}

/// Publishes to `root/secret`, and then to `root/open`.
async fn send_both(operator: &mut Client, root: &str) {
    for name in ["secret", "open"] {
        operator
            .publish(
                publish(format!("{root}/{name}"))
                    .qos1(1)
                    .retain()
                    .payload(name),
            )
            .await;
    }
}

#[test]
fn own_rules_meet_every_check_on_nodes_without_a_rule_file() {
    let cluster = cluster("", steady);
    block_on(async {
        for (source, name) in [
            (by_token as Source, "of the token"),
            (by_service, "from the HTTP service"),
        ] {
            requests_are_checked(&cluster, source, name).await;
            deliveries_are_checked(&cluster, source).await;
            for filter in ["", "$share/g/"] {
                a_return_with_fewer_rights_is_checked(&cluster, source, filter).await;
            }
        }
    });
}

async fn requests_are_checked(cluster: &Cluster, source: Source, name: &str) {
    let (node, id, rules) = (&cluster.nodes[0], fresh("c"), source(limited("a")));
    for topic in ["a/secret", "b"] {
        let packet = login("ann", &rules).will(will(topic, "gone"));
        assert_eq!(code(node, packet).await, NOT_AUTHORIZED, "{topic}");
    }
    let mut client = join(node, connect(&id), &rules).await;
    for topic in ["a/secret", "b"] {
        client
            .send(publish(topic).qos1(1).retain().payload("x"))
            .await;
        client.recv(puback(1).reason(NOT_AUTHORIZED)).await;
    }
    for filter in [
        "#",
        "+/open",
        "a/secret",
        "$share/g/#",
        "$share/g/a/secret",
        "$SYS/#",
    ] {
        assert_eq!(ask(&mut client, filter).await, NOT_AUTHORIZED, "{filter}");
    }
    let test = |user, action, topic| {
        ctl(
            cluster.nodes[1].admin(),
            &["acl", "test", &id, user, action, topic],
        )
        .0
    };
    let at_home = format!("\n- the client is connected to node {}\n", node.name());
    assert_eq!(
        test("ann", "publish", "a/secret"),
        format!("denied: rule 1 {name}{at_home}")
    );
    assert_eq!(
        test("ann", "publish", "a/open"),
        format!("allowed: rule 2 {name}{at_home}")
    );
    assert!(test("ann", "subscribe", "#").starts_with("denied: no rule matches"));
    assert!(
        test("ann", "subscribe", "$share/g/a/#").contains(&format!("rule 1 {name} denies some"))
    );
    assert!(test("bob", "publish", "a/secret").contains("not connected as this user"));
    assert!(test("ann", "publish", "a/#").contains("topic: "));
}

async fn deliveries_are_checked(cluster: &Cluster, source: Source) {
    let (root, mut operator) = (fresh("t"), operator(&cluster.nodes[0]).await);
    send_both(&mut operator, &root).await;
    for (node, share) in [(0, ""), (1, ""), (0, "$share/g/"), (2, "$share/h/")] {
        let mut client = join(
            &cluster.nodes[node],
            connect(fresh("c")),
            &source(limited(&root)),
        )
        .await;
        client.subscribe(format!("{share}{root}/#"), 1).await;
        if share.is_empty() {
            assert!(client.take("open").await.retain());
        }
        send_both(&mut operator, &root).await;
        assert!(!client.take("open").await.retain());
        client.fence().await;
        client.leave().await;
    }
}

async fn a_return_with_fewer_rights_is_checked(cluster: &Cluster, source: Source, share: &str) {
    let (root, mut operator) = (fresh("t"), operator(&cluster.nodes[2]).await);
    let packet = durable(Version::V5, &fresh("d"));
    let mut client = join(
        &cluster.nodes[0],
        packet.clone(),
        &source(json!([{"effect": "allow"}])),
    )
    .await;
    client.subscribe(format!("{share}{root}/#"), 1).await;
    // One message is in flight, and two wait.
    operator
        .publish(publish(format!("{root}/secret")).qos1(1))
        .await;
    client.recv_publish().await;
    client.leave().await;
    send_both(&mut operator, &root).await;
    let mut client = join(&cluster.nodes[1], packet, &source(limited(&root))).await;
    assert!(client.session_present());
    client.take("open").await;
    send_both(&mut operator, &root).await;
    client.take("open").await;
    client.fence().await;
}

#[test]
fn the_nodes_that_survive_judge_wills_by_own_rules_and_then_by_the_file() {
    let rule =
        |effect, topic| format!("[[rule]]\neffect = '{effect}'\ntopics = ['will/{topic}']\n");
    let lasting = rule("deny", "own") + &rule("allow", "file");
    let rules = file(&(lasting.clone() + &rule("allow", "withdrawn")));
    let mut cluster = cluster(
        &format!("[acl]\nfile = {rules:?}\ndefault = 'allow'"),
        |launch| launch,
    );
    let own = json!([{"effect": "allow", "topics": ["will/own"]}]);
    let dying = cluster.follower();
    let status = || admin::json(cluster.nodes[dying].admin(), "/api/v1/status");
    wait_for("the feature level", || {
        status().is_some_and(|status| status["feature_level"].as_u64() >= Some(5))
    });
    let others = [(dying + 1) % 3, (dying + 2) % 3];
    block_on(async {
        let mut watcher = operator(&cluster.nodes[others[0]]).await;
        watcher.subscribe("will/#", 1).await;
        let mut clients = Vec::new();
        for (name, source) in [
            ("own", by_token as Source),
            ("file", by_service),
            ("withdrawn", by_token),
        ] {
            let packet = connect(name).will(will(format!("will/{name}"), name).qos(1));
            clients.push(join(&cluster.nodes[dying], packet, &source(own.clone())).await);
        }
        let (said, _) = ctl(
            cluster.nodes[others[0]].admin(),
            &["acl", "test", "file", "ann", "publish", "will/file"],
        );
        assert!(said.starts_with("allowed: rule 2 of the file"), "{said}");
        std::fs::write(&rules, lasting).unwrap();
        others
            .iter()
            .for_each(|node| _ = reload(&cluster.nodes[*node]));
        cluster.nodes[dying].kill9();
        watcher.patience = START_LIMIT;
        let mut topics = [
            watcher.recv_publish().await.topic(),
            watcher.recv_publish().await.topic(),
        ];
        topics.sort();
        assert_eq!(topics, ["will/file", "will/own"]);
        wait_for("the denied will", || {
            others
                .iter()
                .any(|node| denied(&cluster.nodes[*node], "will") > 0.0)
        });
        watcher.fence().await;
    });
}

#[test]
fn a_member_that_may_not_read_a_shared_message_leaves_it_to_the_others() {
    let cluster = cluster("", steady);
    for node in &cluster.nodes {
        let status = || admin::json(node.admin(), "/api/v1/status");
        wait_for("the feature level", || {
            status().is_some_and(|status| status["feature_level"].as_u64() >= Some(5))
        });
    }
    for qos in [1, 2] {
        block_on(denied_messages_are_passed_on(&cluster, qos));
    }
}

async fn denied_messages_are_passed_on(cluster: &Cluster, qos: u8) {
    let (root, mut operator) = (fresh("t"), operator(&cluster.nodes[2]).await);
    let mut send = async |name: &str| {
        let message = publish(format!("{root}/{name}")).payload(name);
        let message = if qos == 1 {
            message.qos1(1)
        } else {
            message.qos2(1)
        };
        operator.publish(message).await;
    };
    let (all, filter) = (
        by_token(json!([{"effect": "allow"}])),
        format!("$share/g/{root}/#"),
    );
    let packet = durable(Version::V5, &fresh("d"));
    let mut wide = join(&cluster.nodes[0], packet.clone(), &all).await;
    wide.subscribe(&filter, qos).await;
    wide.leave().await;
    let other = durable(Version::V5, &fresh("d"));
    let mut narrow = join(&cluster.nodes[1], other, &by_token(limited(&root))).await;
    narrow.subscribe(&filter, qos).await;
    // The denied message waits for the member that is away, and holds up no other message.
    send("secret").await;
    send("open").await;
    narrow.take("open").await;
    let mut wide = join(&cluster.nodes[0], packet.clone(), &all).await;
    wide.take("secret").await;
    for _ in 0..4 {
        send("secret").await;
        wide.take("secret").await;
    }
    wide.fence().await;
    wide.leave().await;
    // No member may read this one.
    let dropped = || {
        cluster
            .nodes
            .iter()
            .map(crate::access::queued_acl::dropped)
            .sum::<f64>()
    };
    let before = dropped();
    let mut wide = join(&cluster.nodes[0], packet, &by_token(limited(&root))).await;
    send("secret").await;
    wait_for("the drop", || dropped() > before);
    wide.fence().await;
    narrow.fence().await;
}
