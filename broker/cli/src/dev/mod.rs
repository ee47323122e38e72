//! `flotte dev`: a local cluster. It runs `serve` processes of its own executable, shows their logs on one console, and stops
//! them on a signal. It restarts a node only on request, because a user who kills a node wants to see the others continue.

mod console;
mod nodes;
mod orders;
mod plan;
mod ready;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use flotte_api::output::{note, print};
use flotte_api::{Exit, Failure};
use futures::FutureExt as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

use nodes::{Ended, Nodes};
use plan::{NODES_MAX, Plan};

/// Nodes that are not ready after this time are reported.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long nodes may drain before they are killed. Longer than the default `cluster.drain_timeout_s`.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub struct Arguments {
    /// How many nodes. With more than five, each further node adds 10 to the ports instead of 10,000.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    nodes: u8,
    /// Spread the nodes over this many zones, named a, b, c and so on. Then type `kill c` or `start c` for all nodes of a zone.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(NODES_MAX)))]
    zones: Option<u8>,
    /// The data directory, with one subdirectory per node. Default: a temporary directory.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The MQTT port of the first node. Each further node adds 10,000.
    #[arg(long, value_name = "PORT", default_value_t = 1883, value_parser = clap::value_parser!(u16).range(1..))]
    mqtt_port: u16,
    /// The cluster port of the first node. Each further node adds 10,000.
    #[arg(long, value_name = "PORT", default_value_t = 7883, value_parser = clap::value_parser!(u16).range(1..))]
    cluster_port: u16,
    /// The admin port of the first node. Each further node adds 10,000.
    #[arg(long, value_name = "PORT", default_value_t = 8080, value_parser = clap::value_parser!(u16).range(1..))]
    admin_port: u16,
    /// The WebSocket port of the first node, for browsers (path /mqtt). Each further node adds 10,000. Default: no WebSocket.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    ws_port: Option<u16>,
    /// The UDP port for MQTT-SN of the first node, usually 1884. Each further node adds 10,000. Default: no MQTT-SN.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    sn_port: Option<u16>,
    /// Use mutual TLS between the nodes, and add TLS listeners. The certificates are created in the data directory.
    #[arg(long)]
    tls: bool,
    /// The MQTT over TLS port of the first node. Each further node adds 10,000.
    #[arg(long, value_name = "PORT", default_value_t = 8883, requires = "tls", value_parser = clap::value_parser!(u16).range(1..))]
    mqtts_port: u16,
    /// Add a separate broker named `remote`, with the ports of one more node. A bridge to it carries all topics both ways.
    #[arg(long)]
    bridge: bool,
    /// How much the nodes log: error, warn, info, debug or trace.
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    log_level: String,
}

/// Why the cluster could not start.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    #[error(
        "{flag} {port} is too high for {nodes} nodes: each further node adds {step}, and the highest port is 65535"
    )]
    PortsTooHigh {
        flag: &'static str,
        port: u16,
        nodes: u8,
        step: u16,
    },
    #[error("--zones {zones} needs a node for each zone, but --nodes is {nodes}")]
    TooManyZones { zones: u8, nodes: u8 },
    #[error("{flag} and {other} both use port {port}")]
    PortsClash {
        flag: &'static str,
        other: &'static str,
        port: u16,
    },
    #[error("the address {address} of {node} is not free: {source}; choose another with {flag}")]
    PortBusy {
        address: SocketAddr,
        node: String,
        flag: &'static str,
        source: io::Error,
    },
    #[error("{}: {source}", path.display())]
    DataDirectory { path: PathBuf, source: io::Error },
    #[error("{node} cannot be started: {source}")]
    Start { node: String, source: io::Error },
    #[error(transparent)]
    Certificates(#[from] super::dev_certs::CertsError),
    #[error("setup failed: {0}")]
    Setup(#[source] io::Error),
}

impl Failure for DevError {
    fn exit(&self) -> Exit {
        match self {
            Self::PortsTooHigh { .. } | Self::PortsClash { .. } | Self::TooManyZones { .. } => {
                Exit::Usage
            }
            Self::Certificates(error) => error.exit(),
            Self::PortBusy { .. } => Exit::CannotBind,
            Self::DataDirectory { .. } => Exit::DataDirectory,
            Self::Start { .. } | Self::Setup(_) => Exit::Refused,
        }
    }
}

impl Arguments {
    /// Runs a cluster until a signal arrives or all nodes have exited.
    pub fn run(self) -> Result<Exit, DevError> {
        let plan = Plan::make(&self)?;
        plan.check_ports()?;
        plan.write_files()?;
        // Use one thread that lives as long as this process. The kernel sends the parent death signal to a node when the thread
        // that spawned it exits, even if the process continues.
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(DevError::Setup)?;
        runtime.block_on(supervise(&plan))
    }
}

/// The signals that stop `dev`.
struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl Signals {
    fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    async fn recv(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.hangup.recv() => {}
        }
    }
}

