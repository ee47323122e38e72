//! The duties of the meta leader. It declares silent nodes Down, adds every member to the meta group, keeps enough voters, and
//! moves the replicas of session groups to the right nodes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotte_proto::{Down, Place, meta_command};
use tokio::sync::mpsc;
use tracing::{info, warn};

use super::leases::Condemned;
use super::node::{Line, Node};
use super::replicas::LAG_MAX;
use super::voter_change::{ChangeError, advance};
use crate::beat;
use crate::id::{GroupId, NodeId, NodeRef};
use crate::membership::{Goal, Voting, next_move};
use crate::raft::GroupStatus;

/// How often the actual memberships are compared with the desired ones.
const CARE_EVERY: Duration = Duration::from_millis(500);

impl Node {
    /// Proposes a Down for each node that the lease keeper has condemned.
    pub(super) async fn run_downs(self: Arc<Self>, mut downs: mpsc::Receiver<Condemned>) {
        let mut proposed = BTreeSet::new();
        while let Some(Some(condemned)) = self.shutdown.run_until_cancelled(downs.recv()).await {
            proposed.retain(|(_, earlier): &(_, Condemned)| self.meta.read().is_up(earlier.node));
            self.declare_down(condemned, &mut proposed);
        }
    }

    /// Maintains the membership while this node leads the meta group. This task waits for commits, so it is separate from the
    /// task that declares nodes Down, which must never wait.
    pub(super) async fn run_care(self: Arc<Self>) {
        let mut tick = beat::interval(CARE_EVERY);
        let mut membership = self.meta.membership();
        loop {
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                Ok(()) = membership.changed() => {}
                _ = tick.tick() => {}
                // One entry removes only a limited number of expired retained messages, so repeat soon.
                () = tokio::time::sleep(beat::BEAT), if self.leads_and_something_expired() => {}
            }
            self.care().await;
        }
    }

    /// Proposes the Down once per term and local incarnation, because a proposal is lost when either of them ends.
    fn declare_down(&self, condemned: Condemned, proposed: &mut BTreeSet<(NodeRef, Condemned)>) {
        let Some(life) = self.life() else { return };
        if !proposed.insert((life.me, condemned)) {
            return;
        }
        let Condemned { node, term, cut } = condemned;
        let name = self.name_of(node.node);
        if cut {
            warn!(
                node = name,
                "it and another node do not reach each other: declared down"
            );
        } else {
            warn!(node = name, "no sign of it: declared down");
        }
        let down = Down {
            node_id: node.node.0,
            incarnation: node.incarnation,
            term,
            cut,
        };
        // The proposer retries until the Down is committed or this incarnation ends.
        drop(tokio::spawn(
            life.propose_meta(meta_command::Command::Down(down)),
        ));
    }

    fn leads_and_something_expired(&self) -> bool {
        let end = self.meta.read().retained().next_end_ms();
        self.meta_group.is_leader() && end.is_some_and(|end| end <= self.meta.time().now_ms())
    }

    async fn care(self: &Arc<Self>) {
        let status = self.meta_group.status();
        if status.leader.is_none() {
            self.find_again().await;
        }
        // Until its first Up, this process is replaying the log and may see an outdated member list.
        if status.leader != Some(self.id) || *self.lives.borrow() == 0 {
            return;
        }
        if self.leads_and_something_expired() {
            self.meta_leader.advance();
        }
        // Without a quorum, a commit would wait forever.
        let limit = self.config.barrier_max();
        let why = match tokio::time::timeout(limit, self.care_for_voters(&status)).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("no commit within {limit:?}")),
        };
        self.say_unchanged(GroupId::META, why);
        self.move_replicas();
        self.forget_the_gone();
    }

    /// Takes one step towards a meta group that contains exactly the cluster's members, with the right number of voters.
    async fn care_for_voters(&self, status: &GroupStatus) -> Result<(), ChangeError> {
        let (members, settings) = {
            let meta = self.meta.read();
            (meta.members().clone(), *meta.settings())
        };
        let voters: BTreeSet<NodeId> = status.voters.iter().copied().collect();
        let learners: BTreeSet<NodeId> = status.learners.iter().copied().collect();
        let ready = self.meta_group.caught_up(LAG_MAX);
        let voting = Voting {
            members: &members,
            voters: &voters,
            ready: &ready.intersection(&learners).copied().collect(),
            voters_max: settings.voters.max(1),
        };
        let voters = voting.next().unwrap_or(voters);
        let learners = members.keys().filter(|id| !voters.contains(id));
        let goal = Goal {
            learners: learners.copied().collect(),
            voters,
        };
        advance(&self.meta_group, self.id, &goal, &members).await?;
        Ok(())
    }

    /// Logs why the membership change of a group is stuck. `None` means that it is making progress.
    pub(super) fn say_unchanged(&self, group: GroupId, why: Option<String>) {
        let line = Line::Unchanged(group);
        match why {
            None => self.lines.lock().forget(&line),
            Some(why) => {
                if let Some(times) = self.is_due(line) {
                    info!(%group, %why, times, "the members of a group do not change yet");
                }
            }
        }
    }

    /// Moves the replicas of session groups after membership changes, one replica at a time.
    fn move_replicas(&self) {
        let Some(life) = self.life() else { return };
        let moved = {
            let meta = self.meta.read();
            let factor = meta.settings().replication_factor.max(1);
            next_move(meta.members(), meta.placement(), factor)
        };
        let Some(moved) = moved else { return };
        if self
            .is_due(Line::Moves(moved.group, moved.to.clone()))
            .is_some()
        {
            let (from, to) = (self.names_of(&moved.from), self.names_of(&moved.to));
            info!(group = %moved.group, from, to, "a replica moves");
        }
        let numbers = |ids: Vec<NodeId>| ids.into_iter().map(|id| id.0).collect();
        let place = Place {
            group: moved.group.0,
            from: numbers(moved.from),
            members: numbers(moved.to),
        };
        // A duplicate proposal for the same move has no effect.
        drop(tokio::spawn(
            life.propose_meta(meta_command::Command::Place(place)),
        ));
    }
}
