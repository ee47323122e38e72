//! Decides which nodes may propose to group 0, join the cluster or leave it. This module changes no state.

use flotte_cluster_types::id::{NodeId, NodeRef};
use flotte_cluster_types::level::FeatureLevel;
use flotte_proto::batch_reply::Result as R;
use flotte_proto::meta_command::Command;
use flotte_proto::{Batch, Hello, Join, Leaving};

use super::commands::read_command;
use super::state::MetaState;

/// Ends the refusal of a node that runs on an older copy of its disk. Released nodes send and expect only these words, so they are a
/// part of the protocol. The proposer turns them into a kind.
pub const OLDER_COPY: &str = "its disk is an older copy";

impl MetaState {
    /// Rejects a batch unless it comes from a member, and from the process recorded for its incarnation. This runs before the
    /// ledger, which forgets removed members and would mistake an Up from an older copy of a disk for a retry.
    pub(super) fn turns_away(&self, from: NodeRef, batch: &Batch) -> Option<R> {
        if self.cluster_id == 0 {
            return None;
        }
        let Some(member) = self.members.get(&from.node) else {
            return Some(self.stranger(from.node));
        };
        if batch.sequence != 1 || from.incarnation > member.incarnation {
            return None;
        }
        let first = batch.commands.first().cloned();
        match first.map(|first| read_command(first, FeatureLevel::FIRST)) {
            Some(Ok(Command::Up(up))) if up.process != member.process => {
                Some(older_copy(from.incarnation, member.incarnation))
            }
            _ => None,
        }
    }

    fn stranger(&self, id: NodeId) -> R {
        let unknown = || R::Refused("this node is not a member of the cluster".into());
        self.ban(id).unwrap_or_else(unknown)
    }

    /// Returns the rejection for a permanently banned node id, or `None` for any other id.
    pub fn ban(&self, id: NodeId) -> Option<R> {
        self.is_banned(id).then(|| {
            R::Banned(format!(
                "node id {id} was removed or replaced, or has left, and is refused for ever"
            ))
        })
    }

    /// Returns a rejection if this incarnation may not propose. It must begin with Up, and must be Up for all later batches.
    pub(super) fn judge(&self, from: NodeRef, sequence: u64, commands: &[Command]) -> Option<R> {
        if matches!(commands.first(), Some(Command::Found(_))) && self.cluster_id == 0 {
            return None;
        }
        let Some(member) = self.members.get(&from.node) else {
            return Some(self.stranger(from.node));
        };
        if let (1, Some(Command::Up(up))) = (sequence, commands.first()) {
            if let Some(why) = self.lacks_level(&up.name, up.feature_level) {
                return Some(R::Refused(why));
            }
            if member.expelled {
                return Some(R::Refused("an operator removes this node".into()));
            }
            return (from.incarnation <= member.incarnation)
                .then(|| older_copy(from.incarnation, member.incarnation));
        }
        (!member.up || member.incarnation != from.incarnation).then_some(R::Stale(true))
    }

    /// Returns the reason why a node cannot join, or `None` if it can join or is already a member.
    pub fn refuses_join(&self, join: &Join) -> Option<String> {
        let id = NodeId(join.node_id);
        if self.refused.contains(&id) {
            return Some(format!(
                "node id {id} was replaced, or has left, and is refused for ever"
            ));
        }
        if let Some(why) = self.lacks_level(&join.name, join.feature_level) {
            return Some(why);
        }
        let mut others = self.members.iter().filter(|(other, _)| **other != id);
        let (other, namesake) = others.find(|(_, other)| other.up && other.name == join.name)?;
        Some(format!(
            "a member of this name is up: {:?}, node {other} at {}; give this node another `node.name`, or stop that one",
            namesake.name, namesake.advertise
        ))
    }

    /// Returns the reason why a member may not leave, if any.
    pub(super) fn refuses_leaving(&self, leaving: &Leaving) -> Option<String> {
        let id = NodeId(leaving.node_id);
        let Some(member) = self.members.get(&id) else {
            return Some(format!("node {id} is no member"));
        };
        if leaving.stays {
            return None;
        }
        let mut others = self.members.iter().filter(|(other, _)| **other != id);
        if others.clone().all(|(_, other)| other.leaving) {
            let name = &member.name;
            return Some(format!(
                "{name:?} is the last member that stays: there is nobody to leave its sessions to"
            ));
        }
        if let Some(why) = self.needs_zone_of(id, leaving) {
            return Some(why);
        }
        // Expel one member at a time: a group may not survive losing both, and each request was checked without the other.
        let (_, expelled) = others.find(|(_, other)| leaving.expel && other.expelled)?;
        let name = &expelled.name;
        Some(format!(
            "{name:?} is being removed by force: ask again once it is gone"
        ))
    }

    /// Tells whether a node runs from an older copy of its disk: a later incarnation is known, or another process has this one.
    pub fn is_older_copy(&self, hello: &Hello) -> bool {
        let member = self.members.get(&NodeId(hello.node_id));
        member.is_some_and(|member| {
            member.incarnation > hello.incarnation
                || member.incarnation == hello.incarnation && member.process != hello.process
        })
    }
}

fn older_copy(incarnation: u64, recorded: u64) -> R {
    R::Banned(format!(
        "incarnation {incarnation} is not above the recorded {recorded}: an old disk was restored, {OLDER_COPY}"
    ))
}
