//! Connects to the remote broker: tries its addresses in turn, and finds the version that it speaks.

use std::io;
use std::time::Duration;

use flotte_client::{self as client, Connection, Credentials, Dialect, Limits, Reason};
use flotte_config::bridge::{Config, Remote};
use flotte_core::state::{ASKS_FOR_CLUSTER, NAMES_CLUSTER, Shared};
use flotte_mqtt::packet::{ConnAck, Connect, Will};
use flotte_mqtt::property::{Properties, Property};
use flotte_mqtt::reason::ReasonCode;
use flotte_mqtt::{ByteStr, Version};
use flotte_transport::{Session, Socket};
use rustls::pki_types::ServerName;
use tokio::time::timeout;

use super::error::Error;
use super::flow::Refusals;
use super::keep_alive::KeepAlive;
use super::local::{state_will, text};
use super::subscriptions;

/// The time for one attempt, from the name lookup to the CONNACK.
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// The pause between a refusal and the next form, because a broker may limit how often a client connects.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// How many messages may be in flight to a 3.x broker. It cannot say, and this is Mosquitto's default.
const INFLIGHT_3X: u16 = 20;

/// A connection that the remote broker has accepted.
pub struct RemoteConnection {
    pub connection: Connection,
    pub session: subscriptions::Session,
    /// Those of the broker, lowered to those of the configuration.
    pub limits: Limits,
    pub keep_alive: KeepAlive,
    /// The name of the remote broker in the marks against loops.
    pub name: ByteStr,
    pub refusals: Refusals,
}

/// One way to write the CONNECT.
#[derive(Clone, Copy)]
struct Form {
    dialect: Dialect,
    /// It has the user property that a Flotte node answers with its cluster. Azure Event Grid refuses any user property.
    asks_for_cluster: bool,
}

/// The result of a CONNECT in one form.
enum Attempt {
    Accepted(Box<(Connection, ConnAck)>),
    /// The broker has said that it does not know the dialect.
    Unknown,
    /// The form may be the cause: the broker has closed the connection, its answer cannot be read, or its reason is vague.
    Doubtful(client::Error),
}

/// Connects to one address, in the best form that the broker takes.
///
/// A broker may hang up at a form that it does not know, but so does a load balancer while its broker starts. So when a plainer
/// form has worked, the better ones get a second try.
pub async fn dial(
    shared: &Shared,
    config: &Config,
    remote: &Remote,
) -> Result<RemoteConnection, Error> {
    let files = config.clone();
    let credentials = tokio::task::spawn_blocking(move || Credentials::read(&files));
    let credentials = credentials
        .await
        .map_err(|error| client::Error::Io(error.into()))??;
    let attempt = |form| attempt(shared, config, remote, &credentials, form);
    let unknown = Reason::new(ReasonCode::UnsupportedProtocolVersion, &Properties::new());
    let (mut failure, mut doubtful) = (client::Error::Refused(unknown), Vec::new());
    let mut forms = forms(config).peekable();
    while let Some(form) = forms.next() {
        match attempt(form).await? {
            // The next form has the same dialect.
            Attempt::Unknown => _ = forms.next_if(|_| form.asks_for_cluster),
            Attempt::Doubtful(error) => {
                let refusal = match &error {
                    client::Error::Refused(reason) => Some(reason.code),
                    _ => None,
                };
                if refusal.is_some() {
                    tokio::time::sleep(REFUSED_PAUSE).await;
                }
                // The operator may just have mended the login. Any other refusal would only come again.
                doubtful.extend(
                    matches!(refusal, None | Some(ReasonCode::NotAuthorized)).then_some(form),
                );
                failure = error;
            }
            Attempt::Accepted(mut accepted) => {
                let mut is_present = accepted.0.is_session_present();
                for form in doubtful {
                    if let Ok(Attempt::Accepted(newer)) = attempt(form).await {
                        is_present &= newer.0.is_session_present();
                        accepted = newer;
                        break;
                    }
                }
                let session = if is_present {
                    subscriptions::Session::Present
                } else {
                    subscriptions::Session::New
                };
                let (connection, answer) = *accepted;
                return Ok(RemoteConnection::new(
                    shared, config, connection, &answer, session,
                ));
            }
        }
    }
    Err(Error::AtConnect(failure))
}

