//! Where a clause test runs: the single node or the follower, which the tests share.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use flotte_tests::cluster::{launches, steady};
use flotte_tests::wire::prop;
use flotte_tests::{
    Client, Cluster, Connect, Launch, Received, Shared, Version, connect, fresh, props, publish,
};

/// The broker a test runs against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Single,
    Follower,
}

/// How the broker is configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// The defaults.
    Usual,
    /// Every limit is low and every optional feature is off.
    Limited,
    /// Permissive settings, and the limits that conflict with those of `Limited`.
    Permissive,
}

impl Setting {
    const ALL: [Self; 3] = [Self::Usual, Self::Limited, Self::Permissive];

    fn apply(self, launch: Launch) -> Launch {
        let keys: &[(&str, &str)] = match self {
            Self::Usual => &[],
            Self::Limited => &[
                ("MQTT__MAX_PACKET_SIZE", "1000"),
                ("MQTT__SERVER_KEEP_ALIVE_S", "8"),
                ("MQTT__RECEIVE_MAXIMUM", "2"),
                ("MQTT__TOPIC_ALIAS_MAXIMUM", "0"),
                ("MQTT__MAX_QOS", "1"),
                ("MQTT__RETAIN_AVAILABLE", "false"),
                ("MQTT__WILDCARD_AVAILABLE", "false"),
                ("MQTT__SHARED_AVAILABLE", "false"),
                ("MQTT__SUBSCRIPTION_IDS_AVAILABLE", "false"),
                ("MQTT__MAX_TOPIC_LEVELS", "4"),
                ("MQTT__MAX_CLIENT_ID_BYTES", "40"),
                ("MQTT__ALLOW_EMPTY_CLIENT_ID", "false"),
                ("MQTT__SESSION_EXPIRY_MAX_S", "3"),
                ("MQTT__SESSION_EXPIRY_3X_S", "3"),
                ("MQTT__RESPONSE_INFORMATION", "reply/%c"),
            ],
            Self::Permissive => &[
                ("MQTT__MAX_KEEP_ALIVE_S", "8"),
                ("MQTT__CONNECT_TIMEOUT_S", "3"),
                ("MQTT__DOLLAR_TOPICS", "allow"),
                ("MQTT__STRICT", "false"),
                ("SESSION__INFLIGHT_MAX", "2"),
                ("SESSION__QUEUE_MAX_MESSAGES", "5"),
                ("SESSION__QUEUE_QOS0", "true"),
                ("SESSION__OVERFLOW", "drop-new"),
            ],
        };
        let launch = launch.bind("ws", SocketAddr::from(([127, 0, 0, 1], 0)));
        keys.iter().fold(launch, |launch, (key, value)| {
            launch.env(&format!("FLOTTE_{key}"), value)
        })
    }
}

/// The input of a test body: the broker's address and the protocol version.
#[derive(Clone, Debug)]
pub struct Target {
    pub address: SocketAddr,
    /// Where other clients connect: in a cluster, another node.
    pub elsewhere: SocketAddr,
    /// The broker's WebSocket address. For an external broker, it comes from `FLOTTE_TEST_WS_ADDR`.
    pub ws: Option<SocketAddr>,
    pub version: Version,
    /// Whether the broker is Flotte, from which the tests demand more than the standard does.
    pub is_ours: bool,
    /// The client id that the next call of [`Target::client`] takes, with a durable session.
    pub owner: Arc<Mutex<Option<String>>>,
    /// Whether a message may come after a later PINGRESP. A node without a replica reads a durable queue a moment later.
    pub reads_late: bool,
}

impl Target {
    pub fn is_v5(&self) -> bool {
        self.version.is_v5()
    }

    /// Call this before a test ends early because the broker lacks an optional feature. Only a foreign broker may lack one.
    pub fn lacks(&self, feature: &str) {
        assert!(!self.is_ours, "Flotte must have {feature}");
        eprintln!("the broker lacks {feature}: nothing to do");
    }

    /// A connection on which nothing was sent yet.
    pub async fn dial(&self) -> Client {
        let mut client = Client::dial(self.address, self.version).await;
        client.wants_reasons = self.is_ours;
        client
    }

    /// A connected client with an id of its own, a clean start and no keep alive.
    pub async fn client(&self) -> Client {
        let owner = self.owner.lock().expect("it is not poisoned").take();
        let packet = match owner {
            Some(id) => connect(id).props(props().u32(prop::SESSION_EXPIRY, 300)),
            None => connect(fresh("c")),
        };
        self.connect(packet).await
    }

    /// What each client has got. Together they must have `count` messages.
    pub async fn collect<const N: usize>(
        &self,
        mut clients: [&mut Client; N],
        count: usize,
    ) -> [Vec<Received>; N] {
        let deadline = Instant::now() + clients[0].patience;
        let mut got = [const { Vec::new() }; N];
        loop {
            for (client, got) in clients.iter_mut().zip(&mut got) {
                got.extend(client.collect_to_fence().await);
            }
            let total: usize = got.iter().map(Vec::len).sum();
            if total >= count || !self.reads_late || Instant::now() > deadline {
                assert_eq!(total, count, "{got:?}");
                return got;
            }
        }
    }

    /// An accepted connection.
    pub async fn connect(&self, packet: Connect) -> Client {
        let mut client = Client::connect(self.address, self.version, packet).await;
        client.wants_reasons = self.is_ours;
        client
    }

    /// A CONNECT of a session that outlives its connection.
    pub fn durable(&self, id: &str) -> Connect {
        let packet = connect(id).resume();
        if self.is_v5() {
            packet.props(props().u32(prop::SESSION_EXPIRY, 300))
        } else {
            packet
        }
    }

