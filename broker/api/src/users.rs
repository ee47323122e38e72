//! The types of `/api/v1/users`, `/user-batches` and `/roles`. Those that may hold a secret have no `Debug`.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A user that the cluster stores.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct User {
    pub name: String,
    pub credential: Credential,
    /// A replaced password or secret still logs in. Omitted if none does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_previous: bool,
    /// A disabled user cannot log in, by any method.
    pub disabled: bool,
    /// Their rules apply in this order, after those of the user.
    pub roles: Vec<String>,
    /// Objects with the keys `effect`, `action`, `topics`, `qos`, `retain` and `clients`. The first that matches decides.
    pub rules: Vec<Value>,
    /// In RFC 3339.
    pub created_at: String,
    /// The generated secret. Only the answer to `generate_secret` has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// What may surprise about a new user. Only the answer to a change has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// How a user logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Credential {
    /// With a password that somebody has chosen.
    Password,
    /// With a generated secret as its password.
    Secret,
    /// By another method, such as a certificate.
    None,
}

/// Creates or changes a user. Omitted fields stay. Only one of `password`, `password_hash` and `generate_secret` may be given.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetUser {
    /// 1 to 1,024 bytes, without control characters.
    pub name: String,
    /// The cluster stores its argon2id hash.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
    /// A hash as in a password file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_hash: Option<String>,
    /// Makes a new secret, and returns it once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generate_secret: Option<bool>,
    /// With `true`, the replaced password or secret logs in until the new one is first used. `false` ends it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep_previous: Option<bool>,
    /// Disabling closes the user's connections and drops their wills.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<bool>,
    /// At most 32 roles that exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub roles: Option<Vec<String>>,
    /// Objects with the keys `effect`, `action`, `topics`, `qos`, `retain` and `clients`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rules: Option<Vec<Value>>,
}

/// The body of `POST /api/v1/user-batches`. All of it changes in one step, or nothing.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UserBatch {
    /// At most 1,000 different users, in 2 MiB.
    pub items: Vec<SetUser>,
    /// Roles that change with the users. This needs feature level 11.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub roles: Vec<SetRole>,
}

/// The result of a batch.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct UserBatchResult {
    /// The users that are new.
    pub created: u64,
    /// The users that existed.
    pub changed: u64,
    /// The generated secrets, by user name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, String>,
    /// What may surprise about one of the users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The query of `GET /api/v1/users`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UsersQuery {
    /// Only names that begin with this.
    pub prefix: Option<String>,
    /// Only users with this role.
    pub role: Option<String>,
    /// The size of the page: 100 by default, at most 1,000.
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub cursor: Option<String>,
}

/// A change of rights. It has exactly one of its fields.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessChange {
    /// As for `POST /api/v1/roles`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<SetRole>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<UserRights>,
    /// The name of a user to remove.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remove_user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub batch: Option<BatchRights>,
}

/// The rights in a `POST /api/v1/user-batches`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchRights {
    pub items: Vec<UserRights>,
    #[serde(default)]
    pub roles: Vec<SetRole>,
}

/// These fields of `POST /api/v1/users`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UserRights {
    pub name: String,
    pub roles: Option<Vec<String>>,
    pub rules: Option<Vec<Value>>,
}

/// What a change of rights would cost.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AccessCosts {
    /// One sentence for each cost. Empty if the change is safe.
    pub costs: Vec<String>,
}

/// Access rules that users share.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct UserRole {
    pub name: String,
    /// Objects with the keys `effect`, `action`, `topics`, `qos`, `retain` and `clients`. The first that matches decides.
    pub rules: Vec<Value>,
}

/// Creates or changes a role.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SetRole {
    /// 1 to 32 of the characters a-z, 0-9, - and _.
    pub name: String,
    /// They replace all rules of the role. If omitted, its rules stay.
    pub rules: Option<Vec<Value>>,
}
