//! The API for traces. Every node records its own part of a trace, and the node that is asked merges the parts.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use flotte_api::activity::{NewTrace, Trace, TraceRecord, TraceRecordsQuery};
use flotte_api::page::{Page, PageQuery};
use flotte_core::activity::TRACES_MAX;
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;
use flotte_mqtt::topic::TopicFilter;
use flotte_text::visible::cut;

use super::events::bad_cursor;
use super::local_traces::{DeleteTrace, ListTraces, ReadTrace, StartTrace, TracePart};
use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::queries::ask_all;
use crate::queries::paging::{LIMIT, LIMIT_MAX};
use crate::time::rfc3339;

const DURATION_S: u32 = 60;
const DURATIONS_S: RangeInclusive<u32> = 1..=3_600;
const RECORDS: u32 = 10_000;
const RECORD_COUNTS: RangeInclusive<u32> = 1..=50_000;
/// Every publish is matched against the filter of a trace or a live view.
const FILTER_BYTES_MAX: usize = 1_024;

pub(crate) async fn start(State(context): State<Context>, Json(asked): Json<NewTrace>) -> Response {
    let shared = &context.shared;
    let mut start = match checked(asked) {
        Ok(start) => start,
        Err(detail) => return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidRequest, &detail),
    };
    let (known, _) = all_traces(shared).await;
    let finished = known.iter().filter(|trace| !trace.running);
    let excess = (known.len() + 1).saturating_sub(TRACES_MAX);
    start.replaces = finished.take(excess).map(|old| old.id.clone()).collect();
    let answers = ask_all(shared, &start).await;
    let StartTrace { trace, .. } = start;
    if answers.given.is_empty() || answers.given.iter().any(|(_, has_capacity)| !has_capacity) {
        ask_all(shared, &DeleteTrace { id: trace.id }).await;
        let detail = format!("{TRACES_MAX} traces are running: delete one, or wait until it ends");
        return problem(StatusCode::CONFLICT, ErrorKind::TooManyTraces, &detail);
    }
    let location = [(header::LOCATION, format!("/api/v1/traces/{}", trace.id))];
    (StatusCode::CREATED, location, Json(trace)).into_response()
}

/// Makes the order for the nodes, or says what is wrong with the request.
fn checked(asked: NewTrace) -> Result<StartTrace, String> {
    match (asked.client.as_deref(), asked.topic.as_deref()) {
        (Some(""), None) => return Err("`client` is empty: name a client identifier".to_owned()),
        (Some(_), None) => {}
        (None, Some(filter)) => drop(parse_filter("topic", filter)?),
        _ => return Err("name either `client` or `topic`".to_owned()),
    }
    let within = |name: &str, value: u32, range: RangeInclusive<u32>| {
        let (least, most) = (range.start(), range.end());
        let valid = range.contains(&value).then_some(value);
        valid.ok_or_else(|| format!("`{name}` is {value}: it must be {least} to {most}"))
    };
    let duration_s = asked.duration_s.unwrap_or(DURATION_S);
    let duration_s = within("duration_s", duration_s, DURATIONS_S)?;
    let max_records = asked.max_records.unwrap_or(RECORDS);
    let max_records = within("max_records", max_records, RECORD_COUNTS)?;
    let now_ms = wall_ms();
    Ok(StartTrace {
        trace: Trace {
            // Identifiers sort by age.
            id: format!("{now_ms:011x}{:08x}", rand::random::<u32>()),
            client: asked.client,
            topic: asked.topic,
            started_at: rfc3339(now_ms),
            ends_at: rfc3339(now_ms + u64::from(duration_s) * 1_000),
            running: true,
            records: 0,
            max_records: max_records.into(),
            payloads: asked.payloads.unwrap_or(false),
            full: false,
        },
        duration_s,
        replaces: Vec::new(),
    })
}

/// Parses the topic filter in the parameter `name`.
pub(crate) fn parse_filter(name: &str, text: &str) -> Result<TopicFilter, String> {
    if text.len() > FILTER_BYTES_MAX {
        return Err(format!("`{name}` has more than {FILTER_BYTES_MAX} bytes"));
    }
    if text.starts_with("$share/") {
        return Err(format!("`{name}` is shared: leave out `$share/GROUP/`"));
    }
    TopicFilter::try_from(text).map_err(|error| format!("`{name}` is no topic filter: {error}"))
}

pub(crate) async fn list(
    State(context): State<Context>,
    Query(query): Query<PageQuery>,
) -> Json<Page<Trace>> {
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let (mut items, missing) = all_traces(&context.shared).await;
    items.retain(|trace| Some(&trace.id) > query.cursor.as_ref());
    let next = (items.len() > limit).then(|| items[limit - 1].id.clone());
    items.truncate(limit);
    Json(Page {
        items,
        next,
        missing,
    })
}

pub(crate) async fn show(State(context): State<Context>, Path(id): Path<String>) -> Response {
    let (traces, missing) = all_traces(&context.shared).await;
    match traces.into_iter().find(|trace| trace.id == id) {
        Some(trace) => Json(trace).into_response(),
        None => unknown(&id, &missing),
    }
}

