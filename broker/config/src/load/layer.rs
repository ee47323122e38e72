//! Merges the file, the environment and the flags into one map of raw values. Each source overrides the previous one. This module
//! knows the names of keys, but not their types.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use flotte_text::{text_file, toml_hints};
use toml::de::{DeTable, DeValue};

use super::environment::Variable;
use super::error::{ConfigError, Origin};
use super::section::Given;
use crate::values::value::Raw;
use crate::{REPEATED, known_keys, listener, nearest};

/// The size limit of the file. All keys with their comments need less than a fiftieth of it.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A flag of the command line that stands for a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Flag {
    /// The flag with its dashes.
    pub flag: &'static str,
    /// The key. Listener keys have the form `listener.NAME.KEY`.
    pub key: &'static str,
    pub value: Raw,
}

/// Where the configuration comes from.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    /// The configuration file, if any.
    pub file: Option<PathBuf>,
    /// Names and values of environment variables. Unrelated variables are ignored.
    pub environment: Vec<(String, String)>,
    pub flags: Vec<Flag>,
}

impl Sources {
    /// Uses `file` and the process environment, without flags. An empty FLOTTE_CONFIG counts as unset.
    pub fn with_file(file: Option<PathBuf>) -> Self {
        let sources = Self::of_process();
        let is_unset = |(name, value): &(String, String)| name == FILE_VARIABLE && value.is_empty();
        let is_empty = |file: &PathBuf| file.as_os_str().is_empty();
        let named =
            file.filter(|file| !is_empty(file) || !sources.environment.iter().any(is_unset));
        Self {
            file: named,
            ..sources
        }
    }

    /// The environment of this process, without file and flags.
    pub fn of_process() -> Self {
        let environment = std::env::vars_os()
            .map(|(name, value)| {
                (
                    name.to_string_lossy().into_owned(),
                    value.to_string_lossy().into_owned(),
                )
            })
            .collect();
        Self {
            environment,
            ..Self::default()
        }
    }
}

/// The variable that names the configuration file if the command line does not.
pub const FILE_VARIABLE: &str = "FLOTTE_CONFIG";

/// The merged values, still untyped.
#[derive(Debug, Default)]
pub struct Layers {
    /// By full key.
    pub keys: BTreeMap<String, Given>,
    /// The tables of the repeated sections.
    pub tables: Vec<GivenTable>,
    pub errors: Vec<ConfigError>,
    pub warnings: Vec<String>,
    /// Tables without keys.
    empty_tables: Vec<(String, Origin)>,
}

/// One table of a repeated section, such as `[[listener]]`.
#[derive(Debug)]
pub struct GivenTable {
    pub section: &'static str,
    /// The table's name, not validated yet.
    pub name: String,
    /// By `SECTION.KEY`.
    pub keys: BTreeMap<String, Given>,
}

impl Layers {
    /// Reads all sources, lowest precedence first.
    pub fn gather(sources: &Sources) -> Self {
        let mut layers = Self::default();
        if let Some(path) = &sources.file {
            match text_file::read(path, FILE_BYTES_MAX) {
                Ok(text) => layers.add_file(path, &text),
                Err(error) => {
                    layers.errors.push(ConfigError::Unreadable {
                        path: path.clone(),
                        reason: error.to_string(),
                    });
                }
            }
        }
        layers.add_environment(&sources.environment);
        for flag in &sources.flags {
            let given = Given {
                raw: flag.value.clone(),
                origin: Origin::Flag(flag.flag),
            };
            layers.insert(flag.key, given);
        }
        layers.refuse_unknown_tables();
        layers
    }

    /// Reads only `text`. Errors call it `name`.
    pub fn of_text(name: &Path, text: &str) -> Self {
        let mut layers = Self::default();
        layers.add_file(name, text);
        layers.refuse_unknown_tables();
        layers
    }

