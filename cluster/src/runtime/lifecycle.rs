//! The life cycle of a node: it comes Up with a new incarnation, serves until it is declared Down, and starts again.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use flotte_cluster_net::Names;
use flotte_cluster_process::clock::wall_ms;
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_process::task::{Tasks, spawn, spawn_until};
use flotte_cluster_process::tick;
use flotte_cluster_state::group::PayloadDir;
use flotte_cluster_state::ledger::BatchStream;
use flotte_cluster_steps::clients::kicks::Kicks;
use flotte_cluster_steps::membership::{Bootstrap, Readiness};
use flotte_cluster_steps::refused::Refused;
use flotte_cluster_types::id::{GroupId, NodeRef};
use flotte_proto::{Up, meta_command};
use futures::future::join;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::chunks::{free_chunks, repair_chunks};
use super::clients::duties::ClientDuties;
use super::disk::run_upkeep;
use super::incarnation::Incarnation;
use super::incarnation::ack_batching::AckBatcher;
use super::incarnation::enqueuer::Enqueuer;
use super::incarnation::handovers::Handovers;
use super::incarnation::kicks::Kicker;
use super::incarnation::large_messages::Transfers;
use super::incarnation::read_index::Reads;
use super::leases::Leases;
use super::members::catching_up::catch_up;
use super::members::discovery::Discovery;
use super::members::draining::{Successors, hand_over};
use super::members::join_requests::BANNED;
use super::members::leader_balance::spread_leaders;
use super::members::meta_leader::maintain_members;
use super::members::outgrown_groups::ask_sizes;
use super::members::probes::Membership;
use super::members::replicas::run_groups;
use super::members::unfit_groups::judge_moves;
use super::members::zone::name_zone;
use super::node::Node;
use super::proposals::ToLeader;
use super::quarantine::observations::{save_observations, sync_observations};
use super::quarantine::probes::guard_fork;
use super::quarantine::spare_data;
use super::route_sweep::sweep_routes;
use super::scrub::{finish_repairs, run_scrubs};
use super::status::comparisons::Comparer;
use super::status::outages::Outages;
use super::status::quorums::probe_quorums;
use super::status::reporter::Reporter;
use super::time_sync::{store_clock_leads, sync_time};
use crate::barrier::{Barriers, Condition};
use crate::link::Links;
use crate::proposer::{Budget, Gatherer, Proposer, Proposers};
use crate::routings::Routings;

/// How often a node checks its lease. After this long without a lease, it asks other nodes whether it is still a member.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Pause before a node that could not come Up tries again.
const AGAIN: Duration = Duration::from_millis(200);

/// All parts of a running node.
pub struct Runtime {
    pub node: Arc<Node>,
    pub membership: Arc<Membership>,
    pub leases: Leases,
    pub outages: Outages,
}

impl Runtime {
    pub fn new(node: Arc<Node>, names: Names, bootstrap: Bootstrap) -> Self {
        let membership = Arc::new(Membership {
            node: Arc::clone(&node),
            discovery: Discovery::new(&node.config, names),
            bootstrap: Mutex::new(bootstrap),
            newcomers: Default::default(),
            left: Default::default(),
        });
        let outages = Outages::new(Reporter {
            node: Arc::clone(&node),
            membership: Arc::clone(&membership),
            starts_ms: node.store.add_start(wall_ms()),
        });
        Runtime {
            leases: Leases::start(Arc::clone(&node)),
            node,
            membership,
            outages,
        }
    }

