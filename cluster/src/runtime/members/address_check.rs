//! Verifies that a joining node answers at its advertised address. Otherwise a single request could ban a Down member by taking
//! its name, or make the cluster wait for a node that does not exist.

use std::collections::BTreeMap;
use std::future::ready;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotte_cluster_net::address_without_dns;
use flotte_cluster_process::task::spawn;
use flotte_proto::Hello;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runtime::node::Node;

/// How long a join request waits for the check. This is half the newcomer's timeout, so it learns why it is rejected.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// The probe timeout. The newcomer's name may be slow to resolve. The newcomer retries its request in the meantime.
const FIND_WITHIN: Duration = Duration::from_secs(5);
/// How long a successful check stays valid.
const CACHED_FOR: Duration = Duration::from_secs(10);
/// The maximum number of tracked newcomers. Further newcomers must retry.
const NEWCOMERS_MAX: usize = 64;

/// Newcomers that are being probed or were verified recently, by node id and process.
#[derive(Debug, Default)]
pub struct Newcomers(Mutex<BTreeMap<(u64, u64), Newcomer>>);

#[derive(Debug)]
struct Newcomer {
    since: Instant,
    /// `None` while the probe is in flight.
    found: watch::Receiver<Option<bool>>,
}

impl Newcomers {
    /// Verifies a newcomer's address. Fails if the newcomer does not answer there, or if the probe is still in flight.
    pub async fn verify(&self, node: &Node, hello: &Hello) -> Result<(), String> {
        let (name, address) = (&hello.name, &hello.advertise);
        let mut found = self
            .look_for(node, hello)
            .ok_or("too many nodes ask to join")?;
        let known = tokio::time::timeout(ANSWER_WITHIN, found.wait_for(Option::is_some)).await;
        match known.map(|found| found.is_ok_and(|found| *found == Some(true))) {
            Ok(true) => Ok(()),
            Ok(false) => Err(format!(
                "node {name:?} does not answer at {address}, its `cluster.advertise` address"
            )),
            Err(_) => Err(format!("node {name:?} is being probed at {address}")),
        }
    }

    /// Starts a probe or reuses a recent one. Returns `None` if there are too many newcomers.
    fn look_for(&self, node: &Node, hello: &Hello) -> Option<watch::Receiver<Option<bool>>> {
        let who = (hello.node_id, hello.process);
        let mut newcomers = self.0.lock();
        // Forget failed probes, so that the newcomer's next request starts a new probe.
        newcomers.retain(|_, one| {
            one.since.elapsed() < CACHED_FOR && *one.found.borrow() != Some(false)
        });
        if let Some(known) = newcomers.get(&who) {
            return Some(known.found.clone());
        }
        if newcomers.len() >= NEWCOMERS_MAX {
            return None;
        }
        let (sender, found) = watch::channel(None);
        let mut addresses = vec![hello.advertise.clone()];
        if is_named_like(hello, &node.identity.hello().advertise) {
            addresses.extend(address_without_dns(hello).map(|address| address.to_string()));
        }
        let (network, introduction) = (node.network.clone(), node.introduction());
        spawn(async move {
            let probes = addresses
                .iter()
                .map(|address| network.probe(address, introduction.clone(), FIND_WITHIN));
            let is_there = FuturesUnordered::from_iter(probes).any(|answer| {
                let hello = answer.ok().and_then(|answer| answer.hello);
                ready(hello.is_some_and(|found| (found.node_id, found.process) == who))
            });
            sender.send_replace(Some(is_there.await));
        });
        let since = Instant::now();
        newcomers.insert(
            who,
            Newcomer {
                since,
                found: found.clone(),
            },
        );
        Some(found)
    }
}

/// Tells whether a newcomer advertises its own name in the domain of this node's address, as the pods of a StatefulSet do. Such a
/// name is no mistake, even if DNS does not know it yet.
fn is_named_like(newcomer: &Hello, ours: &str) -> bool {
    fn split(address: &str) -> Option<(&str, &str)> {
        address.rsplit_once(':')?.0.split_once('.')
    }
    let is_sibling = |(_, domain)| split(&newcomer.advertise) == Some((&newcomer.name, domain));
    ours.parse::<SocketAddr>().is_err() && split(ours).is_some_and(is_sibling)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_name_like_that_of_the_leader_may_be_unknown_to_dns() {
        for (advertise, ours, expected) in [
            ("f-3.f-headless:7883", "f-0.f-headless:7883", true),
            ("f-2.f-headless:7883", "f-0.f-headless:7883", false),
            ("f-3.other:7883", "f-0.f-headless:7883", false),
            ("f-3:7883", "f-0:7883", false),
            ("f-3.0.0.1:7883", "10.0.0.1:7883", false),
        ] {
            let newcomer = Hello {
                name: "f-3".into(),
                advertise: advertise.into(),
                ..Hello::default()
            };
            assert_eq!(is_named_like(&newcomer, ours), expected, "{advertise}");
        }
    }
}
