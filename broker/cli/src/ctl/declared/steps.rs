//! Sends the changes of a plan. All that is set comes before anything is removed.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use flotte_api::output::note;
use flotte_api::sinks::{Sink, SinkState};
use flotte_api::status::Status;
use flotte_auth::acl::unfit_name;
use flotte_cluster_types::level::FeatureLevel;
use flotte_cluster_users::check::{BATCH_USERS_MAX, has_connect_rule};
use serde_json::{Value, json};

use super::file::time_of;
use super::plan::{Change, Kind, Plan};
use crate::ctl::costs::{Consent, data};
use crate::ctl::http::{Api, CtlError, path_segment};
use crate::ctl::objects::CHANGE_MAX;

/// With the roles, a batch must fit into 2 MiB.
const BATCH_BYTES_MAX: usize = 512 << 10;
const ROLES_BYTES_MAX: usize = 1 << 20;
/// A sink needs a filter. Nobody publishes to this one.
const NO_TOPIC: &str = "$sink/removed";
const DRAIN_MAX: Duration = Duration::from_secs(30);
const DRAIN_POLL: Duration = Duration::from_millis(100);

pub(super) fn take(api: &Api, plan: &Plan, consent: Consent) -> Result<(), CtlError> {
    let post =
        |path: &str, body: &Value| api.post_within::<Value>(path, body, CHANGE_MAX).map(drop);
    let is_joint = needs_one_step(plan);
    let (joint, single): (Vec<_>, Vec<_>) = plan
        .set(Kind::Role)
        .partition(|role| is_joint && role.before.is_some());
    single
        .iter()
        .try_for_each(|role| post("/roles", &role.body()))?;
    let (mut roles, mut batches) = (
        Vec::from_iter(joint.iter().map(|role| role.body())),
        batches(plan),
    );
    if batches.is_empty() && !roles.is_empty() {
        batches.push(Vec::new());
    }
    for items in batches {
        let mut batch = json!({ "items": items });
        if !roles.is_empty() {
            batch["roles"] = std::mem::take(&mut roles).into();
        }
        post("/user-batches", &batch)?;
    }
    if let Some(warning) = plan
        .set(Kind::User)
        .filter(|user| user.before.is_none())
        .find_map(|user| unfit_name(&user.name))
    {
        note(format_args!("warning: {warning}"));
    }
    // A filter may move between sinks. For a moment both take its messages, so that none falls between them.
    for sink in plan.set(Kind::Sink) {
        post("/sinks", &widened(plan, sink))?;
    }
    for sink in plan
        .set(Kind::Sink)
        .filter(|sink| widened(plan, sink) != sink.body())
    {
        post(
            "/sinks",
            &json!({ "name": sink.name, "topics": sink.field("topics")[1], "qos0": sink.field("qos0")[1] }),
        )?;
    }
    plan.set(Kind::Ban)
        .try_for_each(|ban| post("/bans", &new_ban(ban)))?;
    for kind in [Kind::User, Kind::Role, Kind::Sink, Kind::Ban] {
        for change in plan.removed(kind) {
            if kind == Kind::Sink {
                empty_sink(api, change, consent)?;
            }
            match api.delete_within(&path_of(change), CHANGE_MAX) {
                Err(CtlError::Unknown(_)) => {}
                result => result?,
            }
        }
    }
    Ok(())
}

/// Lets a sink that is up take nothing more, and deliver what it holds. What is left then is a cost, even if it came after the plan.
fn empty_sink(api: &Api, removed: &Change, consent: Consent) -> Result<(), CtlError> {
    let mut sink: Sink = api.get(&path_of(removed), &[])?;
    let is_closed = sink.state == SinkState::Up;
    if is_closed {
        let body = json!({ "name": removed.name, "topics": [NO_TOPIC], "batch_wait_ms": 0 });
        sink = api.post_within("/sinks", &body, CHANGE_MAX)?;
    }
    let began = Instant::now();
    while sink.queue.messages > 0 && sink.state == SinkState::Up && began.elapsed() < DRAIN_MAX {
        std::thread::sleep(DRAIN_POLL);
        sink = api.get(&path_of(removed), &[])?;
    }
    let costs = data::of_removing_sink(api, &removed.name)?;
    let why = costs.join("; ");
    consent.check(Ok(costs)).map_err(|_| {
        let state = if is_closed {
            ", but takes no more messages"
        } else {
            ""
        };
        CtlError::Refused(format!(
            "the sink {} was not removed{state}: {why}",
            removed.name
        ))
    })
}

/// The request for a sink. If another sink is to take more, it still takes all that it took before.
fn widened(plan: &Plan, sink: &Change) -> Value {
    let mut body = sink.body();
    let may_move = plan
        .set(Kind::Sink)
        .any(|other| other.name != sink.name && takes_more(other));
    if let ([Value::Array(before), Value::Array(after)], true) = (sink.field("topics"), may_move) {
        if before.iter().any(|filter| !after.contains(filter)) {
            body["topics"] = after
                .iter()
                .chain(before.iter().filter(|filter| !after.contains(filter)))
                .cloned()
                .collect();
        }
        if sink.field("qos0") == [true, false] {
            body["qos0"] = true.into();
        }
    }
    body
}

