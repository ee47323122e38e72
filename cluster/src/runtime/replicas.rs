//! Starts and stops the local replicas of session groups according to the placement. If this node leads a group, it also changes
//! the group's members to match the placement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_proto::{Member, Settled, meta_command};
use tracing::{info, warn};

use super::draining::Successors;
use super::node::{Line, Node, Replica};
use super::voter_change::advance;
use crate::group::GroupMachine;
use crate::id::{GroupId, NodeId};
use crate::leader::Leader;
use crate::membership::Goal;
use crate::meta::Placed;
use crate::net::Priority;
use crate::raft::{Death, Group, GroupConfig, InitializeError, NodeInfo};

/// How often the members of groups are compared with the placement. Every membership change in meta also triggers a check.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The check interval while a group that this node leads is moving.
const LOOK_SOON: Duration = Duration::from_millis(20);
/// The check interval while this node is Up but has no lease.
const LOOK_UNLEASED: Duration = Duration::from_millis(100);
/// How long a node keeps leading groups without a lease.
const UNLEASED_MAX: Duration = Duration::from_millis(250);
/// The maximum number of handover attempts. The other nodes may have no lease either, and hand the groups back.
const GIVEN_UP_MAX: u32 = 3;
/// A replica counts as caught up if it lags by at most this many entries.
pub(super) const LAG_MAX: u64 = 1_000;

/// Tracks how long an Up node has had no lease, and its handover attempts.
#[derive(Debug, Default)]
struct Unleased {
    since: Option<Instant>,
    given_up: u32,
    /// The time of the last attempt to hand over the meta group.
    meta_given_up: Option<Instant>,
}

impl Unleased {
    /// Tells whether this node should hand over its session groups now.
    fn handle_look(&mut self, is_leased: bool, now: Instant) -> bool {
        if is_leased {
            *self = Self::default();
            return false;
        }
        let since = *self.since.get_or_insert(now);
        let is_due = now.duration_since(since) >= UNLEASED_MAX && self.given_up < GIVEN_UP_MAX;
        self.given_up += u32::from(is_due);
        is_due
    }

    /// Tells whether this node should hand over the meta group now. Returns true once per `patience` without a lease.
    fn handle_meta_look(&mut self, patience: Duration, now: Instant) -> bool {
        let Some(since) = self.meta_given_up.or(self.since) else {
            return false;
        };
        let is_due = now.duration_since(since) >= patience;
        if is_due {
            self.meta_given_up = Some(now);
        }
        is_due
    }
}

impl Node {
    /// Keeps the local replicas, and the members of the groups that this node leads, in line with the placement.
    pub(super) async fn run_groups(self: Arc<Self>) {
        let mut membership = self.meta.membership();
        let mut unleased = Unleased::default();
        loop {
            membership.borrow_and_update();
            let (members, level) = {
                let meta = self.meta.read();
                (meta.members().clone(), meta.feature_level())
            };
            self.identity.set_cluster_level(level);
            self.take_addresses(members.values());
            let placement = self.meta.read().placement().clone();
            for (group, placed) in &placement {
                let result = self.hold(*group, placed).await;
                if let Err(why) = result {
                    return self.die(Death::State(format!("{group}: {why}")));
                }
            }
            self.clear_leftovers(&placement).await;
            let is_leased = self.life().is_none() || self.lease.held();
            // After a cut link or a lost lease, some Up node cannot reach this node. Its clients would wait for this leader, and
            // it would not learn when they are taken over. So other nodes must lead.
            let is_cut = members.get(&self.id).is_some_and(|me| me.cut && !me.up);
            let is_lost = unleased.handle_look(is_leased, Instant::now());
            if self.is_draining() || self.disk.sends_on() {
                self.hand_over(self.all_groups(), Successors::Staying).await;
            } else if is_lost || is_cut {
                self.hand_over(self.session_groups(), Successors::Staying)
                    .await;
            }
            if unleased.handle_meta_look(self.config.node_down_after / 2, Instant::now()) {
                self.give_up_meta().await;
            }
            let mut pause = if is_leased { LOOK_EVERY } else { LOOK_UNLEASED };
            for (group, placed) in &placement {
                if self.follow(*group, placed, &members).await {
                    pause = LOOK_SOON;
                }
            }
            let wait = async {
                tokio::select! {
                    changed = membership.changed() => changed.is_ok(),
                    () = tokio::time::sleep(pause) => true,
                }
            };
            if self.shutdown.run_until_cancelled(wait).await != Some(true) {
                return;
            }
        }
    }