    fn add_file(&mut self, path: &Path, text: &str) {
        let line_of = |at: usize| text_file::line_of(text, at);
        let (document, errors) = DeTable::parse_recoverable(text);
        if !errors.is_empty() {
            // The parsed document is unreliable after a syntax error, so report only the syntax errors.
            self.errors
                .extend(toml_hints::explained(text, &errors).map(|(line, message)| {
                    ConfigError::Syntax {
                        path: path.to_owned(),
                        line,
                        message,
                    }
                }));
            return;
        }
        let origin = |at: usize| Origin::File {
            path: path.to_owned(),
            line: line_of(at),
        };
        for (key, value) in document.get_ref() {
            let name: &str = key.get_ref().as_ref();
            match (
                REPEATED.into_iter().find(|section| *section == name),
                value.get_ref(),
            ) {
                (Some(section), DeValue::Array(items)) => {
                    for item in items.iter() {
                        self.add_table(section, item.get_ref(), &origin, origin(item.span().start));
                    }
                }
                (Some(section), _) => self.errors.push(ConfigError::NotATable {
                    origin: origin(key.span().start),
                    key: section.into(),
                }),
                (None, value) => {
                    let given = |at| origin(at);
                    flatten(
                        name,
                        value,
                        key.span().start,
                        &given,
                        &mut self.keys,
                        &mut self.empty_tables,
                    );
                }
            }
        }
    }

    fn add_table(
        &mut self,
        section: &'static str,
        item: &DeValue<'_>,
        origin_of: &dyn Fn(usize) -> Origin,
        origin: Origin,
    ) {
        let DeValue::Table(table) = item else {
            let allowed = format!("expected tables, written [[{section}]]");
            self.errors.push(ConfigError::BadValue {
                origin,
                key: section.into(),
                value: raw(item).to_string(),
                allowed,
            });
            return;
        };
        let mut keys = BTreeMap::new();
        for (key, value) in table {
            let path = format!("{section}.{}", key.get_ref());
            flatten(
                &path,
                value.get_ref(),
                key.span().start,
                origin_of,
                &mut keys,
                &mut self.empty_tables,
            );
        }
        let text = |key: &str| keys.get(key).and_then(|given| given.raw.text());
        let name = match (text(&format!("{section}.name")), section) {
            (Some(name), _) => name.to_owned(),
            // The name of a listener defaults to its protocol.
            (None, "listener") => text("listener.protocol")
                .unwrap_or("mqtt")
                .trim()
                .to_ascii_lowercase(),
            (None, _) => String::new(),
        };
        if section == "listener" {
            keys.entry("listener.name".to_owned()).or_insert(Given {
                raw: Raw::Text(name.clone()),
                origin: Origin::Default,
            });
        }
        self.tables.push(GivenTable {
            section,
            name,
            keys,
        });
    }

    fn add_environment(&mut self, environment: &[(String, String)]) {
        let mut variables: Vec<_> = environment.iter().collect();
        variables.sort();
        for (name, value) in variables {
            let origin = Origin::Environment(name.clone());
            // An env file with Windows line endings leaves a carriage return in the value.
            let value = value.trim();
            if value.is_empty() {
                if let Variable::Of(_) = Variable::new(name, value) {
                    let text = "is set but empty, and counts as not set";
                    self.warnings
                        .push(format!("the environment variable `{name}` {text}"));
                }
                continue;
            }
            match Variable::new(name, value) {
                Variable::Of(key) => {
                    let raw = Raw::Word(value.to_owned());
                    self.insert(&key, Given { raw, origin });
                }
                Variable::Wrong(nearest) => self.errors.push(ConfigError::UnknownKey {
                    origin,
                    key: name.clone(),
                    nearest,
                }),
                Variable::Idle(nearest) => {
                    let near = nearest.map(|near| format!("; the nearest known one is `{near}`"));
                    self.warnings.push(format!(
                        "the environment variable `{name}` has no effect{}",
                        near.unwrap_or_default()
                    ));
                }
                Variable::Foreign => {}
            }
        }
    }

    /// Sets a key and overrides its previous value. Creates the table of a repeated section if needed.
    fn insert(&mut self, key: &str, given: Given) {
        let named =
            split_repeated(key).and_then(|(section, rest)| Some((section, rest.split_once('.')?)));
        let Some((section, (name, rest))) = named else {
            self.keys.insert(key.to_owned(), given);
            return;
        };
        let is_it = |table: &GivenTable| table.section == section && same_word(&table.name, name);
        let at = self.tables.iter().position(is_it).unwrap_or_else(|| {
            self.tables.push(made_table(section, name, &given.origin));
            self.tables.len() - 1
        });
        self.tables[at]
            .keys
            .insert(format!("{section}.{rest}"), given);
    }

