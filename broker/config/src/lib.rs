//! The configuration: every key with its type, default and meaning, read from file, environment and flags, checked as a whole
//! before anything starts. It opens nothing and starts nothing.
//!
//! Each section is a module with its own `Config`, declared with `section!`. The top-level `Config` only nests them.
//! The precedence is flag > environment > file > default. Every effective value records its origin.

mod load;
pub mod memory;
mod sections;
mod validate;
mod values;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::OnceLock;

pub use load::environment::Variable;
pub use load::error::{ConfigError, Origin, SetupError};
pub use load::layer::{FILE_VARIABLE, Flag, Sources};
pub use load::print::{default_file, effective_values};
pub use load::reference::reference;
pub use load::section::{Effective, Reload};
pub use sections::{
    acl, admin, auth, bridge, cluster, durability, limits, listener, log, metrics, mqtt, node,
    otlp, retained, session, shared, sinks, sn, sparkplug, sys,
};
pub use validate::limits::{Capacity, limit_warnings};
pub use values::address::Address;
pub use values::discover::DiscoverDns;
pub use values::size::{NoSize, Size};
pub use values::types::{HostPort, ListenerName, NoHostPort, NodeName, ZoneName};
pub use values::url::Url;
pub use values::value::{Raw, quoted};
pub use values::{host, network};

use load::layer::{GivenTable, Layers, default_listener};
use load::section::{Key, Reader, Section};

/// The sections that may occur several times. Each of their tables has a name, and its keys have the form `SECTION.NAME.KEY`.
const REPEATED: [&str; 2] = [listener::Config::NAME, bridge::Config::NAME];