    /// Hands over the meta group if this leader has a quorum but no lease, which means that its own replica lags. The meta leader
    /// never declares itself Down, so every SUBACK would wait for it.
    async fn give_up_meta(&self) {
        if !self.meta_group.is_leader() {
            return;
        }
        let read = self.meta_group.read_index(Priority::Now);
        if let Ok(Ok(_)) = tokio::time::timeout(UNLEASED_MAX, read).await {
            if let Some(times) = self.is_due(Line::MetaGivenUp) {
                warn!(
                    times,
                    "this node leads the meta group and has no lease: another one is to lead it"
                );
            }
            self.hand_over(vec![self.meta_group.clone()], Successors::Near)
                .await;
        }
    }

    /// Starts the replica of a group, or stops it, as the placement says.
    async fn hold(&self, id: GroupId, placed: &Placed) -> Result<(), String> {
        let held = self.groups.read().get(&id).cloned();
        let is_placed = placed.members.contains(&self.id);
        match held {
            None if is_placed => self.start_replica(id, placed).await,
            // An outgoing replica still takes part until the move is finished.
            Some(replica) if !is_placed && !placed.moving => {
                info!(group = %id, "its replica here is no more");
                self.groups.write().remove(&id);
                replica.machine.retire();
                if let Some(life) = self.life() {
                    life.caught_up.send_if_modified(|all| all.remove(&id));
                }
                replica.stop.cancel();
                // A fresh snapshot helps the replica catch up if it returns. Its log is deleted after it has stopped.
                if !self.disk.is_full()
                    && let Err(error) = replica.group.compact().await
                {
                    warn!(group = %id, %error, "there is no new snapshot of it");
                }
                replica.group.shutdown().await;
                Ok(())
            }
            None | Some(_) => Ok(()),
        }
    }

    async fn start_replica(&self, id: GroupId, placed: &Placed) -> Result<(), String> {
        let groups = self.meta.read().placement().len();
        let payloads = Some(self.payloads.of_one(groups));
        let machine = GroupMachine::followed(id, self.afar.followers(id), payloads);
        let machine = Arc::new(machine);
        let group = Group::start(id, GroupConfig::sessions(), machine.clone(), &self.host);
        let group = group.await.map_err(|e| e.to_string())?;
        let is_first = placed.first.contains(&self.id);
        if is_first && !group.is_initialized().await.map_err(|e| e.to_string())? {
            // All initial members use exactly the same list. A node that lost its disk has a new id, so it is not listed.
            match group.initialize(self.infos(&placed.first)).await {
                // `NotEmpty` means that another member was faster and has already contacted this replica.
                Ok(()) | Err(InitializeError::NotEmpty) => {}
                Err(e) => return Err(e.to_string()),
            }
        }
        let stop = self.shutdown.child_token();
        let time = Arc::clone(machine.time());
        let leader = Leader::start(
            group.clone(),
            Arc::clone(&time),
            Arc::clone(&self.meta),
            stop.clone(),
        );
        self.keep_time(group.clone(), time, stop.clone());
        let replica = Replica {
            group,
            machine,
            leader,
            stop,
            token: rand::random(),
        };
        self.groups.write().insert(id, replica);
        // Wake the tasks that watch for new replicas.
        self.meta.touch_membership();
        Ok(())
    }

