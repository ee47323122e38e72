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
use flotte_api::users::{Credential, SetRole, SetUser, User, UserBatch, UserBatchResult, UserRole};
use flotte_auth::acl::unfit_name;
use flotte_auth::users::import::{
    self, BATCH_USERS_MAX, Import, Options, Row, SaltPosition, dynamic_security,
};
use flotte_text::text_file;
use flotte_text::visible::Visible;
use serde_json::{Value, json};

use super::{CHANGE_MAX, bad_file};
use crate::ctl::costs::{Consent, Costs};
use crate::ctl::http::{Api, CtlError, path_segment};
use crate::ctl::{PAGE, pretty, write};

const FILE_BYTES_MAX: u64 = 1 << 30;
/// Escapes in JSON may make a batch several times as large.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The node hashes each of them before it answers.
const BATCH_PASSWORDS_MAX: usize = 50;
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(in crate::ctl) struct ImportArguments {
    /// Lines of `user:hash`; CSV with the titles name, password, password_hash, secret, roles and disabled; or dynamic-security.json.
    file: PathBuf,
    /// A role for each user, after those in the file; may be repeated. Together they replace the user's roles.
    #[arg(long)]
    role: Vec<String>,
    /// For SHA-256 and SHA-512 hashes from EMQX: its setting `salt_position`.
    #[arg(long, value_name = "WHERE")]
    salt_position: Option<Salt>,
    /// The role for the rows of EMQX that have `is_superuser`. A user whose row says false loses it.
    #[arg(long, value_name = "ROLE")]
    superuser_role: Option<String>,
    /// A replaced password or secret logs in until the new one is first used.
    #[arg(long)]
    keep_previous: bool,
    #[command(flatten)]
    consent: Consent,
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
    /// A replaced password or secret logs in until the new one is first used.
    #[arg(long, requires = "replace")]
    keep_previous: bool,
    #[command(flatten)]
    consent: Consent,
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
        let Import {
            mut rows, roles, ..
        } = read(api, &self.file, &options, &self.role)?;
        demote(api, &mut rows, options.superuser_role.as_deref())?;
        let roles = Vec::from_iter(roles.into_iter().map(|(name, rules)| SetRole {
            name,
            rules: Some(rules),
        }));
        self.consent
            .check(replaced_roles(api, &roles).and_then(|costs| {
                Ok([costs, lost_roles(api, &rows)?, lost_rules(api, &rows)?].concat())
            }))?;
        for role in &roles {
            api.post_within::<Value>("/roles", &json!(role), CHANGE_MAX)?;
        }
        send(api, json, rows, self.keep_previous, "run the command again")
    }
}

