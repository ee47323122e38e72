//! Logs why a node is still waiting for other nodes: first after five seconds, then once a minute. The log line shows the answer
//! from each address and the configuration key that causes the wait.

use std::collections::BTreeMap;
use std::time::Duration;

use flotte_cluster_net::{Diagnosis, check};
use flotte_proto::{Hello, ProbeResponse};
use tokio::time::timeout;
use tracing::{info, warn};

use super::reporter::Reporter;
use crate::runtime::members::join_requests::REPLACING;
use crate::runtime::members::probes::PROBE_TIMEOUT;

/// Nodes that start together find each other in less than this time.
const FIRST: Duration = Duration::from_secs(5);
const EVERY: Duration = Duration::from_secs(60);

/// The result of probing an address.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Answer {
    /// This node.
    Itself,
    /// Another waiting node, with the number of nodes that it expects. 0 means that it only joins.
    Waits(u32),
    /// A member of a cluster that this node is in, or can join.
    Member,
    /// An incompatible node, with the reason.
    Incompatible(String),
    /// No node answers at the address.
    No(Diagnosis),
}

impl Answer {
    fn of(ours: &Hello, response: &ProbeResponse) -> Answer {
        let Some(theirs) = response.hello.as_ref().filter(|hello| hello.node_id != 0) else {
            return Answer::Waits(response.bootstrap_expect);
        };
        if theirs.node_id == ours.node_id && theirs.process == ours.process {
            return Answer::Itself;
        }
        match check(ours, theirs) {
            Err(why) => Answer::Incompatible(why),
            Ok(()) if theirs.cluster_id == 0 => Answer::Waits(response.bootstrap_expect),
            Ok(()) => Answer::Member,
        }
    }
}

impl std::fmt::Display for Answer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Answer::Itself => f.write_str("this node itself"),
            Answer::Waits(0) => f.write_str("a node that waits for a cluster to join"),
            Answer::Waits(expect) => write!(f, "a node that waits, and expects {expect}"),
            Answer::Member => f.write_str("a member of a cluster"),
            Answer::Incompatible(why) => f.write_str(why),
            Answer::No(stranger) => stranger.fmt(f),
        }
    }
}

impl Reporter {
    /// Logs what this node is waiting for, whenever it has not been Up for a while.
    pub async fn log_waits(&self) {
        let mut incarnations = self.node.incarnations.subscribe();
        let mut pause = FIRST;
        loop {
            incarnations.borrow_and_update();
            if self.node.incarnation().is_some() {
                pause = FIRST;
                if incarnations.changed().await.is_err() {
                    return;
                }
            } else if timeout(pause, incarnations.changed()).await.is_err() {
                self.log_wait().await;
                pause = EVERY;
            }
        }
    }

    async fn log_wait(&self) {
        let mut addresses = self.membership.discovery.addresses().await;
        let known = self.node.store.addresses().unwrap_or_default();
        addresses.extend(known.into_iter().map(|(_, address)| address));
        let asked = addresses.into_iter().map(|address| async move {
            let answer = self.answer_at(&address).await;
            (address, answer)
        });
        let answers: BTreeMap<String, Answer> =
            futures::future::join_all(asked).await.into_iter().collect();
        if self.node.incarnation().is_some() || self.node.leaving.is_cancelled() {
            return;
        }
        let said = answers
            .iter()
            .map(|(address, answer)| format!("{address}: {answer}"));
        let is_founded = self.node.identity.cluster_id() != 0;
        let why = (!is_founded).then(|| why(self.node.config.expect(), &answers));
        let lines: Vec<String> = said
            .chain(self.membership.discovery.trouble())
            .chain(why.flatten())
            .collect();
        let progress = self.node.progress.lock().clone();
        if progress == REPLACING {
            return info!("this node is not up yet: {progress}");
        }
        warn!(
            "this node is not up, and waits: {progress}; {}",
            lines.join("; ")
        );
    }

