//! Asks other nodes to send the lanes that this node leads, while it cannot read the files of their sink.

use std::time::Duration;

use bytes::Bytes;
use flotte_cluster::sinks::Sink;
use flotte_cluster::tick;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::CheckFiles;
use crate::context::Context;
use crate::queries::{self, Query};

const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// One second.
const SLOW_TICKS_BETWEEN: u32 = 4;

/// Asks a node to send lanes for the next seconds.
#[derive(Serialize, Deserialize)]
pub(crate) struct StandIn {
    name: String,
    lanes: Vec<String>,
}

impl Query for StandIn {
    const NAME: &'static str = "sink_stand_in";
    /// The lanes that it takes: those with a local replica, if it has the files.
    type Answer = Vec<String>;

    async fn answer(self, context: Context) -> Self::Answer {
        let Self { name, mut lanes } = self;
        let has_files = CheckFiles { name }.answer(context.clone()).await.is_ok();
        lanes.retain(|id| {
            let lane = context
                .shared
                .cluster()
                .sinks()
                .lane(&Bytes::from(id.clone()));
            has_files && lane.is_ok_and(|lane| lane.is_readable())
        });
        for id in &lanes {
            context.sink_stand_ins.renew(id.clone().into());
        }
        lanes
    }
}

/// Runs until it is dropped.
pub async fn find_stand_ins(context: Context) {
    let mut tick = tick::interval(tick::SLOW);
    loop {
        for _ in 0..SLOW_TICKS_BETWEEN {
            tick.tick().await;
        }
        let sinks = context.shared.cluster().sinks().all();
        join_all(sinks.iter().map(|sink| hand_over(&context, sink))).await;
    }
}

/// The nodes are always asked in the same order, so a lane stays with its stand-in.
async fn hand_over(context: &Context, sink: &Sink) {
    let (cluster, mut lanes) = (
        context.shared.cluster(),
        context.sink_outages.lacking_files(sink),
    );
    lanes.retain(|id| cluster.sinks().lane(id).is_ok_and(|lane| lane.is_led()));
    if lanes.is_empty() {
        return;
    }
    let mut query = StandIn {
        name: sink.record.name.clone(),
        lanes: (lanes.iter().map(|id| String::from_utf8_lossy(id).into())).collect(),
    };
    let status = cluster.status();
    for node in (status.nodes.iter()).filter(|node| node.up && node.id != status.node_id) {
        let answer = timeout(
            ANSWER_WITHIN,
            queries::ask(&context.shared, node.id, &query),
        )
        .await;
        let taken = answer.ok().and_then(Result::ok).unwrap_or_default();
        (taken.iter()).for_each(|id| context.sink_outages.cover(id.as_bytes()));
        query.lanes.retain(|id| !taken.contains(id));
        if query.lanes.is_empty() {
            return;
        }
    }
}
