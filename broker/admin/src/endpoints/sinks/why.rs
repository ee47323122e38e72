//! Explains whether the sink `$sink/NAME` gets the messages of a topic.

use flotte_api::sinks::{Sink, SinkQueue, SinkState};
use flotte_api::why::{Stage, Step, Verdict, Why};
use flotte_cluster::sinks::{LaneId, PREFIX};
use flotte_core::state::Shared;
use flotte_mqtt::topic::TopicName;

use super::{LOCAL_TOPICS, describe, is_local};

/// Returns `None` unless `client` names a sink or one of its lanes.
pub(crate) async fn explain(shared: &Shared, client: &str, topic: &TopicName) -> Option<Why> {
    let name = LaneId::parse(client.as_bytes())
        .map(|lane| lane.sink)
        .or(client.strip_prefix(PREFIX))?;
    let sink = shared.cluster().sinks().get(name)?;
    let (now, filter) = (describe(shared, &sink).await, sink.filter_of(topic));
    let subscription = match filter.map(|filter| filter.as_str()) {
        Some(filter) if sink.record.qos0 => {
            (Verdict::Ok, format!("The filter `{filter}` matches."))
        }
        Some(filter) => (
            Verdict::Warn,
            format!("The filter `{filter}` matches, but the sink takes QoS 0 only with `qos0`."),
        ),
        None => (
            Verdict::Stop,
            "No filter in `topics` of the sink matches.".into(),
        ),
    };
    let subscription = match &now.settings.when {
        Some(when) if filter.is_some() => {
            let (verdict, text) = subscription;
            let when = when.replace('`', "'");
            (
                verdict,
                format!(
                    "{text} The sink skips a message unless `{when}` is true: try `flotte ctl sinks render`."
                ),
            )
        }
        _ => subscription,
    };
    let is_routed = !is_local(topic.as_str());
    let node = match is_routed {
        true => (Verdict::Ok, "Every node routes to every sink.".into()),
        false => (
            Verdict::Stop,
            format!("No node routes this topic: {LOCAL_TOPICS}."),
        ),
    };
    let SinkQueue {
        messages,
        overflowed,
        ..
    } = now.queue;
    let queue = format!("{messages} messages wait, and full lanes have dropped {overflowed}.");
    let steps = [
        (
            Stage::Rule,
            (
                Verdict::Ok,
                "Access rules apply to the publisher, but not to a sink.".into(),
            ),
        ),
        (Stage::Subscription, subscription),
        (Stage::Node, node),
        (
            Stage::Queue,
            (
                if overflowed > 0 {
                    Verdict::Warn
                } else {
                    Verdict::Ok
                },
                queue,
            ),
        ),
        (Stage::Delivery, delivery(name, now)),
    ];
    let steps = steps.map(|(stage, (verdict, text))| Step {
        stage,
        verdict,
        findings: vec![text.clone()],
        text,
    });
    Some(Why {
        client_id: client.into(),
        topic: topic.as_str().into(),
        gets: filter.is_some() && is_routed,
        reasons: steps.iter().map(|step| step.text.clone()).collect(),
        steps: steps.into(),
    })
}

/// Adds the sinks that make new messages of a topic. The client may be waiting for one of those.
pub(crate) fn name_republishers(shared: &Shared, topic: &TopicName, steps: &mut [Step]) {
    let Some(step) = steps
        .iter_mut()
        .find(|step| step.stage == Stage::Subscription)
    else {
        return;
    };
    for sink in shared.cluster().sinks().all() {
        if sink.record.republishes && sink.filter_of(topic).is_some() {
            let finding = format!(
                "The topic also enters the sink `{}`, which publishes new messages.",
                sink.record.name
            );
            step.text = format!("{} {finding}", step.text);
            step.findings.push(finding);
        }
    }
}

fn delivery(name: &str, now: Sink) -> (Verdict, String) {
    match now.state {
        SinkState::Paused => (
            Verdict::Warn,
            format!("The sink is paused: see `flotte ctl sinks resume {name}`."),
        ),
        SinkState::Down => (
            Verdict::Warn,
            format!(
                "The sink is down: {}.",
                now.error.unwrap_or_default().replace('`', "'")
            ),
        ),
        SinkState::Up if now.dead > 0 => (
            Verdict::Warn,
            format!(
                "{} messages were refused: see `flotte ctl sinks dead {name}`.",
                now.dead
            ),
        ),
        SinkState::Up => (
            Verdict::Ok,
            format!("The target has taken {} messages.", now.delivered),
        ),
    }
}
