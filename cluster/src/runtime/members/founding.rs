//! Runs the steps of [`Bootstrap`] on an empty node, until the node has founded a cluster or found one to join.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotte_cluster_datadir::StoreError;
use flotte_cluster_net::check;
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_raft::NodeInfo;
use flotte_cluster_steps::membership::{
    Bootstrap, GrantOrder, Probed, Step, first_placement, first_voters,
};
use flotte_cluster_types::grant::Grant;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::probe_request::Ask;
use flotte_proto::{
    Batch, ClusterSettings, Found, Hello, LogEnd, Member, Placement, ProbeRequest, ProbeResponse,
    meta_command,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::join_requests::check_memory;
use super::probes::{Membership, PROBE_EVERY, PROBE_TIMEOUT, admitted_incarnation, other};
use super::replicas::log_ends;
use crate::proposer::Route;
use crate::runtime::node::LogKey;
use crate::runtime::proposals::ToLeader;
use crate::runtime::quarantine;

impl Membership {
    /// Joins or founds a cluster if this node has none.
    pub(crate) async fn enter(&self) -> Result<(), StoreError> {
        if !self.node.store.founders()?.is_empty() {
            // Resume an interrupted founding. The other founders have given their grants and are waiting.
            return self.found(&self.known_founders().await?).await;
        }
        while self.node.identity.cluster_id() == 0 {
            let probed = self.probe_expected().await;
            if self.node.identity.cluster_id() != 0 {
                break;
            }
            let step = self.take_probes(&probed);
            match step {
                Step::Wait(why) => self.node.progress(why),
                Step::Conflict(why) => {
                    if let Some(times) = self.node.is_due(LogKey::NotFounded(why.clone())) {
                        warn!(%why, times, "cannot found a cluster");
                    }
                    self.node.progress(why);
                }
                Step::Join(cluster_id) => return self.join(cluster_id).await,
                Step::Ask(nodes) => {
                    self.node
                        .progress("collecting the grants to found a cluster");
                    let orders = self.change_grants(|bootstrap| bootstrap.request_grants(&nodes));
                    self.send_grants(orders.unwrap_or_default(), &probed).await;
                }
                Step::Release(grants) => {
                    info!("another node founds the cluster: giving grants back");
                    let orders =
                        self.change_grants(|bootstrap| Ok(bootstrap.release_grants(&grants)));
                    self.send_grants(orders.unwrap_or_default(), &probed).await;
                }
                Step::Found(nodes) => {
                    let founders = self.describe(&nodes, &probed);
                    return self.found(&founders).await;
                }
            }
            tokio::time::sleep(PROBE_EVERY).await;
        }
        Ok(())
    }

    fn take_probes(&self, probed: &[(String, ProbeResponse)]) -> Step {
        let mut bootstrap = self.bootstrap.lock();
        bootstrap.forget_probes();
        for (address, response) in probed {
            let Some(hello) = other(&response.hello, self.node.id) else {
                continue;
            };
            self.node.network.set_peer(
                NodeId(hello.node_id),
                address,
                admitted_incarnation(hello, response),
            );
            bootstrap.handle_probed(Probed {
                node: NodeId(hello.node_id),
                cluster_id: hello.cluster_id,
                expect: response.bootstrap_expect,
                grant: (response.grant_holder != 0).then_some(Grant {
                    holder: NodeId(response.grant_holder),
                    attempt: response.grant_attempt,
                }),
            });
        }
        let step = bootstrap.poll();
        let founds = matches!(step, Step::Ask(_) | Step::Found(_) | Step::Wait(_));
        let conflict = self.other_patterns(probed).filter(|_| founds);
        conflict.map_or(step, Step::Conflict)
    }

    /// Names a founder whose patterns of device topics differ from those of this node.
    fn other_patterns(&self, probed: &[(String, ProbeResponse)]) -> Option<String> {
        let own = BTreeSet::from_iter(&self.node.config.device_topics);
        probed.iter().find_map(|(_, response)| {
            let name = &other(&response.hello, self.node.id)?.name;
            let theirs = BTreeSet::from_iter(&response.device_topics);
            let both_found = response.bootstrap_expect > 0 && self.node.config.expect() > 0;
            (both_found && theirs != own).then(|| {
                format!("`cluster.device_topics` must be the same at all founders: node {name} has {theirs:?}, this node {own:?}")
            })
        })
    }

    /// Runs a step of the bootstrap and does its writes. If the disk is full, the step has no effect.
    pub(crate) fn change_grants(
        &self,
        step: impl FnOnce(&mut Bootstrap) -> Result<Vec<GrantOrder>, String>,
    ) -> Result<Vec<GrantOrder>, String> {
        if self.node.identity.cluster_id() != 0 {
            return Err("this node belongs to a cluster".into());
        }
        let mut bootstrap = self.bootstrap.lock();
        let mut changed = bootstrap.clone();
        let orders = step(&mut changed)?;
        let saved = orders.iter().try_for_each(|order| match *order {
            GrantOrder::SaveAttempt(attempt) => self.node.store.set_attempt(attempt),
            GrantOrder::SaveGrant(grant) => self.node.store.set_grant(grant),
            GrantOrder::Send(..) => Ok(()),
        });
        if let Err(error) = saved {
            if !error.is_full() {
                self.node.die(FatalError::Disk(error.to_string()));
            }
            self.node.progress(error.to_string());
            return Err(error.to_string());
        }
        *bootstrap = changed;
        Ok(orders)
    }

    /// Sends the requests of a step, each to the address at which its node has answered.
    async fn send_grants(&self, orders: Vec<GrantOrder>, probed: &[(String, ProbeResponse)]) {
        let requests = orders.into_iter().filter_map(|order| {
            let GrantOrder::Send(to, ask, attempt) = order else {
                return None;
            };
            let id_of = |response: &ProbeResponse| Some(NodeId(response.hello.as_ref()?.node_id));
            let (address, _) = probed.iter().find(|(_, one)| id_of(one) == Some(to))?;
            let request = ProbeRequest {
                ask: ask.into(),
                attempt,
                ..self.node.introduction()
            };
            Some(self.node.network.probe(address, request, PROBE_TIMEOUT))
        });
        futures::future::join_all(requests).await;
    }

    pub(crate) async fn answer_probe(&self, request: ProbeRequest) -> ProbeResponse {
        let Some(hello) = &request.hello else {
            return ProbeResponse::default();
        };
        if hello.node_id != self.node.id.0
            && let Err(why) = check(&self.node.identity.hello(), hello)
        {
            let superseded = self.meets_predecessor(hello);
            if !superseded {
                self.discovery.complain(why.clone());
            }
            return ProbeResponse {
                hello: Some(self.node.identity.hello()),
                refused: why,
                superseded,
                ..ProbeResponse::default()
            };
        }
        if self.node.identity.cluster_id() == 0
            && hello.cluster_id == 0
            && hello.node_id != self.node.id.0
        {
            self.discovery.hear(std::iter::once(&hello.advertise));
        }
        let grant = Grant {
            holder: NodeId(hello.node_id),
            attempt: request.attempt,
        };
        let refused = match request.ask() {
            Ask::Nothing => check_memory(request.retained_budget, &self.node.meta.read()).err(),
            // A member has no grant to release.
            Ask::Release if self.node.identity.cluster_id() != 0 => None,
            Ask::Join => self.admit(hello, request.retained_budget).await.err(),
            ask => {
                let expect = request.bootstrap_expect;
                self.change_grants(|bootstrap| bootstrap.handle_request(ask, grant, expect))
                    .err()
            }
        };
        let members: Vec<Member> = self.node.meta.read().members().values().cloned().collect();
        let given = self.bootstrap.lock().grant();
        let is_empty = self.node.identity.cluster_id() == 0;
        let mut answer = ProbeResponse {
            hello: Some(self.node.identity.hello()),
            members,
            grant_holder: given.map_or(0, |grant| grant.holder.0),
            grant_attempt: given.map_or(0, |grant| grant.attempt),
            refused: refused.unwrap_or_default(),
            meta_leader: self.node.meta_group.status().leader.map_or(0, |id| id.0),
            bootstrap_expect: self.node.config.expect(),
            banned: self.is_gone(hello),
            heard: if is_empty {
                self.discovery.heard().into_iter().collect()
            } else {
                Vec::new()
            },
            serves: self.node.lease.held(),
            logs: self.logs_for(hello),
            device_topics: self.node.config.device_topics.clone(),
            ..ProbeResponse::default()
        };
        quarantine::probes::answer(&self.node, &request, hello, &mut answer).await;
        answer
    }

    /// The ends of this node's logs, with which a member finds the best survivor of a lost majority.
    fn logs_for(&self, caller: &Hello) -> Vec<LogEnd> {
        let node = &self.node;
        if caller.cluster_id != node.identity.cluster_id() {
            return Vec::new();
        }
        let ends = log_ends(&node.host.replicas(), &node.meta.read(), node.id).into_iter();
        ends.map(|(GroupId(group), end)| LogEnd {
            group,
            index: end.index,
            term: end.term,
        })
        .collect()
    }

    fn describe(&self, nodes: &BTreeSet<NodeId>, probed: &[(String, ProbeResponse)]) -> Vec<Hello> {
        let others = probed
            .iter()
            .filter_map(|(_, response)| other(&response.hello, self.node.id).cloned());
        let mut all: BTreeMap<u64, Hello> = others.map(|hello| (hello.node_id, hello)).collect();
        all.insert(self.node.id.0, self.node.identity.hello());
        all.into_values()
            .filter(|hello| nodes.contains(&NodeId(hello.node_id)))
            .collect()
    }

    /// Probes until all saved founders answer. A resumed founding needs the same nodes as the first attempt.
    async fn known_founders(&self) -> Result<Vec<Hello>, StoreError> {
        let founders: BTreeSet<NodeId> = self.node.store.founders()?.into_iter().collect();
        loop {
            let probed = self.probe_expected().await;
            let described = self.describe(&founders, &probed);
            if described.len() == founders.len() {
                return Ok(described);
            }
            self.node.progress(format!(
                "{} of {} founders found",
                described.len(),
                founders.len()
            ));
            tokio::time::sleep(PROBE_EVERY).await;
        }
    }

    /// Founds the cluster with exactly these nodes. The cluster id is the founder's id, which the granting nodes know.
    async fn found(&self, founders: &[Hello]) -> Result<(), StoreError> {
        let ids: Vec<NodeId> = founders.iter().map(|hello| NodeId(hello.node_id)).collect();
        // Save the founders' addresses: after a crash, nodes known only through other nodes could not be found.
        let reached = ids
            .iter()
            .copied()
            .zip(founders.iter().map(|f| f.advertise.clone()));
        self.node
            .store
            .set_addresses(&reached.collect::<Vec<_>>())?;
        self.node.store.set_founders(&ids)?;
        if self.node.identity.cluster_id() == 0 {
            info!(nodes = ids.len(), "founding a cluster");
            self.adopt(self.node.id.0)?;
        }
        self.node.progress("founding the cluster");
        for hello in founders {
            self.node
                .network
                .set_peer(NodeId(hello.node_id), &hello.advertise, hello.incarnation);
        }
        let members: Vec<Member> = founders.iter().map(member_of).collect();
        let voters = first_voters(&members, self.node.id, self.node.config.voters);
        let first = members.iter().map(|one| (NodeId(one.node_id), one.into()));
        let first: BTreeMap<NodeId, NodeInfo> =
            first.filter(|(id, _)| voters.contains(id)).collect();
        if !self.node.meta_group.is_initialized().await.unwrap_or(true)
            && let Err(e) = self.node.meta_group.initialize(first).await
        {
            self.node.die(FatalError::State(format!(
                "the meta group cannot be initialised: {e}"
            )));
            return Ok(());
        }
        self.commit_found(members).await;
        self.node.store.set_founders(&[])
    }

    /// Commits the founding as incarnation 0, which no other batch of this node uses. A duplicate has no effect.
    async fn commit_found(&self, members: Vec<Member>) {
        let config = &self.node.config;
        let (groups, factor) = (config.session_groups, config.replication_factor);
        let placement = first_placement(&members, groups, factor).into_iter();
        let placement = placement.map(|(GroupId(group), members)| Placement {
            group,
            members: members.iter().map(|id| id.0).collect(),
            ..Placement::default()
        });
        let found = Found {
            cluster_id: self.node.id.0,
            members,
            settings: Some(ClusterSettings {
                voters: config.voters,
                session_groups: groups,
                replication_factor: factor,
            }),
            placement: placement.collect(),
            device_topics: config.device_topics.clone(),
        };
        let command = meta_command::Command::Found(found).into_bytes();
        let batch = Batch {
            node_id: self.node.id.0,
            incarnation: 0,
            sequence: 1,
            commands: vec![command],
            ..Batch::default()
        };
        let route = ToLeader::new(&self.node, GroupId::META, CancellationToken::new());
        while self.node.meta.read().cluster_id() == 0 {
            if route.send(batch.clone()).await.is_none() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Joins an existing cluster. Retries until the leader accepts this node.
    async fn join(&self, cluster_id: u64) -> Result<(), StoreError> {
        self.adopt(cluster_id)?;
        self.node.progress("asking to join the cluster");
        self.ask_to_join().await;
        Ok(())
    }
}

fn member_of(hello: &Hello) -> Member {
    Member {
        node_id: hello.node_id,
        name: hello.name.clone(),
        advertise: hello.advertise.clone(),
        feature_level: hello.feature_level,
        zone: hello.zone.clone(),
        ..Member::default()
    }
}
