//! The settings of a run: the command line, checked and completed with the defaults of its scenario. It does no IO.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::client::Resumption;

use crate::arguments::{Arguments, Half};
use crate::error::Error;
use crate::measure::stamp::PAYLOAD_BYTES_MIN;
use crate::net::address::Address;
use crate::net::wire::{Login, QoS, Session, Version};
use crate::plan::{Plan, Routing};
use crate::scenario::{Course, Preset, Scenario};
use crate::schedule::Pace;

/// The tally keeps a record for each publisher that a subscriber hears.
const RECORDS_MAX: u64 = 10_000_000;
/// Leaves room for the numbers that follow a prefix.
const PREFIX_BYTES_MAX: usize = 65_000;

/// Credentials and transport of all clients.
#[derive(Default)]
pub struct Access {
    /// The user name in CONNECT.
    pub username: Option<String>,
    /// The password in CONNECT.
    pub password: Option<Vec<u8>>,
    /// Connect with TLS.
    pub tls: Option<ClientConfig>,
    /// Connect through a WebSocket, path /mqtt.
    pub ws: bool,
}

pub struct Load {
    pub scenario: Scenario,
    pub course: Course,
    /// One broker, or two.
    pub targets: Vec<Target>,
    pub sources: Vec<IpAddr>,
    pub login: Login,
    /// It stores no tickets. With `resume`, each client gets a copy that does.
    pub tls: Option<Arc<ClientConfig>>,
    pub resume: bool,
    pub ws: bool,
    /// The prefix of the client identifiers.
    pub id: String,
    /// The session of the subscribers. Publishers always have a clean one.
    pub session: Session,
    pub qos: QoS,
    pub retain: bool,
    pub payload_bytes: u32,
    pub messages: u64,
    pub pace: Pace,
    /// How many operations of a rate are due together.
    pub burst: u32,
    pub handshakes: u32,
    pub storm: bool,
    pub warmup: Duration,
    pub duration: Duration,
    pub turn: Duration,
    pub patience: Duration,
    pub only: Option<Half>,
    pub keep: bool,
}

/// A broker, or the nodes of a cluster.
pub struct Target {
    /// Subscribers are spread over these; never empty.
    pub subscribe_at: Vec<Address>,
    /// The same for publishers.
    pub publish_to: Vec<Address>,
    pub pids: Vec<u32>,
    pub plan: Plan,
}

impl Load {
    pub fn new(arguments: &Arguments, access: Access) -> Result<Self, Error> {
        let preset = chosen(arguments)?;
        let random = || format!("bench-{:06x}", rand::random::<u32>() >> 8);
        let id = arguments.id.clone().unwrap_or_else(random);
        let is_durable = arguments.durable
            || matches!(arguments.scenario, Scenario::Durable | Scenario::Offline);
        let usual_version = match preset.routing {
            Routing::Shared => Version::V5,
            _ => Version::V311,
        };
        let usual_duration = Duration::from_secs(preset.duration_s.unwrap_or(0).into());
        let window = arguments.window.map(Pace::Window);
        let load = Self {
            scenario: arguments.scenario,
            course: preset.course,
            targets: targets(arguments, preset, &id)?,
            sources: arguments.bind.clone(),
            login: Login {
                version: arguments.protocol_version.unwrap_or(usual_version),
                keep_alive_s: arguments.keepalive,
                username: access.username,
                password: access.password,
            },
            tls: access.tls.map(|mut config| {
                config.resumption = Resumption::disabled();
                Arc::new(config)
            }),
            resume: arguments.resume,
            ws: access.ws,
            id,
            session: match is_durable {
                true => Session::Durable,
                false => Session::Clean,
            },
            qos: preset.qos.unwrap_or(QoS::Zero),
            retain: arguments.retain || preset.course == Course::Retained,
            payload_bytes: preset.payload.unwrap_or(PAYLOAD_BYTES_MIN),
            messages: preset.messages.unwrap_or(0).into(),
            pace: (arguments.rate.map(Pace::Rate).or(window)).unwrap_or(preset.pace),
            burst: arguments.burst.unwrap_or(1),
            handshakes: arguments.handshakes,
            storm: arguments.storm,
            warmup: arguments.warmup,
            duration: arguments.duration.unwrap_or(usual_duration),
            turn: arguments.turn,
            patience: arguments.patience,
            only: arguments.only,
            keep: arguments.keep || arguments.only == Some(Half::Fill),
        };
        match load.objection() {
            Some(objection) => Err(Error::Usage(objection.to_owned())),
            None => Ok(load),
        }
    }

    /// The QoS of publishers. A retained message needs an acknowledgement, or the subscription might overtake it.
    pub fn publish_qos(&self) -> QoS {
        match self.course {
            Course::Retained => self.qos.max(QoS::One),
            _ => self.qos,
        }
    }

    /// The most connections that are open at once.
    pub fn connections_max(&self) -> u64 {
        let plan = &self.targets[0].plan;
        let subscribers = match (self.course, self.pace) {
            (Course::Churn, Pace::Window(window)) => window,
            (Course::Churn, Pace::Rate(_)) => self.handshakes,
            _ if self.only == Some(Half::Fill) => self.handshakes.min(plan.subscribers),
            _ => plan.subscribers,
        };
        let brokers = match self.course.is_timed() {
            true => self.targets.len() as u64,
            false => 1,
        };
        u64::from(subscribers + plan.publishers) * brokers
    }

