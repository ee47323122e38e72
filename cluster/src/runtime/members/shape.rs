//! Changes the number of meta voters and of replicas while the cluster runs, and reports how far the moves are.

use flotte_cluster_steps::membership::Progress;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::{RefusedReply, Reshape, meta_command};
use futures::future::BoxFuture;
use prost::Message;

use super::probes::Membership;

/// Why the shape of the cluster was not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReshapeError {
    /// Nothing has changed.
    #[error("{0}")]
    Refused(String),
    /// There was no quorum, or the request timed out. The request may still have taken effect.
    #[error("the cluster did not answer in time; ask again")]
    NoAnswer,
}

/// The shape that the cluster should have, and how far it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shape {
    /// The most voters that the meta group should have.
    pub voters: u32,
    /// The most replicas that a session group should have.
    pub replication_factor: u32,
    /// The names of the meta group's voters.
    pub meta_voters: Vec<String>,
    pub groups: Vec<PlacedGroup>,
    pub progress: Progress,
}

/// The nodes of a session group, by name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacedGroup {
    pub id: GroupId,
    pub members: Vec<String>,
    /// Set while the group moves: its members before the move, if they are known.
    pub moves_from: Option<Vec<String>>,
}

/// How far a moving group has been copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Copying {
    pub id: GroupId,
    /// The estimated size of all its new replicas.
    pub bytes: u64,
    /// What they still lack.
    pub left_bytes: u64,
}

impl Membership {
    /// Sets the number of meta voters, the replication factor, or both. Resolves once the change is committed. The replicas move
    /// afterwards.
    pub fn reshape(
        &self,
        voters: Option<u32>,
        replication_factor: Option<u32>,
    ) -> BoxFuture<'_, Result<(), ReshapeError>> {
        Box::pin(async move {
            // In the command, 0 keeps the value.
            if voters == Some(0) || replication_factor == Some(0) {
                let why = "`voters` and `replication_factor` cannot be 0";
                return Err(ReshapeError::Refused(why.into()));
            }
            let reshape = Reshape {
                voters: voters.unwrap_or(0),
                replication_factor: replication_factor.unwrap_or(0),
            };
            let incarnation = self.node.incarnation().ok_or(ReshapeError::NoAnswer)?;
            if let Some(why) = self.node.meta.read().refuses_reshape(reshape) {
                return Err(ReshapeError::Refused(why));
            }
            let committed = async {
                let command = meta_command::Command::Reshape(reshape);
                let (index, reply) = incarnation.proposers.meta(command).await.ok()?;
                // The caller reads the progress from the local replica next.
                self.node.meta_applied(index).await;
                RefusedReply::decode(reply).ok()
            };
            match tokio::time::timeout(self.node.config.barrier_max(), committed).await {
                Ok(Some(reply)) if reply.reason.is_empty() => Ok(()),
                Ok(Some(reply)) => Err(ReshapeError::Refused(reply.reason)),
                Ok(None) | Err(_) => Err(ReshapeError::NoAnswer),
            }
        })
    }

    /// The groups that this node leads and copies to other nodes.
    pub fn copying(&self) -> Vec<Copying> {
        let placement = self.node.meta.read().placement().clone();
        let copying = placement.iter().filter_map(|(id, assigned)| {
            let group = self.node.replica(*id)?.group;
            let lacking = assigned.incoming().map(|to| group.bytes_lacking(to));
            let lacking: Vec<u64> = lacking.collect();
            // The log of a busy group can be larger than its data.
            let sizes = lacking.iter().map(|left| group.stored_bytes().max(*left));
            (group.is_leader() && !lacking.is_empty()).then(|| Copying {
                id: *id,
                bytes: sizes.sum(),
                left_bytes: lacking.iter().sum(),
            })
        });
        copying.collect()
    }

    /// The groups that are moving to this node.
    pub fn arriving(&self) -> Vec<GroupId> {
        let meta = self.node.meta.read();
        let all = meta.placement().iter();
        let arriving = all.filter(|(_, one)| one.incoming().any(|id| id == self.node.id));
        arriving.map(|(id, _)| *id).collect()
    }

    /// The shape according to the local replica.
    pub fn shape(&self) -> Shape {
        let (status, meta) = (self.node.meta_group.status(), self.node.meta.read());
        let names = |ids: &[NodeId]| {
            let mut names: Vec<String> = ids.iter().map(|id| meta.name_of(*id)).collect();
            names.sort_unstable();
            names
        };
        let groups = meta.placement().iter().map(|(id, assigned)| PlacedGroup {
            id: *id,
            members: names(&assigned.members),
            moves_from: assigned.moving.then(|| names(&assigned.former)),
        });
        Shape {
            voters: meta.settings().voters,
            replication_factor: meta.settings().replication_factor,
            meta_voters: names(&status.voters),
            groups: groups.collect(),
            progress: Progress::new(&meta, &status),
        }
    }
}
