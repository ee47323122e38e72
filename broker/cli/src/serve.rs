//! `flotte serve`: gathers the configuration, sets up logging, and hands over to the node.

use std::path::PathBuf;

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use flotte_api::Exit;
use flotte_api::output::note;
use flotte_config::{Config, FILE_VARIABLE, Flag, Loaded, Raw, Sources};
use flotte_log as log;
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

/// Runs a node until it stops. The binary provides it, so the commands do not depend on the node. A reload reads the sources again.
pub type RunNode = fn(Loaded, Sources, log::Handle) -> Exit;

/// A path parser that accepts an empty variable. Clap's own path parser rejects it.
pub fn a_file() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().map(PathBuf::from)
}

/// Reads a file that holds one short value.
fn word_in_file(path: &str) -> Result<String, String> {
    let text = flotte_text::text_file::read(path.as_ref(), 1_024).map_err(|why| why.to_string())?;
    Ok(text.trim().to_owned())
}

/// `flotte dev` sets this variable to its pid, so that its nodes exit when it dies.
pub const DEV_PARENT_VARIABLE: &str = "FLOTTE_DEV_PARENT";

#[derive(Debug, Default, Args)]
pub struct Arguments {
    /// The configuration file (TOML); `flotte config default` prints one.
    #[arg(long, value_name = "FILE", env = FILE_VARIABLE, value_parser = a_file())]
    pub config: Option<PathBuf>,
    /// The name of this node in the cluster.
    #[arg(long, value_name = "NAME")]
    pub node_name: Option<String>,
    /// The zone of this node.
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
    /// A file with the zone of this node. An empty file means no zone.
    #[arg(long, value_name = "FILE", conflicts_with = "zone", value_parser = word_in_file)]
    pub zone_file: Option<String>,
    /// Where this node keeps its data.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// The address of the listener `mqtt`.
    #[arg(long, value_name = "ADDR:PORT")]
    pub mqtt_bind: Option<String>,
    /// The address of the listener `ws`.
    #[arg(long, value_name = "ADDR:PORT")]
    pub ws_bind: Option<String>,
    /// The UDP address of the listener `mqtt-sn`.
    #[arg(long, value_name = "ADDR:PORT")]
    pub sn_bind: Option<String>,
    /// The address for other nodes.
    #[arg(long, value_name = "ADDR:PORT")]
    pub cluster_bind: Option<String>,
    /// How other nodes reach this one.
    #[arg(long, value_name = "HOST:PORT")]
    pub cluster_advertise: Option<String>,
    /// A node to contact at startup; may be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    pub join: Vec<String>,
    /// A DNS name that resolves to the nodes to contact, or an SRV name such as _flotte._tcp.example.
    #[arg(long, value_name = "HOST:PORT")]
    pub discover_dns: Option<String>,
    /// How many nodes bootstrap a new cluster.
    #[arg(long, value_name = "N")]
    pub bootstrap_expect: Option<String>,
    /// The address of the admin port.
    #[arg(long, value_name = "ADDR:PORT")]
    pub admin_bind: Option<String>,
    /// Accept clients without a user name, unless a listener's own setting forbids it.
    #[arg(long)]
    pub allow_anonymous: bool,
    /// text or json.
    #[arg(long, value_name = "FORMAT")]
    pub log_format: Option<String>,
    /// error, warn, info, debug or trace.
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
}

impl Arguments {
    /// Runs a node until it is stopped.
    pub fn run(self, run_node: RunNode) -> Exit {
        if !follow_dev_parent() {
            // `flotte dev` has already exited.
            return Exit::Done;
        }
        let sources = self.sources();
        let loaded = match Config::load(&sources) {
            Ok(loaded) => loaded,
            Err(errors) => return refused(&errors),
        };
        let log = match log::init(&loaded.config.log) {
            Ok(log) => log,
            Err(error) => {
                note(format_args!("flotte: {error}"));
                return Exit::BadConfiguration;
            }
        };
        for warning in &loaded.warnings {
            tracing::warn!("{warning}");
        }
        run_node(loaded, sources, log)
    }

    /// The configuration sources. Flags override the environment, and the environment overrides the file.
    pub fn sources(self) -> Sources {
        let sources = Sources::with_file(self.config.clone());
        Sources {
            flags: self.flags(),
            ..sources
        }
    }

