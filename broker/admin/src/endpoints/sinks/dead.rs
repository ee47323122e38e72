//! Makes, lists, resends and drops the dead letters of a sink.

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use flotte_api::page::{Page, PageQuery};
use flotte_api::sinks::{DeadLetter, Resending, SkipQuery, Skipping};
use flotte_cluster::handle::Refused;
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::sinks::Sink;
use flotte_cluster::wire::AdvanceLane;
use flotte_core::state::Shared;
use serde::{Deserialize, Serialize};

use super::find;
use super::state::ANSWER_WITHIN;
use crate::context::Context;
use crate::endpoints::changes::{invalid, obstacle, unconfirmed};
use crate::problem::{ErrorKind, problem};
use crate::queries::ANSWER_BYTES_MAX;
use crate::queries::paging::{LIMIT, LIMIT_MAX};
use crate::{erased, queries};

pub(crate) async fn list(
    State(context): State<Context>,
    Path(name): Path<String>,
    Query(query): Query<PageQuery>,
) -> Result<Json<Page<DeadLetter>>, Response> {
    find(&context.shared, &name)?;
    let from = query
        .cursor
        .filter(|text| !text.is_empty())
        .map_or(Ok(0), |text| text.parse());
    let from = from.map_err(|_| invalid("`cursor`: use `next` of the previous page"))?;
    let asked = FindDead {
        name,
        from,
        limit: query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX),
    };
    let answers = queries::ask_all_within(&context.shared, &asked, ANSWER_WITHIN)
        .await
        .given;
    let detail = "the session group of the dead letters has no leader that can read them: see `flotte ctl groups`";
    answers
        .into_iter()
        .find_map(|(_, page)| page)
        .map(Json)
        .ok_or_else(|| problem(StatusCode::SERVICE_UNAVAILABLE, ErrorKind::NoAnswer, detail))
}

/// Claims the present dead letters for their pump. One that is refused again goes behind the claim, so nothing loops.
pub(crate) async fn resend(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<(StatusCode, Json<Resending>), Response> {
    let sink = find(&context.shared, &name)?;
    advance(
        &context.shared,
        &sink,
        AdvanceLane {
            claim_messages: u64::MAX,
            claim_bytes: u64::MAX,
            resends: true,
            ..AdvanceLane::default()
        },
    )
    .await?;
    Ok((
        StatusCode::ACCEPTED,
        Json(Resending {
            paused: sink.record.paused,
        }),
    ))
}

pub(crate) async fn discard(
    State(context): State<Context>,
    Path(name): Path<String>,
) -> Result<StatusCode, Response> {
    let sink = find(&context.shared, &name)?;
    advance(
        &context.shared,
        &sink,
        AdvanceLane {
            discards: true,
            ..AdvanceLane::default()
        },
    )
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(crate) async fn skip(
    State(context): State<Context>,
    Path(name): Path<String>,
    Query(query): Query<SkipQuery>,
) -> Result<(StatusCode, Json<Skipping>), Response> {
    find(&context.shared, &name)?;
    let run = query.run.unwrap_or_default();
    let answers = queries::ask_all(&context.shared, &Skip { name, run })
        .await
        .given;
    let ids = answers.into_iter().flat_map(|(_, ids)| ids).collect();
    Ok((StatusCode::ACCEPTED, Json(Skipping { ids })))
}

async fn advance(shared: &Shared, sink: &Sink, command: AdvanceLane) -> Result<(), Response> {
    obstacle(shared, "sinks", FeatureLevel::SINKS).map_or(Ok(()), Err)?;
    let lane = shared
        .cluster()
        .sinks()
        .lane(sink.dead_lane())
        .map_err(unconfirmed)?;
    let committed = tokio::time::timeout(shared.barrier_max(), lane.advance(command)).await;
    committed
        .unwrap_or(Err(Refused::TimedOut))
        .map_err(unconfirmed)
}

/// Asks for a page of dead letters. Only their leader has an answer.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindDead {
    name: String,
    from: u64,
    limit: usize,
}

impl queries::Query for FindDead {
    const NAME: &'static str = "dead_letters";
    type Answer = Option<Page<DeadLetter>>;

    async fn answer(self, context: Context) -> Self::Answer {
        let cluster = context.shared.cluster();
        let lane = cluster
            .sinks()
            .lane(cluster.sinks().get(&self.name)?.dead_lane())
            .ok()
            .filter(|lane| lane.is_led())?;
        let read = move || {
            let mut messages = lane.listing(self.from);
            let (mut items, mut bytes) = (Vec::new(), 0);
            while items.len() < self.limit && bytes < ANSWER_BYTES_MAX {
                let Some((_, message)) = messages.next().transpose().ok()? else {
                    break;
                };
                if !message.is_lost() {
                    let letter = flotte_sink::dead_letter(&message).ok()?;
                    bytes += serde_json::to_vec(&letter).ok()?.len();
                    items.push(letter);
                }
            }
            let next = messages.next().transpose().ok()?;
            Some(Page::of_one_node(
                items,
                next.map(|(number, _)| number.to_string()),
            ))
        };
        erased::spawn_blocking(read).await.ok()?
    }
}

/// Tells a node to skip the records that have failed alone in its lanes.
#[derive(Serialize, Deserialize)]
pub(crate) struct Skip {
    name: String,
    run: bool,
}

impl queries::Query for Skip {
    const NAME: &'static str = "skip_records";
    type Answer = Vec<String>;

    async fn answer(self, context: Context) -> Self::Answer {
        let sink = context.shared.cluster().sinks().get(&self.name);
        sink.map_or(Vec::new(), |sink| {
            context.sink_outages.skip(&sink, self.run)
        })
    }
}