pub(crate) async fn delete(State(context): State<Context>, Path(id): Path<String>) -> Response {
    let query = DeleteTrace { id };
    let answers = ask_all(&context.shared, &query).await;
    match answers.given.iter().any(|(_, had_it)| *had_it) {
        true => StatusCode::NO_CONTENT.into_response(),
        false => unknown(&query.id, &answers.missing),
    }
}

pub(crate) async fn records(
    State(context): State<Context>,
    Path(id): Path<String>,
    Query(query): Query<TraceRecordsQuery>,
) -> Response {
    let Some(read) = parse_cursor(query.cursor.as_deref().unwrap_or_default()) else {
        return bad_cursor();
    };
    let limit = query.limit.unwrap_or(LIMIT).clamp(1, LIMIT_MAX);
    let mut asked = ReadTrace { id, read, limit };
    let answers = ask_all(&context.shared, &asked).await;
    let (mut parts, mut missing) = (Vec::new(), answers.missing);
    let mut absent = Vec::new();
    for (node, part) in answers.given {
        match part {
            Some(part) => parts.push((node, part)),
            None => absent.push(format!("node {node} was not up when the trace began")),
        }
    }
    let states = parts.iter().map(|(_, part)| part.trace.clone());
    let Some(trace) = states.reduce(combined) else {
        return unknown(&asked.id, &missing);
    };
    missing.extend(absent);
    let before = asked
        .read
        .values()
        .fold(0, |sum: usize, count| sum.saturating_add(*count));
    let left = (trace.max_records as usize).saturating_sub(before);
    let (items, is_more) = merge(parts, &mut asked.read, limit.min(left));
    let follows = query.follow == Some(true) && trace.running;
    let has_next = items.len() < left && (is_more || follows);
    let next = has_next.then(|| cursor_of(&asked.read));
    let page = Page {
        items,
        next,
        missing,
    };
    Json(page).into_response()
}

/// All traces of the cluster, oldest first, and the sentences about missing nodes.
async fn all_traces(shared: &Shared) -> (Vec<Trace>, Vec<String>) {
    let answers = ask_all(shared, &ListTraces {}).await;
    let mut all: BTreeMap<String, Trace> = BTreeMap::new();
    for part in answers.given.into_iter().flat_map(|(_, parts)| parts) {
        let trace = match all.remove(&part.id) {
            Some(known) => combined(known, part),
            None => part,
        };
        all.insert(trace.id.clone(), trace);
    }
    (all.into_values().collect(), answers.missing)
}

/// Combines the states of a trace at two nodes. Each node may record `max_records`, but only that many of all are shown.
fn combined(one: Trace, other: Trace) -> Trace {
    let records = (one.records + other.records).min(one.max_records);
    let full = one.full || other.full || records == one.max_records;
    Trace {
        running: (one.running || other.running) && !full,
        records,
        full,
        ..one
    }
}

/// Takes up to `limit` records by time, and counts them in `read`. Also returns whether there are more.
fn merge(
    parts: Vec<(String, TracePart)>,
    read: &mut BTreeMap<String, usize>,
    limit: usize,
) -> (Vec<TraceRecord>, bool) {
    let mut queues = Vec::new();
    for (node, part) in parts {
        let from = *read.entry(node.clone()).or_default();
        let has_more = (from.saturating_add(part.records.len()) as u64) < part.trace.records;
        queues.push((node, VecDeque::from(part.records), has_more));
    }
    let mut items = Vec::new();
    while items.len() < limit {
        let waiting = queues.iter_mut().filter(|(_, all, _)| !all.is_empty());
        let first = waiting.min_by(|(_, one, _), (_, other, _)| one[0].at.cmp(&other[0].at));
        let Some((node, records, has_more)) = first else {
            break;
        };
        items.extend(records.pop_front());
        *read.entry(node.clone()).or_default() += 1;
        if records.is_empty() && *has_more {
            // The next record of this node may be older than those of the others.
            break;
        }
    }
    let mut rest = queues.iter();
    (items, rest.any(|(_, all, more)| *more || !all.is_empty()))
}

/// A cursor says how many records of each node were read: `n1:20,n2:7`.
fn cursor_of(read: &BTreeMap<String, usize>) -> String {
    let parts = read.iter().map(|(node, count)| format!("{node}:{count}"));
    parts.collect::<Vec<_>>().join(",")
}

fn parse_cursor(cursor: &str) -> Option<BTreeMap<String, usize>> {
    let parse = |part: &str| {
        let (node, count) = part.split_once(':')?;
        Some((node.to_owned(), count.parse().ok()?))
    };
    cursor.split_terminator(',').map(parse).collect()
}

fn unknown(id: &str, missing: &[String]) -> Response {
    let mut detail = format!(
        "there is no trace `{}`: it was deleted, made room for a newer one, or ended more than an hour ago",
        cut(id, 64)
    );
    for why in missing {
        detail.push_str(&format!("; {why}"));
    }
    problem(StatusCode::NOT_FOUND, ErrorKind::UnknownTrace, &detail)
}
