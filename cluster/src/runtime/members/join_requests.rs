//! Probes other nodes to join their cluster, to check this node's membership, and to find new addresses. Also answers the join
//! requests of other nodes.

use std::collections::BTreeSet;
use std::time::Instant;

use flotte_cluster_net::{DiskVerdict, MEMBERS_MAX, check};
use flotte_cluster_state::meta::MetaState;
use flotte_cluster_types::id::NodeId;
use flotte_proto::{Hello, Join, Member, ProbeResponse, RefusedReply, meta_command, probe_request};
use tracing::{info, warn};

use super::probes::{Membership, PROBE_EVERY, admitted_incarnation, other};

const NAME_BYTES_MAX: usize = 64;
/// The maximum length of host:port. A host name has at most 253 characters.
const ADDRESS_BYTES_MAX: usize = 512;

/// The possible reasons for a ban. The banned node cannot tell which one applies.
pub(crate) const BANNED: &str =
    "it was removed, another node took its name, or its disk is an older copy";

/// What a node with a new disk waits for.
pub(crate) const REPLACING: &str = "asking to join the cluster: waiting until the previous member of this name and address is declared down";
const NOT_UP: &str = "this node is not up";

impl Membership {
    /// Sends join requests until the local replica lists this node as a member.
    pub(crate) async fn ask_to_join(&self) {
        let mut refusals = BTreeSet::new();
        // A member that is still Up after this time runs somewhere else.
        let patience = Instant::now() + self.node.config.node_down_after * 3;
        while !self.node.meta.read().members().contains_key(&self.node.id) {
            for (address, response) in self.probe_all(probe_request::Ask::Join).await {
                self.node.take_addresses(response.members.iter());
                if let Some(hello) = other(&response.hello, self.node.id) {
                    self.node.network.set_peer(
                        NodeId(hello.node_id),
                        &address,
                        admitted_incarnation(hello, &response),
                    );
                }
                if self.bans(&response) {
                    return self.node.die_banned(BANNED);
                }
                if Instant::now() < patience && self.waits_for_predecessor(&response) {
                    self.node.progress(REPLACING);
                } else {
                    self.take_refusal(&address, &response, &mut refusals);
                }
            }
            tokio::time::sleep(PROBE_EVERY).await;
        }
    }

    /// Tells whether another node of this cluster reports this node as banned.
    pub(crate) async fn is_banned(&self) -> bool {
        let answers = self.probe_all(probe_request::Ask::Nothing).await;
        answers.iter().any(|(_, response)| self.bans(response))
    }

    /// Tells whether a join was refused because of a member with the name and the address of this node.
    fn waits_for_predecessor(&self, response: &ProbeResponse) -> bool {
        let ours = self.node.identity.hello();
        let is_predecessor = |member: &Member| {
            member.up
                && member.node_id != ours.node_id
                && member.name == ours.name
                && member.advertise == ours.advertise
        };
        !response.refused.is_empty() && response.members.iter().any(is_predecessor)
    }

    fn bans(&self, response: &ProbeResponse) -> bool {
        let hello = other(&response.hello, self.node.id);
        let is_ours =
            hello.is_some_and(|hello| hello.cluster_id == self.node.identity.cluster_id());
        response.banned && is_ours && self.node.fork().is_none()
    }

    /// Logs each reason for a rejected join once. Only the leader's reason matters: the other nodes reject every join.
    fn take_refusal(&self, address: &str, response: &ProbeResponse, said: &mut BTreeSet<String>) {
        let why = &response.refused;
        if why.is_empty() {
            return;
        }
        let hello = other(&response.hello, self.node.id);
        let leads = hello.is_some_and(|hello| hello.node_id == response.meta_leader);
        if leads {
            self.node
                .progress(format!("asking to join the cluster: {why}"));
        }
        if !said.insert(why.clone()) {
            return;
        }
        match leads && why != NOT_UP {
            true => warn!(%address, %why, "not joined"),
            false => info!(%address, %why, "not joined there"),
        }
    }

    /// Finds the members through discovery, which works even if all addresses have changed. Logs nodes of other clusters.
    pub(crate) async fn find_again(&self) {
        for (address, response) in self.probe_all(probe_request::Ask::Nothing).await {
            let Some(hello) = other(&response.hello, self.node.id) else {
                continue;
            };
            if let Err(why) = check(&self.node.identity.hello(), hello) {
                self.discovery.complain(format!("at {address}: {why}"));
            } else if hello.cluster_id != 0
                && self.node.network.disk_verdict(hello).await == DiskVerdict::Own
            {
                self.node
                    .network
                    .set_peer(NodeId(hello.node_id), &address, hello.incarnation);
            }
        }
    }

    /// Tells whether the local replica knows that a node is banned or runs on an older copy of its disk.
    pub(crate) fn is_gone(&self, hello: &Hello) -> bool {
        self.node.meta.read().is_banned(NodeId(hello.node_id))
            || self.check_incarnation(hello).is_err()
    }

