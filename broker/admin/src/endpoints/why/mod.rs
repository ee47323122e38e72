//! Explains why a client does or does not receive the messages of a topic. Every node reports its `facts`, and `steps` turns them
//! into sentences.

mod facts;
mod history;
mod near;
mod shared_queue;
mod steps;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_cluster::handle::NodeStatus;
use flotte_mqtt::topic::TopicName;

pub(crate) use facts::Inquiry;
use flotte_api::why::{Verdict, Why, WhyQuery};

use super::activity::events;
use super::clients;
use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::queries;
use history::ClientHistory;
use steps::Case;

/// How many of the client's latest events are searched for causes.
const EVENTS_MAX: usize = 100;

pub(crate) async fn why(State(context): State<Context>, Query(query): Query<WhyQuery>) -> Response {
    let topic = match TopicName::try_from(query.topic.as_str()) {
        Ok(topic) => topic,
        Err(error) => {
            return problem(
                StatusCode::BAD_REQUEST,
                ErrorKind::InvalidTopic,
                &error.to_string(),
            );
        }
    };
    let shared = &context.shared;
    if let Some(why) = super::sinks::why::explain(shared, &query.client, &topic).await {
        return Json(why).into_response();
    }
    let inquiry = Inquiry {
        client: query.client.clone(),
        topic: query.topic.clone(),
    };
    let (answers, events) = tokio::join!(
        queries::ask_all(shared, &inquiry),
        events::recent(shared, &query.client, EVENTS_MAX),
    );
    let mut stored = answers
        .given
        .iter()
        .filter_map(|(_, facts)| facts.stored.as_ref());
    let user = stored.find_map(|stored| stored.user.as_deref());
    let history = ClientHistory::new(shared, &query.client, user, events.items);
    let members = shared.cluster().status().nodes;
    let mut case = Case::new(&answers, &history, &members, &shared.config, &topic);
    if case.is_unknown() {
        return unknown(&query.client, &members, &answers.missing);
    }
    for filter in case.shared_filters() {
        case.queues
            .extend(clients::shares::queue_of(shared, filter).await);
    }
    let mut steps = case.steps();
    super::sinks::why::name_republishers(shared, &topic, &mut steps);
    Json(Why {
        client_id: query.client,
        topic: query.topic,
        gets: case.is_subscribed() && steps.iter().all(|step| step.verdict != Verdict::Stop),
        reasons: steps
            .iter()
            .flat_map(|step| step.findings.clone())
            .collect(),
        steps,
    })
    .into_response()
}

fn unknown(id: &str, members: &[NodeStatus], missing: &[String]) -> Response {
    if !missing.is_empty() {
        return clients::unknown(id, missing);
    }
    let mut detail = format!(
        "no node has a session or a recent event of client `{id}`: check the spelling and case of the id, and that the client \
         reaches a listener and gets through TLS"
    );
    for member in members.iter().filter(|member| !member.up) {
        detail.push_str(&format!(
            "; node {} is down, and may have had the client",
            member.name
        ));
    }
    problem(StatusCode::NOT_FOUND, ErrorKind::UnknownClient, &detail)
}
