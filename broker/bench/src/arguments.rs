//! The command line. `load` checks it, and adds the defaults of the scenario.

use std::net::IpAddr;
use std::time::Duration;

use clap::builder::RangedI64ValueParser;
use clap::{Args, ValueEnum, value_parser};

use crate::measure::stamp::PAYLOAD_BYTES_MIN;
use crate::net::address::Address;
use crate::net::wire::{QoS, Version};
use crate::scenario::Scenario;

const SIZE: &str = "Size (each scenario has its own defaults)";
const PACE: &str = "Pace";
const MQTT: &str = "MQTT";
const VERSUS: &str = "A second broker";

/// The arguments of `flotte bench`, without those for [`Access`](crate::Access).
/// It uses `-h` for the host, so the command must disable clap's help flag.
#[derive(Debug, Args)]
#[group(id = "load")]
pub struct Arguments {
    /// Print help.
    #[arg(long, action = clap::ArgAction::HelpLong)]
    help: Option<bool>,
    /// What to measure.
    #[arg(ignore_case = true)]
    pub(crate) scenario: Scenario,
    /// The broker. Clients are spread over several addresses. Default: localhost:1883.
    #[arg(value_name = "HOST[:PORT]", conflicts_with_all = ["host", "port"])]
    pub(crate) addresses: Vec<Address>,
    /// A host; may be repeated.
    #[arg(short = 'h', long, value_name = "HOST")]
    pub(crate) host: Vec<String>,
    /// A port; may be repeated: one port per host, or several ports of one host.
    #[arg(short, long, value_name = "PORT")]
    pub(crate) port: Vec<u16>,
    /// Other addresses for the publishers, so that messages cross between nodes.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',')]
    pub(crate) publish_to: Vec<Address>,
    /// Local addresses to connect from. One address has ports for about 28,000 connections.
    #[arg(short = 'A', long, value_name = "IP", value_delimiter = ',')]
    pub(crate) bind: Vec<IpAddr>,
    /// The broker's processes on this machine. Their CPU time and memory are added up.
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pub(crate) pid: Vec<u32>,
    /// Print the result as JSON.
    #[arg(long)]
    pub(crate) json: bool,
    /// Print no progress.
    #[arg(long)]
    pub(crate) quiet: bool,

