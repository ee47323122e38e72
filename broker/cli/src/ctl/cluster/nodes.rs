//! The commands about the nodes themselves: what they are, how busy they are, and orders to one of them.

use std::time::SystemTime;

use clap::Subcommand;
use flotte_api::Exit;
use flotte_api::nodes::{Certificate, Listener, Member, Overview, Sample, Trouble};
use flotte_api::operations::{Drain, LogLevel};
use flotte_api::output::note;
use flotte_api::page::Page;
use serde_json::{Value, json};

use super::doctor;
use super::status;
use crate::ctl::backup::transfer::size;
use crate::ctl::costs::{self, Consent};
use crate::ctl::http::{Api, CtlError};
use crate::ctl::show::{duration, or_dash, yes_or_no};
use crate::ctl::table::Table;
use crate::ctl::{Arguments, list, write};

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// The members of the cluster, with uptime, version, clients and log level.
    Nodes,
    /// The problems and the current load of all nodes. With --json: the samples of the last ten minutes.
    Overview,
    /// Check the open files, clocks, disks, names, ports, certificates and versions of all nodes, and what the cluster would
    /// survive. Says how to mend what is wrong, and exits with 1 if a check fails.
    Doctor,
    /// The listeners of all nodes.
    Listeners,
    /// The certificates that the nodes present, and when they expire.
    Certificates,
    /// Make a node redirect its clients to other nodes and reject new clients.
    Drain {
        /// Stop the node after the drain.
        #[arg(long)]
        stop: bool,
        /// Cancel the drain, so the node accepts clients again.
        #[arg(long, conflicts_with = "stop")]
        undo: bool,
        /// The name of the node. Default: the contacted node.
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Change the log level of a node until its next reload.
    Log {
        /// error, warn, info, debug or trace; or directives such as warn,flotte=debug.
        level: String,
        /// The name of the node. Default: the contacted node.
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
}

impl NodeCommand {
    pub(crate) fn run(&self, api: &Api, ctl: &Arguments) -> Result<Exit, CtlError> {
        let text = match self {
            Self::Nodes => ctl.shown(api.get("/nodes", &[])?, members)?,
            Self::Overview => ctl.shown(api.get("/overview", &[])?, overview)?,
            Self::Doctor => return doctor::run(api, ctl),
            Self::Listeners => return list(api, ctl.json, "/listeners", None, listeners),
            Self::Certificates => return list(api, ctl.json, "/certificates", None, certificates),
            Self::Drain {
                stop,
                undo,
                node,
                consent,
            } => {
                let (stop, undo, node) = (*stop, *undo, node.clone());
                let drain = Drain { stop, undo, node };
                if !undo {
                    consent.check(costs::nodes::of_drain(api, &drain))?;
                }
                ctl.shown(api.post("/drain", &json!(drain))?, drained)?
            }
            Self::Log { level, node } => {
                let (level, node) = (level.clone(), node.clone());
                let answer = set_log_level(api, &LogLevel { level, node })?;
                ctl.shown(answer, |log: &LogLevel| {
                    format!("log level {}\n", log.level)
                })?
            }
        };
        write(&text)?;
        Ok(Exit::Done)
    }
}

fn set_log_level(api: &Api, asked: &LogLevel) -> Result<Value, CtlError> {
    let answer: Value = api.post("/log", &json!(asked))?;
    if asked.node.is_some() && answer["node"].is_null() {
        let why = "the contacted node runs an older version that ignores --node, and has changed its own log level: \
                   `flotte ctl reload` restores that";
        return Err(CtlError::Refused(why.into()));
    }
    Ok(answer)
}

fn drained(drain: &Drain) -> String {
    let who = drain
        .node
        .as_ref()
        .map_or("the node".into(), |name| format!("node {name}"));
    match drain.undo {
        true => format!("{who} accepts clients again\n"),
        false => format!("{who} is draining\n"),
    }
}

fn members(page: &Page<Member>) -> String {
    const AFTER: usize = 4;
    let mut columns = status::NODE_COLUMNS.to_vec();
    columns.splice(AFTER..AFTER, ["UPTIME", "VERSION", "CLIENTS", "LOG"]);
    let mut table = Table::new(&columns);
    let started = |member: &Member| humantime::parse_rfc3339(member.started_at.as_ref()?).ok();
    let last = page.items.iter().filter_map(started).max();
    for member in &page.items {
        let uptime = started(member).map(|start| {
            let time = SystemTime::now().duration_since(start).unwrap_or_default();
            let is_last = page.items.len() > 1 && Some(start) == last;
            duration(time.as_secs()) + if is_last { " (started last)" } else { "" }
        });
        let clients = member.clients.map(|count| count.to_string());
        let process = [&uptime, &member.version, &clients, &member.log_level];
        let mut cells = status::node_cells(&member.node);
        cells.splice(AFTER..AFTER, process.map(|cell| or_dash(cell.as_deref())));
        table.push(cells);
    }
    note_missing(&page.missing);
    table.text()
}

fn overview(overview: &Overview) -> String {
    let lines = |all: &[Trouble]| {
        Vec::from_iter(
            all.iter()
                .map(|one| format!("at {}: {}", one.nodes.join(", "), one.problem.text)),
        )
    };
    let mut table = Table::new(&[
        "NODE",
        "CLIENTS",
        "IN/S",
        "OUT/S",
        "DROPPED/S",
        "QUEUED",
        "ACK P99",
        "SYNC P99",
        "CORES",
        "MEMORY",
        "DISK FREE",
    ]);
    for node in &overview.nodes {
        let mut cells = vec![node.node.clone()];
        cells.extend(node.samples.last().into_iter().flat_map(sample_cells));
        table.push(cells);
    }
    note_missing(&overview.missing);
    status::problems(
        &lines(&overview.problems),
        &lines(&overview.recent_problems),
    ) + &table.text()
}

fn sample_cells(sample: &Sample) -> [String; 10] {
    let ms = |time: Option<f64>| or_dash(time.map(|ms| format!("{ms:.1} ms")).as_deref());
    // The sum of no numbers would be -0.
    let dropped = sample
        .dropped_per_s
        .values()
        .fold(0.0, |sum, rate| sum + rate);
    [
        sample.connections.to_string(),
        format!("{:.1}", sample.received_per_s),
        format!("{:.1}", sample.sent_per_s),
        format!("{dropped:.1}"),
        sample.queued.to_string(),
        ms(sample.ack_p99_ms),
        ms(sample.fsync_p99_ms),
        format!("{:.2}", sample.cpu_cores),
        size(sample.memory_bytes),
        size(sample.disk_free_bytes),
    ]
}

fn listeners(listeners: &[Listener]) -> String {
    let mut table = Table::new(&[
        "NODE",
        "LISTENER",
        "PROTOCOL",
        "ADDRESS",
        "CONNECTIONS",
        "MAX",
        "PROXY",
    ]);
    for one in listeners {
        table.push(vec![
            one.node.clone(),
            one.name.clone(),
            one.protocol.clone(),
            one.address.clone(),
            one.connections.to_string(),
            or_dash(one.max_connections.map(|max| max.to_string()).as_deref()),
            yes_or_no(one.proxy_protocol),
        ]);
    }
    table.text()
}

fn certificates(certificates: &[Certificate]) -> String {
    let mut table = Table::new(&["NODE", "USED BY", "DAYS LEFT", "NOT AFTER", "SUBJECT"]);
    for one in certificates {
        table.push(vec![
            one.node.clone(),
            one.used_by.clone(),
            one.days_left.to_string(),
            one.not_after.clone(),
            one.subject.clone(),
        ]);
    }
    table.text()
}

pub(crate) fn note_missing(missing: &[String]) {
    for why in missing {
        note(format_args!("the answer is incomplete: {why}"));
    }
}
