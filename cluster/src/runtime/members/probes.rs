//! The membership state of this node, and the probes with which it finds other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotte_cluster_steps::membership::Bootstrap;
use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_proto::{Hello, ProbeRequest, ProbeResponse, probe_request};
use parking_lot::Mutex;
use tracing::{debug, info};

use super::address_check::Newcomers;
use super::discovery::Discovery;
use crate::runtime::node::Node;
use crate::runtime::quarantine;

/// Pause between rounds of probes.
pub(crate) const PROBE_EVERY: Duration = Duration::from_millis(250);
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Founds, joins and leaves a cluster.
pub struct Membership {
    pub(crate) node: Arc<Node>,
    /// Provides the addresses to probe for a cluster.
    pub(crate) discovery: Discovery,
    /// Decides who founds the cluster while this node is empty.
    pub(crate) bootstrap: Mutex<Bootstrap>,
    pub(crate) newcomers: Newcomers,
    /// This node has left the cluster permanently.
    pub(crate) left: AtomicBool,
}

impl Membership {
    /// Probes every known address. One of them may be this node's own address.
    pub(crate) async fn probe_all(&self, ask: probe_request::Ask) -> Vec<(String, ProbeResponse)> {
        let budget = self.node.retained_budget.load(Ordering::Relaxed);
        let request = ProbeRequest {
            ask: ask.into(),
            retained_budget: if ask == probe_request::Ask::Join {
                budget
            } else {
                0
            },
            ..self.node.introduction()
        };
        let mut addresses = self.discovery.addresses().await;
        // Add the last known addresses of the members.
        let known = self.node.store.addresses().unwrap_or_default();
        addresses.extend(known.into_iter().map(|(_, address)| address));
        self.probe_these(addresses, request).await
    }

    /// Probes every known address, except those of the members that are there. `found` remembers who has answered at an address,
    /// because DNS names members by other addresses than those that they advertise.
    pub(crate) async fn probe_missing(&self, found: &mut BTreeMap<String, NodeRef>) {
        let node = &self.node;
        let incarnation = |id: NodeId| match id == node.id {
            true => Some(node.identity.incarnation()),
            false => node.network.incarnation_of(id),
        };
        let mut addresses = self.discovery.addresses().await;
        for (id, address) in node.store.addresses().unwrap_or_default() {
            match incarnation(id) {
                Some(_) => addresses.remove(&address),
                None => addresses.insert(address),
            };
        }
        found.retain(|address, who| {
            incarnation(who.node) == Some(who.incarnation) && addresses.remove(address)
        });
        for (address, answer) in self.probe_these(addresses, node.introduction()).await {
            let who = answer
                .hello
                .map(|hello| NodeRef::new(hello.node_id, hello.incarnation));
            found.extend(who.map(|who| (address, who)));
        }
    }

    /// Probes the known addresses. If fewer nodes answer than expected, also probes the addresses learned from other nodes,
    /// because each node's join list may be incomplete.
    pub(crate) async fn probe_expected(&self) -> Vec<(String, ProbeResponse)> {
        let mut probed = self.probe_all(probe_request::Ask::Nothing).await;
        let expected = usize::try_from(self.node.config.expect()).unwrap_or(usize::MAX);
        let is_other =
            |(_, response): &&(_, ProbeResponse)| other(&response.hello, self.node.id).is_some();
        self.discovery
            .hear(probed.iter().flat_map(|(_, response)| &response.heard));
        if probed.iter().filter(is_other).count() + 1 < expected {
            let mut heard = self.discovery.heard();
            heard.retain(|address| !probed.iter().any(|(known, _)| known == address));
            probed.extend(self.probe_these(heard, self.node.introduction()).await);
        }
        probed
    }

    async fn probe_these(
        &self,
        addresses: BTreeSet<String>,
        request: ProbeRequest,
    ) -> Vec<(String, ProbeResponse)> {
        let probes = addresses.into_iter().map(|address| {
            let (request, network) = (request.clone(), self.node.network.clone());
            async move {
                let answer = network.probe(&address, request, PROBE_TIMEOUT).await;
                // Do not wait for the other answers: an old majority could begin to serve meanwhile.
                if let Ok(answer) = &answer {
                    self.meet_successor(&address, answer);
                    quarantine::probes::handle_answer(&self.node, answer);
                }
                (address, answer)
            }
        });
        let answers = futures::future::join_all(probes).await.into_iter();
        let answered = answers.filter_map(|(address, answer)| Some((address, answer.ok()?)));
        answered.collect()
    }

    /// Saves the IP addresses of the peers when they change. In a rolling restart, DNS may know the new address of neither this
    /// node nor the one that restarted before it. Never returns.
    pub(crate) async fn store_ips(&self) {
        let (store, mut ips) = (&self.node.store, self.node.network.last_ips().watch());
        loop {
            let latest = Vec::from_iter(ips.borrow_and_update().clone());
            // Without the saved addresses, the next start only waits for DNS.
            if store.ips().is_ok_and(|saved| saved != latest)
                && let Err(error) = store.set_ips(&latest)
            {
                debug!(%error, "cannot save the IP addresses of the peers");
            }
            let _ = ips.changed().await;
        }
    }

    /// Saves the id of the cluster that this node now belongs to.
    pub(crate) fn adopt(&self, cluster_id: u64) -> Result<(), flotte_cluster_datadir::StoreError> {
        info!(
            cluster = format_args!("{cluster_id:016x}"),
            "this node now belongs to a cluster"
        );
        self.node.store.set_cluster_id(cluster_id)?;
        self.node.identity.set_cluster_id(cluster_id);
        Ok(())
    }
}

/// The incarnation of a probed node, as far as its cluster has admitted it. A clone claims a higher one, and a node that believed
/// it would refuse the original.
pub(crate) fn admitted_incarnation(hello: &Hello, response: &ProbeResponse) -> u64 {
    if hello.cluster_id == 0 {
        return hello.incarnation;
    }
    let listed = response
        .members
        .iter()
        .find(|one| one.node_id == hello.node_id);
    listed.map_or(0, |one| one.incarnation.min(hello.incarnation))
}

pub(crate) fn other(hello: &Option<Hello>, me: NodeId) -> Option<&Hello> {
    hello
        .as_ref()
        .filter(|hello| hello.node_id != 0 && hello.node_id != me.0)
}

#[cfg(test)]
mod tests {
    use flotte_proto::Member;

    use super::*;

    #[test]
    fn the_claim_of_a_member_counts_only_as_far_as_it_is_listed() {
        for (cluster_id, listed, admitted) in [(0, None, 5), (1, None, 0), (1, Some(4), 4)] {
            let hello = Hello {
                cluster_id,
                incarnation: 5,
                ..Hello::default()
            };
            let member = listed.map(|incarnation| Member {
                incarnation,
                ..Member::default()
            });
            let response = ProbeResponse {
                members: Vec::from_iter(member),
                ..ProbeResponse::default()
            };
            assert_eq!(admitted_incarnation(&hello, &response), admitted);
        }
    }
}
