//! Subscribers can learn who has sent a message, and operators how much goes to a filter.

use flotte_tests::{
    Client, Cluster, Launch, Received, Version, admin, block_on, connect, props, publish, will,
};
use serde_json::json;

use crate::common::take;

const V5: Version = Version::V5;

fn pairs(message: &Received) -> Vec<String> {
    let pairs = message.user_props().into_iter();
    pairs
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

#[test]
fn the_last_pair_names_the_sender_of_a_publish_an_output_and_a_will() {
    let mut cluster =
        Cluster::start_with(|launch| launch.env("FLOTTE_MQTT__SENDER_PROPERTIES", true));
    let api = cluster.nodes[0].admin();
    block_on(async {
        let mut reader = cluster.client(0, V5).await;
        reader.subscribe("a/#", 1).await;
        let mut next = async || pairs(&take(&mut reader, 1).await[0]);
        let mut forger = Client::connect(cluster.mqtt(1), V5, connect("forger")).await;
        let forged = props().user("flotte-clientid", "pump");
        forger
            .publish(publish("a/1").qos1(1).props(forged.clone()))
            .await;
        let signed = [
            "flotte-clientid=pump",
            "flotte-clientid=forger",
            "flotte-username=",
        ];
        assert_eq!(next().await, signed);

        let sink = json!({ "name": "s", "topics": ["in"], "publish": { "topic": "a/out" } });
        assert_eq!(
            admin::post(api, "/api/v1/sinks", &sink)
                .expect("an answer")
                .0,
            201
        );
        forger.publish(publish("in").qos1(1).props(forged)).await;
        assert_eq!(next().await[..3], signed);
        // The death of a node below could repeat the output.
        admin::delete(api, "/api/v1/sinks/s");

        let message = json!({ "topic": "a/2", "user_properties": [{ "name": "flotte-clientid", "value": "pump" }] });
        admin::post(api, "/api/v1/publish", &message);
        assert_eq!(next().await[1..], ["flotte-clientid=", "flotte-username="]);

        let packet = connect("old").will(will("a/3", "gone").qos(1));
        let _old = Client::connect(cluster.mqtt(2), Version::V311, packet).await;
        cluster.nodes[2].kill9();
        assert_eq!(next().await, ["flotte-clientid=old", "flotte-username="]);
    });
}

#[test]
fn named_filters_count_their_messages_and_bytes() {
    let filters = r#"data=fleet/+/data,all=fleet/#,odd=a"b"#;
    let node = Launch::new("n")
        .env("FLOTTE_METRICS__TOPICS", filters)
        .start();
    block_on(async {
        let mut client = Client::connect(node.mqtt(), V5, connect("c")).await;
        for topic in ["fleet/1/data", "fleet/1/data", "fleet/1/log", "other"] {
            client
                .publish(publish(topic).qos1(1).payload("12345"))
                .await;
        }
    });
    let series = [
        r#"flotte_topic_messages_total{name="data",filter="fleet/+/data"}"#,
        r#"flotte_topic_bytes_total{name="all""#,
    ];
    assert_eq!(admin::metrics(node.admin(), series), Some([2.0, 15.0]));
    let odd = r#"flotte_topic_bytes_total{name="odd",filter="a\"b"}"#;
    assert_eq!(admin::metric(node.admin(), odd), Some(0.0));
    let counts = admin::json(node.admin(), "/api/v1/topic-counts").expect("the counts");
    assert_eq!(
        counts["items"][0],
        json!({ "name": "all", "filter": "fleet/#", "messages": 3, "bytes": 15 })
    );
}
