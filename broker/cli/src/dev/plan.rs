//! Plans the nodes of a `dev` cluster: names, addresses, directories and command lines. This module checks that the addresses are
//! free and creates directories, but starts no process.

use std::ffi::OsString;
use std::fs::DirBuilder;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use flotte_api::output::shell_word;
use flotte_config::Variable;

use super::{Arguments, DevError};
use crate::dev_certs;

/// One machine has no use for more.
pub const NODES_MAX: u8 = 24;
/// The port offset from one node to the next.
const PORT_STEP: u16 = 10_000;
/// More nodes would need ports above 65,535, so they get the small offset.
const WIDE_NODES_MAX: u8 = 5;
const SMALL_PORT_STEP: u16 = 10;
/// The name of the node that `--bridge` adds. It is not a member of the cluster.
const REMOTE: &str = "remote";

/// The nodes of a cluster on this machine.
#[derive(Debug)]
pub struct Plan {
    pub nodes: Vec<NodePlan>,
    pub log_level: String,
    /// With `--tls` or `--bridge`, this directory holds the certificates and the configuration files.
    pub certs: PathBuf,
    /// The temporary directory. It is deleted with its content when the plan is dropped.
    _scratch: Option<ScratchDirectory>,
}

#[derive(Debug)]
pub struct NodePlan {
    pub name: String,
    pub zone: Option<String>,
    pub mqtt: SocketAddr,
    pub mqtts: Option<SocketAddr>,
    pub ws: Option<SocketAddr>,
    pub sn: Option<SocketAddr>,
    pub cluster: SocketAddr,
    pub admin: SocketAddr,
    pub data_dir: PathBuf,
}

impl Plan {
    /// Gives every node its name, addresses and directory.
    pub fn make(arguments: &Arguments) -> Result<Self, DevError> {
        let (nodes, zones) = (arguments.nodes, arguments.zones);
        if let Some(zones) = zones.filter(|zones| *zones > nodes) {
            return Err(DevError::TooManyZones { zones, nodes });
        }
        let count = nodes + u8::from(arguments.bridge);
        let step = if nodes <= WIDE_NODES_MAX {
            PORT_STEP
        } else {
            SMALL_PORT_STEP
        };
        check_bases(arguments, count, step)?;
        let mqtts_port = arguments.tls.then_some(arguments.mqtts_port);
        let address = |base, index| address(base, index, step);
        let (data_dir, scratch) = match &arguments.data_dir {
            Some(path) => (absolute(path)?, None),
            None => {
                let scratch = ScratchDirectory::make()?;
                (scratch.0.clone(), Some(scratch))
            }
        };
        let node = |index: u8| {
            let is_member = index < arguments.nodes;
            let name = if is_member {
                format!("dev-{}", index + 1)
            } else {
                REMOTE.to_owned()
            };
            let zone = zones.map(|zones| char::from(b'a' + index % zones).to_string());
            Some(NodePlan {
                zone: zone.filter(|_| is_member),
                mqtt: address(arguments.mqtt_port, index)?,
                mqtts: mqtts_port
                    .filter(|_| is_member)
                    .and_then(|port| address(port, index)),
                ws: arguments.ws_port.and_then(|port| address(port, index)),
                sn: arguments.sn_port.and_then(|port| address(port, index)),
                cluster: address(arguments.cluster_port, index)?,
                admin: address(arguments.admin_port, index)?,
                data_dir: data_dir.join(&name),
                name,
            })
        };
        let nodes = (0..count).filter_map(node).collect();
        Ok(Self {
            nodes,
            log_level: arguments.log_level.clone(),
            certs: data_dir.join("certs"),
            _scratch: scratch,
        })
    }

    /// Checks that all addresses are free, before any node starts.
    pub fn check_ports(&self) -> Result<(), DevError> {
        for node in &self.nodes {
            let all = [
                ("--mqtt-port", Some(node.mqtt)),
                ("--cluster-port", Some(node.cluster)),
                ("--admin-port", Some(node.admin)),
                ("--ws-port", node.ws),
                ("--sn-port", node.sn),
                ("--mqtts-port", node.mqtts),
            ];
            for (flag, address) in all {
                let Some(address) = address else { continue };
                let bound = match flag {
                    "--sn-port" => UdpSocket::bind(address).map(drop),
                    _ => TcpListener::bind(address).map(drop),
                };
                bound.map_err(|source| DevError::PortBusy {
                    address,
                    node: node.name.clone(),
                    flag,
                    source,
                })?;
            }
        }
        Ok(())
    }

    pub fn has_zones(&self) -> bool {
        self.nodes.iter().any(|node| node.zone.is_some())
    }

    /// The broker on the other side of the bridge.
    pub fn remote(&self) -> Option<&NodePlan> {
        self.nodes.last().filter(|node| node.name == REMOTE)
    }

