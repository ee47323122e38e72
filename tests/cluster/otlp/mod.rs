//! OpenTelemetry: the spans of a publish form one trace across nodes, and clients notice nothing of it.

mod collector;
mod export;

use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::{SystemTime, UNIX_EPOCH};

use flotte_tests::cluster::steady;
use flotte_tests::run::{patience, until_blocking};
use flotte_tests::{
    Client, Cluster, Packet, Props, Shared, Version, admin, connect, fresh, props, puback, publish,
};

use self::collector::{Collector, Span};
use crate::common::durable;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00f067aa0ba902b7";

static COLLECTOR: LazyLock<Collector> = LazyLock::new(|| Collector::start(None));
static TRACED: Shared = Shared::new(start);

fn start() -> Cluster {
    Cluster::start_with(|launch| {
        steady(launch)
            .env("FLOTTE_OTLP__ENDPOINT", &COLLECTOR.url)
            .env("FLOTTE_OTLP__SAMPLE_RATIO", 1)
            .env("FLOTTE_OTLP__MAX_DELIVERIES", 3)
            .env("FLOTTE_OTLP__SERVICE_NAME", "fleet")
    })
}

fn context(flags: &str) -> Props {
    props().user("traceparent", format!("00-{TRACE}-{PARENT}-{flags}"))
}

/// One line for each span of one trace, sorted: its ancestors, its node, its client and its outcome.
fn tree(spans: &[Span]) -> Vec<String> {
    fn path(span: &Span, spans: &[Span]) -> String {
        let own = [span.of("messaging.operation.name"), span.of("flotte.store")].join(" ");
        match spans.iter().find(|other| other.id == span.parent) {
            Some(parent) => format!("{} > {}", path(parent, spans), own.trim()),
            None => own.trim().to_owned(),
        }
    }
    let traces: BTreeSet<_> = spans.iter().map(|span| &span.trace).collect();
    assert_eq!(traces.len(), 1, "{spans:#?}");
    let line = |span: &Span| {
        let keys = [
            "service.instance.id",
            "messaging.client.id",
            "flotte.outcome",
        ];
        format!(
            "{}: {}",
            path(span, spans),
            keys.map(|key| span.of(key)).join(" ")
        )
    };
    let mut lines: Vec<String> = spans.iter().map(line).collect();
    lines.sort();
    lines
}

fn of_client<'a>(spans: &'a [Span], operation: &str, client: &str) -> &'a Span {
    let is_it =
        |span: &&Span| span.name.starts_with(operation) && span.of("messaging.client.id") == client;
    spans.iter().find(is_it).expect("a span of this client")
}

fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap().as_nanos() as u64
}

#[test]
fn a_publish_continues_the_trace_of_its_client_on_all_nodes_and_arrives_unchanged() {
    TRACED.run(async |cluster| {
        let (topic, v5) = ("plant/7/heat", Version::V5);
        let mut local = Client::connect(cluster.mqtt(0), v5, connect("local")).await;
        local.subscribe(topic, 0).await;
        let mut live = Client::connect(cluster.mqtt(1), v5, connect("live")).await;
        live.subscribe(topic, 1).await;
        let mut member = Client::connect(cluster.mqtt(2), v5, connect("member")).await;
        member.subscribe(format!("$share/crew/{topic}"), 1).await;
        let mut away = Client::connect(cluster.mqtt(1), v5, durable(v5, "away")).await;
        away.subscribe(topic, 1).await;
        away.leave().await;

        let mut sensor = Client::connect(cluster.mqtt(0), v5, connect("sensor")).await;
        let user = context("01").user("tracestate", "vendor=1");
        let message = publish(topic).payload("top secret").props(user);
        let began_ns = now_ns();
        sensor.publish(message.clone().qos1(1)).await;
        local.recv(message.clone()).await;
        let mut away = Client::connect(cluster.mqtt(2), v5, durable(v5, "away")).await;
        let back_ns = now_ns();
        for client in [&mut live, &mut member, &mut away] {
            let got = client.take("top secret").await;
            assert_eq!(got.bytes, message.clone().qos1(got.packet_id()).encode(v5));
        }

        let spans = COLLECTOR.spans(topic, 6);
        let expected = [
            "receive > commit sessions > deliver: n3 away acknowledged",
            "receive > commit sessions: n1 sensor committed",
            "receive > deliver: n1 local sent",
            "receive > deliver: n2 live acknowledged",
            "receive > deliver: n3 member acknowledged",
            "receive: n1 sensor placed",
        ];
        assert_eq!(tree(&spans), expected);
        let receive = of_client(&spans, "receive", "sensor");
        assert_eq!((&*receive.trace, &*receive.parent), (TRACE, PARENT));
        assert_eq!((&*receive.name, receive.kind), ("receive plant/#", 5));
        let commit = of_client(&spans, "commit", "sensor");
        let deliver = of_client(&spans, "deliver", "member");
        let times = [began_ns, receive.start_ns, commit.start_ns, commit.end_ns];
        assert!(times.is_sorted() && commit.end_ns < back_ns && back_ns < deliver.end_ns);
        assert_eq!(deliver.of("messaging.consumer.group.name"), "crew");
        for span in &spans {
            assert_eq!((&*span.state, span.is_error), ("vendor=1", false));
            assert_eq!(span.of("service.name"), "fleet");
            assert_eq!(span.of("messaging.message.id"), receive.id);
            assert_eq!(span.of("messaging.message.body.size"), "10");
        }
        let requests = COLLECTOR.with(|state| state.requests.clone());
        let has_payload = |body: &[u8]| String::from_utf8_lossy(body).contains("top secret");
        assert!(!requests.iter().any(|(_, body)| has_payload(body)));
    });
}

