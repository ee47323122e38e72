//! Explains why a client does or does not receive the messages of a topic, using data from its node and session group.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use flotte_cluster::wire::{ClientsAsk, KeptPage, MatchingFilter, Why, WhyAsk};
use flotte_mqtt::QoS;
use flotte_mqtt::topic::{SubscriptionFilter, TopicName};
use serde::Deserialize;

use super::Context;
use super::clients::{self, ask_all};
use super::problem::problem;
use super::sessions;
use crate::interface::model;
use crate::session::Session;
use crate::state::Shared;

pub(super) fn routes() -> axum::Router<Context> {
    axum::Router::new().route("/why", get(why))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct WhyQuery {
    client: String,
    topic: String,
}

async fn why(State(context): State<Context>, Query(query): Query<WhyQuery>) -> Response {
    if let Err(error) = TopicName::try_from(query.topic.as_str()) {
        return problem(StatusCode::BAD_REQUEST, "Invalid topic", &error.to_string());
    }
    let shared = &context.shared;
    let client = Bytes::from(query.client.clone());
    let kept = KeptPage {
        client: Some(client.clone()),
        ..KeptPage::default()
    };
    let asked = WhyAsk {
        client: client.clone(),
        topic: query.topic.clone().into(),
    };
    let (known, shown, kept) = tokio::join!(
        ask_all(shared, ClientsAsk::Why(asked)),
        ask_all(shared, ClientsAsk::Show(client)),
        sessions::page_of(shared, kept, 1),
    );
    let found = known.given.into_iter().filter_map(|(_, answer)| answer.why);
    let Some(found) = found.max_by_key(|why| why.connected) else {
        return clients::unknown(&query.client, &known.missing);
    };
    let facts = Facts {
        found,
        client: clients::connected(shown.given),
        kept: kept.items.into_iter().next(),
    };
    Json(facts.explain(query)).into_response()
}

/// The client's matching subscriptions, from its session on this node or from a local replica.
pub(super) fn known(shared: &Shared, ask: &WhyAsk) -> Option<Why> {
    let topic = std::str::from_utf8(&ask.topic).ok()?;
    let topic = TopicName::try_from(topic).ok()?;
    let client = std::str::from_utf8(&ask.client).ok()?;
    match shared.registry.find(client) {
        Some(session) => Some(at_home(shared, &session, &topic)),
        None => kept(shared, &ask.client, &topic),
    }
}

fn at_home(shared: &Shared, session: &Arc<Session>, topic: &TopicName) -> Why {
    let rules = shared.router.acl().rules().zip(session.subject());
    let is_forbidden = |qos: QoS| {
        let asked = rules.as_ref();
        asked.is_some_and(|(rules, subject)| rules.received_qos(subject, topic, qos).is_none())
    };
    let held = session.subscriptions().lock();
    let matching = held.iter().filter(|(one, _)| one.filter.matches(topic));
    Why {
        connected: session.is_connected(),
        subscriptions: held.len() as u64,
        matching: matching
            .map(|(filter, options)| MatchingFilter {
                filter: filter.to_string(),
                qos: u32::from(options.qos as u8),
                forbidden: is_forbidden(options.qos),
            })
            .collect(),
    }
}

fn kept(shared: &Shared, client: &Bytes, topic: &TopicName) -> Option<Why> {
    let all = shared.cluster().kept_subscriptions(client)?;
    let parsed = all.iter().filter_map(|one| {
        let text = std::str::from_utf8(&one.filter).ok()?;
        Some((SubscriptionFilter::try_from(text).ok()?, one.options & 3))
    });
    let matching = parsed.filter(|(one, _)| one.filter.matches(topic));
    Some(Why {
        connected: false,
        subscriptions: all.len() as u64,
        matching: matching
            .map(|(filter, qos)| MatchingFilter {
                filter: filter.to_string(),
                qos,
                forbidden: false,
            })
            .collect(),
    })
}

struct Facts {
    found: Why,
    /// `None` if the client is offline.
    client: Option<model::Client>,
    kept: Option<model::Session>,
}

impl Facts {
    fn explain(self, asked: WhyQuery) -> model::Why {
        let mut reasons = Vec::new();
        let mut gets = !self.found.matching.is_empty();
        if !gets {
            let count = self.found.subscriptions;
            reasons.push(format!("none of its {count} subscriptions matches"));
        }
        for one in &self.found.matching {
            let filter = &one.filter;
            reasons.push(match one.forbidden {
                true => format!("`{filter}` matches, but the access rules deny this topic"),
                false => format!("`{filter}` matches, with QoS {} at most", one.qos),
            });
        }
        gets &= self.found.matching.iter().any(|one| !one.forbidden);
        let shares = |one: &MatchingFilter| one.filter.starts_with("$share/");
        if gets && self.found.matching.iter().all(shares) {
            reasons.push("each message goes to one member of the shared subscription only".into());
        }
        match &self.client {
            Some(client) => reasons.push(format!("the client is connected to {}", client.node)),
            None if self.kept.as_ref().is_some_and(|kept| kept.queue.is_some()) => {
                let qos_max = self.found.matching.iter().map(|one| one.qos).max();
                reasons.push("the client is offline: its messages are queued".into());
                if gets && qos_max == Some(0) {
                    reasons.push("QoS 0 messages are queued only with `session.queue_qos0`".into());
                }
            }
            None => reasons.push("the client is offline".into()),
        }
        if let Some(client) = self.client.as_ref().filter(|client| client.inflight > 0) {
            let sent = client.inflight;
            reasons.push(format!("messages sent but not acknowledged: {sent}"));
        }
        let queue = self.kept.and_then(|kept| kept.queue);
        if let Some(queue) = queue.filter(|queue| queue.messages > 0) {
            let since = queue.oldest_since.unwrap_or_default();
            let (messages, bytes) = (queue.messages, queue.bytes);
            reasons.push(format!(
                "queued messages: {messages}, with {bytes} bytes, the oldest since {since}"
            ));
        }
        model::Why {
            client_id: asked.client,
            topic: asked.topic,
            gets,
            reasons,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(matching: &[(&str, u32, bool)]) -> (bool, String) {
        let matching = matching
            .iter()
            .map(|(filter, qos, forbidden)| MatchingFilter {
                filter: (*filter).to_owned(),
                qos: *qos,
                forbidden: *forbidden,
            });
        let facts = Facts {
            found: Why {
                connected: false,
                subscriptions: 3,
                matching: matching.collect(),
            },
            client: None,
            kept: None,
        };
        let why = facts.explain(WhyQuery {
            client: "c".into(),
            topic: "a/b".into(),
        });
        (why.gets, why.reasons.join("; "))
    }

    #[test]
    fn delivery_needs_a_matching_subscription_that_the_acl_allows() {
        for (matching, gets, reason) in [
            (&[][..], false, "none of its 3 subscriptions matches"),
            (
                &[("a/+", 1, false)],
                true,
                "`a/+` matches, with QoS 1 at most",
            ),
            (
                &[("a/+", 1, true)],
                false,
                "the access rules deny this topic",
            ),
            (&[("a/+", 1, true), ("#", 0, false)], true, "`#` matches"),
            (
                &[("$share/g/#", 1, false)],
                true,
                "one member of the shared subscription",
            ),
        ] {
            let (found, reasons) = explained(matching);
            assert_eq!(found, gets, "{matching:?}: {reasons}");
            assert!(reasons.contains(reason), "{matching:?}: {reasons}");
        }
    }
}