    /// Writes the files for `--tls` and `--bridge`. Keeps the certificates of an earlier run, because clients may trust them.
    pub fn write_files(&self) -> Result<(), DevError> {
        for node in &self.nodes {
            let Some(path) = self.config_of(node) else {
                continue;
            };
            let mut text = String::new();
            if let Some(mqtts) = node.mqtts {
                if !self.certs.join("ca.pem").exists() {
                    dev_certs::create(&self.certs, &[], dev_certs::VALID_DAYS)?;
                }
                text = dev_certs::configuration(&self.certs, &mqtts.to_string());
            }
            if let Some(remote) = self.remote() {
                text += &format!(
                    "\n[[bridge]]\nname = \"{REMOTE}\"\naddress = \"{}\"\ndirection = \"both\"\ntopics = [\"#\"]\nqos = 2\nbackoff_max_ms = 1000\n",
                    remote.mqtt
                );
            }
            let written =
                std::fs::create_dir_all(&self.certs).and_then(|()| std::fs::write(&path, text));
            written.map_err(|source| DevError::DataDirectory { path, source })?;
        }
        Ok(())
    }

    fn config_of(&self, node: &NodePlan) -> Option<PathBuf> {
        let has_bridge = self.remote().is_some() && node.name != REMOTE;
        (node.mqtts.is_some() || has_bridge).then(|| self.certs.join(format!("{}.toml", node.name)))
    }

    /// The command line arguments that start `node`.
    pub fn arguments_of(&self, node: &NodePlan) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec!["serve".into()];
        let mut flag = |flag: &str, value: OsString| arguments.extend([flag.into(), value]);
        if let Some(path) = self.config_of(node) {
            flag("--config", path.into());
        }
        flag("--node-name", node.name.clone().into());
        if let Some(zone) = &node.zone {
            flag("--zone", zone.into());
        }
        flag("--data-dir", node.data_dir.clone().into());
        flag("--mqtt-bind", node.mqtt.to_string().into());
        if let Some(ws) = node.ws {
            flag("--ws-bind", ws.to_string().into());
        }
        if let Some(sn) = node.sn {
            flag("--sn-bind", sn.to_string().into());
        }
        flag("--cluster-bind", node.cluster.to_string().into());
        flag("--admin-bind", node.admin.to_string().into());
        let is_fellow = |other: &&NodePlan| (other.name == REMOTE) == (node.name == REMOTE);
        let fellows = self.nodes.iter().filter(is_fellow);
        for other in fellows.clone() {
            flag("--join", other.cluster.to_string().into());
        }
        flag("--bootstrap-expect", fellows.count().to_string().into());
        flag("--log-level", self.log_level.clone().into());
        arguments
    }

    /// The command that starts `node`, quoted for a shell. It has the configuration from the environment, which another shell lacks.
    pub fn command_line(&self, node: &NodePlan) -> String {
        let words = self.arguments_of(node);
        let quoted = words.iter().map(|word| shell_word(&word.to_string_lossy()));
        let lossy = |text: OsString| text.to_string_lossy().into_owned();
        settings(std::env::vars_os().map(|(name, value)| (lossy(name), lossy(value))))
            .into_iter()
            .chain([program()])
            .chain(quoted)
            .collect::<Vec<_>>()
            .join(" ")
    }
}

/// The words of an `env` command that sets those `variables` which are configuration keys. Empty if there is none.
fn settings(variables: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let keys =
        variables.filter(|(name, value)| matches!(Variable::new(name, value), Variable::Of(_)));
    let mut words =
        Vec::from_iter(keys.map(|(name, value)| format!("{name}={}", shell_word(&value))));
    words.sort_unstable();
    if !words.is_empty() {
        words.insert(0, "env".into());
    }
    words
}

/// Checks that the ports of `count` nodes exist, and that no two are the same.
fn check_bases(arguments: &Arguments, count: u8, step: u16) -> Result<(), DevError> {
    let bases = [
        ("--mqtt-port", Some(arguments.mqtt_port)),
        ("--cluster-port", Some(arguments.cluster_port)),
        ("--admin-port", Some(arguments.admin_port)),
        ("--ws-port", arguments.ws_port),
        ("--sn-port", arguments.sn_port),
        (
            "--mqtts-port",
            arguments.tls.then_some(arguments.mqtts_port),
        ),
    ];
    let bases = bases.map(|(flag, port)| Some((flag, port?)));
    let bases: Vec<_> = bases.into_iter().flatten().collect();
    for (at, &(flag, port)) in bases.iter().enumerate() {
        if address(port, count - 1, step).is_none() {
            return Err(DevError::PortsTooHigh {
                flag,
                port,
                nodes: count,
                step,
            });
        }
        for (other, taken) in &bases[..at] {
            // Base ports also clash if they differ by the port offset between any two nodes.
            let apart = port.abs_diff(*taken);
            if apart.is_multiple_of(step) && apart / step < u16::from(count) {
                return Err(DevError::PortsClash {
                    flag,
                    other,
                    port: port.max(*taken),
                });
            }
        }
    }
    Ok(())
}