async fn attempt(
    shared: &Shared,
    config: &Config,
    remote: &Remote,
    credentials: &Credentials,
    form: Form,
) -> Result<Attempt, client::Error> {
    let attempt = async {
        let socket = open(config, remote, credentials).await?;
        let connect = connect(shared, config, form, credentials);
        match Connection::negotiate(socket, connect, form.dialect).await {
            Ok(accepted) => Ok(Attempt::Accepted(Box::new(accepted))),
            Err(client::Error::Refused(reason))
                if reason.code == ReasonCode::UnsupportedProtocolVersion =>
            {
                Ok(Attempt::Unknown)
            }
            Err(client::Error::Refused(reason))
                if form.asks_for_cluster && may_blame_properties(reason.code) =>
            {
                Ok(Attempt::Doubtful(client::Error::Refused(reason)))
            }
            Err(error) if error.is_hang_up() || matches!(error, client::Error::Decode(_)) => {
                Ok(Attempt::Doubtful(error))
            }
            Err(error) => Err(error),
        }
    };
    timeout(CONNECT_MAX, attempt)
        .await
        .unwrap_or(Err(client::Error::Silent))
}

impl RemoteConnection {
    fn new(
        shared: &Shared,
        config: &Config,
        connection: Connection,
        answer: &ConnAck,
        session: subscriptions::Session,
    ) -> Self {
        let mut limits = connection.limits();
        let usual = match connection.version() {
            Version::V5 => u16::MAX,
            Version::V3 | Version::V4 => INFLIGHT_3X,
        };
        limits.receive_maximum = limits
            .receive_maximum
            .min(config.inflight_max.unwrap_or(usual));
        if let Some(size) = config.max_packet_size {
            limits.packet_bytes = limits.packet_bytes.min(size.as_usize());
        }
        limits.retain &= config.retain;
        let announced = answer
            .properties
            .user()
            .find(|pair| pair.name == NAMES_CLUSTER);
        let name = match (announced, &config.remote_name) {
            (Some(pair), _) => pair.value.compact(),
            (None, Some(name)) => text(name.as_str()),
            // An address such as `localhost:1883` means another broker at each site.
            (None, None) => text(&format!(
                "{}/{}",
                shared.cluster_name(),
                config.remotes()[0].at
            )),
        };
        RemoteConnection {
            connection,
            session,
            limits,
            keep_alive: KeepAlive::new(config.keep_alive_s, answer),
            name,
            refusals: announced.map_or(Refusals::Temporary, |_| Refusals::Partial),
        }
    }
}

/// Each version is first tried with what marks a bridge in it: the user property or the bridge flag.
fn forms(config: &Config) -> impl Iterator<Item = Form> {
    let versions = config
        .version
        .map_or(vec![Version::V5, Version::V4], |one| vec![one]);
    let may_flag = config.bridge_flag;
    let all = versions.into_iter().flat_map(|version| {
        [true, false].map(|is_marked| Form {
            dialect: Dialect {
                version,
                has_bridge_flag: is_marked && version != Version::V5,
            },
            asks_for_cluster: is_marked && version == Version::V5,
        })
    });
    all.filter(move |one| may_flag || !one.dialect.has_bridge_flag)
}

/// Unspecified, malformed, protocol error, implementation specific, not authorized.
fn may_blame_properties(reason: ReasonCode) -> bool {
    matches!(reason as u8, 0x80..=0x83 | 0x87)
}

async fn open(config: &Config, remote: &Remote, credentials: &Credentials) -> io::Result<Socket> {
    let tls = match credentials.tls.clone().filter(|_| remote.protocol.is_tls()) {
        Some(tls) => {
            let name = config.tls_server_name.as_ref();
            let name = name.map_or(remote.at.host(), |name| name.as_str());
            let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
            Some(Session::client(tls, name).map_err(io::Error::other)?)
        }
        None => None,
    };
    let ws_path = remote.protocol.is_ws().then_some(remote.path.as_str());
    client::dial(remote.at.host(), remote.at.port(), tls, ws_path).await
}

fn connect(
    shared: &Shared,
    config: &Config,
    Form {
        dialect,
        asks_for_cluster,
    }: Form,
    credentials: &Credentials,
) -> Connect {
    let mut properties = Properties::new();
    if dialect.version == Version::V5 {
        if !config.starts_clean() {
            properties.push(Property::SessionExpiry(config.session_expiry_s));
        }
        properties.push(Property::ReceiveMaximum(shared.config.mqtt.receive_maximum));
    }
    if asks_for_cluster {
        properties.push(Property::user(text(ASKS_FOR_CLUSTER), text(config.name())));
    }
    Connect {
        version: dialect.version,
        client_id: match &config.client_id {
            Some(id) => text(id.as_str()),
            None => text(&format!(
                "flotte-{}-{}",
                shared.cluster_name(),
                config.name()
            )),
        },
        clean_start: config.starts_clean(),
        keep_alive_s: config.keep_alive_s,
        will: config.remote_state.then(|| Will {
            retain: config.retain,
            ..state_will(config.name())
        }),
        username: config.username.as_ref().map(|name| text(name.as_str())),
        password: credentials.password.clone(),
        properties,
    }
}
