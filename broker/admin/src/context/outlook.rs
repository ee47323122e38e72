//! What this node has found out about queues that fill up or overflow, and what it has heard about them from other nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_api::backlogs::{Backlog, BacklogLimit, BacklogRoom, FirstLimit};
use flotte_api::troubles::ProblemDetail;
use flotte_cluster::id::GroupId;
use flotte_core::state::Shared;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::backlogs::ages::Ages;

/// A bulletin counts for this long. Its node repeats it sooner.
const NOTICE_LASTS: Duration = Duration::from_secs(25);

#[derive(Default)]
pub(crate) struct Outlook {
    own: Mutex<Arc<Findings>>,
    /// The latest bulletin of each other node, by name.
    heard: Mutex<BTreeMap<String, (Instant, Bulletin)>>,
}

/// The result of this node's latest look at the queues.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// Queues that grow or have just overflowed, in the groups that this node leads. The most urgent comes first.
    pub(crate) urgent: Vec<Backlog>,
    /// The drops of offline sessions and shared queues in those groups.
    pub(crate) unattended_dropped_per_s: f64,
    pub(crate) ages: Vec<(GroupId, Ages)>,
    pub(crate) bulletin: Bulletin,
}

/// What a node tells all others while it has something to report. So the status of any node is complete without a request.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Bulletin {
    pub(crate) node: String,
    /// The sentences of `details`. A node of 0.5.0 sends and reads only these.
    pub(crate) problems: Vec<String>,
    pub(crate) details: Vec<ProblemDetail>,
    /// `None` if the node's budget neither fills up nor is tight.
    pub(crate) pressure: Option<Pressure>,
    pub(crate) first_limit: Option<FirstLimit>,
}

/// A node's budget for backlogs fills up or is tight.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Pressure {
    /// The limit that `full_in_s` refers to: memory or disk.
    pub(crate) limit: BacklogLimit,
    pub(crate) full_in_s: Option<u64>,
    /// The limit of which more is in use, if that is more than half.
    pub(crate) tight: Option<BacklogLimit>,
    /// How much of that limit is in use, and the node's name. A node of 0.5.0 sends neither.
    #[serde(default)]
    pub(crate) percent: u64,
    #[serde(default)]
    pub(crate) node: Option<String>,
    /// The size of the node's largest queue, with all its lanes.
    pub(crate) largest_bytes: u64,
    /// The groups of which the node has a replica.
    pub(crate) groups: Vec<u32>,
}

impl Outlook {
    pub(crate) fn own(&self) -> Arc<Findings> {
        Arc::clone(&self.own.lock())
    }

    pub(crate) fn set_own(&self, findings: Findings) {
        *self.own.lock() = Arc::new(findings);
    }

    pub(crate) fn hear(&self, bulletin: Bulletin) {
        self.heard
            .lock()
            .insert(bulletin.node.clone(), (Instant::now(), bulletin));
    }

    /// The current bulletins of the other nodes.
    pub(crate) fn heard(&self) -> Vec<Bulletin> {
        let mut heard = self.heard.lock();
        heard.retain(|_, (at, _)| at.elapsed() < NOTICE_LASTS);
        heard
            .values()
            .map(|(_, bulletin)| bulletin.clone())
            .collect()
    }

    /// The limit that a backlog of the cluster reaches first.
    pub(crate) fn first_limit(&self) -> Option<FirstLimit> {
        let bulletins = self
            .heard()
            .into_iter()
            .chain([self.own().bulletin.clone()]);
        bulletins
            .filter_map(|bulletin| bulletin.first_limit)
            .min_by_key(|first| first.in_s)
    }

    /// This node's budget for backlogs.
    pub(crate) fn budget(&self, shared: &Shared) -> BacklogRoom {
        let budget = shared.cluster().queues().backlog_budget();
        let limit = |max: u64| (max < u64::MAX).then_some(max);
        BacklogRoom {
            memory_bytes: budget.memory_bytes,
            memory_max: limit(budget.memory_max),
            disk_bytes: budget.disk_bytes,
            disk_max: limit(budget.disk_max),
            outage_s: shared.cluster().queues().backlog_outage_s(),
            full_in_s: self
                .own()
                .bulletin
                .pressure
                .as_ref()
                .and_then(|one| one.full_in_s),
        }
    }
}
