//! Gathers the state of a sink from the replicas of its lanes.

use std::time::Duration;

use flotte_api::sinks::{self as api, SinkQueue, SinkSettings, SinkState};
use flotte_api::troubles::ProblemDetail;
use flotte_cluster::problem::{Kind, Problem};
use flotte_cluster::sinks::Sink;
use flotte_core::state::Shared;
use flotte_sink::settings_of;
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::endpoints::cluster::troubles::LAG_MS_MAX;
use crate::queries;

pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Asks a node about the lanes of a sink.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindLanes {
    name: String,
}

/// What one replica knows about a lane.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Lane {
    is_led: bool,
    queue: SinkQueue,
    delivered: u64,
}

impl queries::Query for FindLanes {
    const NAME: &'static str = "sink_lanes";
    /// The lanes in their order, and the error of one.
    type Answer = (Vec<Option<Lane>>, Option<String>);

    async fn answer(self, context: Context) -> Self::Answer {
        let cluster = context.shared.cluster();
        let Some(sink) = cluster.sinks().get(&self.name) else {
            return Default::default();
        };
        let lanes = sink.lanes().iter().map(|id| {
            let lane = cluster.sinks().lane(id).ok()?;
            let view = lane.view()?;
            let queue = SinkQueue {
                messages: view.end - view.first,
                bytes: view.bytes,
                messages_max: None,
                lag_ms: view.lag_ms,
                overflowed: view.overflowed,
            };
            Some(Lane {
                is_led: lane.is_led(),
                queue,
                delivered: view.delivered,
            })
        });
        (lanes.collect(), error_of(&context, &sink))
    }
}

/// Why this node cannot deliver a lane of the sink. A leader without a majority still leads, but its lanes neither take nor settle.
pub(super) fn error_of(context: &Context, sink: &Sink) -> Option<String> {
    context.sink_outages.error_of(sink).or_else(|| {
        let cluster = context.shared.cluster();
        let lost = cluster.status().without_quorum;
        let mut lanes = sink.lanes().iter().flat_map(|id| cluster.sinks().lane(id));
        let lane = lanes.find(|lane| lost.contains(&lane.group))?;
        Some(format!(
            "the session group {} of a lane has no majority: see `flotte ctl groups`",
            lane.group
        ))
    })
}

pub(super) async fn describe(shared: &Shared, sink: &Sink) -> api::Sink {
    let name = sink.record.name.clone();
    let answers = queries::ask_all_within(shared, &FindLanes { name: name.clone() }, ANSWER_WITHIN)
        .await
        .given;
    let mut error = answers
        .iter()
        .find_map(|(node, (_, error))| Some(format!("{} (at node {node})", error.as_ref()?)));
    let settings = settings_of(sink).unwrap_or(SinkSettings {
        name,
        ..SinkSettings::default()
    });
    let messages_max = settings
        .queue_max_messages
        .map(|max| u64::from(max) * u64::from(settings.lanes));
    let (mut queue, mut delivered, mut dead) = (
        SinkQueue {
            messages_max,
            ..SinkQueue::default()
        },
        0,
        0,
    );
    for (at, id) in sink.lanes().iter().enumerate() {
        let replicas = answers.iter().filter_map(|(_, (lanes, _))| *lanes.get(at)?);
        let lane = replicas
            .max_by_key(|lane| (lane.is_led, lane.delivered))
            .unwrap_or_default();
        if !lane.is_led {
            error.get_or_insert(
                "the session group of a lane has no leader that answers: see `flotte ctl groups`"
                    .into(),
            );
        }
        delivered += lane.delivered;
        queue.overflowed += lane.queue.overflowed;
        if id == sink.dead_lane() {
            dead = lane.queue.messages;
            continue;
        }
        queue.messages += lane.queue.messages;
        queue.bytes += lane.queue.bytes;
        queue.lag_ms = queue.lag_ms.max(lane.queue.lag_ms);
    }
    let state = match error {
        _ if sink.record.paused => SinkState::Paused,
        Some(_) => SinkState::Down,
        None => SinkState::Up,
    };
    api::Sink {
        settings,
        state,
        error,
        queue,
        delivered,
        dead,
    }
}

/// The problems of all sinks, as far as this node's replicas and connections show them.
pub(crate) fn problems(context: &Context) -> Vec<Problem> {
    let mut problems = Vec::new();
    for sink in context.shared.cluster().sinks().all() {
        problems.extend(outage(context, &sink).or_else(|| delay(&context.shared, &sink)));
        problems.extend(dead_letters(&context.shared, &sink));
    }
    problems
}

/// Tells all nodes about the queues of sinks, because only their replicas can see them. The leader of the dead letters speaks for them,
/// and each leader of a lane for the delay.
pub(crate) async fn report_queues(shared: &Shared) {
    let cluster = shared.cluster();
    let mut found = Vec::new();
    for sink in cluster.sinks().all() {
        let leads = |id| cluster.sinks().lane(id).is_ok_and(|lane| lane.is_led());
        found.extend(delay(shared, &sink).filter(|_| sink.lanes().iter().any(leads)));
        found.extend(dead_letters(shared, &sink).filter(|_| leads(sink.dead_lane())));
    }
    if !found.is_empty() && cluster.shares().has_more_nodes_than_replicas() {
        let report = QueueReport(found.into_iter().map(Into::into).collect());
        queries::ask_all_within(shared, &report, ANSWER_WITHIN).await;
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct QueueReport(Vec<ProblemDetail>);

impl queries::Query for QueueReport {
    const NAME: &'static str = "sink_problems";
    type Answer = ();

    async fn answer(self, context: Context) {
        context.vitals.lasting.hear(self.0);
    }
}

fn outage(context: &Context, sink: &Sink) -> Option<Problem> {
    // Backticks are formatting in a sentence, and the error may quote a client.
    let (name, plain) = (&sink.record.name, |why: String| why.replace('`', "'"));
    if let Some(why) = context.sink_outages.error_of(sink).map(plain) {
        return Some(Kind::SinkDown.says_of(
            name,
            format!("the sink {name} is down ({why}): see `flotte ctl sinks`"),
        ));
    }
    let why = plain(context.sink_outages.covered_error_of(sink)?);
    let text = format!(
        "other nodes send the sink {name} for this node, which cannot read a file ({why}): put it into `sinks.secrets_dir`"
    );
    Some(Kind::SinkCovered.says_of(name, text))
}

fn delay(shared: &Shared, sink: &Sink) -> Option<Problem> {
    let name = &sink.record.name;
    let lanes = sink.lanes().iter().filter(|id| *id != sink.dead_lane());
    let mut views = lanes.filter_map(|id| shared.cluster().sinks().lane(id).ok()?.view());
    let text = format!(
        "the sink {name} is more than five minutes behind: check its target, and see `flotte ctl sinks`"
    );
    let is_behind = !sink.record.paused && views.any(|view| view.lag_ms > LAG_MS_MAX);
    is_behind.then(|| Kind::SinkBehind.says_of(name, text))
}

fn dead_letters(shared: &Shared, sink: &Sink) -> Option<Problem> {
    let view = shared
        .cluster()
        .sinks()
        .lane(sink.dead_lane())
        .ok()?
        .view()?;
    let (name, count) = (&sink.record.name, view.end - view.first);
    let text = format!(
        "the sink {name} has dead letters ({count}), which have not reached its target: read them with `flotte ctl sinks dead {name}`, \
         then resend or drop them"
    );
    (count > 0).then(|| Kind::SinkDeadLetters.says_of(name, text))
}