#[test]
fn a_large_retained_publish_of_3_1_1_is_traced_through_every_log_and_gains_no_property() {
    TRACED.run(async |cluster| {
        let (topic, v5, v3) = ("firmware", Version::V5, Version::V311);
        let mut reader = Client::connect(cluster.mqtt(0), v5, connect("reader")).await;
        reader.subscribe(topic, 2).await;
        let mut worker = Client::connect(cluster.mqtt(2), v5, durable(v5, "worker")).await;
        worker.subscribe("$share/two/firmware", 2).await;
        let mut other = Client::connect(cluster.mqtt(2), v5, durable(v5, "other")).await;
        other.subscribe("$share/one/firmware", 1).await;

        let mut old = Client::connect(cluster.mqtt(1), v3, connect("old")).await;
        let payload = vec![b'x'; 600 << 10];
        old.publish(publish(topic).qos2(1).retain().payload(&payload))
            .await;
        for client in [&mut reader, &mut worker, &mut other] {
            assert_eq!(client.take(&payload).await.props(), []);
        }
        let spans = COLLECTOR.spans(topic, 7);
        let expected = [
            "receive > commit retained: n2 old committed",
            "receive > commit share > deliver: n3 other acknowledged",
            "receive > commit share > deliver: n3 worker acknowledged",
            "receive > commit share: n2 old committed",
            "receive > commit share: n2 old committed",
            "receive > deliver: n1 reader acknowledged",
            "receive: n2 old placed",
        ];
        assert_eq!(tree(&spans), expected);
        assert_eq!(of_client(&spans, "receive", "old").parent, "");

        let mut exact = Client::connect(cluster.mqtt(1), v3, durable(v3, "exact")).await;
        exact.publish(publish("nobody").qos2(1)).await;
        let expected = [
            "receive > commit qos2: n2 exact committed",
            "receive: n2 exact no_subscribers",
        ];
        assert_eq!(tree(&COLLECTOR.spans("nobody", 2)), expected);
    });
}

#[test]
fn an_unsampled_parent_is_followed_and_an_invalid_one_is_ignored() {
    TRACED.run(async |cluster| {
        let mut client = cluster.client(0, Version::V5).await;
        client.send(publish("unsampled").props(context("00"))).await;
        client.send(publish("invalid").props(context("0x"))).await;
        let span = &COLLECTOR.spans("invalid", 1)[0];
        assert!(span.trace != TRACE && span.parent.is_empty(), "{span:?}");
        // A node exports in order, so a span of the first publish would be there by now.
        assert!(COLLECTOR.spans_now("unsampled").is_empty());
    });
}

#[test]
fn a_delivery_says_why_it_failed_and_where_its_copy_went() {
    TRACED.run(async |cluster| {
        let (topic, v5) = ("jobs", Version::V5);
        let mut picky = Client::connect(cluster.mqtt(1), v5, connect("picky")).await;
        picky.subscribe(topic, 1).await;
        let mut mute = Client::connect(cluster.mqtt(1), v5, connect("mute")).await;
        mute.subscribe(topic, 1).await;
        let mut first = Client::connect(cluster.mqtt(2), v5, connect("first")).await;
        first.subscribe("$share/crew/jobs", 1).await;
        let mut boss = Client::connect(cluster.mqtt(0), v5, connect("boss")).await;
        boss.publish(publish(topic).qos1(1).payload("job")).await;

        let id = picky.recv_publish().await.packet_id();
        picky.send(puback(id).reason(0x80)).await;
        mute.recv_publish().await;
        mute.cut();
        first.recv_publish().await;
        let mut second = Client::connect(cluster.mqtt(0), v5, connect("second")).await;
        second.subscribe("$share/crew/jobs", 1).await;
        first.cut();
        second.take("job").await;

        let spans = COLLECTOR.spans(topic, 5);
        let expected = [
            "receive > deliver: n1 second acknowledged",
            "receive > deliver: n2 mute unacknowledged",
            "receive > deliver: n2 picky rejected",
            "receive > deliver: n3 first moved",
            "receive: n1 boss placed",
        ];
        assert_eq!(tree(&spans), expected);
        let failed = of_client(&spans, "deliver", "mute");
        assert!(failed.is_error && failed.of("error.type") == "unacknowledged");
    });
}

#[test]
fn a_large_fan_out_reaches_everyone_and_makes_few_spans() {
    TRACED.run(async |cluster| {
        let (topic, mut clients) = (fresh("news"), Vec::new());
        for _ in 0..8 {
            let mut client = cluster.client(1, Version::V311).await;
            client.subscribe(&topic, 0).await;
            clients.push(client);
        }
        let mut publisher = cluster.client(0, Version::V311).await;
        publisher.send(publish(&topic).payload("all")).await;
        for client in &mut clients {
            client.recv(publish(&topic).payload("all")).await;
        }
        let series = "flotte_otlp_spans_dropped_total{reason=\"fan_out\"}";
        until_blocking(patience(), "five spans are left out", || {
            (admin::metric(cluster.nodes[1].admin(), series)? == 5.0).then_some(())
        });
        assert_eq!(tree(&COLLECTOR.spans(&topic, 4)).len(), 4);
    });
}
