//! The broker's metrics: their names, and the counters on hot paths.
//!
//! Labels are bounded enums, never client ids or topics. Counters are exported from the start, with value 0.

mod counts;
mod descriptions;
mod process;
mod session_groups;
mod shares;
mod tap;

pub use counts::Count;
pub use process::resident_bytes;
pub use shares::ShareLags;
pub use tap::{TAPPED, Timings};

use std::sync::OnceLock;
use std::time::Duration;

use flotte_cluster::handle::LedSessions;
use flotte_mqtt::QoS;
use flotte_mqtt::packet::PacketType;
use flotte_mqtt::session::{DropReason, Tally};
use metrics::{Histogram, counter, gauge, histogram};
use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::time::MissedTickBehavior;

use descriptions::describe;

/// Histogram buckets for durations in seconds: 10 us to 10 s.
const SECONDS: &[f64] = &[
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025,
    0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
/// Histogram buckets for commands per batch: 1 to 16,384.
const COMMANDS: &[f64] = &[
    1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 4_096.0, 16_384.0,
];
const QOS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];
/// How often histogram samples are folded into buckets. Until then every sample stays in memory.
const UPKEEP: Duration = Duration::from_secs(5);
/// Each worker times one publish out of this many.
pub const SAMPLE: u32 = 64;

const CONNECT_RESULTS: &[&str] = &[
    "accepted",
    "refused",
    "malformed",
    "timeout",
    "gone",
    "taken_over",
    "pending_full",
    "too_many",
    "files",
    "displaced",
    "proxy",
    "rate",
    "flapping",
    "banned",
    "memory",
    "foreign",
    "proxy",
    "kept",
    "will",
];
const DISCONNECT_REASONS: &[&str] = &[
    "client",
    "client_with_will",
    "lost",
    "keep_alive",
    "protocol",
    "taken_over",
    "sent_away",
    "login_expired",
    "banned",
    "moved",
    "reset",
];

/// Counters with one label, and the values of that label.
#[rustfmt::skip]
const LABELLED: &[(&str, &str, &[&str])] = &[
    ("flotte_connects_total", "result", CONNECT_RESULTS),
    ("flotte_disconnects_total", "reason", DISCONNECT_REASONS),
    ("flotte_acl_denied_total", "action", &["connect", "publish", "subscribe", "will", "deliver"]),
    ("flotte_retained_refused_total", "reason", &["quota"]),
    ("flotte_bans_refused_total", "reason", &["quota"]),
    ("flotte_requests_total", "result", &["answered", "timeout", "unmatched", "refused"]),
    ("flotte_admin_publishes_total", "result", &["placed", "invalid", "no_room", "busy", "not_serving", "unconfirmed"]),
    ("flotte_subscriptions_refused_total", "reason", &["quota", "memory"]),
    ("flotte_cluster_port_refused_total", "reason", &["tls", "handshake", "oversized", "probes"]),
    ("flotte_admin_requests_refused_total", "reason", &["no_token", "bad_token", "expired", "role", "origin", "not_served"]),
];

/// Cached handles of the histograms on hot paths.
struct Hot {
    ack_seconds: [Histogram; 3],
    deliver_seconds: [Histogram; 3],
    loop_lag_seconds: Histogram,
}

/// Set by [`install`]. Without it, as in unit tests, nothing is measured.
static HOT: OnceLock<Hot> = OnceLock::new();

/// Installs the recorder of this process. Returns the handle that renders the metrics.
pub fn install() -> Result<PrometheusHandle, BuildError> {
    let recorder = PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), SECONDS)?
        .set_buckets_for_metric(Matcher::Full("flotte_raft_batch_commands".into()), COMMANDS)?
        .build_recorder();
    let handle = recorder.handle();
    metrics::set_global_recorder(tap::Tap(recorder)).map_err(|error| {
        BuildError::FailedToSetGlobalRecorder(metrics::SetRecorderError(error.into_inner().0))
    })?;
    describe();
    let per_qos = |name: &'static str| QOS.map(|qos| histogram!(name, "qos" => digit(qos)));
    let _ = HOT.set(Hot {
        ack_seconds: per_qos("flotte_publish_ack_seconds"),
        deliver_seconds: per_qos("flotte_publish_deliver_seconds"),
        loop_lag_seconds: histogram!("flotte_event_loop_lag_seconds"),
    });
    export_zeros();
    Ok(handle)
}

/// Prometheus misses the first increase of a counter that appears only with it.
fn export_zeros() {
    for &(name, label, values) in LABELLED {
        for &value in values {
            counter!(name, label => value).absolute(0);
        }
    }
    for name in [
        "flotte_publishes_abandoned_total",
        "flotte_damaged_files_total",
        "flotte_tls_handshakes_failed_total",
        "flotte_events_skipped_total",
        "flotte_sys_events_dropped_total",
        "flotte_traces_full_total",
        "flotte_live_views_refused_total",
        "flotte_packets_too_large_total",
        "flotte_leases_lost_total",
        "flotte_silent_group_dropped_total",
        "flotte_full_group_dropped_total",
        "flotte_proposals_refused_total",
        "flotte_share_unkept_total",
    ] {
        counter!(name).absolute(0);
    }
    gauge!("flotte_auth_waiting").set(0.0);
    let _ = histogram!("flotte_barrier_seconds");
}