    fn flags(self) -> Vec<Flag> {
        let word = |flag, key, value: Option<String>| {
            value.map(|value| Flag {
                flag,
                key,
                value: Raw::Word(value),
            })
        };
        let join = (!self.join.is_empty()).then(|| Flag {
            flag: "--join",
            key: "cluster.join",
            value: Raw::List(self.join.into_iter().map(Raw::Word).collect()),
        });
        let anonymous = self.allow_anonymous.then_some(Flag {
            flag: "--allow-anonymous",
            key: "auth.allow_anonymous",
            value: Raw::Bool(true),
        });
        [
            word("--node-name", "node.name", self.node_name),
            word("--zone", "node.zone", self.zone),
            word("--zone-file", "node.zone", self.zone_file),
            word("--data-dir", "node.data_dir", self.data_dir),
            word("--mqtt-bind", "listener.mqtt.bind", self.mqtt_bind),
            word("--ws-bind", "listener.ws.bind", self.ws_bind),
            word("--sn-bind", "listener.mqtt-sn.bind", self.sn_bind),
            word("--cluster-bind", "cluster.bind", self.cluster_bind),
            word(
                "--cluster-advertise",
                "cluster.advertise",
                self.cluster_advertise,
            ),
            join,
            word("--discover-dns", "cluster.discover_dns", self.discover_dns),
            word(
                "--bootstrap-expect",
                "cluster.bootstrap_expect",
                self.bootstrap_expect,
            ),
            word("--admin-bind", "admin.bind", self.admin_bind),
            anonymous,
            word("--log-format", "log.format", self.log_format),
            word("--log-level", "log.level", self.log_level),
        ]
        .into_iter()
        .flatten()
        .collect()
    }
}

/// Prints all configuration errors.
pub fn refused(errors: &[impl std::fmt::Display]) -> Exit {
    for error in errors {
        note(format_args!("flotte: {error}"));
    }
    Exit::BadConfiguration
}

/// If `flotte dev` started this node, requests SIGTERM when `dev` dies for any reason. Returns false if `dev` is already dead.
fn follow_dev_parent() -> bool {
    let Some(parent) = std::env::var(DEV_PARENT_VARIABLE)
        .ok()
        .and_then(|pid| pid.parse().ok())
        .and_then(Pid::from_raw)
    else {
        return true;
    };
    if let Err(error) = set_parent_process_death_signal(Some(Signal::TERM)) {
        note(format_args!(
            "flotte: this node will outlive its `flotte dev`: {error}"
        ));
        return true;
    }
    // The parent may have died before the death signal was set.
    getppid() == Some(parent)
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use flotte_config::ConfigError;

    use super::*;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn load(line: &str) -> Result<Loaded, Vec<ConfigError>> {
        let words = ["serve"]
            .into_iter()
            .chain(line.split(' ').filter(|word| !word.is_empty()));
        let arguments = CommandLine::try_parse_from(words).unwrap().arguments;
        Config::load(&Sources {
            flags: arguments.flags(),
            ..Sources::default()
        })
    }

    #[test]
    fn every_flag_reaches_its_key() {
        let config = load(
            "--node-name n1 --data-dir d --mqtt-bind 127.0.0.1:1 --cluster-bind 127.0.0.1:2 --cluster-advertise n1:2 \
             --join n2:7883 --join n3:7883 --discover-dns nodes:7883 --bootstrap-expect 3 --admin-bind 127.0.0.1:3 --allow-anonymous \
             --log-format json --log-level debug",
        )
        .unwrap()
        .config;
        assert_eq!(config.node.effective_name().as_str(), "n1");
        assert_eq!(config.node.data_dir.to_str(), Some("d"));
        assert_eq!(config.listeners[0].bind.port(), Some(1));
        assert_eq!(config.cluster.bind.port(), 2);
        assert_eq!(config.cluster.advertise.unwrap().host(), "n1");
        assert_eq!(config.cluster.join.len(), 2);
        let discover_dns = config.cluster.discover_dns.map(|name| name.to_string());
        assert_eq!(discover_dns.as_deref(), Some("nodes:7883"));
        assert_eq!(config.cluster.bootstrap_expect, Some(3));
        assert_eq!(config.admin.bind.port(), 3);
        assert_eq!(config.auth.allow_anonymous, Some(true));
        assert_eq!(config.log.format, flotte_config::log::Format::Json);
        assert_eq!(config.log.level.as_str(), "debug");
    }

    #[test]
    fn defaults_apply_without_flags() {
        assert_eq!(load("").unwrap().config, Config::default());
    }

    #[test]
    fn a_flag_error_names_the_flag_and_the_allowed_values() {
        let errors = load("--mqtt-bind here --discover-dns nodes").unwrap_err();
        let shown: Vec<String> = errors.iter().map(ConfigError::to_string).collect();
        assert_eq!(
            shown,
            [
                "flag --discover-dns: `cluster.discover_dns = \"nodes\"` is not allowed: expected a name and a port, like nodes.example:7883, or the name of SRV records, like _flotte._tcp.example",
                "flag --mqtt-bind: `listener.bind = \"here\"` is not allowed: expected an IP address or a name of this machine, and a port, like 127.0.0.1:1883, [::1]:1883 or localhost:1883, or the path of a unix socket, like unix:/run/flotte.sock",
            ]
        );
    }

    #[test]
    fn a_node_runs_without_a_dev_parent() {
        assert!(follow_dev_parent());
    }
}
