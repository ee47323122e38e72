//! Creates, changes and removes sinks.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use flotte_api::parse_errors::plain;
use flotte_api::sinks::{Retaining, SinkSettings};
use flotte_cluster::handle::{Refused, SinkLane};
use flotte_cluster::level::FeatureLevel;
use flotte_cluster::sinks::{Change, Outcome, SINKS_MAX, Sink, SinkRecord};
use flotte_cluster::users::Precondition;
use flotte_cluster::wire::AdvanceLane;
use flotte_core::state::Shared;
use flotte_sink::{Plan, settings_of, stored_form};
use flotte_text::visible::cut;
use futures::future::{BoxFuture, join_all};
use serde_json::{Map, Value, json};

use super::{LOCAL_TOPICS, describe, is_local, plan_of};
use crate::context::Context;
use crate::endpoints::changes::{Object, invalid, obstacle, unconfirmed, unknown};
use crate::endpoints::preconditions::{Expected, failed, has_tags, tag};
use crate::problem::{ErrorKind, problem};
use crate::server::audit::Summary;

const TARGETS: [&str; 4] = ["http", "postgres", "kafka", "publish"];
/// A request may have the fields of an answer, so that an answer can be edited and sent back.
const IGNORED: [&str; 5] = ["state", "error", "queue", "delivered", "dead"];
/// A change is merged again if another one came between.
const ATTEMPTS_MAX: usize = 20;
const LANES_WITHIN: Duration = Duration::from_secs(2);
const ERROR_CHARS_MAX: usize = 1_000;

pub(crate) async fn set(
    State(context): State<Context>,
    Expected(precondition): Expected,
    Json(asked): Json<Map<String, Value>>,
) -> Result<Response, Response> {
    let shared = &context.shared;
    obstacle(shared, "sinks", FeatureLevel::SINKS).map_or(Ok(()), Err)?;
    let name = name_of(&asked).map_err(invalid)?;
    for _ in 0..ATTEMPTS_MAX {
        let known = shared.cluster().sinks().get(name);
        // The change names the version that it replaces, so this still holds when it is applied.
        let version = known.as_ref().map(|known| known.record.version);
        if let Some(expected) = precondition
            .as_ref()
            .filter(|expected| !expected.holds(version))
        {
            return Err(failed(Object::Sink, name, expected));
        }
        let (sink, plan) = checked(shared, known.as_deref(), &asked).await?;
        if commit(shared, name, Change::Set(sink.record.clone()), None).await? == Outcome::Done {
            // Another change may have followed already. Its tag does not belong to this answer.
            let stored = shared.cluster().sinks().get(name).filter(|stored| {
                has_tags(shared)
                    && sink.record
                        == SinkRecord {
                            version: sink.record.version,
                            ..stored.record.clone()
                        }
            });
            let tag = tag(stored.map(|stored| stored.record.version));
            for_each_lane(shared, &sink, |lane| {
                lane.advance(AdvanceLane {
                    limits: Some(plan.limits(&lane.id, shared.cluster().feature_level())),
                    ..AdvanceLane::default()
                })
            })
            .await;
            let status = known.map_or(StatusCode::CREATED, |_| StatusCode::OK);
            // A refused request is not logged, because its address may have a password.
            let summary = Extension(Summary(summary_of(&asked)));
            return Ok((status, tag, summary, Json(describe(shared, &sink).await)).into_response());
        }
    }
    Err(problem(
        StatusCode::CONFLICT,
        ErrorKind::Busy,
        "other requests keep changing this sink: try again",
    ))
}

/// Answers with the settings that [`set`] would store.
pub(crate) async fn check(
    State(context): State<Context>,
    Json(asked): Json<Map<String, Value>>,
) -> Result<Response, Response> {
    let known = context
        .shared
        .cluster()
        .sinks()
        .get(name_of(&asked).map_err(invalid)?);
    let (_, plan) = checked(&context.shared, known.as_deref(), &asked).await?;
    Ok((Extension(Summary(summary_of(&asked))), Json(&plan.settings)).into_response())
}

pub(crate) async fn remove(
    State(context): State<Context>,
    Path(name): Path<String>,
    Expected(precondition): Expected,
) -> Result<StatusCode, Response> {
    let shared = &context.shared;
    obstacle(shared, "sinks", FeatureLevel::SINKS).map_or(Ok(()), Err)?;
    let known = shared.cluster().sinks().get(&name);
    if commit(
        shared,
        &name,
        Change::Remove(name.clone()),
        precondition.clone(),
    )
    .await?
        == Outcome::Conflict
    {
        return Err(failed(
            Object::Sink,
            &name,
            &precondition.unwrap_or_default(),
        ));
    }
    if let Some(sink) = known {
        for_each_lane(shared, &sink, SinkLane::purge).await;
    }
    Ok(StatusCode::NO_CONTENT)
}

fn name_of(asked: &Map<String, Value>) -> Result<&str, &'static str> {
    asked
        .get("name")
        .and_then(Value::as_str)
        .ok_or("`name` must be a text")
}

/// The sink after a request, if the cluster can take it.
async fn checked(
    shared: &Arc<Shared>,
    known: Option<&Sink>,
    asked: &Map<String, Value>,
) -> Result<(Sink, Plan), Response> {
    let (sink, plan) = merge(shared, known, asked)
        .await
        .map_err(|why| invalid(&cut(&why, ERROR_CHARS_MAX)))?;
    obstacle(
        shared,
        "the settings of sinks that 0.6.0 has added",
        plan.level(),
    )
    .map_or(Ok(()), Err)?;
    if let Some(detail) = known.and_then(|known| obstacle_of_lanes(known, &plan.settings)) {
        return Err(problem(
            StatusCode::CONFLICT,
            ErrorKind::LanesAreFixed,
            detail,
        ));
    }
    Ok((sink, plan))
}

