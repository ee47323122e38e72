//! Compares a file with the cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, SystemTime};

use flotte_api::sinks::{HttpTarget, SinkSettings};
use flotte_cluster_sink_catalog::SINKS_MAX;
use flotte_cluster_users::check::ROLES_MAX;
use flotte_text::visible::Visible;
use serde::Serialize;
use serde_json::{Value, json};

use super::file::{Ban, File, time_of};
use super::state::{Fields, Objects, State};
use crate::ctl::http::{Api, CtlError};

/// A file must not undo a revocation or a pause by saying nothing, and lanes cannot change.
const STAYING: [&str; 3] = ["disabled", "paused", "lanes"];
/// The node computes the end of a ban from a duration, by its own clock.
const BAN_END_SLACK: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
pub(super) struct Mode {
    pub prunes: bool,
    pub merges: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Role,
    User,
    Sink,
    Ban,
}

impl Kind {
    pub(super) fn noun(self) -> &'static str {
        ["role", "user", "sink", "ban"][self as usize]
    }
}

/// One object that differs. It is new without `before`, and is removed without `after`.
#[derive(Serialize)]
pub(super) struct Change {
    pub kind: Kind,
    pub name: String,
    pub before: Option<Fields>,
    pub after: Option<Fields>,
}

pub(super) struct Plan {
    pub changes: Vec<Change>,
}

impl Plan {
    /// The sinks need [`Plan::check_sinks`] afterwards.
    pub(super) fn new(file: &File, state: &State, mode: Mode) -> Result<Self, String> {
        let mut plan = Self {
            changes: Vec::new(),
        };
        if let Some(roles) = &file.roles {
            let wanted = roles
                .iter()
                .map(|(name, role)| (name.clone(), given(json!(role))));
            plan.compare(
                Kind::Role,
                wanted.collect(),
                &state.roles,
                &json!({ "rules": [] }),
                mode,
            );
        }
        if let Some(users) = &file.users {
            let wanted = users
                .iter()
                .map(|(name, user)| (name.clone(), given(json!(user))));
            plan.compare(
                Kind::User,
                wanted.collect(),
                &state.users,
                &json!({ "roles": [], "rules": [], "disabled": false }),
                mode,
            );
        }
        if let Some(sinks) = &file.sinks {
            plan.compare(
                Kind::Sink,
                sinks.clone(),
                &state.sinks,
                &json!(SinkSettings::default()),
                mode,
            );
        }
        if let Some(bans) = &file.bans {
            plan.compare(
                Kind::Ban,
                in_force(bans, &state.bans)?,
                &state.bans,
                &json!({ "reason": null, "until": null }),
                mode,
            );
        }
        for (kind, stored, max) in [
            (Kind::Role, &state.roles, ROLES_MAX),
            (Kind::Sink, &state.sinks, SINKS_MAX),
        ] {
            if stored.len()
                + plan
                    .of(kind)
                    .filter(|change| change.before.is_none())
                    .count()
                > max
            {
                return Err(format!(
                    "a cluster has at most {max} {}s, including those that are removed at the end",
                    kind.noun()
                ));
            }
        }
        plan.check_roles(state).map(|()| plan)
    }

    fn compare(
        &mut self,
        kind: Kind,
        wanted: Objects,
        stored: &Objects,
        defaults: &Value,
        mode: Mode,
    ) {
        let surplus = Vec::from_iter(
            stored
                .iter()
                .filter(|(name, _)| mode.prunes && !wanted.contains_key(*name)),
        );
        for (name, given) in wanted {
            let before = stored.get(&name);
            let mut after = defaults.as_object().cloned().unwrap_or_default();
            // The node chooses the lanes of a new sink.
            after.remove("lanes");
            // A sink has one target, which is replaced whole.
            let has_target = given.values().any(Value::is_object);
            let stays = |(field, value): &(&String, &Value)| {
                STAYING.contains(&field.as_str())
                    || mode.merges && !(has_target && value.is_object())
            };
            after.extend(
                before
                    .into_iter()
                    .flatten()
                    .filter(stays)
                    .map(|(field, value)| (field.clone(), value.clone())),
            );
            after.extend(given);
            after.remove("name");
            if let Some(http) = after.get_mut("http")
                && let Ok(target) = serde_json::from_value::<HttpTarget>(http.clone())
            {
                http["format"] = json!(target.format_or_default());
            }
            if before != Some(&after) {
                self.add(kind, name, before, Some(after));
            }
        }
        for (name, before) in surplus {
            self.add(kind, name.clone(), Some(before), None);
        }
    }

