//! Tracks whether the local replicas have caught up. A rolling restart waits for this before it stops the next node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tracing::info;

use super::incarnation::Life;
use super::node::Node;
use super::read_index::read_index;
use crate::id::GroupId;

/// The pause before a lagging replica is checked again.
const AGAIN: Duration = Duration::from_millis(50);
/// The timeout for one attempt to get the leader's commit index and apply up to it.
const ROUND_MAX: Duration = Duration::from_secs(2);

impl Node {
    /// Marks each local replica as caught up once it reaches the commit index from its leader. Runs for one incarnation.
    pub(super) async fn catch_up(self: Arc<Self>, life: Arc<Life>) {
        let mut membership = self.meta.membership();
        loop {
            membership.borrow_and_update();
            let behind = self.behind(&life);
            let rounds = behind.iter().map(|group| async {
                let round = tokio::time::timeout(ROUND_MAX, self.reaches_its_group(*group));
                if matches!(round.await, Ok(Some(()))) {
                    life.caught_up.send_if_modified(|all| all.insert(*group));
                }
            });
            join_all(rounds).await;
            let is_done = self.behind(&life).is_empty();
            if is_done && !behind.is_empty() {
                let replicas = life.caught_up.borrow().len();
                info!(replicas, "all replicas on this node have caught up");
            }
            let changed = async {
                tokio::select! {
                    changed = membership.changed() => changed.is_ok(),
                    () = tokio::time::sleep(AGAIN), if !is_done => true,
                }
            };
            if life.shutdown.run_until_cancelled(changed).await != Some(true) {
                return;
            }
        }
    }

    /// Resolves when this node is Up and its replicas have caught up.
    pub(crate) async fn caught_up(&self) {
        let (mut lives, mut membership) = (self.lives.subscribe(), self.meta.membership());
        loop {
            lives.borrow_and_update();
            membership.borrow_and_update();
            let life = self.life();
            let mut caught_up = life.as_ref().map(|life| life.caught_up.subscribe());
            if life.is_some_and(|life| self.behind(&life).is_empty()) {
                return;
            }
            let more = async {
                match &mut caught_up {
                    Some(caught_up) => drop(caught_up.changed().await),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = more => {}
                _ = lives.changed() => {}
                _ = membership.changed() => {}
            }
        }
    }

    /// The groups assigned to this node whose local replica has not caught up in this incarnation.
    pub(super) fn behind(&self, life: &Life) -> Vec<GroupId> {
        let meta = self.meta.read();
        let placed = meta.placement().iter();
        // Skip moving groups: a new replica does not vote yet, so no quorum depends on it.
        let settled = placed
            .filter(|(_, placed)| placed.members.contains(&self.id) && !placed.moving)
            .map(|(id, _)| *id);
        let caught_up = life.caught_up.borrow();
        settled.filter(|id| !caught_up.contains(id)).collect()
    }

    /// Asks the group's leader for the commit index and waits until the local replica has applied it.
    async fn reaches_its_group(&self, id: GroupId) -> Option<()> {
        let replica = self.groups.read().get(&id).cloned()?;
        let index = read_index(self, &replica.group).await?;
        replica.group.wait_applied(index).await.ok()
    }
}
