//! Sends the changes of a plan. All that is set comes before anything is removed.

use std::time::SystemTime;

use flotte_api::output::note;
use flotte_api::status::Status;
use flotte_auth::acl::unfit_name;
use flotte_cluster_base::level::FeatureLevel;
use flotte_cluster_users::check::{BATCH_USERS_MAX, has_connect_rule};
use serde_json::{Value, json};

use super::file::time_of;
use super::plan::{Change, Kind, Plan};
use crate::ctl::http::{Api, CtlError, path_segment};
use crate::ctl::objects::CHANGE_MAX;

/// With the roles, a batch must fit into 2 MiB.
const BATCH_BYTES_MAX: usize = 512 << 10;

pub(super) fn take(api: &Api, plan: &Plan) -> Result<(), CtlError> {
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
    plan.set(Kind::Sink)
        .try_for_each(|sink| post("/sinks", &sink.body()))?;
    plan.set(Kind::Ban)
        .try_for_each(|ban| post("/bans", &new_ban(ban)))?;
    for kind in [Kind::User, Kind::Role, Kind::Sink, Kind::Ban] {
        for change in plan.removed(kind) {
            match api.delete_within(&path_of(change), CHANGE_MAX) {
                Err(CtlError::Unknown(_)) => {}
                result => result?,
            }
        }
    }
    Ok(())
}

/// Refuses a plan that would fail halfway, because the cluster is not upgraded yet.
pub(super) fn check_level(api: &Api, plan: &Plan) -> Result<(), CtlError> {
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
        return Err(CtlError::Refused(format!(
            "`connect` rules, and several changes of rights in one step, need feature level {needed}: upgrade all nodes; nothing was changed"
        )));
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
pub(super) fn has_other_rights(user: &Change) -> bool {
    ["roles", "rules"]
        .map(|name| user.field(name))
        .iter()
        .any(|[before, after]| before != after)
}

/// The requests for the users, in batches. Those that exist and get other rights come first.
pub(super) fn batches(plan: &Plan) -> Vec<Vec<Value>> {
    let (first, rest): (Vec<_>, Vec<_>) = plan
        .set(Kind::User)
        .partition(|user| user.before.is_some() && has_other_rights(user));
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