    fn add(&mut self, kind: Kind, name: String, before: Option<&Fields>, after: Option<Fields>) {
        let name = match before.or(after.as_ref()).filter(|_| kind == Kind::Ban) {
            Some(ban) => ["kind", "value"]
                .map(|field| ban[field].as_str().unwrap_or_default())
                .join(" "),
            None => name,
        };
        self.changes.push(Change {
            kind,
            name,
            before: before.cloned(),
            after,
        });
    }

    /// Each role that a user ends with must exist.
    fn check_roles(&self, state: &State) -> Result<(), String> {
        let mut roles = BTreeSet::from_iter(state.roles.keys().map(String::as_str));
        for change in self.of(Kind::Role) {
            match change.after {
                Some(_) => roles.insert(&change.name),
                None => roles.remove(change.name.as_str()),
            };
        }
        let changed = BTreeSet::from_iter(self.of(Kind::User).map(|change| &change.name));
        let others = state
            .users
            .iter()
            .filter(|(name, _)| !changed.contains(name));
        for (name, user) in self
            .of(Kind::User)
            .filter_map(|change| Some((&change.name, change.after.as_ref()?)))
            .chain(others)
        {
            let mut held = user
                .get("roles")
                .and_then(Value::as_array)
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            if let Some(role) = held.find(|role| !roles.contains(role)) {
                return Err(format!(
                    "the user {name:?} has the role {role}, which the file lacks"
                ));
            }
        }
        Ok(())
    }

    /// Lets the node check and complete the settings of sinks. The inner error is a fault of the file.
    pub(super) fn check_sinks(&mut self, api: &Api) -> Result<Result<(), String>, CtlError> {
        for change in self
            .changes
            .iter_mut()
            .filter(|change| change.kind == Kind::Sink && change.after.is_some())
        {
            if !change
                .after
                .iter()
                .flatten()
                .any(|(_, value)| value.is_object())
            {
                return Ok(Err(format!(
                    "the sink {:?} needs an object `http`, `postgres`, `kafka` or `publish`",
                    change.name
                )));
            }
            let mut checked: Fields = match api.post("/sink-checks", &change.body()) {
                Err(CtlError::Rejected(why)) if why.is_of_request() => {
                    return Ok(Err(format!("the sink {:?}: {why}", change.name)));
                }
                Err(CtlError::Unknown(_)) => {
                    return Err(CtlError::Refused(
                        "the node is too old for this command: upgrade it".into(),
                    ));
                }
                answer => answer?,
            };
            checked.remove("name");
            change.after = Some(checked);
        }
        self.changes.retain(|change| change.before != change.after);
        Ok(Ok(()))
    }

    pub(super) fn of(&self, kind: Kind) -> impl Iterator<Item = &Change> {
        self.changes
            .iter()
            .filter(move |change| change.kind == kind)
    }

    pub(super) fn set(&self, kind: Kind) -> impl Iterator<Item = &Change> {
        self.of(kind).filter(|change| change.after.is_some())
    }

    pub(super) fn removed(&self, kind: Kind) -> impl Iterator<Item = &Change> {
        self.of(kind).filter(|change| change.after.is_none())
    }