    /// Starts the tasks that run until the process ends.
    pub fn spawn_tasks(self: &Arc<Self>, payloads: PayloadDir) {
        let (node, end, this) = (&self.node, &self.node.shutdown, Arc::clone(self));
        let time = Arc::clone(node.meta.time());
        sync_time(node, node.meta_group.clone(), time, end);
        let comparer = Comparer {
            node: Arc::clone(node),
            group: node.meta_group.clone(),
            leader: node.meta_leader.clone(),
            comparisons: Arc::clone(node.meta.comparisons()),
        };
        spawn_until(end, comparer.run());
        spawn_until(end, store_clock_leads(Arc::clone(node)));
        spawn(run_groups(Arc::clone(node), payloads));
        spawn(maintain_members(
            Arc::clone(node),
            Arc::clone(&self.membership),
        ));
        let membership = Arc::clone(&self.membership);
        spawn_until(end, async move { membership.look_for_successor().await });
        let membership = Arc::clone(&self.membership);
        spawn_until(end, async move { membership.store_ips().await });
        spawn_until(end, spread_leaders(Arc::clone(node)));
        spawn_until(end, probe_quorums(Arc::clone(node)));
        spawn_until(end, run_upkeep(Arc::clone(node)));
        spawn_until(end, free_chunks(Arc::clone(node)));
        spawn_until(end, repair_chunks(Arc::clone(node)));
        spawn_until(end, run_scrubs(Arc::clone(node)));
        spawn_until(end, save_observations(Arc::clone(node)));
        spawn_until(end, guard_fork(Arc::clone(node)));
        spawn_until(end, ask_sizes(Arc::clone(node)));
        spawn_until(end, judge_moves(Arc::clone(node)));
        spawn_until(end, spare_data::delete_when_needed(Arc::clone(node)));
        spawn_until(end, sweep_routes(Arc::clone(&node.meta)));
        spawn_until(end, async move {
            join(
                this.outages.watch_quorums(),
                this.outages.reporter.log_waits(),
            )
            .await;
        });
        let this = Arc::clone(self);
        spawn_until(end, async move { this.live().await });
    }

    /// Runs incarnations until shutdown begins. An incarnation after the node's final command would be Up but never serve.
    async fn live(&self) {
        if let Err(e) = self.membership.enter().await {
            return self.node.die(FatalError::Disk(e.to_string()));
        }
        // The nodes at the configured addresses may belong to another cluster, or may have moved.
        let looking = Arc::clone(&self.membership);
        spawn(async move { looking.find_again().await });
        self.node
            .progress("waiting for the cluster to accept this node");
        if !self.node.meta_group.is_initialized().await.unwrap_or(true) {
            self.membership.ask_to_join().await;
        }
        // A leader may exist before the founding is committed. An Up at that time would come from a non-member.
        if self.founded_without_it().await {
            return self.node.die_banned(BANNED);
        }
        // The first incarnation was allocated at process start, because peers use it to recognize the newest address.
        let mut incarnation = self.node.identity.incarnation();
        loop {
            let me = NodeRef::new(self.node.id.0, incarnation);
            let shutdown = self.node.shutdown.child_token();
            let begun = async {
                self.reach_all().await;
                self.node
                    .progress("coming up: waiting for a quorum of the meta group");
                self.begin(me, shutdown.clone()).await
            };
            let begun = tokio::select! {
                begun = begun => begun,
                () = self.banned() => return self.node.die_banned(BANNED),
            };
            match begun {
                Ok(incarnation) => self.serve(Arc::new(incarnation)).await,
                Err(_) => tokio::time::sleep(AGAIN).await,
            }
            shutdown.cancel();
            if self.node.leaving.is_cancelled() {
                return;
            }
            incarnation = loop {
                match self.node.store.next_incarnation() {
                    Ok(incarnation) => break incarnation,
                    Err(e) if e.is_full() => {
                        self.node.progress("there is no room on the disk");
                        tokio::time::sleep(AGAIN).await;
                    }
                    Err(e) => return self.node.die(FatalError::Disk(e.to_string())),
                }
            };
            self.node.identity.set_incarnation(incarnation);
        }
    }

    /// Resolves once other nodes report this node as banned. A removed node gets no more log entries, so it must ask. It asks
    /// only while it has no lease.
    async fn banned(&self) {
        let mut look = tick::interval(LOOK_EVERY);
        let mut unleased = 0;
        loop {
            look.tick().await;
            unleased = if self.node.lease.held() {
                0
            } else {
                unleased + 1
            };
            if unleased > 1 && self.membership.is_banned().await {
                return;
            }
        }
    }

    /// Waits until the local replica has applied the founding. Returns true if other nodes report this node as banned instead;
    /// the node would never learn that from the log.
    async fn founded_without_it(&self) -> bool {
        loop {
            tokio::select! {
                () = self.node.meta.founded() => return false,
                () = tokio::time::sleep(AGAIN) => if self.membership.is_banned().await {
                    return true;
                },
            }
        }
    }