    async fn answer_at(&self, address: &str) -> Answer {
        let probe = self
            .node
            .network
            .probe(address, self.node.introduction(), PROBE_TIMEOUT);
        match probe.await {
            Ok(response) => Answer::of(&self.node.identity.hello(), &response),
            Err(_) => Answer::No(self.node.network.diagnose(address).await),
        }
    }
}

/// Explains why no cluster is founded, if the configuration is the cause. `expect` is this node's `bootstrap_expect`.
fn why(expect: u32, answers: &BTreeMap<String, Answer>) -> Option<String> {
    let waiting = answers.values().filter_map(|answer| match answer {
        Answer::Waits(expect) => Some(*expect),
        _ => None,
    });
    let waiting: Vec<u32> = waiting.collect();
    if answers.values().any(|answer| *answer == Answer::Member) {
        return None;
    }
    if expect == 0 {
        return Some(
            "no cluster is there to join, and this node founds none, as `cluster.bootstrap_expect` is not set: set it on \
             each node of a new cluster to their number"
                .into(),
        );
    }
    if let Some(other) = waiting.iter().find(|other| **other != expect) {
        return Some(format!(
            "`cluster.bootstrap_expect` is {expect} here and {}: it has to be the same on each node of a new cluster",
            match other {
                0 => "not set on another node".to_owned(),
                other => format!("{other} on another node"),
            }
        ));
    }
    let found = u32::try_from(waiting.len()).unwrap_or(u32::MAX);
    (found.saturating_add(1) != expect).then(|| {
        format!(
            "`cluster.bootstrap_expect` is {expect}, and {} there, with this one",
            match found {
                0 => "1 node is".to_owned(),
                found => format!("{} nodes are", found.saturating_add(1)),
            }
        )
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn advice(expect: u32, answers: &[Answer]) -> Option<String> {
        let answers = answers.iter().cloned().enumerate();
        why(
            expect,
            &answers.map(|(at, one)| (at.to_string(), one)).collect(),
        )
    }

    fn response(node_id: u64, cluster_id: u64, expect: u32) -> ProbeResponse {
        ProbeResponse {
            hello: Some(hello(node_id, cluster_id)),
            bootstrap_expect: expect,
            ..ProbeResponse::default()
        }
    }

    fn hello(node_id: u64, cluster_id: u64) -> Hello {
        Hello {
            node_id,
            cluster_id,
            protocol: flotte_cluster_net::PROTOCOL,
            feature_level: 1,
            process: node_id,
            ..Hello::default()
        }
    }

    #[test]
    fn probe_answers_are_classified() {
        let of = |mine, response: &ProbeResponse| Answer::of(&hello(1, mine), response);
        assert_eq!(of(0, &response(1, 0, 3)), Answer::Itself);
        assert_eq!(of(0, &response(2, 0, 3)), Answer::Waits(3));
        assert_eq!(of(0, &response(2, 7, 3)), Answer::Member);
        let stranger = of(8, &response(2, 7, 3)).to_string();
        assert!(stranger.contains("another cluster"), "{stranger}");
    }

    #[test]
    fn the_key_that_causes_the_wait_is_named() {
        use Answer::{Itself, Member, No, Waits};
        let unset = advice(0, &[Waits(0)]).unwrap();
        assert!(unset.contains("`cluster.bootstrap_expect` is not set"));
        let other = advice(3, &[Itself, Waits(3), Waits(2)]).unwrap();
        assert!(other.contains("is 3 here and 2 on another node"), "{other}");
        let few = advice(3, &[Itself, Waits(3), No(Diagnosis::Refused)]).unwrap();
        assert!(few.contains("is 3, and 2 nodes are there"), "{few}");
        let alone = advice(3, &[]).unwrap();
        assert!(alone.contains("is 3, and 1 node is there"), "{alone}");
        assert_eq!(advice(0, &[Member]), None);
        assert_eq!(advice(3, &[Waits(3), Waits(3)]), None);
    }
}