    fn objection(&self) -> Option<&'static str> {
        let Login {
            username, password, ..
        } = &self.login;
        let is_long = |bytes: usize| bytes > usize::from(u16::MAX);
        let prefix = &self.targets[0].plan.prefix;
        Some(match self.course {
            Course::Offline if self.qos == QoS::Zero => {
                "offline needs -q 1 or -q 2: a broker need not queue messages of QoS 0"
            }
            Course::Retained if self.messages == 0 => "retained needs at least one message",
            course if course != Course::Offline && (self.only.is_some() || self.storm) => {
                "--only and --storm apply to the scenario offline"
            }
            course if self.retain && !matches!(course, Course::Traffic | Course::Retained) => {
                "--retain applies to the scenarios with steady traffic, such as pairs"
            }
            course if course.is_timed() && self.duration.is_zero() => "-d must be above 0",
            _ if self.resume && self.tls.is_none() => "--resume needs TLS: add --cafile",
            _ if prefix.contains(['+', '#']) => "-t and -i must not contain + or #",
            _ if prefix.len().max(self.id.len()) > PREFIX_BYTES_MAX => "-t or -i is too long",
            _ if username.as_ref().is_some_and(|name| is_long(name.len()))
                || password.as_ref().is_some_and(|word| is_long(word.len())) =>
            {
                "the user name or the password is too long"
            }
            _ if password.is_some() && username.is_none() && self.login.version != Version::V5 => {
                "-P and --pw-file need -u"
            }
            _ => return None,
        })
    }
}

/// The preset of the scenario, with the sizes of the command line in it.
fn chosen(arguments: &Arguments) -> Result<Preset, Error> {
    fn pick<T>(
        option: &'static str,
        given: Option<T>,
        usual: Option<T>,
    ) -> Result<Option<T>, &'static str> {
        match (given, usual) {
            (Some(_), None) => Err(option),
            (given, usual) => Ok(given.or(usual)),
        }
    }
    let usual = arguments.scenario.preset();
    let choose = || {
        pick("--versus-filters", arguments.versus_filters, usual.filters)?;
        pick("-d", arguments.duration.and(Some(0)), usual.duration_s)?;
        Ok(Preset {
            clients: pick("--clients", arguments.clients, usual.clients)?,
            pairs: pick("--pairs", arguments.pairs, usual.pairs)?,
            publishers: pick("--publishers", arguments.publishers, usual.publishers)?,
            subscribers: pick("--subscribers", arguments.subscribers, usual.subscribers)?,
            filters: pick("--filters", arguments.filters, usual.filters)?,
            messages: pick("--messages", arguments.messages, usual.messages)?,
            payload: pick("--payload", arguments.payload, usual.payload)?,
            qos: pick("-q", arguments.qos, usual.qos)?,
            ..usual
        })
    };
    choose().map_err(|option: &str| {
        let name = arguments.scenario.name();
        Error::Usage(format!("{option} does not apply to the scenario {name}"))
    })
}

fn targets(arguments: &Arguments, preset: Preset, id: &str) -> Result<Vec<Target>, Error> {
    let target = |addresses: &[Address], publish_to: &[Address], pids: &[u32], preset| {
        let publish_to = match publish_to {
            [] => addresses,
            others => others,
        };
        let prefix = arguments.topic.clone();
        let plan = plan(preset, prefix.unwrap_or(format!("flotte-bench/{id}")))?;
        Ok(Target {
            subscribe_at: addresses.to_vec(),
            publish_to: publish_to.to_vec(),
            pids: pids.to_vec(),
            plan: Plan {
                wildcards: arguments.wildcards,
                ..plan
            },
        })
    };
    let addresses = match arguments.addresses.as_slice() {
        [] => Address::pair(&arguments.host, &arguments.port)?,
        given => given.to_vec(),
    };
    let first = target(&addresses, &arguments.publish_to, &arguments.pid, preset);
    let second = (!arguments.versus.is_empty()).then(|| {
        let filters = arguments.versus_filters.or(preset.filters);
        target(
            &arguments.versus,
            &arguments.versus_publish_to,
            &arguments.versus_pid,
            Preset { filters, ..preset },
        )
    });
    [first].into_iter().chain(second).collect()
}

fn plan(preset: Preset, prefix: String) -> Result<Plan, Error> {
    let subscribers = preset.subscribers.or(preset.pairs).or(preset.clients);
    let subscribers = subscribers.unwrap_or(0);
    let publishers = preset.publishers.or(preset.pairs);
    let publishers = publishers.unwrap_or((preset.course == Course::Idle).into());
    let streams = match preset.routing {
        Routing::Own => subscribers,
        _ => publishers,
    };
    let topics_per_stream = match (preset.course, preset.messages, preset.filters) {
        (Course::Subscribe, ..) => Plan::TOPICS_MAX,
        (Course::Retained, Some(messages), _) => messages.div_ceil(streams),
        (.., Some(filters)) => filters.div_ceil(streams),
        _ => 1,
    };
    let plan = Plan {
        routing: preset.routing,
        streams,
        publishers: publishers.min(streams),
        subscribers,
        topics_per_stream: topics_per_stream.clamp(1, Plan::TOPICS_MAX),
        wildcards: false,
        prefix,
    };
    if u64::from(plan.streams) * u64::from(plan.copies()) > RECORDS_MAX {
        let what = format!("publishers times subscribers must not exceed {RECORDS_MAX}");
        return Err(Error::Usage(what));
    }
    Ok(plan)
}
