//! Handles the meeting of a recovered cluster and a node of the cluster that it has replaced. They exchange only probes.
//!
//! | the old node | what it does |
//! |---|---|
//! | has no log: it was waiting to join | it joins the recovered cluster |
//! | serves no clients | it marks its data directory and stops |
//! | serves clients, so the old majority is back | it goes on, and both sides report the problem: a stop would lose data |

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use flotte_cluster_datadir::{StoreError, recovery};
use flotte_cluster_process::fatal::FatalError;
use flotte_cluster_process::tick;
use flotte_cluster_types::id::{GroupId, NodeId};
use flotte_proto::probe_request::Ask;
use flotte_proto::{Hello, ProbeResponse};
use tracing::{error, warn};

use super::probes::Membership;
use crate::runtime::node::LogKey;
use crate::runtime::quarantine::probes::has_twin;

/// How often a node looks for a recovered cluster while it misses a member.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// How long the status reports a meeting.
const REPORTED: Duration = Duration::from_secs(10);

impl Membership {
    /// Probes while a member is missing, because that member may have been recovered. Also probes while another process has the
    /// id of this node, so that both keep reporting it. Never returns.
    pub(crate) async fn look_for_successor(&self) {
        let (node, mut look) = (&self.node, tick::interval(LOOK_EVERY));
        let mut found = BTreeMap::new();
        loop {
            look.tick().await;
            let is_there = |id: &NodeId| *id == node.id || node.network.connected(*id);
            let is_whole = node.meta.read().members().keys().all(is_there);
            // A node without a lease probes anyway.
            if has_twin(node) {
                self.probe_all(Ask::Nothing).await;
            } else if !is_whole && node.lease.held() {
                self.probe_missing(&mut found).await;
            }
        }
    }

    /// Tells whether the caller of a probe belongs to a cluster that this one has replaced. If so, reports it.
    pub(crate) fn meets_predecessor(&self, caller: &Hello) -> bool {
        let is_old = self.node.meta.succeeds(caller.cluster_id);
        // An empty node that waits for the old cluster is not banned. It joins this one.
        if is_old && self.node.meta.read().is_banned(NodeId(caller.node_id)) {
            // The caller chooses these texts.
            self.report(format!(
                "node {:?} ({:?}) of the cluster before the recovery is running, and is refused: it may hold newer messages, so \
                 keep a copy of its data directory, then give it an empty one",
                caller.name.chars().take(64).collect::<String>(),
                caller.advertise.chars().take(300).collect::<String>()
            ));
        }
        is_old
    }

    /// Acts on a probe answer that says that a recovery has replaced this node's cluster.
    pub(crate) fn meet_successor(&self, address: &str, answer: &ProbeResponse) {
        let node = &self.node;
        let ours = node.identity.cluster_id();
        let is_other = |hello: &&Hello| ![0, ours].contains(&hello.cluster_id);
        let theirs = answer.hello.as_ref().filter(is_other);
        let Some(theirs) = theirs.filter(|_| answer.superseded && ours != 0) else {
            return;
        };
        if node.host.replicas().log_end(GroupId::META).is_none() {
            if let Err(error) = self.adopt(theirs.cluster_id) {
                node.die(FatalError::Disk(error.to_string()));
            }
            return;
        }
        let why = format!(
            "`flotte ctl recover` has replaced cluster {} with cluster {}, which answers at {address}",
            NodeId(ours),
            NodeId(theirs.cluster_id)
        );
        // A working cluster may be without leases during an election.
        let is_brief = |lost_ns| Duration::from_nanos(lost_ns) < node.config.barrier_max();
        if node.lease.held() || node.lease.lost_for_ns().is_some_and(is_brief) {
            return self.report(format!(
                "{why}, but this node has not stopped serving clients: there are two clusters now; stop one of them"
            ));
        }
        if let Err(error) = recovery::supersede(node.store.dir(), &why) {
            warn!(%error, "cannot record on disk that a recovery has replaced this cluster");
        }
        let death = StoreError::Superseded(node.store.dir().to_owned(), why);
        node.die(FatalError::State(death.to_string()));
    }

    /// Describes a recent meeting of the old and the recovered cluster.
    pub(crate) fn rival(&self) -> Option<String> {
        let last = self.node.recovery.rival.lock().clone();
        last.and_then(|(at, problem)| (at.elapsed() < REPORTED).then_some(problem))
    }

    fn report(&self, problem: String) {
        if let Some(times) = self.node.is_due(LogKey::Rival) {
            error!(times, "{problem}");
        }
        *self.node.recovery.rival.lock() = Some((Instant::now(), problem));
    }
}