async fn supervise(plan: &Plan) -> Result<Exit, DevError> {
    // Install the handlers before the first node starts, so no signal ends this process without stopping the nodes.
    let mut signals = Signals::listen().map_err(DevError::Setup)?;
    let mut nodes = Nodes::start(plan)?;
    let mut lines = orders::lines(plan);
    let mut readiness = std::pin::pin!(ready::all(plan));
    let mut deadline = std::pin::pin!(sleep(READY_TIMEOUT));
    let (mut is_ready, mut is_late) = (false, false);
    loop {
        tokio::select! {
            () = signals.recv() => break,
            Some(ended) = nodes.next_end() => {
                if nodes.is_empty() {
                    note(format_args!("flotte dev: {ended}; no node is left"));
                    let exit = nodes.exit_of_ended();
                    nodes.finish_logs().await;
                    return Ok(exit);
                }
                report(plan, &ended);
            }
            Some(line) = lines.recv() => orders::obey(&line, plan, &mut nodes),
            () = &mut readiness, if !is_ready => {
                is_ready = true;
                announce(plan, &nodes);
            }
            () = &mut deadline, if !is_ready && !is_late => {
                is_late = true;
                for missing in ready::missing(plan).await {
                    note(format_args!("flotte dev: still waiting for {missing}"));
                }
            }
        }
    }
    stop(nodes, &mut signals).await;
    Ok(Exit::Done)
}

/// Stops all nodes with SIGTERM, and with SIGKILL after a timeout or a second signal.
async fn stop(mut nodes: Nodes, signals: &mut Signals) {
    note("flotte dev: stopping all nodes; press Ctrl-C again to kill them");
    nodes.terminate();
    let mut limit = std::pin::pin!(sleep(STOP_TIMEOUT).fuse());
    loop {
        tokio::select! {
            ended = nodes.next_end() => match ended {
                Some(ended) if !ended.is_success() => note(format_args!("flotte dev: {ended}")),
                Some(_) => {}
                None => break,
            },
            () = signals.recv() => nodes.kill(),
            () = &mut limit => nodes.kill(),
        }
    }
    nodes.finish_logs().await;
}

fn report(plan: &Plan, ended: &Ended) {
    note(format_args!("flotte dev: {ended}; the others continue"));
    if let Some(node) = plan.nodes.iter().find(|node| node.name == ended.name) {
        note(format_args!(
            "flotte dev: to start it again: {}",
            plan.command_line(node)
        ));
    }
}

/// Prints the addresses and example commands. A closed stdout is ignored.
fn announce(plan: &Plan, nodes: &Nodes) {
    let mut text = format!("\n{} nodes are ready:\n", plan.nodes.len());
    for node in &plan.nodes {
        let pid = nodes
            .pid_of(&node.name)
            .map_or_else(|| "ended".to_owned(), |pid| format!("pid {pid}"));
        let mqtts = node.mqtts.map(|mqtts| format!("  mqtts {mqtts}"));
        let ws = node.ws.map(|ws| format!("  ws://{ws}/mqtt"));
        let sn = node.sn.map(|sn| format!("  mqtt-sn {sn}"));
        let zone = node.zone.as_ref().map(|zone| format!("  zone {zone}"));
        text.push_str(&format!(
            "  {}{}  mqtt {}{}{}{}  admin http://{}  {pid}\n",
            node.name,
            zone.unwrap_or_default(),
            node.mqtt,
            mqtts.unwrap_or_default(),
            ws.unwrap_or_default(),
            sn.unwrap_or_default(),
            node.admin
        ));
    }
    if let Some(mqtts) = plan.nodes.first().and_then(|node| node.mqtts) {
        let ca = flotte_api::output::shell_word(&plan.certs.join("ca.pem").to_string_lossy());
        text.push_str(&format!(
            "\nThe nodes use mutual TLS. For a client with TLS, use: -p {} --cafile {ca}\n",
            mqtts.port()
        ));
    }
    if plan.remote().is_some() {
        text.push_str("\nThe node `remote` is another broker. Messages reach it over the bridge: see `ctl bridges`.\n");
    }
    if let (Some(first), Some(last)) = (plan.nodes.first(), plan.nodes.last()) {
        let (from, to) = (last.mqtt.port(), first.mqtt.port());
        let flotte = plan::program();
        text.push_str(&format!(
            "\nThe web page: http://{admin}/\n\
             \nTry it:\n\
             \x20 mosquitto_pub -p {to} -t try/it -m hello -q 1 -r\n\
             \x20 mosquitto_sub -p {from} -t 'try/#' -C 1 -v\n\
             or\n\
             \x20 {flotte} pub -p {to} -t try/it -m hello -q 1 -r\n\
             \x20 {flotte} sub -p {from} -t 'try/#' -C 1 -v\n\
             \x20 {flotte} ctl --url http://{admin} status\n\
             Kill a node (kill -9 PID) and the others continue. Ctrl-C stops all.\n\n",
            admin = first.admin
        ));
    }
    if plan.has_zones() {
        text.push_str(&format!("{}\n\n", orders::usage(plan)));
    }
    let _ = print(&text);
}
