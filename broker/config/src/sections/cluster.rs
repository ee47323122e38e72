//! `[cluster]`: node discovery, replication and failure detection. A single node is a cluster of one.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::load::section::section;
use crate::values::address::Address;
use crate::values::discover::DiscoverDns;
use crate::values::types::{HostPort, NodeName};

/// The longest election timeout of the meta group.
const ELECTION_TIMEOUT_MS_MAX: u64 = 600;

/// A lease lasts 0.75 T and is renewed every T/8. The remaining 0.625 T must cover one failed and one successful election.
const NODE_DOWN_AFTER_MS_MIN: u64 = (ELECTION_TIMEOUT_MS_MAX * 2 * 8).div_ceil(5);

/// The default address of the cluster port.
pub const DEFAULT_BIND: Address = Address::loopback(7883);

section! {
    /// How nodes find each other. A single node is a cluster of one.
    /// Without TLS, anyone who can reach the cluster port can act as a member. A non-loopback address therefore needs
    /// `[cluster.tls]` or `insecure = true`.
    "cluster" {
        /// Where other nodes connect.
        bind: Address = DEFAULT_BIND;
        /// The name or address under which other nodes reach this one; unset: the address of `bind`.
        advertise: Option<HostPort> = None;
        /// Nodes to contact at startup, in any order; may include this node. The node retries until it finds a cluster.
        join: Vec<HostPort> = Vec::new();
        /// A DNS name for finding nodes, resolved again for each attempt. With `nodes.example:7883`, each A or AAAA record is a
        /// node with this port. If the name begins with `_`, like `_flotte._tcp.example`, its SRV records give host and port.
        discover_dns: Option<DiscoverDns> = None;
        /// The DNS server for `discover_dns`. It is also tried first for the names of nodes. Unset: the system's resolver.
        discover_dns_server: Option<SocketAddr> = None;
        /// How many nodes found the cluster; never changed afterwards. Unset: 1, but with `join` or `discover_dns` the node only
        /// joins an existing cluster.
        bootstrap_expect: Option<u16> = None, in 1..=64;
        /// The names of the nodes for which `bootstrap_expect` counts. Other nodes only join, so all can share one file. Empty: it
        /// counts for every node.
        founders: Vec<NodeName> = Vec::new();
        /// Whether a node that has left the cluster, or was removed, joins as a new member at its next start. It deletes the data that
        /// it has handed over, and moves other data to `left-SECONDS`. After leaving, its process waits until it is stopped, so that
        /// a supervisor does not bring it back at once. A node with damaged or outdated data joins again, too, once the other nodes
        /// have confirmed that they can do without it.
        rejoin: bool = false;
        /// Whether the node starts although its data is older than what other nodes have seen of it. Set it for one start, after you
        /// have restored the disks of all nodes. For only one restored disk, it can lose acknowledged messages.
        accept_old_disk: bool = false;
        /// The maximum number of nodes that vote on membership, routes and retained messages: 3 or 5. The value counts when the
        /// cluster is created; `flotte ctl reshape` changes it later.
        voters: u8 = 3, in 3..=5;
        /// The number of session groups. Fixed when the cluster is created. Unset: 8.
        session_groups: Option<u16> = None, in 1..=64;
        /// The number of replicas of each session group. The value counts when the cluster is created; `flotte ctl reshape` changes
        /// it later.
        replication_factor: u8 = 3, in 1..=7;
        /// Topics that belong to one device, such as `fleet/{client}/cmd/#`. `{client}` stands for the client id. Their retained
        /// messages, and the device's own filters, live in the device's session group instead of on every node. Each publish to
        /// such a topic costs a commit, so name commands and state, but not telemetry. Patterns must not overlap or begin with `$`.
        /// The value counts when the cluster is created, and all founders need the same. `flotte ctl device-topics add` adds one later.
        device_topics: Vec<String> = Vec::new();
        /// A node that is silent for this time is declared Down. Its lease to serve clients lasts three quarters of this time.
        /// If it led the meta group, the election of the next leader adds up to 1.2 s with the defaults.
        node_down_after_ms: u32 = 2_000, in NODE_DOWN_AFTER_MS_MIN..=600_000;
        /// A node without a quorum disconnects its clients after this time.
        minority_grace_ms: u32 = 10_000, in 0..=3_600_000;
        /// The time limit for disconnecting clients when a node drains or stops. Each client first receives its queued messages.
        /// After the limit, the remaining connections are closed.
        drain_timeout_s: u32 = 10, in 0..=3_600;
        /// Whether the clients are spread evenly, as by `flotte ctl rebalance`, once a new member has its replicas. This disconnects
        /// some clients. Use the same value on all nodes.
        rebalance_after_join: bool = false;
        /// The replicas of a node that is Down for this time are made anew on other nodes. The node stays a member and may return.
        /// A node takes such a replica only if it stays well within its limits. 0: never. Use the same value on all nodes.
        replace_after_s: u64 = 600, in 0..=315_360_000;
        /// A node that is Down for this time is removed from the cluster, unless a group would lose its majority. Only the
        /// time in which another node has been up without a break counts. Unset: never. Use the same value on all nodes.
        forget_after_s: Option<u64> = None, in 1..=315_360_000;
        /// How often the replicas of each group compare digests of their state. A large state is compared less often, so that
        /// a group needs at most 0.2% of a core for it. 0: never. The value of the group's leader counts.
        /// Each node also checks its files for damage this often, or less often if they hold more than 32 MiB.
        compare_every_s: u64 = 300, in 0..=315_360_000;
        /// Allows a cluster port without TLS on a non-loopback address. Beside `tls`, nodes use TLS where both have it and
        /// still accept plain connections: this is for changing a running cluster over.
        insecure: bool = false;
        /// The certificate of this node, followed by the certificates of its issuers, PEM. It must allow both server and client
        /// authentication. All nodes may share one certificate.
        tls_cert ["tls.cert"]: Option<PathBuf> = None, reload Content;
        /// The private key of the certificate, PEM.
        tls_key ["tls.key"]: Option<PathBuf> = None, reload Content;
        /// The CAs that sign the certificates of nodes, PEM.
        tls_ca ["tls.ca"]: Option<PathBuf> = None, reload Content;
        /// A certificate belongs to a node if one of its alternative names (DNS name, IP address or URI) is listed here. One `*`
        /// stands for any text without a dot, slash or colon, as in `flotte-*.nodes.example`. Required with `tls`.
        tls_names ["tls.names"]: Vec<String> = Vec::new();
    }
}

