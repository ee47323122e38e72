//! Tells how much of the quotas for durable sessions and wills is taken, so that operators are warned in time.

use std::sync::Arc;

use flotte_cluster_state::group::{Usage, Users};
use flotte_cluster_types::id::GroupId;
use flotte_proto::StorageLimit;

use super::Cluster;
use crate::runtime::of_cluster;

/// An estimate from few clients may be wrong by this much.
const SLACK: Usage = Usage {
    sessions: 1_000,
    bytes: 1 << 20,
};

/// The use of one quota in the whole cluster.
#[derive(Debug, Clone)]
pub struct QuotaUse {
    pub limit: StorageLimit,
    /// For a limit of each user, the one that takes the most. `None` stands for the clients without a user name.
    pub user: Option<Arc<str>>,
    pub used: u64,
    pub max: u64,
}

type Measure = fn(Usage) -> u64;

impl Cluster {
    /// Clients spread evenly over the groups, so the local replicas give an estimate. The other groups are asked only if that comes
    /// near a limit. Empty if this node has no replica that has caught up.
    pub async fn quota_uses(&self) -> Vec<QuotaUse> {
        let Some(incarnation) = self.node.incarnation() else {
            return Vec::new();
        };
        let (mut local, mut far) = (Vec::<Arc<Users>>::new(), Vec::<GroupId>::new());
        for group in incarnation.groups() {
            match self.node.machine_of(group) {
                Some(machine) if incarnation.has_caught_up(group) => local.push(machine.users()),
                _ => far.push(group),
            }
        }
        let (limits, mut uses) = (of_cluster(&self.node), Vec::new());
        let measures: [(Measure, _, _); 2] = [
            (
                |usage| usage.sessions,
                StorageLimit::Sessions,
                StorageLimit::SessionsOfUser,
            ),
            (
                |usage| usage.bytes,
                StorageLimit::Bytes,
                StorageLimit::BytesOfUser,
            ),
        ];
        for (measure, limit, limit_of_user) in measures {
            let by =
                |user: Option<&str>| local.iter().map(|one| measure(one.of(user))).sum::<u64>();
            let candidates = local.iter().flat_map(|one| one.largest());
            let Some(user) = candidates.max_by_key(|user| by(user.as_deref())) else {
                break;
            };
            let here = [
                local.iter().map(|one| measure(one.all())).sum(),
                by(user.as_deref()),
            ];
            let max = [measure(limits.all), measure(limits.user)];
            let of_all =
                |sum: u64, known: usize| sum * (local.len() + far.len()) as u64 / known as u64;
            let mut used = here.map(|here| of_all(here, local.len()));
            let is_near = |at: usize| used[at] > 0 && used[at] + measure(SLACK) >= max[at] / 4 * 3;
            if is_near(0) || is_near(1) {
                let (answers, mut sums) =
                    (self.ask_usage(far.clone(), user.as_deref()).await, here);
                for answer in answers.values() {
                    sums[0] += measure(answer.all.unwrap_or_default().into());
                    sums[1] += measure(answer.user.unwrap_or_default().into());
                }
                used = sums.map(|sum| of_all(sum, local.len() + answers.len()));
            }
            for (at, limit, user) in [(0, limit, None), (1, limit_of_user, user)] {
                let (used, max) = (used[at], max[at]);
                uses.push(QuotaUse {
                    limit,
                    user,
                    used,
                    max,
                });
            }
        }
        uses
    }
}
