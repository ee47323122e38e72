//! The life cycle of a node: it comes Up with a new incarnation, serves until it is declared Down, and starts again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotte_proto::{Up, meta_command};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::ack_batching::Settling;
use super::barriers::Barriers;
use super::enqueuing::Enqueuing;
use super::incarnation::{Life, ToLeader};
use super::join_requests::BANNED;
use super::kicks::Kicks;
use super::large_messages::Parting;
use super::leases::{Condemned, RenewerTask};
use super::links::Links;
use super::node::Node;
use super::read_index::Reads;
use super::session_leader::DutiesTask;
use super::share_leader::ShareLeader;
use crate::beat;
use crate::group::Users;
use crate::id::{GroupId, NodeId, NodeRef};
use crate::ledger::Line;
use crate::link::Receiver;
use crate::port::Refused;
use crate::proposer::{Budget, Proposer};
use crate::raft::Death;

/// How often a node checks its lease. After this long without a lease, it asks other nodes whether it is still a member.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Pause before a node that could not come Up tries again.
const AGAIN: Duration = Duration::from_millis(200);

impl Node {
    /// Runs incarnations until shutdown begins. An incarnation after the node's final command would be Up but never serve.
    pub(super) async fn live(self: Arc<Self>, downs: mpsc::Receiver<Condemned>) {
        let time = Arc::clone(self.meta.time());
        self.keep_time(self.meta_group.clone(), time, self.shutdown.clone());
        let (waits, shutdown) = (Arc::clone(&self).tell_waits(), self.shutdown.clone());
        tokio::spawn(async move { shutdown.run_until_cancelled(waits).await });
        tokio::spawn(Arc::clone(&self).run_groups());
        tokio::spawn(Arc::clone(&self).run_downs(downs));
        tokio::spawn(Arc::clone(&self).run_care());
        tokio::spawn(Arc::clone(&self).spread_leaders());
        tokio::spawn(Arc::clone(&self).run_upkeep());
        if let Err(e) = self.enter().await {
            return self.die(Death::Disk(e.to_string()));
        }
        // The nodes at the configured addresses may belong to another cluster, or may have moved.
        let looking = Arc::clone(&self);
        tokio::spawn(async move { looking.find_again().await });
        self.progress("waiting for the cluster to take this node in");
        if !self.meta_group.is_initialized().await.unwrap_or(true) {
            self.ask_to_join().await;
        }
        // A leader may exist before the founding is committed. An Up at that time would come from a non-member.
        if self.founded_without_it().await {
            return self.die_banned(BANNED);
        }
        // The first incarnation was allocated at process start, because peers use it to recognize the newest address.
        let mut incarnation = self.identity.incarnation();
        loop {
            let me = NodeRef {
                node: self.id,
                incarnation,
            };
            let shutdown = self.shutdown.child_token();
            let begun = async {
                self.reach_all().await;
                self.progress("coming up: waiting for a quorum of the meta group");
                self.begin(me, shutdown.clone()).await
            };
            let begun = tokio::select! {
                begun = begun => begun,
                () = self.outcast() => return self.die_banned(BANNED),
            };
            match begun {
                Ok((life, lowest)) => self.serve(life, lowest).await,
                Err(_) => tokio::time::sleep(AGAIN).await,
            }
            shutdown.cancel();
            if self.leaving.is_cancelled() {
                return;
            }
            incarnation = loop {
                match self.store.next_incarnation() {
                    Ok(incarnation) => break incarnation,
                    Err(e) if e.is_full() => {
                        self.progress("there is no room on the disk");
                        tokio::time::sleep(AGAIN).await;
                    }
                    Err(e) => return self.die(Death::Disk(e.to_string())),
                }
            };
            self.identity.set_incarnation(incarnation);
        }
    }

