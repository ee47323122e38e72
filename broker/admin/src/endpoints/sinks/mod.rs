//! The API for sinks. Every node has their settings, and the leaders of their lanes know their state.

pub(crate) mod change;
pub(crate) mod dead;
pub(crate) mod metrics;
pub(crate) mod outlet;
pub(crate) mod render;
pub(crate) mod stand_in;
pub(crate) mod state;
pub(crate) mod why;

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::HeaderMap;
use axum::response::Response;
use flotte_api::page::{Page, PageQuery};
use flotte_api::sinks::{self as api, SinkSettings, SinkTest};
use flotte_cluster::sinks::{SINKS_MAX, Sink};
use flotte_core::state::Shared;
use flotte_sink::{Plan, settings_of};
use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::changes::{Object, unknown};
use super::preconditions::{has_tags, tag};
use crate::context::Context;
use crate::queries;
use state::describe;

const TEST_WITHIN: Duration = Duration::from_secs(8);
const LOCAL_TOPICS: &str = "the statistics below `$SYS` reach only the clients of their node, and no sink: use the metrics instead";

pub(crate) async fn list(
    State(context): State<Context>,
    Query(query): Query<PageQuery>,
) -> Json<Page<api::Sink>> {
    let (mut sinks, limit) = (
        context.shared.cluster().sinks().all(),
        query.limit.unwrap_or(SINKS_MAX).max(1),
    );
    sinks.retain(|sink| Some(&sink.record.name) > query.cursor.as_ref());
    let next = (sinks.len() > limit).then(|| sinks[limit - 1].record.name.clone());
    let items = join_all(
        sinks
            .iter()
            .take(limit)
            .map(|sink| describe(&context.shared, sink)),
    )
    .await;
    Json(Page::of_one_node(items, next))
}

pub(crate) async fn show(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<(HeaderMap, Json<api::Sink>), Response> {
    let sink = find(&context.shared, &name)?;
    let version = has_tags(&context.shared).then_some(sink.record.version);
    Ok((tag(version), Json(describe(&context.shared, &sink).await)))
}

/// This node tests the target. The others check their files, because each of them may come to lead a lane.
pub(crate) async fn test(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<Json<SinkTest>, Response> {
    let sink = find(&context.shared, &name)?;
    let tested = async {
        let tested = plan_of(&context.shared, settings_of(&sink)?)?
            .test(TEST_WITHIN)
            .await?;
        let mut answers = queries::ask_all(&context.shared, &CheckFiles { name })
            .await
            .given
            .into_iter();
        answers
            .try_for_each(|(node, checked)| checked.map_err(|why| format!("node {node}: {why}")))?;
        Ok::<_, String>(tested.unchecked)
    };
    let tested = tested.await;
    Ok(Json(SinkTest {
        ok: tested.is_ok(),
        error: tested.clone().err(),
        unchecked: tested.unwrap_or_default(),
    }))
}

/// Asks a node whether it can use the files of a sink.
#[derive(Serialize, Deserialize)]
pub(crate) struct CheckFiles {
    name: String,
}

impl queries::Query for CheckFiles {
    const NAME: &'static str = "sink_files";
    type Answer = Result<(), String>;

    async fn answer(self, context: Context) -> Self::Answer {
        let sink = context
            .shared
            .cluster()
            .sinks()
            .get(&self.name)
            .ok_or("it does not know the sink")?;
        plan_of(&context.shared, settings_of(&sink)?)?
            .check_files()
            .await
    }
}

/// Tells whether a topic, or all that a filter matches, holds the statistics of a node.
pub(super) fn is_local(text: &str) -> bool {
    ["$SYS/broker/", "$SYS/cluster/"]
        .iter()
        .any(|start| text.starts_with(start))
}

fn find(shared: &Shared, name: &str) -> Result<Arc<Sink>, Response> {
    shared
        .cluster()
        .sinks()
        .get(name)
        .ok_or_else(|| unknown(Object::Sink, name))
}

fn plan_of(shared: &Arc<Shared>, settings: SinkSettings) -> Result<Plan, String> {
    Plan::new(settings, outlet::surroundings(shared))
}