macro_rules! config {
    ($($(#[$doc:meta])* $section:ident),+ $(,)?) => {
        /// The whole configuration, checked.
        #[derive(Debug, Clone, PartialEq)]
        pub struct Config {
            /// Where clients connect; at least one, with different names.
            pub listeners: Vec<listener::Config>,
            /// The connections to other brokers, with different names.
            pub bridges: Vec<bridge::Config>,
            $($(#[$doc])* pub $section: $section::Config,)+
        }

        impl Default for Config {
            fn default() -> Self {
                Self { listeners: vec![listener::Config::default()], bridges: Vec::new(), $($section: Default::default()),+ }
            }
        }

        /// The names of all sections but [`REPEATED`].
        const SECTIONS: &[&str] = &[$(<$section::Config as Section>::NAME),+];

        /// Every section but [`REPEATED`]: name, meaning, keys.
        fn sections() -> Vec<SectionKeys> {
            vec![$(SectionKeys::of::<$section::Config>()),+]
        }

        impl Config {
            fn read(layers: &mut Layers, effective: &mut Vec<Effective>) -> Self {
                let tables = std::mem::take(&mut layers.tables).into_iter();
                let (given, bridges): (Vec<_>, Vec<_>) = tables.partition(|table| table.section == "listener");
                let mut listeners = Vec::new();
                for mut given in if given.is_empty() { vec![default_listener()] } else { given } {
                    listeners.push(read_listener(&mut given, &mut layers.errors, effective));
                }
                Self {
                    listeners,
                    bridges: bridges.into_iter().map(|mut given| read_table(&mut given, &mut layers.errors, effective)).collect(),
                    $($section: read_section(layers, effective)),+
                }
            }
        }
    };
}

config! {
    node,
    mqtt,
    session,
    retained,
    shared,
    durability,
    cluster,
    auth,
    acl,
    limits,
    admin,
    metrics,
    otlp,
    log,
    sys,
    sinks,
    sparkplug,
}

/// A configuration that is safe to start with.
#[derive(Debug, Clone)]
pub struct Loaded {
    pub config: Config,
    /// Every effective value with its origin, listeners first.
    pub effective: Vec<Effective>,
    /// Settings that are allowed but probably unintended.
    pub warnings: Vec<String>,
}

impl Config {
    /// Reads and checks everything. All errors are found, not only the first.
    pub fn load(sources: &Sources) -> Result<Loaded, Vec<ConfigError>> {
        Self::check(Layers::gather(sources))
    }

    /// Like `load`, for the text of a file alone. Errors call it `name`.
    pub fn load_text(name: &Path, text: &str) -> Result<Loaded, Vec<ConfigError>> {
        Self::check(Layers::of_text(name, text))
    }

    fn check(mut layers: Layers) -> Result<Loaded, Vec<ConfigError>> {
        let mut effective = Vec::new();
        let config = Self::read(&mut layers, &mut effective);
        let mut errors = layers.errors;
        let unread = layers.keys.into_iter();
        errors.extend(unread.map(|(key, given)| unknown(key, given.origin)));
        let mut warnings = layers.warnings;
        // Skip the cross-key rules if a key is invalid: they would report the same mistake again.
        if errors.is_empty() {
            let mut checked = validate::Checked {
                config: &config,
                effective: &effective,
                errors,
                warnings,
            };
            checked.run();
            errors = checked.errors;
            warnings = checked.warnings;
        }
        if errors.is_empty() {
            return Ok(Loaded {
                config,
                effective,
                warnings,
            });
        }
        errors.sort_by_cached_key(position);
        Err(errors)
    }

    pub fn max_qos(&self, listener: &listener::Config) -> flotte_mqtt::QoS {
        listener
            .max_qos
            .map_or(self.mqtt.max_qos, |qos| qos.min(self.mqtt.max_qos))
    }

    /// How many topic aliases a client of `listener` may use.
    pub fn topic_alias_maximum(&self, listener: &listener::Config) -> u16 {
        listener
            .topic_alias_maximum
            .unwrap_or(self.mqtt.topic_alias_limit())
    }

    /// Tells whether the operator has set that number.
    pub fn sets_topic_aliases(&self, listener: &listener::Config) -> bool {
        listener.topic_alias_maximum.is_some() || self.mqtt.topic_alias_maximum.is_some()
    }
}

/// Whether only this machine reaches `address`.
pub fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

/// The static description of a section.
struct SectionKeys {
    name: &'static str,
    about: &'static [&'static str],
    keys: Vec<Key>,
}

impl SectionKeys {
    fn of<S: Section>() -> Self {
        Self {
            name: S::NAME,
            about: S::ABOUT,
            keys: S::keys(),
        }
    }
}

fn read_section<S: Section>(layers: &mut Layers, effective: &mut Vec<Effective>) -> S {
    let Layers { keys, errors, .. } = layers;
    S::read(&mut Reader {
        section: S::NAME.to_owned(),
        given: keys,
        effective,
        errors,
    })
}

fn read_listener(
    given: &mut GivenTable,
    errors: &mut Vec<ConfigError>,
    effective: &mut Vec<Effective>,
) -> listener::Config {
    let has_bind = given.keys.contains_key("listener.bind");
    let mut config: listener::Config = read_table(given, errors, effective);
    if !has_bind {
        config.bind = config.default_bind();
        let key = format!("listener.{}.bind", given.name);
        if let Some(bind) = effective.iter_mut().rfind(|value| value.key == key) {
            bind.value = values::value::Setting::to_toml(&config.bind);
        }
    }
    config
}

/// Reads one table of a repeated section.
fn read_table<S: Section>(
    given: &mut GivenTable,
    errors: &mut Vec<ConfigError>,
    effective: &mut Vec<Effective>,
) -> S {
    let first = effective.len();
    let config = S::read(&mut Reader {
        section: S::NAME.to_owned(),
        given: &mut given.keys,
        effective,
        errors,
    });
    // Add the table's name to its keys, so users can tell the tables apart.
    if !given.name.is_empty() {
        for value in &mut effective[first..] {
            value
                .key
                .insert_str(S::NAME.len(), &format!(".{}", given.name));
        }
    }
    let unread = std::mem::take(&mut given.keys).into_iter();
    errors.extend(unread.map(|(key, given)| unknown(key, given.origin)));
    config
}

/// Builds the error for a key that no section has consumed.
fn unknown(key: String, origin: Origin) -> ConfigError {
    let below = format!("{key}.");
    let is_table = SECTIONS.contains(&key.as_str())
        || known_keys().iter().any(|known| known.starts_with(&below));
    if is_table {
        return ConfigError::NotATable { origin, key };
    }
    let nearest = nearest(&key);
    ConfigError::UnknownKey {
        origin,
        key,
        nearest,
    }
}

/// The reload behaviour of `key`. The key is written as in an [`Effective`] value.
pub fn reload_of(key: &str) -> Reload {
    let (section, rest) = key.split_once('.').unwrap_or((key, ""));
    let name = match REPEATED.contains(&section) {
        true => rest.split_once('.').map_or(rest, |(_, key)| key),
        false => rest,
    };
    let sections = all_sections();
    let keys = sections.iter().filter(|known| known.name == section);
    let mut keys = keys.flat_map(|known| &known.keys);
    keys.find(|known| known.name == name)
        .map_or(Reload::Nothing, |known| known.reload)
}

/// All sections, in documentation order.
fn all_sections() -> Vec<SectionKeys> {
    let mut all = sections();
    all.insert(1, SectionKeys::of::<listener::Config>());
    all.push(SectionKeys::of::<bridge::Config>());
    all
}

/// All known keys as `SECTION.KEY`. The keys of a repeated section have no name.
fn known_keys() -> &'static [String] {
    static KEYS: OnceLock<Vec<String>> = OnceLock::new();
    KEYS.get_or_init(|| {
        let full = |section: &SectionKeys| -> Vec<String> {
            section
                .keys
                .iter()
                .map(|key| format!("{}.{}", section.name, key.name))
                .collect()
        };
        all_sections().iter().flat_map(full).collect()
    })
}

/// The known key or section that was probably meant by `key`.
fn nearest(key: &str) -> Option<String> {
    let key = key.to_ascii_lowercase();
    let last = |key: &str| key.rsplit('.').next().unwrap_or_default().to_owned();
    let sections = SECTIONS
        .iter()
        .chain(&REPEATED)
        .map(|section| (*section).to_owned());
    let score = |known: &String| {
        let whole = strsim::jaro_winkler(known, &key);
        // Also match a correct key in the wrong section.
        let tail = strsim::normalized_damerau_levenshtein(&last(known), &last(&key));
        let apart = strsim::normalized_damerau_levenshtein(known, &key);
        apart.max(if tail > 0.8 {
            0.5 + tail / 4.0 + whole / 8.0
        } else {
            0.0
        })
    };
    known_keys()
        .iter()
        .cloned()
        .chain(sections)
        .map(|known| (score(&known), known))
        .filter(|(score, _)| *score > 0.6)
        .max_by(|left, right| left.0.total_cmp(&right.0))
        .map(|(_, known)| known)
}

/// The sort key of an error: file errors by line, then environment errors, then flag errors.
fn position(error: &ConfigError) -> (Origin, String) {
    match error {
        ConfigError::Unreadable { path, .. } => (
            Origin::File {
                path: path.clone(),
                line: 0,
            },
            String::new(),
        ),
        ConfigError::Syntax { path, line, .. } => (
            Origin::File {
                path: path.clone(),
                line: *line,
            },
            String::new(),
        ),
        ConfigError::UnknownKey { origin, key, .. }
        | ConfigError::NotATable { origin, key }
        | ConfigError::BadValue { origin, key, .. }
        | ConfigError::Refused { origin, key, .. } => (origin.clone(), key.clone()),
    }
}

#[cfg(test)]
mod tests;