impl Config {
    /// The files of `[cluster.tls]`, each with its key.
    pub fn tls_files(&self) -> [(&'static str, &Option<PathBuf>); 3] {
        [
            ("cert", &self.tls_cert),
            ("key", &self.tls_key),
            ("ca", &self.tls_ca),
        ]
    }

    /// Whether any key of `[cluster.tls]` is set.
    pub fn has_tls(&self) -> bool {
        self.tls_files().iter().any(|(_, file)| file.is_some()) || !self.tls_names.is_empty()
    }

    /// The address at which other nodes reach this node. `bound` is the local address of the cluster port.
    pub fn advertised(&self, bound: SocketAddr) -> HostPort {
        self.advertise.clone().unwrap_or_else(|| bound.into())
    }

    /// How many nodes found the cluster. `None` if this node only joins an existing cluster.
    pub fn first_cluster_nodes(&self) -> Option<u16> {
        match self.bootstrap_expect {
            Some(nodes) => Some(nodes),
            None if self.join.is_empty() && self.discover_dns.is_none() => Some(1),
            None => None,
        }
    }

    /// Whether `founders` lets the node of this name found a cluster.
    pub fn may_found(&self, name: &NodeName) -> bool {
        self.founders.is_empty() || self.founders.contains(name)
    }

    /// The number of session groups in a new cluster.
    pub fn session_groups_of_a_new_cluster(&self) -> u16 {
        self.session_groups.unwrap_or(8)
    }
}