    fn infos(&self, ids: &[NodeId]) -> BTreeMap<NodeId, NodeInfo> {
        let meta = self.meta.read();
        let info = |id: &NodeId| {
            let info = meta.members().get(id).map(NodeInfo::from);
            (*id, info.unwrap_or_default())
        };
        ids.iter().map(info).collect()
    }

    /// Takes one step to match a led group's members to its placement. New members first get the log, then become voters; then
    /// the old members are removed. Each step is a commit of the group. Returns true if the caller should call again soon.
    async fn follow(
        &self,
        id: GroupId,
        placed: &Placed,
        members: &BTreeMap<NodeId, Member>,
    ) -> bool {
        let Some(replica) = self.groups.read().get(&id).cloned() else {
            return false;
        };
        let status = replica.group.status();
        let goal = Goal {
            voters: placed.members.iter().copied().collect(),
            learners: BTreeSet::new(),
        };
        let is_there = status.joint.is_none() && status.voters.iter().eq(&goal.voters);
        if status.leader != Some(self.id) || is_there && !placed.moving {
            return false;
        }
        // Without a quorum, a commit would wait forever and block the other groups.
        let limit = self.config.barrier_max();
        // A newer placement may be committed already. After a restart, the local placement may be very old.
        let is_current = tokio::time::timeout(limit, self.is_placed_so(id, placed));
        if is_current.await != Ok(true) {
            return false;
        }
        let step = advance(&replica.group, self.id, &goal, members);
        let why = match tokio::time::timeout(limit, step).await {
            Ok(Ok(is_done)) => {
                if is_done && placed.moving {
                    self.settle(id, placed).await;
                }
                None
            }
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("no commit within {limit:?}")),
        };
        let goes_on = why.is_none();
        self.say_unchanged(id, why);
        goes_on
    }

    /// Checks with a ReadIndex that `placed` is still the group's committed placement.
    async fn is_placed_so(&self, id: GroupId, placed: &Placed) -> bool {
        let Some(life) = self.life() else {
            return false;
        };
        let Ok(index) = life.reads.read_index().await else {
            return false;
        };
        self.meta_applied(index).await;
        self.meta.read().placement().get(&id) == Some(placed)
    }

    async fn settle(&self, id: GroupId, placed: &Placed) {
        let Some(life) = self.life() else { return };
        let settled = Settled {
            group: id.0,
            members: placed.members.iter().map(|id| id.0).collect(),
        };
        let told = life.propose_meta(meta_command::Command::Settled(settled));
        if let Ok(Ok((index, _))) = tokio::time::timeout(self.config.barrier_max(), told).await {
            // Wait for the local replica, so that the next check does not propose this again.
            self.meta_applied(index).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaderships_are_given_up_a_while_after_the_lease_and_not_for_ever() {
        let begin = Instant::now();
        let mut unleased = Unleased::default();
        let mut look =
            |ms: u64, is_leased| unleased.handle_look(is_leased, begin + Duration::from_millis(ms));
        assert!(!look(0, true));
        assert!(!look(100, false) && !look(200, false));
        assert!(!look(300, true), "it was renewed");
        assert!(!look(400, false) && !look(600, false));
        let given_up = (0..10).filter(|n| look(650 + n * 100, false)).count();
        assert_eq!(given_up, 3, "others may have no lease either");
        assert!(!look(2_000, true) && !look(2_100, false) && look(2_400, false));
    }

    #[test]
    fn meta_is_given_up_later_and_again_and_again() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let patience = Duration::from_millis(1_000);
        let mut unleased = Unleased::default();
        assert!(
            !unleased.handle_meta_look(patience, at(9_000)),
            "it has a lease"
        );
        unleased.handle_look(false, at(9_000));
        assert!(!unleased.handle_meta_look(patience, at(9_900)));
        assert!(unleased.handle_meta_look(patience, at(10_000)));
        assert!(!unleased.handle_meta_look(patience, at(10_900)));
        assert!(unleased.handle_meta_look(patience, at(11_000)));
        unleased.handle_look(true, at(11_100));
        assert!(!unleased.handle_meta_look(patience, at(13_000)));
    }
}