    /// Clients of connect, idle, subscribe and offline.
    #[arg(long, value_name = "COUNT", value_parser = count(), help_heading = SIZE)]
    pub(crate) clients: Option<u32>,
    /// Pairs of a publisher and a subscriber, for pairs, durable and filters.
    #[arg(long, value_name = "COUNT", value_parser = count(), help_heading = SIZE)]
    pub(crate) pairs: Option<u32>,
    /// Publishers of fan-in, fan-out, shared, retained and offline.
    #[arg(long, value_name = "COUNT", value_parser = count(), help_heading = SIZE)]
    pub(crate) publishers: Option<u32>,
    /// Subscribers of fan-in, fan-out, shared and retained.
    #[arg(long, value_name = "COUNT", value_parser = count(), help_heading = SIZE)]
    pub(crate) subscribers: Option<u32>,
    /// Distinct filters of all subscribers together, for filters and offline.
    #[arg(long, value_name = "COUNT", value_parser = count(), help_heading = SIZE)]
    pub(crate) filters: Option<u32>,
    /// Stored messages in all, for retained and offline.
    #[arg(long, value_name = "COUNT", help_heading = SIZE)]
    pub(crate) messages: Option<u32>,
    /// Bytes in a payload, at least 16.
    #[arg(long, value_name = "BYTES", help_heading = SIZE,
        value_parser = value_parser!(u32).range(i64::from(PAYLOAD_BYTES_MIN)..=1 << 27))]
    pub(crate) payload: Option<u32>,

    /// Open loop: messages, connects or subscribes in a second, of all clients together.
    #[arg(long, value_name = "COUNT", value_parser = rate, help_heading = PACE)]
    pub(crate) rate: Option<f64>,
    /// With --rate: this many are due at the same moment. Otherwise they are evenly spaced.
    #[arg(long, value_name = "COUNT", value_parser = count(), requires = "rate", help_heading = PACE)]
    pub(crate) burst: Option<u32>,
    /// Closed loop: messages under way for each publisher, or connects or subscribes under way in all.
    #[arg(long, value_name = "COUNT", value_parser = count(), conflicts_with = "rate", help_heading = PACE)]
    pub(crate) window: Option<u32>,
    /// How long to measure. With connect and idle: how long clients stay. With offline: how long they are away.
    #[arg(short, long, value_name = "SECONDS", value_parser = seconds, help_heading = PACE)]
    pub(crate) duration: Option<Duration>,
    /// Load before the measurement. Its messages are checked, too.
    #[arg(long, value_name = "SECONDS", default_value = "1", value_parser = seconds, help_heading = PACE)]
    pub(crate) warmup: Duration,
    /// Clients that connect or subscribe at once, before a load and when offline clients return.
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = count(), help_heading = PACE)]
    pub(crate) handshakes: u32,
    /// With offline: all clients return at once.
    #[arg(long, help_heading = PACE)]
    pub(crate) storm: bool,
    /// Wait for answers and missing messages until nothing has arrived for this long.
    #[arg(long, value_name = "SECONDS", default_value = "10", value_parser = some_seconds, help_heading = PACE)]
    pub(crate) patience: Duration,

    /// The version of MQTT: 31, 311 or 5. Default: 311, and 5 with shared subscriptions.
    #[arg(short = 'V', long, value_name = "VERSION", help_heading = MQTT)]
    pub(crate) protocol_version: Option<Version>,
    /// The quality of service: 0, 1 or 2. Default: that of the scenario.
    #[arg(short, long, value_name = "QOS", help_heading = MQTT)]
    pub(crate) qos: Option<QoS>,
    /// The prefix of all client identifiers. Default: bench- and a random number.
    #[arg(short, long, value_name = "ID", help_heading = MQTT)]
    pub(crate) id: Option<String>,
    /// The prefix of all topics. Default: flotte-bench/ID.
    #[arg(short, long, value_name = "TOPIC", help_heading = MQTT)]
    pub(crate) topic: Option<String>,
    /// The keep alive interval in seconds; 0 turns it off.
    #[arg(short, long, value_name = "SECONDS", default_value_t = 300, help_heading = MQTT)]
    pub(crate) keepalive: u16,
    /// Subscribers, and clients that only connect, have sessions that outlive their connections.
    #[arg(short = 'c', long, alias = "disable-clean-session", help_heading = MQTT)]
    pub(crate) durable: bool,
    /// Publishers set the retain flag, in pairs, fan-in and the other scenarios with steady traffic.
    #[arg(short, long, help_heading = MQTT)]
    pub(crate) retain: bool,
    /// Of three filters, one ends in + and one in #.
    #[arg(long, help_heading = MQTT)]
    pub(crate) wildcards: bool,
    /// A client that connects again resumes its TLS session.
    #[arg(long, help_heading = MQTT)]
    pub(crate) resume: bool,
    /// Leave sessions and retained messages at the broker.
    #[arg(long, help_heading = MQTT)]
    pub(crate) keep: bool,
    /// One half of offline, so that you can restart the broker between the two. Give both the same options.
    #[arg(long, value_name = "HALF", requires = "id", help_heading = MQTT)]
    pub(crate) only: Option<Half>,

    /// A second broker, which gets the same load in turns with the first.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', help_heading = VERSUS)]
    pub(crate) versus: Vec<Address>,
    /// --publish-to for the second broker.
    #[arg(long, value_name = "HOST[:PORT]", value_delimiter = ',', requires = "versus", help_heading = VERSUS)]
    pub(crate) versus_publish_to: Vec<Address>,
    /// --pid for the second broker.
    #[arg(long, value_name = "PID", value_delimiter = ',', requires = "versus", help_heading = VERSUS)]
    pub(crate) versus_pid: Vec<u32>,
    /// Another number of filters for the second broker.
    #[arg(long, value_name = "COUNT", value_parser = count(), requires = "versus", help_heading = VERSUS)]
    pub(crate) versus_filters: Option<u32>,
    /// The length of one turn.
    #[arg(long, value_name = "SECONDS", default_value = "0.25", value_parser = some_seconds, help_heading = VERSUS)]
    pub(crate) turn: Duration,
}

/// A half of the scenario `offline`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Half {
    /// Subscribe, disconnect and publish.
    Fill,
    /// Reconnect and receive the queued messages.
    Drain,
}

/// The upper limit keeps a stream's number within its 24 bits of a payload.
fn count() -> RangedI64ValueParser<u32> {
    value_parser!(u32).range(1..=10_000_000)
}

fn rate(text: &str) -> Result<f64, &'static str> {
    let rate = text.parse().ok();
    rate.filter(|rate| (0.001..=1e9).contains(rate))
        .ok_or("expected a number from 0.001 to 1000000000")
}

/// The upper limit keeps a due time within its 48 bits of a payload.
fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok();
    let seconds = seconds.filter(|seconds| (0.0..=1e7).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or("expected seconds from 0 to 10000000")
}

fn some_seconds(text: &str) -> Result<Duration, &'static str> {
    let time = Some(seconds(text)?).filter(|time| *time >= Duration::from_millis(1));
    time.ok_or("expected at least 0.001 seconds")
}