impl GenerateArguments {
    pub(super) fn run(self, api: &Api, json: bool) -> Result<Exit, CtlError> {
        let options = Options {
            allows_list: true,
            ..Options::default()
        };
        let Import {
            mut rows, roles, ..
        } = read(api, &self.names, &options, &self.role)?;
        if !roles.is_empty() {
            return Err(bad_file(
                &self.names,
                "the file defines roles: use `flotte ctl users import`",
            ));
        }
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
        self.consent.check(lost_roles(api, &rows))?;
        // The file comes first, so no user gets a secret that nobody knows.
        save_secrets(&self.secrets, &mut rows).map_err(|error| bad_file(&self.secrets, error))?;
        send(
            api,
            json,
            rows,
            self.keep_previous,
            &format!(
                "finish with `flotte ctl users import {}{}`",
                self.secrets.display(),
                if self.keep_previous {
                    " --keep-previous"
                } else {
                    ""
                }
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
) -> Result<Import, CtlError> {
    // A large file takes seconds, so find a wrong address or token first.
    api.get::<Value>("/roles", &[("limit", "1")])?;
    let text = text_file::read(path, FILE_BYTES_MAX).map_err(|error| bad_file(path, error))?;
    let import = if dynamic_security::is_meant(&text) {
        dynamic_security::parse(&text)
    } else {
        import::parse(&text, options)
            .map_err(|problems| Vec::from_iter(problems.iter().map(ToString::to_string)).join("; "))
    };
    let mut import = import.map_err(|why| bad_file(path, why + "; nothing was changed"))?;
    if import.rows.is_empty() {
        return Err(bad_file(path, "the file has no user"));
    }
    for title in &import.ignored {
        note(format_args!("warning: the column {title:?} is ignored"));
    }
    for warning in &import.warnings {
        note(format_args!("warning: {}", Visible(warning)));
    }
    let mut known = BTreeSet::from_iter(import.roles.iter().map(|(name, _)| name.clone()));
    for row in &mut import.rows {
        for role in more_roles {
            let roles = row.roles.get_or_insert_default();
            if !roles.contains(role) {
                let last = roles
                    .iter()
                    .position(|held| Some(held) == import.last_role.as_ref());
                roles.insert(last.unwrap_or(roles.len()), role.clone());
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
    Ok(import)
}

/// Takes the role of superusers from the users whose rows say that they are none. Their other roles stay.
fn demote(api: &Api, rows: &mut [Row], superuser_role: Option<&str>) -> Result<(), CtlError> {
    // A row with roles replaces them anyway.
    let is_meant = |row: &Row| row.is_no_superuser && row.roles.is_none();
    let names = rows
        .iter()
        .filter(|row| is_meant(row))
        .map(|row| row.name.as_str());
    let mut holders = stored(api, names.collect(), |user| !user.roles.is_empty())?;
    let Some(role) = superuser_role else {
        if let Some((name, User { roles, .. })) = holders.first_key_value() {
            note(format_args!(
                "warning: users with `is_superuser` false keep their roles ({} of them; {name:?} has {}): to take one away, name it with --superuser-role",
                holders.len(),
                roles.join(", ")
            ));
        }
        return Ok(());
    };
    if !holders.is_empty() {
        // With a mistyped name, nobody would lose the role.
        api.get::<Value>(&format!("/roles/{}", path_segment(role)), &[])?;
    }
    for row in rows {
        if let Some(mut roles) = holders
            .remove(&row.name)
            .map(|user| user.roles)
            .filter(|roles| roles.iter().any(|held| held == role))
        {
            roles.retain(|held| held != role);
            row.roles = Some(roles);
        }
    }
    Ok(())
}

/// The roles of a file replace those of the same name.
fn replaced_roles(api: &Api, roles: &[SetRole]) -> Costs {
    let mut costs = Vec::new();
    for SetRole { name, rules } in roles {
        match api.get::<UserRole>(&format!("/roles/{name}"), &[]) {
            Ok(known) if Some(&known.rules) != rules.as_ref() => costs.push(format!(
                "the role {name} exists, and gets the rules of the file"
            )),
            Ok(_) | Err(CtlError::Unknown(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(costs)
}

/// Warns of users that cannot do what the file may promise. Returns how many end without a credential.
fn warn_of_rows(api: &Api, rows: &[Row]) -> Result<usize, CtlError> {
    let mut unfit = rows.iter().filter_map(|row| unfit_name(&row.name));
    if let Some(first) = unfit.next() {
        note(format_args!(
            "warning: {first} (such names: {})",
            1 + unfit.count()
        ));
    }
    let bare = rows
        .iter()
        .filter(|row| row.password.is_none() && row.hash.is_none());
    let mut bare = BTreeSet::from_iter(bare.map(|row| row.name.as_str()));
    let known = stored(api, bare.clone(), |user| {
        user.credential != Credential::None
    })?;
    if let Some(row) = rows
        .iter()
        .find(|row| row.line == 0 && known.contains_key(&row.name))
    {
        note(format_args!(
            "warning: users keep a password that the file lacks: {}, such as {:?}",
            known.len(),
            row.name
        ));
    }
    bare.retain(|name| !known.contains_key(*name));
    if let Some(first) = bare.first() {
        note(format_args!(
            "warning: users without a password or secret: {}, such as {first:?}. They can log in only by another method",
            bare.len()
        ));
    }
    Ok(bare.len())
}

/// The roles of a row replace those of its user.
fn lost_roles(api: &Api, rows: &[Row]) -> Costs {
    let names = rows
        .iter()
        .filter(|row| row.roles.is_some())
        .map(|row| row.name.as_str());
    let holders = stored(api, names.collect(), |user| !user.roles.is_empty())?;
    let mut losers = rows.iter().filter_map(|row| {
        let (before, after) = (&holders.get(&row.name)?.roles, row.roles.as_ref()?);
        Some((&row.name, before.iter().find(|role| !after.contains(role))?))
    });
    let cost = |(name, role), count: usize| {
        format!(
            "users lose roles ({count} of them; {name:?} loses {role}): queued messages that they may no longer receive are dropped"
        )
    };
    let first = losers.next();
    Ok(Vec::from_iter(
        first.map(|first| cost(first, 1 + losers.count())),
    ))
}

/// The rules of a row replace those of its user.
fn lost_rules(api: &Api, rows: &[Row]) -> Costs {
    let rows = || rows.iter().filter(|row| row.rules.is_some());
    let holders = stored(api, rows().map(|row| row.name.as_str()).collect(), |user| {
        !user.rules.is_empty()
    })?;
    let mut losers = rows().filter(|row| {
        holders
            .get(&row.name)
            .is_some_and(|user| Some(&user.rules) != row.rules.as_ref())
    });
    let cost = |first: &Row, count: usize| {
        format!(
            "users lose their own rules ({count} of them, such as {:?})",
            first.name
        )
    };
    let first = losers.next();
    Ok(Vec::from_iter(
        first.map(|first| cost(first, 1 + losers.count())),
    ))
}

fn bad_row(path: &Path, row: &Row, why: &str) -> CtlError {
    let place = match row.line {
        0 => format!("the client {:?}", row.name),
        line => format!("line {line}"),
    };
    bad_file(path, format!("{place}: {why}; nothing was changed"))
}

/// Finds a row whose user has a password or secret in the cluster.
fn first_with_credential<'a>(api: &Api, rows: &'a [Row]) -> Result<Option<&'a Row>, CtlError> {
    let names = rows.iter().map(|row| row.name.as_str());
    let taken = stored(api, names.collect(), |user| {
        user.credential != Credential::None
    })?;
    Ok(rows.iter().find(|row| taken.contains_key(&row.name)))
}

/// Each user that has one of the names, and `is_meant`. It reads only the pages that may hold such a name.
fn stored(
    api: &Api,
    names: BTreeSet<&str>,
    is_meant: fn(&User) -> bool,
) -> Result<BTreeMap<String, User>, CtlError> {
    let (mut found, mut cursor) = (BTreeMap::new(), String::new());
    for name in &names {
        while cursor.as_str() < *name {
            // A name without its last character comes before that name.
            let before = name.strip_suffix(|_| true).unwrap_or_default();
            let page: Page<User> = api.get(
                "/users",
                &[("limit", PAGE), ("cursor", before.max(&cursor))],
            )?;
            let meant = page
                .items
                .into_iter()
                .filter(|user| names.contains(user.name.as_str()) && is_meant(user));
            found.extend(meant.map(|user| (user.name.clone(), user)));
            match page.next {
                Some(next) => cursor = next,
                None => return Ok(found),
            }
        }
    }
    Ok(found)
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

fn send(
    api: &Api,
    json: bool,
    rows: Vec<Row>,
    keep_previous: bool,
    after_failure: &str,
) -> Result<Exit, CtlError> {
    let without_credential = warn_of_rows(api, &rows)?;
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
            &json!(next_batch(&mut rows, keep_previous)),
            CHANGE_MAX,
        );
        let result = result.inspect_err(|_| note(format_args!("{progress}: {after_failure}")))?;
        sum.created += result.created;
        sum.changed += result.changed;
    }
    write(&if json {
        pretty(
            &json!({ "created": sum.created, "changed": sum.changed, "without_credential": without_credential }),
        )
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

fn next_batch(rows: &mut impl Iterator<Item = Row>, keep_previous: bool) -> UserBatch {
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
        bytes += row
            .rules
            .as_ref()
            .map_or(0, |rules| json!(rules).to_string().len());
        passwords += usize::from(row.password.is_some());
        items.push(SetUser {
            keep_previous: (keep_previous && (row.password.is_some() || row.hash.is_some()))
                .then_some(true),
            name: row.name,
            password: row.password,
            password_hash: row.hash,
            disabled: row.disabled,
            roles: row.roles,
            rules: row.rules,
            ..SetUser::default()
        });
    }
    UserBatch {
        items,
        roles: Vec::new(),
    }
}