    /// Resolves once other nodes report this node as banned. A removed node gets no more log entries, so it must ask. It asks
    /// only while it has no lease.
    async fn outcast(&self) {
        let mut look = beat::interval(LOOK_EVERY);
        let mut unleased = 0;
        loop {
            look.tick().await;
            unleased = if self.lease.held() { 0 } else { unleased + 1 };
            if unleased > 1 && self.is_banned().await {
                return;
            }
        }
    }

    /// Waits until the local replica has applied the founding. Returns true if other nodes report this node as banned instead;
    /// the node would never learn that from the log.
    async fn founded_without_it(&self) -> bool {
        loop {
            tokio::select! {
                () = self.meta.founded() => return false,
                () = tokio::time::sleep(AGAIN) => if self.is_banned().await {
                    return true;
                },
            }
        }
    }

    /// After a Down for a cut link, waits until every other node is either Down or connected in both directions. With only one
    /// direction, this node would be declared Down again after T.
    async fn reach_all(&self) {
        let mut connections = self.network.changes();
        let mut callers = self.network.caller_changes();
        let mut membership = self.meta.membership();
        loop {
            connections.borrow_and_update();
            callers.borrow_and_update();
            membership.borrow_and_update();
            let missing = {
                let meta = self.meta.read();
                if !meta.members().get(&self.id).is_some_and(|me| me.cut) {
                    return;
                }
                let is_whole =
                    |id: NodeId| self.network.connected(id) && self.network.is_called_by(id);
                let up = meta.up_nodes().map(|up| up.node);
                let mut missing = up.filter(|id| *id != self.id && !is_whole(*id));
                missing.next()
            };
            let Some(missing) = missing else { return };
            self.progress(format!(
                "this node was taken down as it and another one did not reach each other: it waits until it and node {} do",
                self.name_of(missing)
            ));
            tokio::select! {
                changed = connections.changed() => if changed.is_err() { return },
                changed = callers.changed() => if changed.is_err() { return },
                changed = membership.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Commits an Up, waits until it is applied locally, and creates the parts of the new incarnation.
    async fn begin(
        self: &Arc<Self>,
        me: NodeRef,
        shutdown: CancellationToken,
    ) -> Result<(Arc<Life>, watch::Sender<u64>), Refused> {
        let budget = Budget::default();
        let proposer = |group, line| self.proposer((group, line), me, &budget, &shutdown);
        let meta_proposer = proposer(GroupId::META, Line::Usual);
        let up = Up {
            name: self.config.node_name.clone(),
            advertise: self.identity.hello().advertise,
            draining: self.is_draining() || self.disk.sends_on(),
            endpoints: self.config.endpoints.clone(),
            feature_level: self.config.feature_level.number(),
            process: self.identity.process(),
            down_after_ms: self.config.down_after_ms(),
        };
        let up = flotte_proto::MetaCommand {
            command: Some(meta_command::Command::Up(up)),
        };
        let (up_index, _) = meta_proposer
            .propose(prost::Message::encode_to_vec(&up).into())
            .await?;
        self.meta_applied(up_index).await;
        let session_groups = self.meta.read().settings().session_groups;
        let groups = || (1..=session_groups).map(GroupId);
        let of_line = |line| groups().map(move |group| (group, proposer(group, line)));
        let mut proposers: BTreeMap<GroupId, Proposer> = of_line(Line::Usual).collect();
        proposers.insert(GroupId::META, meta_proposer);
        let (lowest, lowest_seen) = watch::channel(0);
        let (meta, network) = (Arc::clone(&self.meta), self.network.clone());
        let life = Life {
            me,
            up_index,
            links: Links::new(network.clone(), Arc::clone(&meta), shutdown.clone()),
            barrier: Barriers::start(
                me,
                Arc::clone(&meta),
                network.clone(),
                lowest_seen,
                shutdown.clone(),
            ),
            reads: Reads::start(Arc::clone(self), shutdown.clone()),
            kicks: Kicks::new(me, network, meta, Arc::clone(&self.local), shutdown.clone()),
            retaining: Parting::new(),
            enqueuing: Enqueuing::new(),
            receiver: Mutex::new(Receiver::default()),
            keeps: Mutex::default(),
            messages: of_line(Line::Messages).collect(),
            settling: Settling::new(groups()),
            proposers,
            session_groups,
            opening: groups()
                .map(|group| (group, Arc::new(Users::default())))
                .collect(),
            caught_up: watch::channel(BTreeSet::new()).0,
            shutdown,
        };
        Ok((Arc::new(life), lowest))
    }

    fn proposer(
        self: &Arc<Self>,
        (group, line): (GroupId, Line),
        me: NodeRef,
        budget: &Budget,
        shutdown: &CancellationToken,
    ) -> Proposer {
        let route = ToLeader {
            node: Arc::clone(self),
            group,
            hint: Arc::default(),
            life: shutdown.clone(),
        };
        Proposer::start(me, line, budget.clone(), Arc::new(route), shutdown.clone())
    }

    /// Serves until this incarnation ends, then stops everything that belonged to it.
    async fn serve(self: &Arc<Self>, life: Arc<Life>, lowest: watch::Sender<u64>) {
        info!(
            node = self.config.node_name,
            incarnation = life.me.incarnation,
            "up"
        );
        self.progress("up");
        *self.life.write() = Some(Arc::clone(&life));
        self.lives.send_modify(|lives| *lives += 1);
        let duties = self.spawn_session_duties(&life);
        tokio::spawn(Arc::clone(&life).run_settling());
        self.follow_groups(&life);
        tokio::spawn(Arc::clone(self).catch_up(Arc::clone(&life)));
        let renewer = RenewerTask {
            node: Arc::clone(self),
            me: life.me,
            lease: Arc::clone(&self.lease),
            lowest,
            kicks: life.kicks.clone(),
        };
        tokio::select! {
            () = renewer.run() => {}
            () = life.shutdown.cancelled() => {}
            () = self.superseded(&life) => {}
            () = self.outcast() => self.die_banned(BANNED),
        }
        self.lease.give_up();
        *self.life.write() = None;
        life.shutdown.cancel();
        life.links.end();
        duties.abort();
        self.lives.send_modify(|lives| *lives += 1);
        if !self.leaving.is_cancelled() {
            warn!("this start of the node is over: all clients are closed");
            self.local.reset().await;
        }
    }

    /// Resolves when the local replica no longer lists this incarnation as Up. Until then, ends the links to gone nodes.
    async fn superseded(&self, life: &Life) {
        let mut membership = self.meta.membership();
        loop {
            membership.borrow_and_update();
            if !self.meta.read().is_up(life.me) {
                return;
            }
            life.handle_members(&self.meta);
            if membership.changed().await.is_err() {
                return;
            }
        }
    }

    /// Runs the leader duties for every current and future local replica of a session group.
    fn spawn_session_duties(self: &Arc<Self>, life: &Arc<Life>) -> tokio::task::JoinHandle<()> {
        let (node, life) = (Arc::clone(self), Arc::clone(life));
        tokio::spawn(async move {
            let mut membership = node.meta.membership();
            let mut running = BTreeMap::new();
            loop {
                membership.borrow_and_update();
                let held = node.groups.read().clone();
                let tokens = held.iter().map(|(group, replica)| (*group, replica.token));
                let came = newcomers(&mut running, tokens.collect());
                for (group, replica) in held {
                    if came.contains(&group) {
                        let (node, life) = (Arc::clone(&node), Arc::clone(&life));
                        let shutdown = life.shutdown.clone();
                        let sharing = ShareLeader {
                            node: Arc::clone(&node),
                            life: Arc::clone(&life),
                            group,
                            replica: replica.clone(),
                        };
                        tokio::spawn(sharing.run());
                        tokio::spawn(
                            DutiesTask {
                                node,
                                life,
                                group,
                                replica,
                                shutdown,
                            }
                            .run(),
                        );
                    }
                }
                if membership.changed().await.is_err() {
                    return;
                }
            }
        })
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