fn address(base: u16, index: u8, step: u16) -> Option<SocketAddr> {
    let port = base.checked_add(u16::from(index).checked_mul(step)?)?;
    Some((Ipv4Addr::LOCALHOST, port).into())
}

fn absolute(path: &Path) -> Result<PathBuf, DevError> {
    let made = std::fs::create_dir_all(path).and_then(|()| path.canonicalize());
    made.map_err(|source| DevError::DataDirectory {
        path: path.to_owned(),
        source,
    })
}

/// The shell command for this executable: `flotte` if PATH resolves to it, otherwise its path.
pub fn program() -> String {
    let name = "flotte";
    let Ok(here) = std::env::current_exe() else {
        return name.to_owned();
    };
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|folder| folder.join(name));
    let found = found
        .filter(|file| file.is_file())
        .map(|file| file.canonicalize());
    if found.take(1).flatten().any(|file| file == here) {
        return name.to_owned();
    }
    let below = std::env::current_dir().ok();
    let below = below.and_then(|folder| here.strip_prefix(folder).ok());
    let below = below.map(|below| match below.components().count() {
        // Add `./`, or the shell would search PATH.
        1 => Path::new(".").join(below),
        _ => below.to_owned(),
    });
    shell_word(&below.unwrap_or(here).to_string_lossy())
}

/// A new directory for this process alone.
#[derive(Debug)]
struct ScratchDirectory(PathBuf);

impl ScratchDirectory {
    fn make() -> Result<Self, DevError> {
        let name = format!(
            "flotte-dev-{}-{:08x}",
            std::process::id(),
            rand::random::<u32>()
        );
        let path = std::env::temp_dir().join(name);
        // This fails if the path exists, so an existing directory is never reused.
        DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(|source| DevError::DataDirectory {
                path: path.clone(),
                source,
            })?;
        Ok(Self(path))
    }
}

