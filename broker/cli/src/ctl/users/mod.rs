//! `flotte ctl users`: lists and changes the users that the cluster stores.

mod import;
pub(super) mod roles;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_api::users::{AccessChange, Credential, SetUser, User, UserRights};
use flotte_text::text_file;
use flotte_text::visible::Visible;
use serde_json::{Value, json};

use super::backup::transfer::file_error;
use super::costs::{self, Consent};
use super::http::{Api, CtlError, path_segment};
use super::objects::{CHANGE_MAX, Named, bad_file, remove};
use super::show::or_dash;
use super::table::Table;
use super::{list, pretty, write};
use crate::client::options::read_password;

const RULES_FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Subcommand)]
pub(super) enum UsersCommand {
    /// List the users (the default).
    List {
        /// Only names that begin with this.
        #[arg(long, value_name = "TEXT")]
        prefix: Option<String>,
        /// Only users with this role.
        #[arg(long)]
        role: Option<String>,
    },
    /// One user, with its rules.
    Show(Named),
    /// Create or change a user. What is not given stays.
    Set(SetArguments),
    /// Refuse a user, close its connections and drop their wills. Its durable sessions stay.
    Disable(Named),
    /// Let a disabled user log in again.
    Enable(Named),
    /// Remove a user, and close its connections. A password file, certificate or token for the name still logs in: `disable` stops that.
    Remove {
        /// The user name.
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Create or change the users of a password file, a CSV file, or Mosquitto's dynamic-security.json. Checks the whole file first.
    Import(import::ImportArguments),
    /// Create users with generated secrets for a list of names, and write the secrets to a CSV file.
    Generate(import::GenerateArguments),
}

#[derive(Debug, Args)]
pub(super) struct SetArguments {
    /// The user name.
    name: String,
    /// Make a new secret, and print it once.
    #[arg(long, group = "credential")]
    generate: bool,
    /// A file with the new password.
    #[arg(long, value_name = "FILE", group = "credential")]
    pw_file: Option<PathBuf>,
    /// The replaced password or secret logs in until the new one is first used.
    #[arg(long, requires = "credential")]
    keep_previous: bool,
    /// End a replaced password or secret that still logs in.
    #[arg(long, conflicts_with = "keep_previous")]
    end_previous: bool,
    /// Fail if the user exists.
    #[arg(long)]
    new: bool,
    /// A role; may be repeated. These replace the user's roles, and "" leaves none.
    #[arg(long)]
    role: Vec<String>,
    /// A file with a JSON list of rules for this user alone.
    #[arg(long, value_name = "FILE")]
    rules: Option<PathBuf>,
    #[command(flatten)]
    consent: Consent,
}

pub(super) fn run(api: &Api, json: bool, command: Option<UsersCommand>) -> Result<Exit, CtlError> {
    let get = |name: &str| api.get::<User>(&format!("/users/{}", path_segment(name)), &[]);
    let post = |user: SetUser| api.post_within::<User>("/users", &json!(user), CHANGE_MAX);
    let with_flag = |name, disabled| SetUser {
        name,
        disabled: Some(disabled),
        ..SetUser::default()
    };
    let user = match command {
        None => return list(api, json, "/users", None, table),
        Some(UsersCommand::List { prefix, role }) => {
            let asked = [Some("prefix").zip(prefix), Some("role").zip(role)];
            return list(api, json, "/users", asked.into_iter().flatten(), table);
        }
        Some(UsersCommand::Show(Named { name })) => get(&name)?,
        Some(UsersCommand::Set(arguments)) => {
            let (consent, is_new, user) = (arguments.consent, arguments.new, arguments.request()?);
            // A mistyped name must fail, and not create a user.
            if user.keep_previous.is_some() {
                get(&user.name)?;
            }
            // A node of 0.5.0 ignores the precondition.
            if is_new && get(&user.name).is_ok() {
                return Err(CtlError::Refused(format!(
                    "the user {:?} exists already, so nothing was changed",
                    user.name
                )));
            }
            if user.roles.is_some() || user.rules.is_some() {
                let (name, roles, rules) =
                    (user.name.clone(), user.roles.clone(), user.rules.clone());
                let change = AccessChange {
                    user: Some(UserRights { name, roles, rules }),
                    ..AccessChange::default()
                };
                consent.check(costs::of_access(api, &change))?;
            }
            if is_new {
                api.create("/users", &json!(user), CHANGE_MAX)?
            } else {
                post(user)?
            }
        }
        // A mistyped name must fail, and not create a user.
        Some(UsersCommand::Disable(Named { name })) => post(with_flag(get(&name)?.name, true))?,
        Some(UsersCommand::Enable(Named { name })) => post(with_flag(get(&name)?.name, false))?,
        Some(UsersCommand::Remove { name, consent }) => {
            let change = AccessChange {
                remove_user: Some(name.clone()),
                ..AccessChange::default()
            };
            consent.check(costs::of_access(api, &change))?;
            return remove(api, json, "user", &name);
        }
        Some(UsersCommand::Import(arguments)) => return arguments.run(api, json),
        Some(UsersCommand::Generate(arguments)) => return arguments.run(api, json),
    };
    if let Some(warning) = &user.warning {
        note(format_args!("warning: {}", Visible(warning)));
    }
    match &user.secret {
        _ if json => write(&pretty(&json!(user)))?,
        Some(secret) => {
            note(format_args!(
                "the secret of {} is shown only now",
                Visible(&user.name)
            ));
            if user.disabled {
                note("the user is still disabled: see `flotte ctl users enable`");
            }
            write(&format!("{secret}\n"))?;
        }
        None => write(&(table(std::slice::from_ref(&user)) + &rule_lines(&user.rules)))?,
    }
    Ok(Exit::Done)
}

impl SetArguments {
    fn request(self) -> Result<SetUser, CtlError> {
        let password = self.pw_file.as_deref().map(read_password).transpose();
        let password = password.map_err(|error| file_error("--pw-file", error, Exit::Usage))?;
        Ok(SetUser {
            name: self.name,
            password: password.map(|bytes| String::from_utf8_lossy(&bytes).into()),
            generate_secret: self.generate.then_some(true),
            keep_previous: (self.keep_previous || self.end_previous).then_some(self.keep_previous),
            roles: (!self.role.is_empty()).then(|| {
                self.role
                    .into_iter()
                    .filter(|role| !role.is_empty())
                    .collect()
            }),
            rules: self.rules.as_deref().map(read_rules).transpose()?,
            ..SetUser::default()
        })
    }
}

fn read_rules(path: &Path) -> Result<Vec<Value>, CtlError> {
    let text =
        text_file::read(path, RULES_FILE_BYTES_MAX).map_err(|error| bad_file(path, error))?;
    serde_json::from_str(&text)
        .map_err(|error| bad_file(path, format!("not a JSON list of rules: {error}")))
}

fn table(users: &[User]) -> String {
    let mut table = Table::new(&["NAME", "STATE", "CREDENTIAL", "ROLES", "RULES", "CREATED"]);
    for user in users {
        let credential = match user.credential {
            Credential::Password => "password",
            Credential::Secret => "secret",
            Credential::None => "none",
        };
        table.push(vec![
            user.name.clone(),
            if user.disabled { "disabled" } else { "enabled" }.into(),
            format!(
                "{credential}{}",
                if user.keeps_previous { "+previous" } else { "" }
            ),
            or_dash(Some(user.roles.join(",").as_str()).filter(|roles| !roles.is_empty())),
            user.rules.len().to_string(),
            user.created_at.clone(),
        ]);
    }
    table.text()
}

fn rule_lines(rules: &[Value]) -> String {
    let lines = (1..)
        .zip(rules)
        .map(|(place, rule)| format!("rule {place}: {}\n", Visible(rule.to_string())));
    String::from_iter(lines)
}
