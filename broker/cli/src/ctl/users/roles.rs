//! `flotte ctl roles`: lists and changes the roles of users.

use std::path::PathBuf;

use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::users::{AccessChange, SetRole, UserRole};
use serde_json::json;

use super::{CHANGE_MAX, Named, read_rules, remove, rule_lines};
use crate::ctl::costs::{self, Consent};
use crate::ctl::http::{Api, CtlError, path_segment};
use crate::ctl::table::Table;
use crate::ctl::{list, pretty, write};

#[derive(Debug, Subcommand)]
pub(in crate::ctl) enum RolesCommand {
    /// List the roles (the default).
    List,
    /// One role, with its rules.
    Show(Named),
    /// Create a role, or replace its rules. They also apply to connected clients.
    Set {
        /// The name of the role.
        name: String,
        /// A file with a JSON list of rules.
        #[arg(long, value_name = "FILE")]
        rules: Option<PathBuf>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Remove a role that no user has.
    Remove(Named),
}

pub(in crate::ctl) fn run(
    api: &Api,
    json: bool,
    command: Option<RolesCommand>,
) -> Result<Exit, CtlError> {
    let role: UserRole = match command.unwrap_or(RolesCommand::List) {
        RolesCommand::List => return list(api, json, "/roles", None, table),
        RolesCommand::Show(Named { name }) => {
            api.get(&format!("/roles/{}", path_segment(&name)), &[])?
        }
        RolesCommand::Set {
            name,
            rules,
            consent,
        } => {
            let rules = rules.as_deref().map(read_rules).transpose()?;
            let change = AccessChange {
                role: Some(SetRole { name, rules }),
                ..AccessChange::default()
            };
            consent.check(costs::of_access(api, &change))?;
            api.post_within("/roles", &json!(change.role), CHANGE_MAX)?
        }
        RolesCommand::Remove(Named { name }) => return remove(api, json, "role", &name),
    };
    write(&if json {
        pretty(&json!(role))
    } else {
        table(std::slice::from_ref(&role)) + &rule_lines(&role.rules)
    })?;
    Ok(Exit::Done)
}

fn table(roles: &[UserRole]) -> String {
    let mut table = Table::new(&["NAME", "RULES"]);
    for role in roles {
        table.push(vec![role.name.clone(), role.rules.len().to_string()]);
    }
    table.text()
}