impl Drop for ScratchDirectory {
    fn drop(&mut self) {
        match std::fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                super::note(format_args!(
                    "flotte dev: cannot remove {}: {error}",
                    self.0.display()
                ));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use flotte_api::{Exit, Failure as _};

    use super::*;

    #[derive(Debug, Parser)]
    struct CommandLine {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn plan(line: &str) -> Result<Plan, DevError> {
        let words = ["dev"]
            .into_iter()
            .chain(line.split(' ').filter(|word| !word.is_empty()));
        Plan::make(&CommandLine::try_parse_from(words).unwrap().arguments)
    }

    #[test]
    fn the_other_side_of_the_bridge_is_a_cluster_of_its_own() {
        let plan = plan("--bridge --nodes 2").unwrap();
        plan.write_files().unwrap();
        let (member, remote) = (
            plan.command_line(&plan.nodes[0]),
            plan.command_line(&plan.nodes[2]),
        );
        assert!(
            member.contains("--join 127.0.0.1:17883 --bootstrap-expect 2"),
            "{member}"
        );
        assert!(
            remote.contains("28080 --join 127.0.0.1:27883 --bootstrap-expect 1"),
            "{remote}"
        );
        let sources = flotte_config::Sources {
            file: plan.config_of(&plan.nodes[0]),
            ..Default::default()
        };
        let config = flotte_config::Config::load(&sources).unwrap().config;
        assert_eq!(config.bridges[0].remotes()[0].at.port(), 21883);
    }

    #[test]
    fn ports_increase_by_ten_thousand_per_node() {
        let plan = plan("").unwrap();
        let ports: Vec<[u16; 3]> = plan
            .nodes
            .iter()
            .map(|node| [node.mqtt.port(), node.cluster.port(), node.admin.port()])
            .collect();
        assert_eq!(
            ports,
            [
                [1883, 7883, 8080],
                [11883, 17883, 18080],
                [21883, 27883, 28080]
            ]
        );
    }

    #[test]
    fn each_node_gets_all_join_addresses_and_the_node_count() {
        let plan = plan(
            "--nodes 2 --mqtt-port 2000 --cluster-port 3000 --admin-port 4000 --log-level debug",
        )
        .unwrap();
        let second = &plan.nodes[1];
        assert_eq!(second.ws, None);
        let expected = format!(
            "{} serve --node-name dev-2 --data-dir {} --mqtt-bind 127.0.0.1:12000 --cluster-bind 127.0.0.1:13000 \
             --admin-bind 127.0.0.1:14000 --join 127.0.0.1:3000 --join 127.0.0.1:13000 --bootstrap-expect 2 --log-level debug",
            program(),
            second.data_dir.display()
        );
        assert_eq!(plan.command_line(second), expected);
    }

    #[test]
    fn many_nodes_get_close_ports_and_take_turns_in_the_zones() {
        let nine =
            plan("--nodes 9 --zones 3 --bridge --tls --ws-port 8083 --sn-port 1884").unwrap();
        let zones = nine
            .nodes
            .iter()
            .map(|node| node.zone.as_deref().unwrap_or("-"));
        assert_eq!(zones.collect::<String>(), "abcabcabc-");
        let line = nine.command_line(&nine.nodes[8]);
        assert!(
            line.contains(" --zone c ") && line.contains(" --mqtt-bind 127.0.0.1:1963 "),
            "{line}"
        );
        assert_eq!(plan("--nodes 24 --zones 24").unwrap().nodes.len(), 24);
        assert_eq!(plan("--zones 4").unwrap_err().exit(), Exit::Usage);
        let clash = plan("--nodes 9 --admin-port 1903").unwrap_err();
        assert!(matches!(clash, DevError::PortsClash { port: 1903, .. }));
    }

    #[test]
    fn ws_port_adds_websocket_listeners() {
        let plan = plan("--ws-port 8083").unwrap();
        let ports: Vec<_> = plan.nodes.iter().filter_map(|node| node.ws).collect();
        let ports: Vec<u16> = ports.iter().map(SocketAddr::port).collect();
        assert_eq!(ports, [8083, 18083, 28083]);
        let line = plan.command_line(&plan.nodes[1]);
        assert!(line.contains(" --ws-bind 127.0.0.1:18083 "), "{line}");
    }

    #[test]
    fn sn_port_adds_gateways() {
        let plan = plan("--sn-port 1884").unwrap();
        let line = plan.command_line(&plan.nodes[1]);
        assert!(line.contains(" --sn-bind 127.0.0.1:11884 "), "{line}");
    }

    #[test]
    fn ports_that_do_not_fit_are_bad_usage() {
        let too_high = plan("--nodes 5 --admin-port 26000").unwrap_err();
        assert!(matches!(
            too_high,
            DevError::PortsTooHigh {
                flag: "--admin-port",
                ..
            }
        ));
        let clash = plan("--mqtt-port 1883 --cluster-port 11883").unwrap_err();
        assert!(matches!(clash, DevError::PortsClash { port: 11883, .. }));
        assert_eq!((too_high.exit(), clash.exit()), (Exit::Usage, Exit::Usage));
        let clash = plan("--ws-port 18080").unwrap_err();
        assert!(matches!(
            clash,
            DevError::PortsClash {
                flag: "--ws-port",
                ..
            }
        ));
        plan("--nodes 1 --mqtt-port 1883 --cluster-port 11883").unwrap();
    }

    #[test]
    fn a_busy_port_is_named() {
        // Occupy a port that is low enough to add a second node's offset.
        let taken = (20_000..21_000)
            .find_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok())
            .unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = plan(&format!("--nodes 1 --admin-port {port}"))
            .unwrap()
            .check_ports()
            .unwrap_err();
        // Do not check which port is reported: the default ports may also be in use on this machine.
        let busy = matches!(error, DevError::PortBusy { ref node, .. } if node == "dev-1");
        assert!(busy, "{error}");
        assert_eq!(error.exit(), Exit::CannotBind);
    }

    #[test]
    fn only_a_temporary_data_directory_is_deleted() {
        let scratch = plan("").unwrap();
        let path = scratch.nodes[0].data_dir.parent().unwrap().to_owned();
        assert!(path.is_dir());
        drop(scratch);
        assert!(!path.exists());

        let dir = tempfile::tempdir().unwrap();
        let given = dir.path().join("data dir");
        let arguments = ["dev", "--data-dir", given.to_str().unwrap()];
        let plan = Plan::make(&CommandLine::try_parse_from(arguments).unwrap().arguments).unwrap();
        assert!(
            plan.command_line(&plan.nodes[0])
                .contains("/data dir/dev-1'")
        );
        drop(plan);
        assert!(given.is_dir());
    }

    #[test]
    fn a_node_starts_again_with_the_keys_from_the_environment_and_without_credentials() {
        let all = [
            ("HOME", "/"),
            ("FLOTTE_PASSWORD", "secret"),
            ("FLOTTE_SYS__PRESENCE", "true"),
            ("FLOTTE_AUTH__CLUSTER", "{}"),
        ];
        let words = |count| {
            settings(
                all.into_iter()
                    .take(count)
                    .map(|(name, value)| (name.into(), value.into())),
            )
            .join(" ")
        };
        assert_eq!(words(2), "");
        assert_eq!(
            words(4),
            "env FLOTTE_AUTH__CLUSTER='{}' FLOTTE_SYS__PRESENCE=true"
        );
    }
}
