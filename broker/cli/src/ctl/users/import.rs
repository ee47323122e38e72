//! `flotte ctl users import` and `generate`: check a whole file of users, and send it in batches.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_api::page::Page;
use flotte_api::users::{Credential, SetUser, User, UserBatch, UserBatchResult};
use flotte_auth::users::import::{self, BATCH_USERS_MAX, Options, Row, SaltPosition};
use flotte_text::text_file;
use serde_json::{Value, json};

use super::{CHANGE_MAX, bad_file};
use crate::ctl::http::{Api, CtlError};
use crate::ctl::{PAGE, pretty, write};

const FILE_BYTES_MAX: u64 = 1 << 30;
/// Escapes in JSON may make a batch several times as large.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The node hashes each of them before it answers.
const BATCH_PASSWORDS_MAX: usize = 50;
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(in crate::ctl) struct ImportArguments {
    /// Lines of `user:hash`, or CSV with the titles name, password, password_hash, secret, roles and disabled.
    file: PathBuf,
    /// A role for each user, after those in the file; may be repeated. Together they replace the user's roles.
    #[arg(long)]
    role: Vec<String>,
    /// For SHA-256 and SHA-512 hashes from EMQX: its setting `salt_position`.
    #[arg(long, value_name = "WHERE")]
    salt_position: Option<Salt>,
    /// The role for the rows of EMQX that have `is_superuser`.
    #[arg(long, value_name = "ROLE")]
    superuser_role: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Salt {
    Prefix,
    Suffix,
}

#[derive(Debug, Args)]
pub(in crate::ctl) struct GenerateArguments {
    /// One name on each line, or CSV with the titles name, roles and disabled.
    names: PathBuf,
    /// The new CSV file for the secrets. Only you can read it.
    secrets: PathBuf,
    /// A role for each user, after those in the file; may be repeated. Together they replace the user's roles.
    #[arg(long)]
    role: Vec<String>,
    /// Also replace the passwords and secrets of users that exist.
    #[arg(long)]
    replace: bool,
}

impl ImportArguments {
    pub(super) fn run(self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let salt = self.salt_position.map(|salt| match salt {
            Salt::Prefix => SaltPosition::Prefix,
            Salt::Suffix => SaltPosition::Suffix,
        });
        let options = Options {
            salt,
            allows_list: false,
            superuser_role: self.superuser_role,
        };
        let rows = read(api, &self.file, &options, &self.role)?;
        send(api, json, rows, "run the command again")
    }
}

impl GenerateArguments {
    pub(super) fn run(self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let options = Options {
            allows_list: true,
            ..Options::default()
        };
        let mut rows = read(api, &self.names, &options, &self.role)?;
        if let Some(row) = rows
            .iter()
            .find(|row| row.password.is_some() || row.hash.is_some())
        {
            return Err(bad_row(
                &self.names,
                row,
                "the row has a credential: use `flotte ctl users import`",
            ));
        }
        if !self.replace
            && let Some(row) = first_with_credential(api, &rows)?
        {
            let why = format!(
                "the user {:?} has a password or secret: take it off the list, or use --replace",
                row.name
            );
            return Err(bad_row(&self.names, row, &why));
        }
        // The file comes first, so no user gets a secret that nobody knows.
        save_secrets(&self.secrets, &mut rows).map_err(|error| bad_file(&self.secrets, error))?;
        send(
            api,
            json,
            rows,
            &format!(
                "finish with `flotte ctl users import {}`",
                self.secrets.display()
            ),
        )
    }
}

/// Reads and checks all rows, and gives them `more_roles`.
fn read(
    api: &Api,
    path: &Path,
    options: &Options,
    more_roles: &[String],
) -> Result<Vec<Row>, CtlError> {
    // A large file takes seconds, so find a wrong address or token first.
    api.get::<Value>("/roles", &[("limit", "1")])?;
    let text = text_file::read(path, FILE_BYTES_MAX).map_err(|error| bad_file(path, error))?;
    let mut import = import::parse(&text, options).map_err(|problems| {
        let lines = Vec::from_iter(problems.iter().map(ToString::to_string));
        bad_file(path, lines.join("; ") + "; nothing was changed")
    })?;
    if import.rows.is_empty() {
        return Err(bad_file(path, "the file has no user"));
    }
    for title in &import.ignored {
        note(format_args!("warning: the column {title:?} is ignored"));
    }
    let mut known = BTreeSet::new();
    for row in &mut import.rows {
        for role in more_roles {
            let roles = row.roles.get_or_insert_default();
            if !roles.contains(role) {
                roles.push(role.clone());
                row.check().map_err(|why| bad_row(path, row, &why))?;
            }
        }
        for role in row
            .roles
            .iter()
            .flatten()
            .filter(|role| known.insert(String::clone(role)))
        {
            api.get::<Value>(&format!("/roles/{role}"), &[])
                .map_err(|error| match error {
                    CtlError::Unknown(_) => bad_row(path, row, &format!("there is no role {role}")),
                    error => error,
                })?;
        }
    }
    Ok(import.rows)
}

fn bad_row(path: &Path, row: &Row, why: &str) -> CtlError {
    bad_file(
        path,
        format!("line {}: {why}; nothing was changed", row.line),
    )
}

/// Finds a row whose user has a password or secret in the cluster. It reads only the pages that may hold one of the names.
fn first_with_credential<'a>(api: &Api, rows: &'a [Row]) -> Result<Option<&'a Row>, CtlError> {
    let by_name = BTreeMap::from_iter(rows.iter().map(|row| (row.name.as_str(), row)));
    let mut cursor = String::new();
    for name in by_name.keys() {
        while cursor.as_str() < *name {
            // A name without its last character comes before that name.
            let before = name.strip_suffix(|_| true).unwrap_or_default();
            let page: Page<User> = api.get(
                "/users",
                &[("limit", PAGE), ("cursor", before.max(&cursor))],
            )?;
            let mut taken = page
                .items
                .iter()
                .filter(|user| user.credential != Credential::None);
            let found = taken.find_map(|user| by_name.get(user.name.as_str()).copied());
            match page.next {
                Some(next) if found.is_none() => cursor = next,
                _ => return Ok(found),
            }
        }
    }
    Ok(None)
}