    pub(super) fn summary(&self, is_diff: bool) -> String {
        let count = |sign| {
            self.changes
                .iter()
                .filter(|change| change.sign() == sign)
                .count()
        };
        let [created, changed, removed] = ['+', '~', '-'].map(count);
        match is_diff {
            _ if self.changes.is_empty() => "the cluster has all that the file says".into(),
            true => format!("{created} to create, {changed} to change, {removed} to remove"),
            false => format!("{created} created, {changed} changed, {removed} removed"),
        }
    }
}

impl Change {
    fn sign(&self) -> char {
        match (&self.before, &self.after) {
            (None, _) => '+',
            (_, None) => '-',
            _ => '~',
        }
    }

    /// The value of a field before and after.
    pub(super) fn field(&self, name: &str) -> [&Value; 2] {
        [&self.before, &self.after].map(|fields| {
            fields
                .as_ref()
                .and_then(|fields| fields.get(name))
                .unwrap_or(&Value::Null)
        })
    }

    /// The request for a role, user or sink. It has only the fields that change, so it cannot undo what happens meanwhile.
    pub(super) fn body(&self) -> Value {
        let differs = |(name, value): &(&String, &Value)| {
            self.before.is_none() || self.field(name)[0] != *value
        };
        let mut body = Value::from_iter(
            self.after
                .iter()
                .flatten()
                .filter(differs)
                .map(|(name, value)| (name.clone(), value.clone())),
        );
        if self.before.is_none() && self.kind == Kind::User && body["disabled"] == false {
            body["disabled"] = Value::Null;
        }
        // A sink without a condition has no such field.
        if matches!(self.field("when"), [Value::String(_), Value::Null]) {
            body["when"] = Value::Null;
        }
        body["name"] = self.name.as_str().into();
        body
    }
}

impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "{} {} {}",
            self.sign(),
            self.kind.noun(),
            Visible(&self.name)
        )?;
        for (name, value) in self
            .after
            .iter()
            .flatten()
            .filter(|_| self.before.is_none())
        {
            if !value.is_null() && *value != json!([]) {
                writeln!(out, "    {name}: {}", Visible(value.to_string()))?;
            }
        }
        let both = self.before.iter().zip(&self.after);
        for name in
            BTreeSet::from_iter(both.flat_map(|(before, after)| before.keys().chain(after.keys())))
        {
            let [before, after] = self.field(name);
            if before != after {
                writeln!(
                    out,
                    "    {name}: {} -> {}",
                    Visible(before.to_string()),
                    Visible(after.to_string())
                )?;
            }
        }
        Ok(())
    }
}

/// The fields that an entry of the file has.
fn given(entry: Value) -> Fields {
    let Value::Object(mut fields) = entry else {
        return Fields::new();
    };
    fields.retain(|_, value| !value.is_null());
    fields
}

/// The bans of the file that have not ended, written as the cluster writes them.
fn in_force(bans: &[Ban], stored: &Objects) -> Result<Objects, String> {
    let mut wanted = Objects::new();
    for ban in bans {
        let (key, end) = (ban.key(), ban.until.as_deref().and_then(time_of));
        if end.is_some_and(|end| end <= SystemTime::now()) {
            continue;
        }
        let mut fields = given(json!(ban));
        fields.retain(|name, value| name != "reason" || value != "");
        if let Some(known) = stored.get(&key) {
            fields.insert("value".into(), known["value"].clone());
            let ends = known
                .get("until")
                .and_then(Value::as_str)
                .and_then(time_of)
                .zip(end);
            if ends.is_some_and(|(one, other)| one.max(other) < one.min(other) + BAN_END_SLACK) {
                fields.insert("until".into(), known["until"].clone());
            }
        }
        if wanted.insert(key, fields).is_some() {
            return Err(format!(
                "the ban of {} {:?} stands twice",
                ban.kind.name(),
                ban.value
            ));
        }
    }
    Ok(wanted)
}
