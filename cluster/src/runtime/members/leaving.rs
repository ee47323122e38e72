//! Removes members: gracefully after their replicas have moved, by force, or because they were Down for too long.

use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster_steps::barrier::barrier_max;
use flotte_cluster_steps::membership::{holds_nothing, leave_waits, needed_by};
use flotte_cluster_types::id::NodeId;
use flotte_proto::{Forget, Leaving, Member, RefusedReply, meta_command};
use futures::future::BoxFuture;
use prost::Message;
use tracing::{info, warn};

use super::probes::Membership;

/// Why a member cannot leave.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaveError {
    /// There is no member of this name.
    #[error("`{0}` is no member of the cluster")]
    Unknown(String),
    /// No member would remain.
    #[error("`{0}` is the last member: no node could take over its sessions")]
    Last(String),
    /// A node cannot remove itself by force, because it could not confirm its own removal.
    #[error(
        "`{0}` is the node that was asked, and cannot confirm its own removal: ask another node to remove it"
    )]
    Itself(String),
    /// The member is Down, so it cannot hand over its replicas.
    #[error("`{0}` is down and cannot hand over its replicas: start it, or remove it with --force")]
    Down(String),
    /// A group would lose its majority.
    #[error(
        "`{name}` cannot be removed now: {why}; if that majority is lost for good, see `flotte ctl recover --dry-run`"
    )]
    Needed {
        /// The member.
        name: String,
        /// A description of the affected group.
        why: String,
    },
    /// The meta group rejected the request. Its state may be newer than this node's replica.
    #[error("`{name}` cannot be asked to leave now: {why}")]
    Refused {
        /// The member.
        name: String,
        /// The reason for the rejection.
        why: String,
    },
    /// There was no quorum, or the request timed out. The request may still have taken effect.
    #[error("the cluster did not answer in time; ask again")]
    NoAnswer,
}

