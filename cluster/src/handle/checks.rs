//! Checks of the network for `flotte ctl doctor`. They use this node's own resolver and credentials, and change nothing. The
//! caller sets the time limit.

use std::time::Duration;

use flotte_cluster_types::id::NodeId;

use super::Cluster;

/// How long a member may take to answer on a new connection.
const PROBE_MAX: Duration = Duration::from_secs(1);

/// Checks the network.
#[derive(Clone, Copy)]
pub struct Checks<'a> {
    pub(super) cluster: &'a Cluster,
}

impl Checks<'_> {
    /// Resolves the host name of a node, as a connection to that node would.
    pub async fn host(self, host: &str) -> Result<(), String> {
        let names = self.cluster.runtime.membership.discovery.names();
        let found = names.node(host).await;
        found.map(drop).map_err(|error| error.to_string())
    }

    /// Counts the nodes that `cluster.discover_dns` names now. `None` if that key is not set.
    pub async fn discovery(self) -> Option<Result<usize, String>> {
        let found = self.cluster.runtime.membership.discovery.look_up().await?;
        Some(found.map_err(|error| error.to_string()))
    }

    /// Opens a new connection to `address`, and checks that `member` answers there. The error says what is there instead.
    pub async fn port(self, member: NodeId, address: &str) -> Result<(), String> {
        let network = &self.cluster.node.network;
        let probe = network.probe(address, self.cluster.node.introduction(), PROBE_MAX);
        match probe.await.map(|answer| answer.hello) {
            Ok(Some(hello)) if hello.node_id == member.0 => Ok(()),
            Ok(_) => Err("another node answers there".into()),
            Err(_) => Err(network.diagnose(address).await.to_string()),
        }
    }
}
