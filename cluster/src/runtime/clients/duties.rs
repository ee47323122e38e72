//! The background tasks that one incarnation runs for clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotte_cluster_steps::clients::remote::{AGAIN, UPDATES_EVERY};
use flotte_cluster_types::id::GroupId;
use flotte_cluster_types::level::FeatureLevel;
use futures::FutureExt;
use futures::future::join;

use super::backlogs::{enforce_budget, spread_rules};
use super::session_leader::GroupLeader;
use crate::runtime::devices;
use crate::runtime::incarnation::Incarnation;
use crate::runtime::node::Node;

/// Notifies local connections of new messages, and runs the leader duties of the local replicas.
pub struct ClientDuties {
    pub node: Arc<Node>,
    pub incarnation: Arc<Incarnation>,
}

impl ClientDuties {
    /// Starts the tasks. They end with the incarnation.
    pub fn start(self) {
        let (tasks, this) = (self.incarnation.tasks.clone(), Arc::new(self));
        for group in (1..=this.incarnation.session_groups).map(GroupId) {
            let this = Arc::clone(&this);
            tasks.spawn(async move {
                join(this.notify_watchers(group), this.poll_updates(group)).await
            });
        }
        tasks.spawn(spread_rules(
            Arc::clone(&this.node),
            Arc::clone(&this.incarnation),
        ));
        tasks.spawn(enforce_budget(
            Arc::clone(&this.node),
            Arc::clone(&this.incarnation),
        ));
        tasks.spawn(devices::moving::move_leftovers(
            Arc::clone(&this.node),
            Arc::clone(&this.incarnation),
        ));
        tasks.spawn(devices::maintain(
            Arc::clone(&this.node),
            Arc::clone(&this.incarnation),
        ));
        tasks.spawn(async move { this.lead_groups().await });
    }

    /// Runs the leader duties for every current and future local replica of a session group.
    async fn lead_groups(&self) {
        let (mut membership, mut running) = (self.node.meta.membership(), BTreeMap::new());
        membership.mark_changed();
        while membership.changed().await.is_ok() {
            let held = self.node.groups.read().clone();
            let tokens = held.iter().map(|(group, replica)| (*group, replica.token));
            for group in newcomers(&mut running, tokens.collect()) {
                let leader = GroupLeader {
                    node: Arc::clone(&self.node),
                    incarnation: Arc::clone(&self.incarnation),
                    group,
                    replica: held[&group].clone(),
                };
                let stop = leader.replica.stop.clone();
                for duty in [
                    leader.clone().run_sessions().boxed(),
                    leader.clone().run_presence().boxed(),
                    leader.run_shares().boxed(),
                ] {
                    let duty = stop.clone().run_until_cancelled_owned(duty);
                    self.incarnation.tasks.spawn(duty);
                }
            }
        }
    }

    async fn notify_watchers(&self, group: GroupId) {
        let watchers = self.node.remote.watchers(group);
        loop {
            watchers.wait().await;
            let notified = watchers.take();
            notified.iter().for_each(|watcher| watcher.wake());
            self.node.local.flush();
        }
    }

    /// Polls other nodes for updates of a group while no local replica keeps up.
    async fn poll_updates(&self, group: GroupId) {
        let reads = self.node.remote.of(group);
        let mut caught_up = self.incarnation.caught_up.subscribe();
        let (mut stalled, mut was_near) = (self.incarnation.stalled.subscribe(), false);
        loop {
            let is_near = self.incarnation.keeps_up(group);
            if is_near && !was_near {
                // A connection may have got remote updates and read the local replica before it had those messages.
                reads.watchers.note_all();
            }
            was_near = is_near;
            let is_idle =
                is_near || self.node.meta.read().feature_level() < FeatureLevel::DURABLE_SESSIONS;
            let answered = async {
                match is_idle {
                    true => std::future::pending().await,
                    false => self.node.remote.poll_updates(group).await,
                }
            };
            // A cancelled poll makes all connections read again, so changes of other groups must not end it.
            let changed = async {
                while self.incarnation.keeps_up(group) == is_near {
                    tokio::select! {
                        _ = caught_up.changed() => {}
                        _ = stalled.changed() => {}
                    }
                }
            };
            let answer = tokio::select! {
                answer = answered => answer,
                () = changed => continue,
                () = tokio::time::sleep(UPDATES_EVERY), if is_idle && !is_near => continue,
            };
            match answer {
                None => tokio::time::sleep(AGAIN).await,
                Some(updates) => {
                    if updates.all {
                        reads.watchers.note_all();
                    }
                    let clients = updates.clients.iter().map(|client| (&**client).into());
                    reads.watchers.note(clients.collect());
                }
            }
        }
    }
}

/// The groups whose local replica is new since the last check. This includes replicas that were removed and added again.
fn newcomers(
    running: &mut BTreeMap<GroupId, u64>,
    held: BTreeMap<GroupId, u64>,
) -> BTreeSet<GroupId> {
    let is_new = |(group, token): &(&GroupId, &u64)| running.get(group) != Some(*token);
    let came = held.iter().filter(is_new).map(|(group, _)| *group);
    let came = came.collect();
    *running = held;
    came
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_goes_and_comes_back_between_two_looks_is_a_new_one() {
        let mut running = BTreeMap::new();
        let mut look = |held: &[(u32, u64)]| {
            let held = held.iter().map(|(group, token)| (GroupId(*group), *token));
            let came = newcomers(&mut running, held.collect());
            came.into_iter().map(|group| group.0).collect::<Vec<_>>()
        };
        assert_eq!(look(&[(1, 10), (2, 11)]), [1, 2]);
        assert_eq!(look(&[(1, 10), (2, 11)]), Vec::<u32>::new());
        assert_eq!(look(&[(1, 12), (2, 11)]), [1], "it was away");
        assert_eq!(look(&[(2, 11)]), Vec::<u32>::new());
        assert_eq!(look(&[(1, 13), (2, 11)]), [1]);
    }
}
