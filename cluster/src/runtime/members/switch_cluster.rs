//! Moves a single-node cluster into another cluster. This module checks the conditions and saves the join order. The next start
//! moves the old data aside and joins with a new identity.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster_datadir::StoreError;
use flotte_cluster_net::{CallError, check};
use flotte_proto::{Hello, Member, ProbeRequest, ProbeResponse};
use futures::future::BoxFuture;

use super::probes::Membership;

/// How long the node at the address may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Why a node cannot join another cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No node answers at the address.
    #[error("{address} does not answer as a node: {why}")]
    Unreachable {
        /// host:port.
        address: String,
        /// The error of the probe.
        why: CallError,
    },
    /// The address belongs to this node.
    #[error("{0} is this node itself")]
    Itself(String),
    /// The two nodes are incompatible.
    #[error("{0}")]
    Protocol(String),
    /// The other node has no cluster yet.
    #[error("the node at {0} is in no cluster yet: {1}")]
    NoCluster(String, &'static str),
    /// This node is already in that cluster.
    #[error("this node is a member of that cluster already")]
    Member,
    /// This node's cluster has other members, which would lose this node.
    #[error(
        "this node is one of {0} members of its cluster: only a node that is alone can join another; `flotte ctl leave` it first"
    )]
    NotAlone(usize),
    /// This node would replace a running member with the same name.
    #[error(
        "that cluster has a member of this name, which is up: {0}; give this node another `node.name`"
    )]
    NameTaken(String),
    /// The cluster would not admit this node.
    #[error("the cluster would refuse this node: {0}")]
    Refused(String),
    /// This node is not Up yet, or its incarnation has ended.
    #[error("this node is not up")]
    NotUp,
    /// The join order could not be saved.
    #[error(transparent)]
    Disk(#[from] StoreError),
}

/// The cluster that a node would join, and the data that the node would lose.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinPlan {
    /// The other cluster.
    pub cluster_id: u64,
    /// The probed address, followed by the addresses of the cluster's members.
    pub addresses: Vec<String>,
    /// The number of retained messages on this node.
    pub retained: usize,
}

impl Membership {
    /// Probes the cluster at an address and checks whether this node may join it.
    pub fn plan_join<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<JoinPlan, JoinError>> {
        Box::pin(async move {
            if self.node.incarnation().is_none() {
                return Err(JoinError::NotUp);
            }
            let hello = Hello {
                // Probe as an empty node. A member of a different cluster would be rejected.
                cluster_id: 0,
                cluster_level: 0,
                ..self.node.identity.hello()
            };
            let request = ProbeRequest {
                hello: Some(hello.clone()),
                retained_budget: self.node.retained_budget.load(Ordering::Relaxed),
                ..ProbeRequest::default()
            };
            let answer = self.node.network.probe(address, request, ANSWER_MAX).await;
            let answer = answer.map_err(|why| JoinError::Unreachable {
                address: address.to_owned(),
                why,
            })?;
            let plan = judge(address, &hello, self.node.identity.cluster_id(), &answer)?;
            let machines = self.node.machines().into_iter();
            let of_devices: usize = machines.map(|one| one.read().retained().len()).sum();
            let meta = self.node.meta.read();
            if meta.members().len() > 1 {
                return Err(JoinError::NotAlone(meta.members().len()));
            }
            Ok(JoinPlan {
                retained: meta.retained().len() + of_devices,
                ..plan
            })
        })
    }

    /// Saves the join order, which cannot be undone. At its next start, this node moves its data aside and joins.
    pub fn mark_join(&self, plan: &JoinPlan) -> Result<(), JoinError> {
        Ok(self.node.store.mark_join(&plan.addresses)?)
    }
}

/// Decides from the probe answer of `address` whether the node described by `hello` may join.
fn judge(
    address: &str,
    hello: &Hello,
    cluster_id: u64,
    answer: &ProbeResponse,
) -> Result<JoinPlan, JoinError> {
    let Some(theirs) = answer.hello.as_ref().filter(|theirs| theirs.node_id != 0) else {
        return Err(JoinError::NoCluster(address.into(), "it is starting"));
    };
    if theirs.node_id == hello.node_id {
        return Err(JoinError::Itself(address.into()));
    }
    check(hello, theirs).map_err(JoinError::Protocol)?;
    if theirs.cluster_id == 0 || answer.members.is_empty() {
        let why = "it waits to be found, or to found one";
        return Err(JoinError::NoCluster(address.into(), why));
    }
    if theirs.cluster_id == cluster_id {
        return Err(JoinError::Member);
    }
    let is_namesake = |member: &&Member| member.name == hello.name && member.up;
    if let Some(namesake) = answer.members.iter().find(is_namesake) {
        return Err(JoinError::NameTaken(namesake.advertise.clone()));
    }
    if !answer.refused.is_empty() {
        return Err(JoinError::Refused(answer.refused.clone()));
    }
    let mut addresses = vec![address.to_owned()];
    let others = answer.members.iter().map(|member| &member.advertise);
    addresses.extend(others.filter(|other| !other.is_empty()).cloned());
    addresses.dedup();
    Ok(JoinPlan {
        cluster_id: theirs.cluster_id,
        addresses,
        retained: 0,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn hello(node_id: u64, cluster_id: u64, name: &str) -> Hello {
        Hello {
            cluster_id,
            node_id,
            name: name.into(),
            ..Hello::default()
        }
    }

    fn answer(hello: Hello) -> ProbeResponse {
        let member = |id: u64| Member {
            node_id: id,
            name: format!("n{id}"),
            advertise: format!("n{id}:7883"),
            up: id != 3,
            ..Member::default()
        };
        ProbeResponse {
            hello: Some(hello),
            members: (1..=3).map(member).collect(),
            ..ProbeResponse::default()
        }
    }

    fn judged(name: &str, answer: &ProbeResponse) -> Result<JoinPlan, String> {
        judge("n1:7883", &hello(9, 0, name), 9, answer).map_err(|e| e.to_string())
    }

    #[test]
    fn a_plan_holds_all_members() {
        let plan = judged("new", &answer(hello(1, 1, "n1"))).unwrap();
        assert_eq!((plan.cluster_id, plan.addresses.len()), (1, 3), "{plan:?}");
        // A node may take the name of a Down member, as a replacement machine does.
        assert!(judged("n3", &answer(hello(1, 1, "n1"))).is_ok());
    }

    #[test]
    fn a_refused_join_has_a_clear_reason() {
        let none = ProbeResponse::default();
        let founding = ProbeResponse {
            members: Vec::new(),
            ..answer(hello(1, 0, "n1"))
        };
        let other_protocol = answer(Hello {
            protocol: 99,
            ..hello(1, 1, "n1")
        });
        for (name, answer, words) in [
            ("new", none, "in no cluster yet: it is starting"),
            ("new", founding, "waits to be found"),
            ("new", other_protocol, "version 99 of the protocol"),
            ("new", answer(hello(9, 9, "new")), "this node itself"),
            (
                "new",
                answer(hello(1, 9, "n1")),
                "a member of that cluster already",
            ),
            (
                "n2",
                answer(hello(1, 1, "n1")),
                "member of this name, which is up: n2:7883",
            ),
        ] {
            let said = judged(name, &answer).unwrap_err();
            assert!(said.contains(words), "{said}");
        }
    }
}