    /// After a Down for a cut link, waits until every other node is either Down or connected in both directions. With only one
    /// direction, this node would be declared Down again after T.
    async fn reach_all(&self) {
        let awaited = self.node.meta.read().awaited_by(self.node.id, |_| false);
        if awaited.is_some() {
            self.node.network.drop_callers();
        }
        let mut connections = self.node.network.changes();
        let mut callers = self.node.network.caller_changes();
        let mut membership = self.node.meta.membership();
        loop {
            connections.borrow_and_update();
            callers.borrow_and_update();
            membership.borrow_and_update();
            let is_whole =
                |id| self.node.network.connected(id) && self.node.network.is_called_by(id);
            let missing = self.node.meta.read().awaited_by(self.node.id, is_whole);
            let Some(missing) = missing else { return };
            self.node.progress(format!(
                "this node was taken down for a cut link: it waits for connections to and from node {}",
                self.node.name_of(missing)
            ));
            tokio::select! {
                changed = connections.changed() => if changed.is_err() { return },
                changed = callers.changed() => if changed.is_err() { return },
                changed = membership.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Commits an Up, waits until it is applied locally, and creates the parts of the new incarnation.
    async fn begin(&self, me: NodeRef, end: CancellationToken) -> Result<Incarnation, Refused> {
        let (node, budget, mut proposers) = (&self.node, Budget::default(), Proposers::default());
        let gatherer = Gatherer::start(&end);
        let proposer = |group, stream| {
            let route = Arc::new(ToLeader::new(node, group, end.clone()));
            Proposer::start(
                me,
                stream,
                budget.clone(),
                gatherer.clone(),
                route,
                end.clone(),
            )
        };
        let meta_proposer = proposer(GroupId::META, BatchStream::Usual);
        proposers.insert(GroupId::META, BatchStream::Usual, meta_proposer);
        let (up_index, _) = proposers.meta(meta_command::Command::Up(self.up())).await?;
        node.meta_applied(up_index).await;
        let session_groups = node.meta.read().settings().session_groups;
        let groups: Vec<GroupId> = (1..=session_groups).map(GroupId).collect();
        for group in &groups {
            for stream in [BatchStream::Usual, BatchStream::Messages] {
                proposers.insert(*group, stream, proposer(*group, stream));
            }
        }
        let (proposers, tasks) = (Arc::new(proposers), Tasks::new(end.clone()));
        let (meta, network) = (|| Arc::clone(&node.meta), || node.network.clone());
        tasks.spawn(gatherer.follow_members(meta()));
        let barrier = |condition| Barriers::start(me, condition, meta(), network(), &tasks);
        let routings = Routings::new(node.config.barrier_max());
        Ok(Incarnation {
            me,
            up_index,
            began: Instant::now(),
            links: Links::new(network(), meta(), Arc::clone(&node.lease), end),
            barrier: barrier(Condition::Applied),
            routed: barrier(Condition::Routed(routings.clone())),
            routings,
            reads: Reads::start(node.id, network(), node.meta_group.clone(), &tasks),
            kicks: Arc::new(Kicker {
                core: Mutex::new(Kicks::new(me)),
                handovers: Handovers::new(tasks.clone()),
                network: network(),
                meta: meta(),
                local: Arc::clone(&node.local),
                tasks: tasks.clone(),
            }),
            retaining: Transfers::new(),
            enqueuing: Arc::new(Enqueuer::new(Arc::clone(&proposers), tasks.clone())),
            inbox: Mutex::default(),
            acks: AckBatcher::start(&groups, Arc::clone(&proposers), tasks.clone()),
            proposers,
            session_groups,
            opening: groups.iter().map(|id| (*id, Arc::default())).collect(),
            caught_up: watch::Sender::default(),
            stalled: watch::Sender::default(),
            readiness: Mutex::new(Readiness::new(node.id, session_groups)),
            tasks,
        })
    }

    fn up(&self) -> Up {
        let node = &self.node;
        Up {
            name: node.config.node_name.clone(),
            advertise: node.identity.hello().advertise,
            draining: node.is_draining(),
            endpoints: node.config.endpoints.clone(),
            feature_level: node.config.feature_level.number(),
            process: node.identity.process(),
            down_after_ms: node.config.down_after_ms(),
            seen_index: node.meta_group.last_log_at_start(),
            zone: node.config.zone.clone().unwrap_or_default(),
            keeps_zone: node.config.zone.is_none(),
            clients_budget: Some(node.config.storage.budget()),
            retained_budget: node.retained_budget.load(Ordering::Relaxed),
        }
    }

    /// Serves until this incarnation ends, then stops everything that belonged to it.
    async fn serve(&self, incarnation: Arc<Incarnation>) {
        info!(
            node = self.node.config.node_name,
            incarnation = incarnation.me.incarnation,
            "up"
        );
        self.node.progress("up");
        // A majority has accepted this process. A peer that refused it now would only cut itself off.
        self.node.identity.trust_disk();
        *self.node.incarnation.write() = Some(Arc::clone(&incarnation));
        self.node
            .incarnations
            .send_modify(|incarnations| *incarnations += 1);
        let duties = ClientDuties {
            node: Arc::clone(&self.node),
            incarnation: Arc::clone(&incarnation),
        };
        duties.start();
        incarnation
            .tasks
            .spawn(catch_up(Arc::clone(&self.node), Arc::clone(&incarnation)));
        incarnation
            .tasks
            .spawn(name_zone(Arc::clone(&self.node), Arc::clone(&incarnation)));
        tokio::select! {
            () = self.leases.renew(&incarnation, &self.outages) => {}
            () = incarnation.tasks.end.cancelled() => {}
            () = self.superseded(&incarnation) => {}
            () = self.banned() => self.node.die_banned(BANNED),
        }
        self.node.lease.give_up();
        *self.node.incarnation.write() = None;
        incarnation.tasks.end.cancel();
        incarnation.links.end();
        self.node
            .incarnations
            .send_modify(|incarnations| *incarnations += 1);
        if !self.node.leaving.is_cancelled() {
            warn!("this incarnation has ended: closing all clients");
            self.node.local.reset().await;
        }
    }

    /// Resolves when the local replica no longer lists this incarnation as Up. Until then, ends the links to gone nodes.
    async fn superseded(&self, incarnation: &Incarnation) {
        let mut membership = self.node.meta.membership();
        loop {
            membership.borrow_and_update();
            if !self.node.meta.read().is_up(incarnation.me) {
                return;
            }
            incarnation.links.handle_members();
            incarnation.inbox.lock().handle_meta(&self.node.meta.read());
            if membership.changed().await.is_err() {
                return;
            }
        }
    }

    /// Shuts down gracefully, after the clients are gone. Returns whether this node has left the cluster permanently.
    pub async fn shutdown(&self) -> bool {
        self.node.leaving.cancel();
        if let Some(incarnation) = self.node.incarnation() {
            hand_over(&self.node, self.node.all_groups(), Successors::Any).await;
            // Stop serving any remaining clients. Other nodes rely on this once the Down is committed.
            self.node.lease.retire();
            if self.membership.leave_for_good().await {
                self.stop().await;
                return true;
            }
            let down = flotte_proto::Down {
                node_id: incarnation.me.node.0,
                incarnation: incarnation.me.incarnation,
                term: 0,
                cut: false,
                seen_index: 0,
            };
            let gone = incarnation
                .proposers
                .meta(flotte_proto::meta_command::Command::Down(down));
            // A committed Down saves the other nodes from waiting for T. A single node need not wait for the commit.
            if self.node.meta.read().members().len() > 1 {
                let _ = tokio::time::timeout(Duration::from_secs(1), gone).await;
            }
        }
        self.node.lease.retire();
        finish_repairs(&self.node).await;
        self.stop().await;
        false
    }

    async fn stop(&self) {
        self.node.shutdown.cancel();
        for group in self.node.all_groups() {
            group.shutdown().await;
        }
        self.node.host.journal.shutdown();
        sync_observations(&self.node).await;
    }
}