impl Membership {
    /// Asks any member to leave, and resolves once the request is committed. The member's replicas move afterwards. With `force`,
    /// removes the member whether it is Up or Down, and resolves when it is removed.
    pub fn leave<'a>(
        &'a self,
        name: &'a str,
        force: bool,
    ) -> BoxFuture<'a, Result<(), LeaveError>> {
        Box::pin(async move {
            let id = self.check_leave(name, force)?;
            let leaving = Leaving {
                node_id: id.0,
                stays: false,
                expel: force,
            };
            self.mark(name, leaving).await?;
            if !force {
                return Ok(());
            }
            let gone = async {
                let mut membership = self.node.meta.membership();
                while self.node.meta.read().members().contains_key(&id) {
                    if membership.changed().await.is_err() {
                        return;
                    }
                }
            };
            // The member is declared Down after T, and is then removed.
            let longest = self.node.meta.read().longest_down_after_ms();
            let longest = Duration::from_millis(longest.into());
            let t = self.node.config.node_down_after.max(longest);
            let limit = barrier_max(t) + t;
            let gone = tokio::time::timeout(limit, gone).await;
            gone.map_err(|_| LeaveError::NoAnswer)
        })
    }

    /// Cancels the leave of the named member.
    pub fn stay<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), LeaveError>> {
        Box::pin(async move {
            let (id, _) = self.member(name)?;
            let stays = Leaving {
                node_id: id.0,
                stays: true,
                expel: false,
            };
            self.mark(name, stays).await
        })
    }

    fn member(&self, name: &str) -> Result<(NodeId, Member), LeaveError> {
        let meta = self.node.meta.read();
        let mut members = meta.members().iter();
        let found = members.find(|(_, member)| member.name == name);
        let found = found.map(|(id, member)| (*id, member.clone()));
        found.ok_or_else(|| LeaveError::Unknown(name.to_owned()))
    }

    fn check_leave(&self, name: &str, force: bool) -> Result<NodeId, LeaveError> {
        let (id, member) = self.member(name)?;
        let meta = self.node.meta.read();
        let others = meta.members().iter().filter(|(other, _)| **other != id);
        if others.filter(|(_, other)| !other.leaving).count() == 0 {
            return Err(LeaveError::Last(name.to_owned()));
        }
        if !force {
            let is_there = member.up.then_some(id);
            return is_there.ok_or_else(|| LeaveError::Down(name.to_owned()));
        }
        if id == self.node.id {
            return Err(LeaveError::Itself(name.to_owned()));
        }
        let status = self.node.meta_group.status();
        if status.joint.is_some() {
            return Err(LeaveError::Needed {
                name: name.to_owned(),
                why: "the voters of the meta group are changing; ask again".to_owned(),
            });
        }
        let voters = status.voters.iter().copied().collect();
        match needed_by(id, meta.members(), &voters, meta.placement()) {
            None => Ok(id),
            Some(why) => Err(LeaveError::Needed {
                name: name.to_owned(),
                why,
            }),
        }
    }

    async fn mark(&self, name: &str, leaving: Leaving) -> Result<(), LeaveError> {
        let incarnation = self.node.incarnation().ok_or(LeaveError::NoAnswer)?;
        let asked = incarnation
            .proposers
            .meta(meta_command::Command::Leaving(leaving));
        let asked = tokio::time::timeout(self.node.config.barrier_max(), asked).await;
        let Ok(Ok((_, reply))) = asked else {
            return Err(LeaveError::NoAnswer);
        };
        // The meta group checks again, because the local replica may not know of a recent request at another node.
        match RefusedReply::decode(reply) {
            Ok(refused) if !refused.reason.is_empty() => Err(LeaveError::Refused {
                name: name.to_owned(),
                why: refused.reason,
            }),
            _ => Ok(()),
        }
    }

    /// Waits until this node is leaving and has neither a replica nor a vote. A node that is removed by force gets no answers any
    /// more, so it cannot leave in order, and waits for the refusal instead.
    pub fn may_go(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut membership = self.node.meta.membership();
            let mut status = self.node.meta_group.watch();
            loop {
                membership.borrow_and_update();
                let votes = status.borrow_and_update().voters.contains(&self.node.id);
                if !votes && self.holds_nothing() && !self.is_expelled() {
                    return;
                }
                tokio::select! {
                    changed = membership.changed() => if changed.is_err() { break },
                    changed = status.changed() => if changed.is_err() { break },
                }
            }
            std::future::pending().await
        })
    }

    /// Waits until this node is not marked as leaving.
    pub fn stays(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut membership = self.node.meta.membership();
            loop {
                membership.borrow_and_update();
                if !self.is_leaving() {
                    return;
                }
                if membership.changed().await.is_err() {
                    return std::future::pending().await;
                }
            }
        })
    }

    /// The leaving members that cannot hand over a replica or their vote now, each with the reason.
    pub(crate) fn held_back(&self) -> Vec<(NodeId, String)> {
        let (status, meta) = (self.node.meta_group.status(), self.node.meta.read());
        let leaving = meta.members().iter().filter(|(_, one)| one.leaving);
        let held = leaving.filter_map(|(id, _)| Some((*id, leave_waits(*id, &meta, &status)?)));
        held.collect()
    }

    pub fn is_leaving(&self) -> bool {
        let meta = self.node.meta.read();
        meta.members()
            .get(&self.node.id)
            .is_some_and(|me| me.leaving)
    }

    fn is_expelled(&self) -> bool {
        let meta = self.node.meta.read();
        let me = meta.members().get(&self.node.id);
        me.is_some_and(|me| me.expelled)
    }

    fn holds_nothing(&self) -> bool {
        self.is_leaving() && holds_nothing(self.node.id, self.node.meta.read().placement())
    }

    /// The last step of leaving: the cluster bans this node's id, and the data directory can no longer start a node. Returns
    /// false if the node is not ready to leave, the leave was cancelled, or the commit is not confirmed.
    pub(crate) async fn leave_for_good(&self) -> bool {
        let Some(incarnation) = self.node.incarnation().filter(|_| self.holds_nothing()) else {
            return false;
        };
        let forget = Forget {
            node_id: self.node.id.0,
        };
        let forgotten = incarnation
            .proposers
            .meta(meta_command::Command::Forget(forget));
        let forgotten = tokio::time::timeout(self.node.config.barrier_max(), forgotten).await;
        if let Ok(Ok((index, reply))) = &forgotten
            && RefusedReply::decode(reply.clone()).is_ok_and(|refused| !refused.reason.is_empty())
        {
            // Wait until the local replica also shows that the node stays.
            self.node.meta_applied(*index).await;
            return false;
        }
        // If the reply was lost, the local replica may still show the removal.
        let is_member = self.node.meta.read().members().contains_key(&self.node.id);
        let has_left = matches!(forgotten, Ok(Ok(_))) || !is_member;
        if has_left {
            info!("has left the cluster");
            self.left.store(true, Ordering::Release);
            if let Err(error) = self.node.store.set_left() {
                warn!(%error, "cannot record on disk that this node has left");
            }
        }
        has_left
    }
}