fn obstacle_of_lanes(known: &Sink, after: &SinkSettings) -> Option<&'static str> {
    if known.record.lanes != after.lanes {
        return Some(
            "`lanes` cannot be changed, because messages would pass each other: create another sink",
        );
    }
    let begins_to_retain =
        retains(after) && settings_of(known).is_ok_and(|before| !retains(&before));
    (begins_to_retain && after.lanes > 1).then_some(
        "this sink has several lanes, so an older output could stay retained: create another sink with `publish.retain`",
    )
}

fn retains(settings: &SinkSettings) -> bool {
    let target = settings.publish.as_ref();
    target.is_some_and(|target| target.retain != Retaining::Fixed(false))
}

/// Lays a request over the known settings, and checks the result.
async fn merge(
    shared: &Arc<Shared>,
    known: Option<&Sink>,
    asked: &Map<String, Value>,
) -> Result<(Sink, Plan), String> {
    let mut settings = known.map(settings_of).transpose()?.unwrap_or_default();
    let has_target = TARGETS
        .iter()
        .any(|kind| asked.get(*kind).is_some_and(|target| !target.is_null()));
    if has_target {
        (settings.http, settings.postgres) = (None, None);
        (settings.kafka, settings.publish) = (None, None);
    }
    let mut merged = json!(settings);
    for (field, value) in asked
        .iter()
        .filter(|(field, _)| !IGNORED.contains(&field.as_str()))
    {
        merged[field] = value.clone();
    }
    // The parser's error would quote an address that stands in the place of the target, with its password.
    if let Some(target) = TARGETS
        .iter()
        .find(|target| !matches!(merged[**target], Value::Null | Value::Object(_)))
    {
        return Err(format!("`{target}`: use an object"));
    }
    let mut settings: SinkSettings = serde_path_to_error::deserialize(merged)
        .map_err(|error| format!("`{}`: {}", error.path(), plain(error.inner())))?;
    // Lanes race each other. With one, the newest output stays retained also if several clients publish to a topic.
    if known.is_none() && !asked.contains_key("lanes") && retains(&settings) {
        settings.lanes = 1;
    }
    let plan = plan_of(shared, settings)?;
    let SinkSettings {
        name,
        topics,
        qos0,
        lanes,
        paused,
        ..
    } = plan.settings.clone();
    // A sink that 0.5.0 stored may keep such a filter.
    let is_new = |filter: &&String| known.is_none_or(|known| !known.record.topics.contains(filter));
    if let Some(filter) = topics.iter().filter(is_new).find(|filter| is_local(filter)) {
        return Err(format!("`topics`: {filter:?}: {LOCAL_TOPICS}"));
    }
    let (id, version) = known.map_or((rand::random(), 0), |known| {
        (known.record.id, known.record.version)
    });
    // If the cluster has not reached the level of the plan, the change is refused.
    let level = shared.cluster().feature_level().max(plan.level());
    let sink = Sink::new(SinkRecord {
        name,
        id,
        version,
        topics,
        qos0,
        lanes,
        paused,
        republishes: plan.settings.publish.is_some(),
        settings: stored_form(&plan.settings, level),
    })?;
    if has_target {
        plan.check_files().await?;
    }
    Ok((sink, plan))
}

/// The request without the queries of its URLs, which may hold a password.
fn summary_of(asked: &Map<String, Value>) -> String {
    let mut shown = json!(asked);
    for kind in TARGETS {
        if let Some(url) = shown.pointer_mut(&format!("/{kind}/url"))
            && let Some((start, _)) = url.as_str().and_then(|url| url.split_once('?'))
        {
            *url = format!("{start}?...").into();
        }
    }
    shown.to_string()
}

async fn commit(
    shared: &Shared,
    name: &str,
    change: Change,
    precondition: Option<Precondition>,
) -> Result<Outcome, Response> {
    Err(
        match shared
            .cluster()
            .sinks()
            .change(change, precondition)
            .await
            .map_err(unconfirmed)?
        {
            outcome @ (Outcome::Done | Outcome::Conflict) => return Ok(outcome),
            Outcome::NotFound => unknown(Object::Sink, name),
            Outcome::Full => problem(
                StatusCode::INSUFFICIENT_STORAGE,
                ErrorKind::TooManySinks,
                &format!("a cluster has at most {SINKS_MAX} sinks: remove one"),
            ),
            Outcome::Restoring => problem(
                StatusCode::CONFLICT,
                ErrorKind::RestoreUnfinished,
                "a restore is unfinished: see `flotte ctl status`",
            ),
        },
    )
}

/// Makes the lanes follow a change before it is answered. If that fails, their leaders do it later.
async fn for_each_lane(
    shared: &Shared,
    sink: &Sink,
    change: impl Fn(&SinkLane) -> BoxFuture<'static, Result<(), Refused>>,
) {
    let changes = Vec::from_iter(
        sink.lanes()
            .iter()
            .flat_map(|id| shared.cluster().sinks().lane(id))
            .map(|lane| change(&lane)),
    );
    let _ = tokio::time::timeout(LANES_WITHIN, join_all(changes)).await;
}