    /// A subscriber of one filter at one QoS.
    pub async fn subscriber(&self, filter: &str, qos: u8) -> Client {
        let mut client = self.client().await;
        client.subscribe(filter, qos).await;
        client
    }

    /// Publishes from a new client and waits for the handshake to complete. By then the message is queued for every subscriber. A
    /// QoS 0 message has no handshake, so a QoS 1 message follows it.
    pub async fn publish_from_elsewhere(&self, packet: flotte_tests::Publish) {
        let id = connect(fresh("p"));
        let mut publisher = Client::connect(self.elsewhere, self.version, id).await;
        let is_settled = packet.qos() > 0;
        publisher.publish(packet).await;
        if !is_settled {
            self.settle(&mut publisher).await;
        }
        publisher.leave().await;
    }

    /// Waits until all earlier messages of `publisher` are routed, by sending a QoS 1 message along the same path.
    pub async fn settle(&self, publisher: &mut Client) {
        let topic = fresh("settle/");
        let _watcher = if self.address == self.elsewhere {
            None
        } else {
            Some(self.subscriber(&topic, 0).await)
        };
        publisher.publish(publish(&topic).qos1(60_000)).await;
    }
}

/// Runs a test body; on failure the logs of its brokers are printed.
pub fn run<Fut>(place: Place, setting: Setting, version: Version, body: impl FnOnce(Target) -> Fut)
where
    Fut: Future<Output = ()>,
{
    let body = |target| flotte_tests::block_on(body(target));
    run_boxed(place, setting, version, Box::new(body));
}

/// This function is not generic, so that it is compiled once and not for each of hundreds of bodies.
fn run_boxed(place: Place, setting: Setting, version: Version, body: Box<dyn FnOnce(Target) + '_>) {
    let Ok(text) = std::env::var("FLOTTE_TEST_ADDR") else {
        let shared = match (place, setting) {
            (Place::Single, _) => &SINGLES[setting as usize],
            (Place::Follower, Setting::Usual) => &CLUSTER,
            (Place::Follower, _) => &MIXED,
        };
        return shared.run_blocking(Box::new(|cluster| {
            body(own_target(cluster, place, setting, version));
        }));
    };
    if (place, setting) != (Place::Single, Setting::Usual) {
        return eprintln!("FLOTTE_TEST_ADDR names a single broker: nothing to do");
    }
    let address = text.parse().expect("FLOTTE_TEST_ADDR is ADDRESS:PORT");
    body(Target {
        address,
        elsewhere: address,
        ws: external_ws(),
        version,
        is_ours: false,
        owner: Arc::default(),
        reads_late: false,
    });
}

/// In a cluster, other clients connect to a node with the defaults. For `Setting::Usual`, that is the leader.
fn own_target(cluster: &Cluster, place: Place, setting: Setting, version: Version) -> Target {
    let (here, elsewhere) = match (place, setting) {
        (Place::Single, _) => (0, 0),
        (Place::Follower, Setting::Usual) => {
            let leader = cluster.leader();
            ((leader + 1) % cluster.nodes.len(), leader)
        }
        (Place::Follower, _) => (setting as usize, Setting::Usual as usize),
    };
    Target {
        address: cluster.mqtt(here),
        elsewhere: cluster.mqtt(elsewhere),
        ws: Some(cluster.nodes[here].listener("ws")),
        version,
        is_ours: true,
        owner: Arc::default(),
        reads_late: false,
    }
}

/// A single node for each setting, in the order of `Setting::ALL`.
static SINGLES: [Shared; 3] = [
    Shared::new(|| single(Setting::Usual)),
    Shared::new(|| single(Setting::Limited)),
    Shared::new(|| single(Setting::Permissive)),
];
static CLUSTER: Shared = Shared::new(|| cluster([Setting::Usual; 3]));
static MIXED: Shared = Shared::new(|| cluster(Setting::ALL));

fn single(setting: Setting) -> Cluster {
    Cluster {
        nodes: vec![setting.apply(Launch::new("single")).start()],
    }
}

/// A cluster with one node for each of these settings.
fn cluster(settings: [Setting; 3]) -> Cluster {
    let nodes = launches(settings.len()).into_iter().zip(settings);
    let nodes = nodes.map(|(launch, setting)| setting.apply(steady(launch)).spawn());
    let mut cluster = Cluster {
        nodes: nodes.collect(),
    };
    cluster.wait_ready();
    cluster
}

fn external_ws() -> Option<SocketAddr> {
    let text = std::env::var("FLOTTE_TEST_WS_ADDR").ok()?;
    Some(text.parse().expect("FLOTTE_TEST_WS_ADDR is ADDRESS:PORT"))
}

/// Generates two tests per line, `single::NAME` and `follower::NAME`, and the list `NAMES`. An optional setting after the version
/// configures the broker.
macro_rules! clauses {
    ($version:expr; $($name:ident => $body:path,)*) => {
        clauses! { $version, $crate::target::Setting::Usual; $($name => $body,)* }
    };
    ($version:expr, $setting:expr; $($name:ident => $body:path,)*) => {
        #[allow(dead_code)] // 3.1 has no numbered clauses to list.
        pub const NAMES: &[&str] = &[$(stringify!($name)),*];

        mod single {
            use super::*;
            $(#[test] fn $name() {
                $crate::target::run($crate::target::Place::Single, $setting, $version, $body);
            })*
        }

        mod follower {
            use super::*;
            $(#[test] fn $name() {
                $crate::target::run($crate::target::Place::Follower, $setting, $version, $body);
            })*
        }
    };
}