    fn refuse_unknown_tables(&mut self) {
        for (key, origin) in std::mem::take(&mut self.empty_tables) {
            if known_keys().contains(&key) {
                let raw = Raw::Table;
                self.keys.insert(key, Given { raw, origin });
                continue;
            }
            if key == "auth.password-file" && !self.keys.contains_key("auth.password-file.file") {
                let text = "has no `file`: nobody is asked for a password";
                self.warnings.push(format!("{origin}: `{key}` {text}"));
            }
            if ["auth.jwt", "auth.http"].contains(&key.as_str()) {
                self.warnings
                    .push(format!("{origin}: `{key}` is empty and has no effect"));
            }
            let below = format!("{key}.");
            let known = known_keys().iter().any(|known| known.starts_with(&below));
            if !known && !crate::SECTIONS.contains(&key.as_str()) {
                let nearest = nearest(&key);
                self.errors.push(ConfigError::UnknownKey {
                    origin,
                    key,
                    nearest,
                });
            }
        }
    }
}

/// Splits a key of a repeated section into the section and the rest.
pub fn split_repeated(key: &str) -> Option<(&'static str, &str)> {
    let (first, rest) = key.split_once('.')?;
    Some((
        REPEATED.into_iter().find(|section| *section == first)?,
        rest,
    ))
}

/// Creates a table that only a variable or flag names. If a listener's name is a protocol, it uses that protocol.
fn made_table(section: &'static str, name: &str, origin: &Origin) -> GivenTable {
    let word = |text: &str| Given {
        raw: Raw::Word(text.to_owned()),
        origin: origin.clone(),
    };
    let name = match section == "listener" && same_word(name, "mqtt-sn") {
        // The name of a variable cannot have a `-`.
        true => "mqtt-sn".to_owned(),
        false => name.to_ascii_lowercase(),
    };
    let mut keys = BTreeMap::from([(format!("{section}.name"), word(&name))]);
    if section == "listener" && ["mqtts", "ws", "wss", "unix", "mqtt-sn"].contains(&name.as_str()) {
        keys.insert("listener.protocol".to_owned(), word(&name));
    }
    GivenTable {
        section,
        name,
        keys,
    }
}

/// Compares two names, ignoring case and treating `-` as `_`.
fn same_word(left: &str, right: &str) -> bool {
    let fold = |byte: u8| {
        if byte == b'-' {
            b'_'
        } else {
            byte.to_ascii_lowercase()
        }
    };
    left.len() == right.len() && left.bytes().map(fold).eq(right.bytes().map(fold))
}

/// Puts every value below `value` into `keys` under its dotted path.
fn flatten(
    path: &str,
    value: &DeValue<'_>,
    at: usize,
    origin: &dyn Fn(usize) -> Origin,
    keys: &mut BTreeMap<String, Given>,
    empty_tables: &mut Vec<(String, Origin)>,
) {
    match value {
        DeValue::Table(table) if table.is_empty() => {
            empty_tables.push((path.to_owned(), origin(at)))
        }
        DeValue::Table(table)
            if !crate::auth::Templates::KEYS.contains(&path)
                && path != crate::metrics::CountedTopics::KEY =>
        {
            for (key, value) in table {
                let path = format!("{path}.{}", key.get_ref());
                flatten(
                    &path,
                    value.get_ref(),
                    key.span().start,
                    origin,
                    keys,
                    empty_tables,
                );
            }
        }
        value => {
            keys.insert(
                path.to_owned(),
                Given {
                    raw: raw(value),
                    origin: origin(at),
                },
            );
        }
    }
}

pub(crate) fn raw(value: &DeValue<'_>) -> Raw {
    match value {
        DeValue::Boolean(value) => Raw::Bool(*value),
        DeValue::Integer(integer) => match i64::from_str_radix(integer.as_str(), integer.radix()) {
            Ok(value) => Raw::Integer(value),
            Err(_) => Raw::Other(integer.to_string()),
        },
        DeValue::String(text) => Raw::Text(text.clone().into_owned()),
        DeValue::Array(items) => Raw::List(items.iter().map(|item| raw(item.get_ref())).collect()),
        DeValue::Float(float) => Raw::Other(float.to_string()),
        DeValue::Datetime(datetime) => Raw::Other(datetime.to_string()),
        DeValue::Table(table) => {
            let fields = table.iter();
            let fields =
                fields.map(|(key, value)| (key.get_ref().to_string(), raw(value.get_ref())));
            Raw::Fields(fields.collect())
        }
    }
}

/// The listener to use if none is configured.
pub fn default_listener() -> GivenTable {
    GivenTable {
        section: "listener",
        name: listener::Config::default().name.to_string(),
        keys: BTreeMap::new(),
    }
}