fn takes_more(sink: &Change) -> bool {
    let [Value::Array(before), Value::Array(after)] = sink.field("topics") else {
        return true;
    };
    after.iter().any(|filter| !before.contains(filter)) || sink.field("qos0") == [false, true]
}

/// Refuses a plan that would fail halfway.
pub(super) fn check(api: &Api, plan: &Plan) -> Result<(), CtlError> {
    let refused = |why: String| Err(CtlError::Refused(format!("{why}; nothing was changed")));
    for (sink, body) in plan
        .set(Kind::Sink)
        .map(|sink| (sink, widened(plan, sink)))
        .filter(|(sink, body)| *body != sink.body())
    {
        match api.post::<Value>("/sink-checks", &body) {
            Err(CtlError::Rejected(why)) if !why.is_of_login() => {
                return refused(format!(
                    "the sink {} cannot hold its old and new filters at once ({why}): move fewer at a time",
                    sink.name
                ));
            }
            _ => {}
        }
    }
    let bytes: usize = plan
        .set(Kind::Role)
        .filter(|role| role.before.is_some())
        .map(|role| role.body().to_string().len())
        .sum();
    if bytes > ROLES_BYTES_MAX {
        return refused(format!(
            "the roles that change have more than {ROLES_BYTES_MAX} bytes: change fewer at a time"
        ));
    }
    let joint = joint_users(plan).len();
    if batches(plan)
        .first()
        .is_some_and(|first| first.len() < joint)
    {
        return refused(format!(
            "{joint} users change together with roles that they have, which is too many for one step: give those roles new names"
        ));
    }
    let has_connect_rules = plan
        .changes
        .iter()
        .any(|change| has_connect_rule(&change.field("rules")[1].to_string()));
    let needed = FeatureLevel::ROLES_IN_BATCHES
        .max(FeatureLevel::CONNECT_RULES)
        .number();
    if (has_connect_rules || needs_one_step(plan))
        && api.get::<Status>("/status", &[])?.feature_level < needed
    {
        return refused(format!(
            "`connect` rules, and several changes of rights in one step, need feature level {needed}: upgrade all nodes"
        ));
    }
    Ok(())
}

/// A right may move between roles, or between a role and its users. Queued messages would be dropped while it is missing.
fn needs_one_step(plan: &Plan) -> bool {
    let roles = plan
        .set(Kind::Role)
        .filter(|role| role.before.is_some())
        .count();
    roles > 1 || roles == 1 && plan.set(Kind::User).any(has_other_rights)
}

/// Whether the roles or rules of a user change. A new user may be connected by another login method.
fn has_other_rights(user: &Change) -> bool {
    ["roles", "rules"]
        .map(|name| user.field(name))
        .iter()
        .any(|[before, after]| before != after)
}

/// The users who get other rights, and have a role that changes. They must change in one step with it.
fn joint_users(plan: &Plan) -> BTreeSet<&str> {
    let roles = BTreeSet::from_iter(plan.set(Kind::Role).map(|role| role.name.as_str()));
    let has_one = |user: &Change| {
        let held = user.field("roles")[0].as_array().into_iter().flatten();
        held.filter_map(Value::as_str)
            .any(|role| roles.contains(role))
    };
    let users = plan
        .set(Kind::User)
        .filter(|user| has_other_rights(user) && has_one(user));
    users.map(|user| user.name.as_str()).collect()
}

/// The requests for the users, in batches. Those that change with the roles come first.
pub(super) fn batches(plan: &Plan) -> Vec<Vec<Value>> {
    let joint = joint_users(plan);
    let (first, rest): (Vec<_>, Vec<_>) = plan
        .set(Kind::User)
        .partition(|user| joint.contains(user.name.as_str()));
    let (mut batches, mut bytes) = (Vec::<Vec<Value>>::new(), 0);
    for body in first.into_iter().chain(rest).map(Change::body) {
        let size = body.to_string().len();
        bytes += size;
        match batches.last_mut() {
            Some(last) if last.len() < BATCH_USERS_MAX && bytes <= BATCH_BYTES_MAX => {
                last.push(body)
            }
            _ => {
                batches.push(vec![body]);
                bytes = size;
            }
        }
    }
    batches
}

fn new_ban(ban: &Change) -> Value {
    let [kind, value, reason, until] =
        ["kind", "value", "reason", "until"].map(|name| ban.field(name)[1]);
    let left = until
        .as_str()
        .and_then(time_of)
        .map(|end| end.duration_since(SystemTime::now()).unwrap_or_default());
    let duration_s = left.map(|left| (left.as_secs() + 1).clamp(1, u32::MAX.into()));
    json!({ "kind": kind, "value": value, "reason": reason, "duration_s": duration_s })
}

fn path_of(removed: &Change) -> String {
    if removed.kind != Kind::Ban {
        return format!("/{}s/{}", removed.kind.noun(), path_segment(&removed.name));
    }
    let [kind, value] = ["kind", "value"]
        .map(|name| path_segment(removed.field(name)[0].as_str().unwrap_or_default()));
    format!("/bans?kind={kind}&value={value}")
}
