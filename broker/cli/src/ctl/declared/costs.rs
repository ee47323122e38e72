//! What a plan deletes or opens.

use flotte_api::users::{AccessChange, BatchRights};
use flotte_text::visible::Visible;
use serde_json::{Value, json};

use super::file::time_of;
use super::plan::{Change, Kind, Plan};
use super::steps::batches;
use crate::ctl::costs::{Costs, counted, data, of_access};
use crate::ctl::http::Api;

/// The nodes are asked about this many removed users. Any removal has a cost anyway.
const USERS_ASKED_MAX: usize = 20;
const BANS_ASKED_MAX: usize = 200;

pub(super) fn of(api: &Api, plan: &Plan) -> Costs {
    let mut costs = of_rights(api, plan)?;
    let enabled = plan
        .set(Kind::User)
        .filter(|user| user.field("disabled") == [&json!(true), &json!(false)]);
    costs.extend(some_of("enables", "disabled user", enabled));
    costs.extend(
        some_of("removes", "user", plan.removed(Kind::User))
            .map(|text| text + ": no file brings back their passwords and secrets"),
    );
    costs.extend(some_of("lifts", "ban", plan.removed(Kind::Ban)));
    for user in plan.removed(Kind::User).take(USERS_ASKED_MAX) {
        let change = AccessChange {
            remove_user: Some(user.name.clone()),
            ..AccessChange::default()
        };
        costs.extend(of_access(api, &change)?);
    }
    for sink in plan.set(Kind::Sink) {
        costs.extend(data::of_changing_sink(api, &sink.body())?);
    }
    for sink in plan.removed(Kind::Sink) {
        costs.extend(data::of_removing_sink(api, &sink.name)?);
    }
    let shortened = plan.set(Kind::Ban).filter(|ban| {
        let [before, after] = ban
            .field("until")
            .map(|until| until.as_str().and_then(time_of));
        ban.before.is_some()
            && after.is_some_and(|after| before.is_none_or(|before| after < before))
    });
    costs.extend(some_of("shortens", "ban", shortened));
    let mut new = plan.set(Kind::Ban).filter(|ban| ban.before.is_none());
    for ban in new.by_ref().take(BANS_ASKED_MAX) {
        let [kind, value] = ["kind", "value"].map(|name| ban.field(name)[1]);
        if let (Ok(kind), Some(value)) = (serde_json::from_value(kind.clone()), value.as_str()) {
            costs.extend(data::of_ban(api, kind, value)?);
        }
    }
    if let more @ 1.. = new.count() as u64 {
        costs.push(format!(
            "the whole cost is not known: {} may disconnect clients with unsent messages",
            counted(more, "more ban")
        ));
    }
    Ok(costs)
}

fn of_rights(api: &Api, plan: &Plan) -> Costs {
    let (mut costs, mut batches) = (Vec::new(), batches(plan));
    let roles = Vec::from_iter(plan.set(Kind::Role).map(Change::body));
    if plan.set(Kind::Role).any(|role| role.before.is_some()) {
        batches.resize(batches.len().max(1), Vec::new());
    }
    for mut items in batches {
        for item in items.iter_mut().filter_map(Value::as_object_mut) {
            item.remove("disabled");
        }
        let batch: BatchRights = serde_json::from_value(json!({ "items": items, "roles": roles }))
            .map_err(|error| api.unexpected(&error))?;
        for cost in of_access(
            api,
            &AccessChange {
                batch: Some(batch),
                ..AccessChange::default()
            },
        )? {
            if !costs.contains(&cost) {
                costs.push(cost);
            }
        }
    }
    Ok(costs)
}

/// As in "this lifts 2 bans, such as user ann".
fn some_of<'a>(
    verb: &str,
    thing: &str,
    mut all: impl Iterator<Item = &'a Change>,
) -> Option<String> {
    let first = Visible(&all.next()?.name);
    Some(match all.count() as u64 {
        0 => format!("this {verb} the {thing} `{first}`"),
        more => format!(
            "this {verb} {}, such as `{first}`",
            counted(more + 1, thing)
        ),
    })
}
