//! Reads and writes the file, and checks what can be checked without the cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::SystemTime;

use flotte_api::bans::BanKind;
use flotte_api::parse_errors::plain;
use flotte_auth::acl::{OwnRules, Refusal};
use flotte_cluster_users::{RoleChange, check};
use flotte_config::network::Network;
use flotte_text::text_file;
use flotte_text::visible::Visible;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

const FILE_BYTES_MAX: u64 = 256 << 20;
/// Aliases may repeat parts of a file, but not without bound.
const NODES_MAX: usize = 50_000_000;
const BAN_VALUE_BYTES_MAX: usize = 4_096;
const BAN_REASON_BYTES_MAX: usize = 1_024;

/// A section that is `None` is not managed by the file. An entry may be empty.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub roles: Option<BTreeMap<String, Option<Role>>>,
    pub users: Option<BTreeMap<String, Option<User>>>,
    /// The node checks their fields.
    pub sinks: Option<BTreeMap<String, Map<String, Value>>>,
    pub bans: Option<Vec<Ban>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Role {
    pub rules: Option<Vec<Value>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct User {
    pub roles: Option<Vec<String>>,
    pub rules: Option<Vec<Value>>,
    pub disabled: Option<bool>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Ban {
    pub kind: BanKind,
    pub value: String,
    pub reason: Option<String>,
    /// In RFC 3339.
    pub until: Option<String>,
}

impl File {
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let path = if path == "-" {
            Path::new("/dev/stdin")
        } else {
            path
        };
        let text = text_file::read(path, FILE_BYTES_MAX).map_err(|error| error.to_string())?;
        let text = escaped_for_yaml(text);
        let options = serde_saphyr::options! {
                    strict_booleans: true,
        reject_unsupported_tags: true,
                    budget: serde_saphyr::budget! {
                        max_events: 2 * NODES_MAX,
                        max_nodes: NODES_MAX,
                        // The longest user name, with escapes.
                        simple_key_max_lookahead: 8 << 10,
                        max_aliases: NODES_MAX,
                        max_merge_keys: NODES_MAX,
                        max_total_scalar_bytes: FILE_BYTES_MAX as usize,
                        enforce_alias_anchor_ratio: false,
                    },
                };
        // A snippet could show a password that stands in the file by mistake.
        let unreadable = |error: serde_saphyr::Error| {
            error
                .without_snippet()
                .render_with_formatter(&serde_saphyr::UserMessageFormatter)
        };
        let content: Value =
            serde_saphyr::from_str_with_options(&text, options).map_err(unreadable)?;
        let sections = content
            .as_object()
            .ok_or("expected the sections `roles`, `users`, `sinks` or `bans`")?;
        if let Some((name, _)) = sections.iter().find(|(_, section)| section.is_null()) {
            let none = if name == "bans" { "[]" } else { "{}" };
            return Err(format!(
                "the section {name:?} is empty: write {none} for none, or leave it out"
            ));
        }
        let file: Self = serde_path_to_error::deserialize(content).map_err(|error| {
            Visible(format!("{}: {}", error.path(), plain(error.inner()))).to_string()
        })?;
        file.check().map(|()| file)
    }

    fn check(&self) -> Result<(), String> {
        for (name, role) in self.roles.iter().flatten() {
            let checked = check::role_name(name).and(check_rules(
                role.as_ref().and_then(|role| role.rules.as_ref()),
            ));
            checked.map_err(|why| format!("the role {name:?}: {why}"))?;
        }
        for (name, user) in self.users.iter().flatten() {
            let roles = user.as_ref().and_then(|user| user.roles.as_deref());
            let checked = check::user_fields(name, "", roles.unwrap_or_default()).and(check_rules(
                user.as_ref().and_then(|user| user.rules.as_ref()),
            ));
            checked.map_err(|why| format!("the user {name:?}: {why}"))?;
        }
        for (name, settings) in self.sinks.iter().flatten() {
            if let Some(other) = settings.get("name").filter(|other| *other != name) {
                return Err(format!(
                    "the sink {name:?} has the `name` {other}: remove that field"
                ));
            }
        }
        (0..)
            .zip(self.bans.iter().flatten())
            .try_for_each(|(at, ban)| ban.check().map_err(|why| format!("bans[{at}]: {why}")))
    }
}

/// JSON is read as YAML, which finds repeated keys. But YAML allows some characters only as escapes.
fn escaped_for_yaml(text: String) -> String {
    let is_special = |sign: char| {
        matches!(
            sign,
            '\u{7f}'..='\u{9f}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}'
        )
    };
    if !text.contains(is_special) || serde_json::from_str::<serde::de::IgnoredAny>(&text).is_err() {
        return text;
    }
    text.chars().fold(String::new(), |mut escaped, sign| {
        match is_special(sign) {
            true => escaped += &format!("\\u{:04x}", u32::from(sign)),
            false => escaped.push(sign),
        }
        escaped
    })
}

fn check_rules(rules: Option<&Vec<Value>>) -> Result<(), String> {
    let Some(rules) = rules.map(|rules| json!(rules)) else {
        return Ok(());
    };
    OwnRules::parse(&rules, Refusal::User)?;
    check::role_change(&RoleChange {
        name: "any".into(),
        rules: Some(rules.to_string()),
    })
}

impl Ban {
    fn check(&self) -> Result<(), String> {
        if self.kind == BanKind::Address {
            self.value
                .parse::<Network>()
                .map_err(|why| format!("`value`: {why}"))?;
        }
        if !(1..=BAN_VALUE_BYTES_MAX).contains(&self.value.len()) {
            return Err(format!(
                "`value` must have 1 to {BAN_VALUE_BYTES_MAX} bytes"
            ));
        }
        if self
            .reason
            .as_ref()
            .is_some_and(|reason| reason.len() > BAN_REASON_BYTES_MAX)
        {
            return Err(format!(
                "`reason` may have at most {BAN_REASON_BYTES_MAX} bytes"
            ));
        }
        if self
            .until
            .as_deref()
            .is_some_and(|until| time_of(until).is_none())
        {
            return Err("`until` must be a time in UTC, like 2030-01-31T12:00:00Z".into());
        }
        Ok(())
    }

    /// Equal for all ways to write one network.
    pub(super) fn key(&self) -> String {
        let network = self
            .value
            .parse::<Network>()
            .ok()
            .filter(|_| self.kind == BanKind::Address);
        let Some((address, prefix)) = network.map(Network::parts) else {
            return format!("{} {}", self.kind.name(), self.value);
        };
        let (bits, prefix) = match address {
            IpAddr::V4(address) => (address.to_ipv6_mapped().to_bits(), prefix + 96),
            IpAddr::V6(address) => (address.to_bits(), prefix),
        };
        format!(
            "address {:x}/{prefix}",
            bits.unbounded_shr(u32::from(128 - prefix))
        )
    }
}

pub(super) fn time_of(text: &str) -> Option<SystemTime> {
    humantime::parse_rfc3339_weak(text).ok()
}

pub(super) fn yaml(content: &Value) -> Result<String, String> {
    // Folding would spread a URL or a template over several lines.
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(content, options).map_err(|error| error.to_string())
}
