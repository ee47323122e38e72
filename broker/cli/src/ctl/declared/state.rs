//! What the cluster stores, in the form of the file.

use std::collections::BTreeMap;

use flotte_api::page::Page;
use serde_json::{Map, Value, json};

use super::file::{Ban, File};
use crate::ctl::PAGE;
use crate::ctl::http::{Api, CtlError};

/// The fields of an object, without its name.
pub(super) type Fields = Map<String, Value>;
pub(super) type Objects = BTreeMap<String, Fields>;

/// These fields of an answer are no settings.
const OF_STATE: [&str; 8] = [
    "credential",
    "keeps_previous",
    "created_at",
    "state",
    "error",
    "queue",
    "delivered",
    "dead",
];

#[derive(Default)]
pub(super) struct State {
    pub roles: Objects,
    pub users: Objects,
    pub sinks: Objects,
    /// By [`Ban::key`].
    pub bans: Objects,
}

impl State {
    pub(super) fn whole(api: &Api) -> Result<Self, CtlError> {
        Self::read(api, [true; 4])
    }

    /// Reads only what the file is compared with. Users and roles refer to each other.
    pub(super) fn for_file(api: &Api, file: &File) -> Result<Self, CtlError> {
        let has_rights = file.roles.is_some() || file.users.is_some();
        Self::read(
            api,
            [
                has_rights,
                has_rights,
                file.sinks.is_some(),
                file.bans.is_some(),
            ],
        )
    }

    fn read(api: &Api, [roles, users, sinks, bans]: [bool; 4]) -> Result<Self, CtlError> {
        let named = |fields: &mut Fields| fields.remove("name")?.as_str().map(str::to_owned);
        let keyed =
            |fields: &mut Fields| Some(serde_json::from_value::<Ban>(json!(fields)).ok()?.key());
        let read = |is_wanted: bool, path, key: fn(&mut Fields) -> Option<String>| {
            if is_wanted {
                objects(api, path, key)
            } else {
                Ok(Objects::new())
            }
        };
        Ok(Self {
            roles: read(roles, "/roles", named)?,
            users: read(users, "/users", named)?,
            sinks: read(sinks, "/sinks", named)?,
            bans: read(bans, "/bans", keyed)?,
        })
    }

    pub(super) fn into_file(self) -> Value {
        let short = |mut fields: Fields| {
            fields.retain(|_, value| !value.is_null() && *value != json!([]));
            // The fraction of a second differs from cluster to cluster.
            if let Some(Value::String(until)) = fields.get_mut("until")
                && let Some((whole, _)) = until.split_once('.')
            {
                *until = format!("{whole}Z");
            }
            Value::Object(fields)
        };
        let section = |objects: Objects| {
            Value::from_iter(
                objects
                    .into_iter()
                    .map(|(name, fields)| (name, short(fields))),
            )
        };
        Value::from_iter([
            ("roles", section(self.roles)),
            ("users", section(self.users)),
            ("sinks", section(self.sinks)),
            ("bans", self.bans.into_values().map(short).collect()),
        ])
    }
}

fn objects(
    api: &Api,
    path: &str,
    key: fn(&mut Fields) -> Option<String>,
) -> Result<Objects, CtlError> {
    let (mut all, mut cursor) = (Objects::new(), None::<String>);
    loop {
        let mut query = vec![("limit", PAGE)];
        query.extend(cursor.as_deref().map(|cursor| ("cursor", cursor)));
        let page: Page<Fields> = api.get(path, &query)?;
        for mut fields in page.items {
            fields.retain(|name, _| !OF_STATE.contains(&name.as_str()));
            let key = key(&mut fields).ok_or_else(|| {
                api.unexpected(&format!("{path} lists an unknown kind of object"))
            })?;
            all.insert(key, fields);
        }
        if page.next.is_none() || page.next == cursor {
            return Ok(all);
        }
        cursor = page.next;
    }
}