fn save_secrets(path: &Path, rows: &mut [Row]) -> io::Result<()> {
    let table = import::secrets_table(rows)?;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let written = file.write_all(&table).and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(std::fs::remove_file(path)))
}

fn send(api: &Api, json: bool, rows: Vec<Row>, after_failure: &str) -> Result<Exit, CtlError> {
    let (all, mut rows) = (rows.len(), rows.into_iter());
    let (mut sum, mut shown) = (UserBatchResult::default(), Instant::now());
    while rows.len() > 0 {
        let progress = format!("{} of {all} users are stored", all - rows.len());
        if shown.elapsed() >= PROGRESS_EVERY {
            note(&progress);
            shown = Instant::now();
        }
        let result = api.post_within::<UserBatchResult>(
            "/user-batches",
            &json!(next_batch(&mut rows)),
            CHANGE_MAX,
        );
        let result = result.inspect_err(|_| note(format_args!("{progress}: {after_failure}")))?;
        sum.created += result.created;
        sum.changed += result.changed;
    }
    write(&if json {
        pretty(&json!(sum))
    } else {
        format!(
            "{all} user{}: {} created, {} changed\n",
            if all == 1 { "" } else { "s" },
            sum.created,
            sum.changed
        )
    })?;
    Ok(Exit::Done)
}

fn next_batch(rows: &mut impl Iterator<Item = Row>) -> UserBatch {
    let (mut items, mut bytes, mut passwords) = (Vec::new(), 0, 0);
    while items.len() < BATCH_USERS_MAX
        && bytes < BATCH_BYTES_MAX
        && passwords < BATCH_PASSWORDS_MAX
        && let Some(row) = rows.next()
    {
        let texts = row
            .roles
            .iter()
            .flatten()
            .chain(&row.hash)
            .chain(&row.password);
        bytes += row.name.len() + texts.map(String::len).sum::<usize>();
        passwords += usize::from(row.password.is_some());
        items.push(SetUser {
            name: row.name,
            password: row.password,
            password_hash: row.hash,
            disabled: row.disabled,
            roles: row.roles,
            ..SetUser::default()
        });
    }
    UserBatch { items }
}