    pub(crate) fn check_incarnation(&self, hello: &Hello) -> Result<(), String> {
        let is_ours = hello.cluster_id == self.node.identity.cluster_id();
        if !is_ours || !self.node.meta.read().is_older_copy(hello) {
            return Ok(());
        }
        Err(format!(
            "node {} ({:?}) has incarnation {}, but a later incarnation or another process is known: its disk is an older copy",
            NodeId(hello.node_id),
            hello.name,
            hello.incarnation
        ))
    }

    /// Handles the join request of another node.
    pub(crate) async fn admit(&self, hello: &Hello, retained_budget: u64) -> Result<(), String> {
        let id = NodeId(hello.node_id);
        if self.node.meta.read().members().contains_key(&id) {
            return Ok(());
        }
        if self.node.meta_group.status().leader != Some(self.node.id) {
            return Err("this node does not lead".into());
        }
        check_newcomer(hello, self.node.meta.read().members().values())?;
        check_memory(retained_budget, &self.node.meta.read())?;
        let join = Join {
            node_id: id.0,
            name: hello.name.clone(),
            advertise: hello.advertise.clone(),
            feature_level: hello.feature_level,
            zone: hello.zone.clone(),
        };
        // Check before proposing: a rejected node keeps retrying and would fill the log.
        if let Some(why) = self.node.meta.read().refuses_join(&join) {
            return Err(why);
        }
        self.newcomers.verify(&self.node, hello).await?;
        let incarnation = self.node.incarnation().ok_or(NOT_UP)?;
        let (_, reply) = incarnation
            .proposers
            .meta(meta_command::Command::Join(join))
            .await
            .map_err(|e| e.to_string())?;
        if reply.is_empty() {
            return Ok(());
        }
        let refused: RefusedReply = prost::Message::decode(reply).map_err(|e| e.to_string())?;
        Err(refused.reason)
    }
}

/// Limits the member count, name and address, as every node stores them. A newcomer replaces members with the same name.
fn check_newcomer<'a>(
    hello: &Hello,
    members: impl Iterator<Item = &'a Member>,
) -> Result<(), String> {
    let others = members.filter(|member| member.name != hello.name).count();
    if others >= MEMBERS_MAX {
        return Err(format!(
            "the cluster has {others} members, which is the limit"
        ));
    }
    // The same rule as in the configuration.
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    if !(1..=NAME_BYTES_MAX).contains(&hello.name.len()) || !hello.name.bytes().all(fits) {
        return Err(format!(
            "a node has a name of 1 to {NAME_BYTES_MAX} letters, digits, `.`, `_` and `-`"
        ));
    }
    if hello.zone.len() > NAME_BYTES_MAX || !hello.zone.bytes().all(fits) {
        return Err(format!(
            "a zone has a name of at most {NAME_BYTES_MAX} letters, digits, `.`, `_` and `-`"
        ));
    }
    if hello.advertise.is_empty() || hello.advertise.len() > ADDRESS_BYTES_MAX {
        return Err(format!(
            "a node has an address of 1 to {ADDRESS_BYTES_MAX} bytes"
        ));
    }
    Ok(())
}

/// Every member holds the retained messages and users of the meta group. A node that is too small for them would stop new ones at all nodes.
/// One of a similar size may join a full cluster.
pub(super) fn check_memory(budget: u64, meta: &MetaState) -> Result<(), String> {
    let is_smaller = meta
        .retained_budget()
        .is_some_and(|least| least.bytes > budget.saturating_add(budget / 4));
    let (needed, what) =
        (meta.retained().memory(), "retained messages").max((meta.users().memory(), "users"));
    if is_smaller && (1..needed).contains(&budget) {
        return Err(format!(
            "the {what} need more than the {budget} bytes that this node has for them: give it more memory, or raise its `limits.memory_high_water`"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newcomers_are_bounded_in_number_and_size() {
        let hello = |name: &str, advertise: &str| Hello {
            name: name.into(),
            advertise: advertise.into(),
            ..Hello::default()
        };
        let members = |count: usize| -> Vec<Member> {
            let member = |number| Member {
                name: format!("n{number}"),
                ..Member::default()
            };
            (1..=count).map(member).collect()
        };
        let judge = |hello: &Hello, count| check_newcomer(hello, members(count).iter());
        let new = hello("new", "new:7883");
        assert_eq!(judge(&new, MEMBERS_MAX - 1), Ok(()));
        assert!(judge(&new, MEMBERS_MAX).is_err());
        assert_eq!(judge(&hello("n1", "new:7883"), MEMBERS_MAX), Ok(()));
        for zone in ["a b".to_owned(), "z".repeat(NAME_BYTES_MAX + 1)] {
            let new = new.clone();
            assert!(judge(&Hello { zone, ..new }, 1).is_err());
        }
        let long = "x".repeat(ADDRESS_BYTES_MAX + 1);
        for (name, advertise) in [
            ("", "n1:7883"),
            ("n1", ""),
            (&long, "n1:7883"),
            ("n1", &long),
        ] {
            assert!(judge(&hello(name, advertise), 1).is_err());
        }
    }
}
