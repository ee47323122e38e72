//! The metrics of sinks. They are rendered here, because the recorder never removes a series. Only its leader reports a lane.

use std::fmt::Write as _;

use flotte_cluster::handle::LaneView;
use flotte_cluster::sinks::LaneId;

use crate::context::Context;

/// Appends the series in the Prometheus text format.
pub(crate) fn render(context: &Context, text: &mut String) {
    let cluster = context.shared.cluster();
    let (mut states, mut lanes, mut dead) = (Vec::new(), Vec::new(), Vec::new());
    for sink in cluster.sinks().all() {
        let label = format!("sink=\"{}\"", sink.record.name);
        let led = sink
            .lanes()
            .iter()
            .flat_map(|id| cluster.sinks().lane(id))
            .filter(|lane| lane.is_led());
        for lane in led {
            let Some((id, view)) = LaneId::parse(&lane.id).zip(lane.view()) else {
                continue;
            };
            let list = if id.number.is_some() {
                &mut lanes
            } else {
                &mut dead
            };
            list.push((format!("{label},lane=\"{}\"", id.label()), view));
        }
        states.push((
            label,
            (
                super::state::error_of(context, &sink).is_none(),
                sink.record.paused,
                context.sink_skips.of(&sink),
            ),
        ));
    }
    family(
        text,
        "flotte_sink_up",
        "0 while this node cannot deliver a lane of the sink",
        &states,
        |(is_up, ..)| f64::from(*is_up),
    );
    family(
        text,
        "flotte_sink_paused",
        "1 while the sink is paused",
        &states,
        |(_, is_paused, _)| f64::from(*is_paused),
    );
    family(
        text,
        "flotte_sink_skipped_total",
        "Messages that needed no output, such as those for which the condition was false",
        &states,
        |(.., skipped)| *skipped as f64,
    );
    render_lanes(text, &lanes, &dead);
}

fn render_lanes(text: &mut String, lanes: &[(String, LaneView)], dead: &[(String, LaneView)]) {
    let (all, messages) = ([lanes, dead].concat(), |lane: &LaneView| {
        (lane.end - lane.first) as f64
    });
    family(
        text,
        "flotte_sink_queue_messages",
        "Messages that wait for the target",
        lanes,
        messages,
    );
    family(
        text,
        "flotte_sink_queue_bytes",
        "Size of flotte_sink_queue_messages",
        lanes,
        |lane| lane.bytes as f64,
    );
    family(
        text,
        "flotte_sink_lag_seconds",
        "Age of the oldest message that waits",
        lanes,
        |lane| lane.lag_ms as f64 / 1e3,
    );
    family(
        text,
        "flotte_sink_overflowed_total",
        "Messages that a full lane has dropped",
        lanes,
        |lane| lane.overflowed as f64,
    );
    family(
        text,
        "flotte_sink_delivered_total",
        "Messages that the target has taken",
        &all,
        |lane| lane.delivered as f64,
    );
    family(
        text,
        "flotte_sink_dead_letters",
        "Refused messages that the sink holds",
        dead,
        messages,
    );
}

fn family<T>(
    text: &mut String,
    name: &str,
    help: &str,
    series: &[(String, T)],
    value: fn(&T) -> f64,
) {
    if !series.is_empty() {
        let kind = if name.ends_with("_total") {
            "counter"
        } else {
            "gauge"
        };
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }
    for (labels, one) in series {
        let _ = writeln!(text, "{name}{{{labels}}} {}", value(one));
    }
}
