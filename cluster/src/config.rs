//! Startup configuration of the cluster side of a node.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use flotte_cluster_process::tls::Tls;
pub use flotte_cluster_state::group::Usage;
pub use flotte_cluster_state::meta::RetainedLimits;
use flotte_cluster_steps::barrier::barrier_max;
pub use flotte_cluster_steps::clients::budget::SetLimits;
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::Endpoint;

pub use crate::disk_space::DiskLimits;

/// Configuration of one node's part in the cluster. The broker fills it from the `[node]`, `[cluster]` and `[retained]`
/// sections; ranges were checked there.
#[derive(Debug, Clone)]
pub struct Config {
    /// Unique in the cluster.
    pub node_name: String,
    /// The zone of this node. Empty if it names none. With `None`, it keeps the zone that the cluster has recorded for it.
    pub zone: Option<String>,
    /// Directory for all durable data.
    pub data_dir: PathBuf,
    /// Address on which this node listens for other nodes.
    pub bind: SocketAddr,
    /// Mutual TLS between nodes.
    pub tls: Option<Tls>,
    /// The host:port at which other nodes reach this node. `None` means the bound address.
    pub advertise: Option<String>,
    /// The client endpoints of this node. Other nodes redirect their clients to them.
    pub endpoints: Vec<Endpoint>,
    /// Seed nodes (host:port) used to find the cluster.
    pub join: Vec<String>,
    /// A DNS name that resolves to seed nodes.
    pub discover: Option<Discover>,
    /// DNS server for `discover`. For node names it is tried before the system resolver. `None` uses only the system resolver.
    pub dns_server: Option<SocketAddr>,
    /// Number of nodes that found the cluster together. `None` means 1, or "never found a cluster" with `join` or `discover`.
    pub bootstrap_expect: Option<u32>,
    /// Whether a node that is no member any more, or whose data is damaged or outdated, starts as a new node.
    pub rejoin: bool,
    /// Whether the node starts although its data is older than what its peers have seen.
    pub accept_old_disk: bool,
    /// Maximum number of voters in the meta group.
    pub voters: u32,
    /// Number of session groups, if this node founds the cluster.
    pub session_groups: u32,
    /// Number of replicas per session group.
    pub replication_factor: u32,
    /// The patterns of device topics, if this node founds the cluster.
    pub device_topics: Vec<String>,
    /// T: a node that is silent for this long is declared Down.
    pub node_down_after: Duration,
    /// The replicas of a member that is Down for this long are made anew on other members. `None` means never.
    pub replace_after: Option<Duration>,
    /// Shared queues get lanes when the cluster has had more nodes than replicas for this long. `None` means never.
    pub lanes_after: Option<Duration>,
    /// How often the leader of a group has its replicas compared. `None` means never.
    pub compare_every: Option<Duration>,
    /// A member that is Down for this long is removed. `None` means never.
    pub forget_after: Option<Duration>,
    /// Limits on retained messages, applied to the clients of this node.
    pub retained: RetainedLimits,
    /// The largest payload that these clients may retain, in bytes.
    pub retained_payload_max: usize,
    /// The memory that this node has for retained messages at its start, in bytes. 0 means no limit.
    pub retained_budget: u64,
    /// Limits on stored sessions, applied to the clients of this node.
    pub storage: StorageLimits,
    /// Approximate limit on the bytes of queued messages held in memory.
    pub queue_memory_bytes: u64,
    /// The limits of durable queues at the start.
    pub backlogs: BacklogConfig,
    /// Limits on the disk usage of this node.
    pub disk: DiskLimits,
    /// The highest feature level that this node offers: [`FeatureLevel::KNOWN`], except in tests.
    pub feature_level: FeatureLevel,
}

/// The limits of durable queues.
#[derive(Debug, Clone, PartialEq)]
pub struct BacklogConfig {
    /// The first rule that matches a queue gives it its limits.
    pub rules: Vec<flotte_proto::QueueRule>,
    /// The limits on all queues of this node together. An unset one follows from what is free.
    pub limits: SetLimits,
    /// From this many unsent copies on, a queue goes into chunks. 0 for never.
    pub spill_copies: u32,
}

/// Limits on the data that session groups store for clients, connected or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StorageLimits {
    /// Limit for all clients together.
    pub all: Usage,
    /// Limit per user. All clients without a user name count as one user.
    pub user: Usage,
    /// The budget of one node, set by its memory. It bounds `all`.
    pub node_budget: Usage,
    /// The part of that budget that one user may take. It bounds `user`.
    pub node_budget_of_user: Usage,
}

impl StorageLimits {
    /// The budget of this node, for the other members.
    pub fn budget(self) -> flotte_proto::Limits {
        flotte_proto::Limits {
            all: Some(self.node_budget.into()),
            user: Some(self.node_budget_of_user.into()),
        }
    }

    /// These limits with the budget of another member. A limit that this node's memory does not bound stays as it is configured.
    pub fn with_budget(self, budget: flotte_proto::Limits) -> Self {
        let pick = |own: u64, other: u64| if own == u64::MAX { own } else { other };
        let picked = |own: Usage, other: Option<flotte_proto::Usage>| {
            let other = other.map_or(own, Usage::from);
            Usage {
                sessions: pick(own.sessions, other.sessions),
                bytes: pick(own.bytes, other.bytes),
            }
        };
        Self {
            node_budget: picked(self.node_budget, budget.all),
            node_budget_of_user: picked(self.node_budget_of_user, budget.user),
            ..self
        }
    }

    /// Lowers `all` and `user` to what the cluster may store before the node is full, if it holds `held` of the `groups`.
    pub fn within(self, groups: u64, held: u64) -> Self {
        let together = |budget: u64| budget.saturating_mul(groups.max(1)) / held.max(1);
        let lowered = |limit: Usage, budget: Usage| Usage {
            sessions: limit.sessions.min(together(budget.sessions)),
            bytes: limit.bytes.min(together(budget.bytes)),
        };
        Self {
            all: lowered(self.all, self.node_budget),
            user: lowered(self.user, self.node_budget_of_user),
            ..self
        }
    }
}

/// The DNS records used to discover nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discover {
    /// The A and AAAA records of a name, all with this port.
    Hosts { name: String, port: u16 },
    /// The hosts and ports of the SRV records of a name.
    Services { name: String },
}

impl fmt::Display for Discover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Discover::Hosts { name, port } => write!(f, "{name}:{port}"),
            Discover::Services { name } => f.write_str(name),
        }
    }
}

impl Config {
    /// Number of founders that this node waits for, including itself. 0 means that the node only joins.
    pub fn expect(&self) -> u32 {
        let is_alone = self.join.is_empty() && self.discover.is_none();
        self.bootstrap_expect.unwrap_or(u32::from(is_alone))
    }

    /// Adds the addresses that an operator told this node to join. If there are any, the node never founds a cluster.
    pub fn joins(&mut self, addresses: Vec<String>) {
        if !addresses.is_empty() {
            self.join.extend(addresses);
            self.bootstrap_expect = None;
        }
    }

    /// T in ms.
    pub fn down_after_ms(&self) -> u32 {
        u32::try_from(self.node_down_after.as_millis()).unwrap_or(u32::MAX)
    }

    /// The longest time that a barrier takes in a working cluster: 2 T plus two election timeouts.
    pub fn barrier_max(&self) -> Duration {
        barrier_max(self.node_down_after)
    }
}
