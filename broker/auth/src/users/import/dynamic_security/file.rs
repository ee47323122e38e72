//! The content of `dynamic-security.json`, as Mosquitto 2.0 and 2.1 write it.

use serde::Deserialize;
use serde_json::error::Category;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct File {
    pub clients: Vec<Client>,
    #[serde(default)]
    pub groups: Vec<Group>,
    #[serde(default)]
    pub roles: Vec<Role>,
    #[serde(default, rename = "defaultACLAccess")]
    pub defaults: Defaults,
    pub anonymous_group: Option<String>,
    change_index: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Defaults {
    pub publish_client_send: bool,
    pub publish_client_receive: bool,
    pub subscribe: bool,
}

#[derive(Deserialize)]
pub(super) struct Client {
    pub username: String,
    pub clientid: Option<String>,
    #[serde(default)]
    pub disabled: bool,
    #[serde(default)]
    pub roles: Vec<Held>,
    encoded_password: Option<String>,
    password: Option<String>,
    salt: Option<String>,
    iterations: Option<u32>,
}

#[derive(Deserialize)]
pub(super) struct Group {
    pub groupname: String,
    #[serde(default)]
    pub roles: Vec<Held>,
    #[serde(default)]
    pub clients: Vec<Held>,
}

/// A role of a client or group, or a member of a group.
#[derive(Deserialize)]
pub(super) struct Held {
    #[serde(rename = "rolename", alias = "username")]
    pub name: String,
    #[serde(default = "last")]
    pub priority: i64,
}

fn last() -> i64 {
    -1
}

#[derive(Deserialize)]
pub(super) struct Role {
    pub rolename: String,
    #[serde(default)]
    pub acls: Vec<Acl>,
    pub allowwildcardsubs: Option<bool>,
}

#[derive(Deserialize)]
pub(super) struct Acl {
    pub acltype: String,
    pub topic: String,
    #[serde(default)]
    pub priority: i64,
    #[serde(default)]
    pub allow: bool,
}

impl File {
    /// The file names no version, but only 2.1 writes these keys.
    pub(super) fn may_be_of_2_0(&self) -> bool {
        self.change_index.is_none()
            && self
                .clients
                .iter()
                .all(|client| client.encoded_password.is_none())
            && self
                .roles
                .iter()
                .all(|role| role.allowwildcardsubs.is_none())
    }

    /// The parser's own words could quote a hash.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        serde_json::from_str(text).map_err(|error| {
            let why = match error.classify() {
                Category::Data => "a key is missing or has another type than in the `dynamic-security.json` of Mosquitto",
                Category::Eof => "the JSON ends too early",
                Category::Syntax | Category::Io => "this is not valid JSON",
            };
            format!("line {}, column {}: {why}", error.line(), error.column())
        })
    }
}

impl Client {
    /// As in a password file.
    pub(super) fn hash(&self) -> Option<String> {
        self.encoded_password.clone().or_else(|| {
            let (iterations, salt, hash) = (
                self.iterations?,
                self.salt.as_ref()?,
                self.password.as_ref()?,
            );
            Some(format!("$7${iterations}${salt}${hash}"))
        })
    }
}
