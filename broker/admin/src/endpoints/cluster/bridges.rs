//! The API and the gauges of bridges. The holder of a bridge knows its line, and each replica of its session knows its queue.

use axum::Json;
use axum::extract::{Query, State};
use flotte_api::bridges::{Bridge, BridgeQueue, BridgeState};
use flotte_api::page::{Page, PageQuery};
use flotte_cluster::problem::{Kind, Problem};
use flotte_config::bridge::{Config, Direction};
use flotte_core::state::{BridgeStatus, Shared, Way, queue_id};
use metrics::{counter, gauge};
use serde::{Deserialize, Serialize};

use super::troubles::LAG_MS_MAX;
use crate::context::Context;
use crate::queries;
use crate::queries::paging::{self, First, Listed, Part, Window};
use crate::time::rfc3339;

pub(crate) async fn bridges(
    State(context): State<Context>,
    Query(query): Query<PageQuery>,
) -> Json<Page<Bridge>> {
    let window = Window::after(query.cursor.as_deref(), query.limit);
    let ask = |window| FindBridges { window };
    Json(paging::page(&context.shared, None, window, ask).await)
}

/// Sets the metrics of the queues. Each replica reports the same queue.
pub(crate) fn record(shared: &Shared) {
    for config in &shared.config.bridges {
        let (queue, labels) = (
            queue_of(shared, config),
            [("bridge", config.name().to_owned())],
        );
        let figure = |of: fn(BridgeQueue) -> u64| queue.map_or(0, of);
        gauge!("flotte_bridge_queue_messages", &labels).set(figure(|queue| queue.messages) as f64);
        gauge!("flotte_bridge_queue_bytes", &labels).set(figure(|queue| queue.bytes) as f64);
        gauge!("flotte_bridge_lag_seconds", &labels).set(figure(|queue| queue.lag_ms) as f64 / 1e3);
        counter!("flotte_bridge_overflowed_total", &labels)
            .absolute(figure(|queue| queue.overflowed));
    }
}

/// The bridges that this node holds, and that do not work or are far behind.
pub(crate) fn problems(shared: &Shared) -> impl Iterator<Item = Problem> {
    let all = shared.config.bridges.iter().zip(shared.bridges.all());
    all.filter_map(|(config, status)| {
        let (name, line) = (&status.name, status.remote());
        if let Some(why) = line.error {
            let state = line.state.name();
            return Some(Kind::BridgeDown.says(format!("the bridge {name} is {state} ({why}): see `flotte ctl bridges`")));
        }
        let is_behind = line.state != BridgeState::Unheld && queue_of(shared, config)?.lag_ms > LAG_MS_MAX;
        let text = format!("the bridge {name} is more than five minutes behind: check its line and the remote broker, and see `flotte ctl bridges`");
        is_behind.then(|| Kind::BridgeBehind.says_of(name, text))
    })
}

/// Asks a node about the bridges of its configuration.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct FindBridges {
    window: Window,
}

impl queries::Query for FindBridges {
    const NAME: &'static str = "bridges";
    type Answer = Part<Bridge>;

    async fn answer(self, context: Context) -> Part<Bridge> {
        let (shared, mut first) = (&context.shared, First::new(&self.window));
        for (config, status) in shared.config.bridges.iter().zip(shared.bridges.all()) {
            if status.name >= self.window.from {
                first.insert(status.name.clone(), describe(shared, config, status));
            }
        }
        let (bridges, end) = first.finish();
        Part::new(bridges.into_iter(), end)
    }
}

fn describe(shared: &Shared, config: &Config, status: &BridgeStatus) -> Bridge {
    let (line, mappings) = (status.remote(), config.mappings().unwrap_or_default());
    let is_held = line.state != BridgeState::Unheld;
    let all_but = |other| {
        mappings
            .iter()
            .filter(move |mapping| mapping.direction != other)
    };
    let (address, version) = line.remote.unzip();
    let configured = || Vec::from_iter(config.remotes().iter().map(ToString::to_string)).join(", ");
    Bridge {
        name: status.name.clone(),
        state: line.state,
        node: is_held.then(|| shared.cluster().nodes().node_name()),
        since: is_held.then(|| rfc3339(line.since_ms)),
        address: address.unwrap_or_else(configured),
        version: version.map(|version| version.to_string()),
        error: line.error,
        topics_out: all_but(Direction::In)
            .map(|one| one.local.1.as_str().to_owned())
            .collect(),
        topics_in: all_but(Direction::Out)
            .map(|one| one.remote.1.as_str().to_owned())
            .collect(),
        queue: queue_of(shared, config),
        messages_out: status.crossed(Way::Out),
        messages_in: status.crossed(Way::In),
        dropped: status.dropped(),
    }
}

fn queue_of(shared: &Shared, config: &Config) -> Option<BridgeQueue> {
    let read = shared
        .cluster()
        .queues()
        .read_stored(&queue_id(config.name()), |client| {
            let queue = client.queue()?;
            let lag_ms = client.now_ms().saturating_sub(queue.oldest_ms);
            Some(BridgeQueue {
                messages: queue.messages,
                bytes: queue.bytes,
                messages_max: client.limits()?.messages.into(),
                lag_ms: if queue.messages == 0 { 0 } else { lag_ms },
                overflowed: client.overflowed(),
            })
        });
    read.flatten()
}

impl Listed for Bridge {
    fn key(&self) -> String {
        self.name.clone()
    }

    /// The holder's view counts. The counts add up.
    fn merge(&mut self, mut other: Self) {
        if other.state > self.state {
            std::mem::swap(self, &mut other);
        }
        self.queue = self.queue.or(other.queue);
        self.messages_out += other.messages_out;
        self.messages_in += other.messages_in;
        self.dropped += other.dropped;
    }
}
