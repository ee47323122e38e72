//! Reads users from a password file, a CSV table, a list of names, or the JSON file of Mosquitto. It does no IO, and its errors quote no credential.

pub mod dynamic_security;
mod table;
#[cfg(test)]
mod tests;

use flotte_cluster_users::check;
pub use flotte_cluster_users::check::BATCH_USERS_MAX;
use flotte_text::text_file;
use foldhash::quality::RandomState;
use hashbrown::HashMap;
use serde_json::Value;

use super::{PASSWORD_BYTES_MAX, check_hash};
use crate::problem::{Problem, Problems};
pub use table::secrets_table;

/// One user of a file. What is `None` stays as it is. It holds secrets, so it has no `Debug`.
#[derive(Default, PartialEq, Eq)]
pub struct Row {
    /// 0 in a JSON file.
    pub line: usize,
    pub name: String,
    pub password: Option<String>,
    pub hash: Option<String>,
    pub disabled: Option<bool>,
    pub roles: Option<Vec<String>>,
    pub rules: Option<Vec<Value>>,
    /// `is_superuser` is false.
    pub is_no_superuser: bool,
}

/// What a file does not say about itself.
#[derive(Debug, Default)]
pub struct Options {
    pub salt: Option<SaltPosition>,
    pub superuser_role: Option<String>,
    /// The file may be a list of names. Otherwise `ann:password` must not become a name.
    pub allows_list: bool,
}

/// Where the salt stood when the password was hashed.
#[derive(Debug, Clone, Copy)]
pub enum SaltPosition {
    Prefix,
    Suffix,
}

/// The content of a valid file.
#[derive(Default)]
pub struct Import {
    pub rows: Vec<Row>,
    /// The titles of the columns that mean nothing here.
    pub ignored: Vec<String>,
    /// The roles that the file defines, with their rules.
    pub roles: Vec<(String, Vec<Value>)>,
    /// This role must stay behind all others.
    pub last_role: Option<String>,
    /// What works differently here, or not at all.
    pub warnings: Vec<String>,
}

/// Reads a whole file whose lines end with `\n`. The error has its first few bad lines.
pub fn parse(text: &str, options: &Options) -> Result<Import, Vec<Problem>> {
    let mut problems = Problems::default();
    let import = table::parse(text, options, &mut problems).unwrap_or_else(|| Import {
        rows: lines(text, options, &mut problems),
        ..Import::default()
    });
    let mut seen = HashMap::with_capacity_and_hasher(import.rows.len(), RandomState::default());
    for row in &import.rows {
        if let Err(why) = row.check() {
            problems.add(row.line, why);
        } else if let Some(first) = seen.insert(row.name.as_str(), row.line) {
            problems.add(
                row.line,
                format!("the user {:?} is already in line {first}", row.name),
            );
        }
    }
    drop(seen);
    problems.into_result(import)
}

/// Reads a file without column titles. A name may have colons, like a MAC address.
fn lines(text: &str, options: &Options, problems: &mut Problems) -> Vec<Row> {
    let lines = || {
        (1..)
            .zip(text.lines())
            .filter(|(_, content)| !text_file::is_blank(content))
    };
    let has_hashes = lines().any(|(_, content)| name_and_hash(content).is_some());
    let mut rows = Vec::new();
    for (line, content) in lines() {
        let row = |name: &str, hash| Row {
            line,
            name: name.trim().into(),
            hash,
            ..Row::default()
        };
        match name_and_hash(content) {
            Some((name, hash)) => rows.push(row(name, Some(hash.into()))),
            None if has_hashes => problems.add(line, "not a `user:hash` line"),
            None if content.trim().contains([',', ';', '\t', '"']) => {
                problems.add(
                    line,
                    "a table needs a row of titles with `name`, such as `name,password_hash,roles`",
                );
                break;
            }
            None if options.allows_list => rows.push(row(content, None)),
            None => problems.add(
                line,
                "not a `user:hash` line, and there is no title `name` above",
            ),
        }
    }
    rows
}

fn name_and_hash(line: &str) -> Option<(&str, &str)> {
    let (name, hash) = line.rsplit_once(':')?;
    hash.trim().starts_with('$').then(|| (name, hash.trim()))
}

impl Row {
    pub fn check(&self) -> Result<(), String> {
        if self.name.contains("E+") && self.name.replace(',', ".").parse::<f64>().is_ok() {
            return Err(format!(
                "a spreadsheet has rounded the name {}: format its column as text",
                self.name
            ));
        }
        let (hash, roles) = (self.hash.as_deref(), self.roles.as_deref());
        check::user_fields(
            &self.name,
            hash.unwrap_or_default(),
            roles.unwrap_or_default(),
        )?;
        if self
            .password
            .as_ref()
            .is_some_and(|password| password.len() > PASSWORD_BYTES_MAX)
        {
            return Err(format!(
                "the password has more than {PASSWORD_BYTES_MAX} bytes"
            ));
        }
        hash.map_or(Ok(()), check_hash)
            .map_err(|error| format!("user {:?}: {error}", self.name))
    }
}
