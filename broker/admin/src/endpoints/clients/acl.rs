//! Tells what the access rules decide, and names the deciding rule. A connected client is tested at its node, because only that
//! node has the client's own rules and its address.

use std::net::IpAddr;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use flotte_api::why::{AclAction, AclTestQuery};
use flotte_auth::acl::{Granted, Refusal, Rules, Subject, unfit_name};
use flotte_cluster::wire::{AclDecision, AclTest, ClientsAsk};
use flotte_core::router::qos_from;
use flotte_core::state::Shared;
use flotte_mqtt::topic::{SubscriptionFilter, TopicFilter, TopicName};
use flotte_mqtt::{ClientId, QoS};

use crate::context::Context;
use crate::problem::{ErrorKind, problem};
use crate::queries::broadcast;

pub(crate) async fn test(
    State(context): State<Context>,
    Query(query): Query<AclTestQuery>,
) -> Response {
    let shared = &context.shared;
    let ask = AclTest {
        client: query.client,
        user: query.user,
        subscribe: query.action == AclAction::Subscribe,
        topic: query.topic,
        qos: query.qos,
        retain: query.retain,
    };
    let here = subject_of(shared, &ask, query.ip).and_then(|who| decide(shared, &who, &ask));
    let mut here = match here {
        Ok(decision) => decision,
        Err(why) => return problem(StatusCode::BAD_REQUEST, ErrorKind::InvalidTest, &why),
    };
    let answers = broadcast(shared, ClientsAsk::AclTest(ask)).await;
    let mut given = answers.given.into_iter();
    let at_home = given.find_map(|(node, answer)| Some((node, answer.acl_decision?)));
    let connected = at_home.is_some();
    if shared.config.auth.gives_rules() {
        let note = "the client is not connected as this user, so its rules from a token or the HTTP service are unknown";
        here.notes.push(note.into());
    }
    here.notes.extend(answers.missing);
    let (node, decision) = at_home.unwrap_or_else(|| (shared.cluster().status().node_name, here));
    Json(flotte_api::why::AclTest {
        allowed: decision.allowed,
        rule: decision.rule,
        node,
        connected,
        notes: decision.notes,
    })
    .into_response()
}

/// The decision for a client that is connected to this node as the given user.
pub(crate) fn of_connected(shared: &Shared, ask: &AclTest) -> Option<AclDecision> {
    let session = shared.registry.find(&ask.client)?;
    let info = session.client_info()?;
    if info.username.as_deref().unwrap_or_default() != ask.user {
        return None;
    }
    // A session has no subject on a node without rules.
    let who = session
        .subject()
        .or_else(|| subject_of(shared, ask, info.address).ok().map(Into::into))?;
    decide(shared, &who, ask).ok()
}

fn subject_of(shared: &Shared, ask: &AclTest, ip: Option<IpAddr>) -> Result<Subject, String> {
    let client =
        ClientId::try_from(ask.client.as_str()).map_err(|error| format!("client: {error}"))?;
    let user = Some(ask.user.as_str()).filter(|user| !user.is_empty());
    Ok(Subject::new(user.map(Into::into), client, ip).with_account(shared.auth.account(user)))
}

fn decide(shared: &Shared, who: &Subject, ask: &AclTest) -> Result<AclDecision, String> {
    let qos = qos_from(ask.qos).ok_or("qos: expected 0, 1 or 2")?;
    let (rules, mut notes) = (shared.router.acl().rules(), Vec::new());
    let decided = if ask.subscribe {
        let filter = SubscriptionFilter::try_from(ask.topic.as_str());
        let filter = filter.map_err(|error| format!("topic: {error}"))?.filter;
        rules
            .as_ref()
            .map(|rules| decide_subscription(rules, who, &filter, qos, &mut notes))
    } else {
        let topic =
            TopicName::try_from(ask.topic.as_str()).map_err(|error| format!("topic: {error}"))?;
        if shared.config.refuses_topic(&topic) {
            let rule = match shared.config.sparkplug.reserves(&topic) {
                true => "`sparkplug.aware`".into(),
                false => "`mqtt.dollar_topics`".into(),
            };
            return Ok(AclDecision {
                allowed: false,
                rule,
                notes,
            });
        }
        rules.as_ref().map(|rules| {
            let allowed = rules.may_publish(who, &topic, qos, ask.retain);
            (
                allowed,
                rules.refusal_to_publish(who, &topic, qos, ask.retain),
            )
        })
    };
    if let Some(rules) = rules.filter(|rules| !rules.may_connect(who)) {
        let rule = name(rules.refusal_to_connect(who), who);
        notes.push(format!("{rule} does not let this client connect"));
    }
    if is_disabled(who) {
        return Ok(AclDecision {
            allowed: false,
            rule: "the user is disabled".into(),
            notes,
        });
    }
    let (allowed, rule) = decided.unwrap_or((true, Refusal::Default));
    notes.extend(unfit_name(&ask.user).filter(|_| !allowed));
    Ok(AclDecision {
        allowed,
        rule: name(rule, who),
        notes,
    })
}

/// Tells whether a subscription delivers anything, and which rule says so.
fn decide_subscription(
    rules: &Rules,
    who: &Subject,
    filter: &TopicFilter,
    qos: QoS,
    notes: &mut Vec<String>,
) -> (bool, Refusal) {
    let (granted, covering) = (
        rules.granted(who, filter, qos),
        rules.refusal_to_subscribe(who, filter, qos),
    );
    if granted != Some(Granted::Partly) {
        return (granted.is_some(), covering);
    }
    let Some(allowing) = rules.grant_of(who, filter, qos) else {
        notes.push(
            "the SUBACK reports success, as in Mosquitto, but no message is delivered".into(),
        );
        return (false, covering);
    };
    notes.push("the subscription is granted, but each delivery is checked".into());
    let exceptions = rules.exceptions(who, filter, qos).into_iter();
    notes.extend(exceptions.map(|rule| format!("{} denies some of its topics", name(rule, who))));
    (true, allowing)
}

pub(crate) fn is_disabled(who: &Subject) -> bool {
    who.account
        .as_ref()
        .is_some_and(|account| account.is_disabled)
}

/// Names a deciding rule for operators.
pub(crate) fn name(rule: Refusal, who: &Subject) -> String {
    match rule {
        Refusal::Rule(_) | Refusal::Line(_) => format!("{rule} of the file"),
        Refusal::Default if who.denies_by_default() => {
            "no rule matches, and the client has its own rules".into()
        }
        Refusal::Default => "no rule matches, so `acl.default` decides".into(),
        _ => rule.to_string(),
    }
}