/// Bounds the memory of histograms while nothing scrapes them.
pub async fn maintain(recorder: PrometheusHandle) {
    let mut tick = tokio::time::interval(UPKEEP);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tick.tick().await;
        recorder.run_upkeep();
    }
}

/// Renders all metrics in the Prometheus text format. The caller updates the gauges first.
pub fn render(recorder: &PrometheusHandle, led: &[LedSessions]) -> String {
    record_counts();
    let mut text = recorder.render();
    session_groups::insert(&mut text, led);
    process::render(&mut text);
    text
}

fn record_counts() {
    use Count as C;
    for (name, count) in [
        ("flotte_copies_accepted_total", C::ACCEPTED),
        ("flotte_copies_delivered_total", C::DELIVERED),
        ("flotte_copies_expired_total", C::EXPIRED),
        ("flotte_messages_unmatched_total", C::UNMATCHED),
        ("flotte_link_dropped_total", C::LINK_DROPPED),
        ("flotte_publishes_acked_early_total", C::ACKED_EARLY),
    ] {
        counter!(name).absolute(count.total());
    }
    for (name, label, value, count) in [
        ("flotte_bytes_total", "direction", "in", C::BYTES_IN),
        ("flotte_bytes_total", "direction", "out", C::BYTES_OUT),
        (
            "flotte_publishes_held_total",
            "reason",
            "rate",
            C::HELD_BY_RATE,
        ),
        (
            "flotte_publishes_held_total",
            "reason",
            "memory",
            C::HELD_BY_MEMORY,
        ),
    ] {
        counter!(name, label => value).absolute(count.total());
    }
    for reason in DropReason::ALL {
        counter!("flotte_copies_dropped_total", "reason" => reason.label())
            .absolute(C::dropped(reason).total());
    }
    for qos in QOS {
        counter!("flotte_messages_received_total", "qos" => digit(qos))
            .absolute(C::received(qos).total());
        counter!("flotte_messages_sent_total", "qos" => digit(qos)).absolute(C::sent(qos).total());
    }
    for kind in PacketType::ALL {
        let (received, sent) = (packets_in(*kind), packets_out(*kind));
        for (direction, total) in [("in", received), ("out", sent)] {
            counter!("flotte_packets_total", "direction" => direction, "type" => label_of(*kind))
                .absolute(total);
        }
    }
}

pub fn packets_in(kind: PacketType) -> u64 {
    match kind {
        PacketType::Publish => QOS.iter().map(|qos| Count::received(*qos).total()).sum(),
        kind => Count::packets_in(kind).total(),
    }
}

pub fn packets_out(kind: PacketType) -> u64 {
    match kind {
        PacketType::Publish => QOS.iter().map(|qos| Count::sent(*qos).total()).sum(),
        kind => Count::packets_out(kind).total(),
    }
}

/// Adds a tally of message copies to the counters.
pub fn count(tally: &Tally) {
    let add = |count: Count, value: u64| {
        if value > 0 {
            count.add(value);
        }
    };
    add(Count::ACCEPTED, tally.accepted.into());
    add(Count::DELIVERED, tally.delivered.into());
    add(Count::EXPIRED, tally.expired.into());
    if tally.dropped_total() > 0 {
        for reason in DropReason::ALL {
            add(Count::dropped(reason), tally.dropped(reason).into());
        }
    }
    for (qos, published) in QOS.into_iter().zip(tally.published) {
        add(Count::sent(qos), published.into());
    }
    add(Count::PAYLOAD_OUT, tally.payload_bytes);
    add(
        Count::packets_out(PacketType::PubRel),
        tally.released.into(),
    );
}

/// How long a publish took from its arrival to its PUBACK or PUBREC.
pub fn acknowledged(qos: QoS, took: Duration) {
    if let Some(hot) = HOT.get() {
        hot.ack_seconds[usize::from(qos as u8)].record(took);
    }
}

/// How long a publish took from its arrival until it was written to the subscribers of this node.
pub fn delivered(qos: QoS, took: Duration) {
    if let Some(hot) = HOT.get() {
        hot.deliver_seconds[usize::from(qos as u8)].record(took);
    }
}

/// Records how late a worker handled a timer.
pub fn loop_lag(lag: Duration) {
    if let Some(hot) = HOT.get() {
        hot.loop_lag_seconds.record(lag);
    }
}

const fn digit(qos: QoS) -> &'static str {
    match qos {
        QoS::AtMostOnce => "0",
        QoS::AtLeastOnce => "1",
        QoS::ExactlyOnce => "2",
    }
}

const fn label_of(kind: PacketType) -> &'static str {
    match kind {
        PacketType::Connect => "connect",
        PacketType::ConnAck => "connack",
        PacketType::Publish => "publish",
        PacketType::PubAck => "puback",
        PacketType::PubRec => "pubrec",
        PacketType::PubRel => "pubrel",
        PacketType::PubComp => "pubcomp",
        PacketType::Subscribe => "subscribe",
        PacketType::SubAck => "suback",
        PacketType::Unsubscribe => "unsubscribe",
        PacketType::UnsubAck => "unsuback",
        PacketType::PingReq => "pingreq",
        PacketType::PingResp => "pingresp",
        PacketType::Disconnect => "disconnect",
        PacketType::Auth => "auth",
    }
}
