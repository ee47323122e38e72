//! Warns before a limit refuses clients or retained messages: in the log, as a problem of the node, and by a gauge.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotte_cluster::handle::{QuotaUse, Status};
use flotte_cluster::wire::StorageLimit;
use flotte_config::Size;
use flotte_core::notices::NAME_CHARS_MAX;
use flotte_core::state::Shared;
use flotte_text::visible::cut;
use metrics::gauge;
use parking_lot::Mutex;
use tracing::warn;

const LOOK_EVERY: Duration = Duration::from_secs(4);
/// A limit is near from this percentage on.
const NEAR: u64 = 90;
/// The log warns of a limit again after its use has been below this percentage.
const FAR: u64 = 80;

/// The quotas as of the last look. They may need the answers of other nodes.
#[derive(Default)]
pub(crate) struct NearLimits(Mutex<Vec<QuotaUse>>);

/// How much of one limit is taken.
struct LimitUse {
    /// The label of the gauge: the key, if the limit has its own.
    name: &'static str,
    used: u64,
    /// `None` if there is no limit.
    max: Option<u64>,
    /// What is the matter and what to do. `{}` stands for the percentage.
    sentence: String,
}

impl NearLimits {
    /// One sentence for each limit that is near.
    pub(crate) fn problems(&self, shared: &Shared, status: &Status) -> Vec<String> {
        let uses = self.uses(shared, status);
        uses.iter().filter_map(LimitUse::problem).collect()
    }

    /// Sets the gauges, and logs each limit that has come near. Never returns.
    pub(crate) async fn watch(&self, shared: &Shared) {
        let (mut look, mut logged) = (flotte_cluster::tick::interval(LOOK_EVERY), BTreeSet::new());
        loop {
            look.tick().await;
            let quotas = shared.cluster().queues().quota_uses().await;
            *self.0.lock() = quotas;
            for one in self.uses(shared, &shared.cluster().status()) {
                gauge!("flotte_limit_used_ratio", "limit" => one.name)
                    .set(one.percent() as f64 / 100.0);
                if one.percent() < FAR {
                    logged.remove(one.name);
                } else if let Some(problem) = one.problem().filter(|_| logged.insert(one.name)) {
                    warn!(limit = one.name, "{problem}");
                }
            }
        }
    }

    fn uses(&self, shared: &Shared, status: &Status) -> Vec<LimitUse> {
        let mut all = of_node(shared);
        all.extend(of_retained(shared, status));
        all.push(of_users(shared));
        let quotas = self.0.lock();
        all.extend(QUOTAS.map(|quota| of_quota(quota, &quotas)));
        all
    }
}

impl LimitUse {
    fn percent(&self) -> u64 {
        let percent = |max| self.used.saturating_mul(100).checked_div(max);
        self.max.and_then(percent).unwrap_or(0)
    }

    fn problem(&self) -> Option<String> {
        let percent = self.percent();
        (percent >= NEAR).then(|| self.sentence.replacen("{}", &format!("{percent}%"), 1))
    }
}

fn of_node(shared: &Shared) -> Vec<LimitUse> {
    let admission = &shared.admission;
    let listeners = shared.listeners.0.iter().map(|info| LimitUse {
        name: "listener.max_connections",
        used: info.connections.load(Ordering::Relaxed) as u64,
        max: info.config.max_connections.map(u64::from),
        sentence: format!(
            "clients take {{}} of `max_connections` of the listener {}, and further ones are refused: raise the key, or add a node",
            info.config.name
        ),
    });
    let memory = admission.memory();
    let mut all = vec![
        LimitUse {
            name: "limits.max_connections",
            used: shared.connections.load(Ordering::Relaxed) as u64,
            max: admission.config().max_connections.map(u64::from),
            sentence: "clients take {} of `limits.max_connections`, and further ones are refused: raise the key, or add a node".into(),
        },
        LimitUse {
            name: "limits.memory_high_water",
            used: memory.map_or(0, |memory| memory.used),
            max: memory.map(|memory| memory.high_water),
            sentence: "this node uses {} of `limits.memory_high_water`, above which it refuses new clients: give it more memory, or add a node".into(),
        },
    ];
    all.extend(listeners.max_by_key(LimitUse::percent));
    all
}

fn of_users(shared: &Shared) -> LimitUse {
    LimitUse {
        name: "users_memory",
        used: shared.cluster().users().read(|users| users.memory()),
        max: Some(shared.cluster().users().memory_max()),
        sentence: "users and roles take {} of their memory, and further ones are refused: remove some, or give the smallest node more memory".into(),
    }
}

fn of_retained(shared: &Shared, status: &Status) -> [LimitUse; 3] {
    let (config, (messages, bytes)) = (&shared.config.retained, status.retained);
    let of_key = |name, used, max| LimitUse {
        name,
        used,
        max,
        sentence: format!(
            "retained messages take {{}} of `{name}`, and new topics beyond it are not retained: delete some with \
             `flotte ctl retained delete`, or raise the key"
        ),
    };
    let (node, used, budget) = status.retained_budget.clone().unwrap_or_default();
    [
        LimitUse {
            name: "retained_memory",
            used,
            max: Some(budget),
            sentence: format!(
                "retained messages take {{}} of the {} MiB that `limits.memory_high_water` of {node} leaves them, and those that do not \
                 fit are refused: delete some with `flotte ctl retained delete`, give that node more memory, or set its `retained.max_bytes`",
                budget >> 20
            ),
        },
        of_key(
            "retained.max_messages",
            messages as u64,
            Some(config.max_messages),
        ),
        of_key(
            "retained.max_bytes",
            bytes,
            config.max_bytes.map(Size::value),
        ),
    ]
}

/// Each quota with its key and with what it counts.
const QUOTAS: [(StorageLimit, &str, &str); 4] = [
    (
        StorageLimit::Sessions,
        "session.durable_max",
        "durable sessions",
    ),
    (
        StorageLimit::SessionsOfUser,
        "session.durable_max_per_user",
        "durable sessions",
    ),
    (
        StorageLimit::Bytes,
        "session.wills_max_bytes",
        "wills and client ids",
    ),
    (
        StorageLimit::BytesOfUser,
        "session.wills_max_bytes_per_user",
        "wills and client ids",
    ),
];

fn of_quota(
    (limit, name, what): (StorageLimit, &'static str, &str),
    uses: &[QuotaUse],
) -> LimitUse {
    let found = uses.iter().find(|one| one.limit == limit);
    let (used, max) = found.map_or((0, 0), |one| (one.used, one.max));
    let whose = match found.and_then(|one| one.user.as_deref()) {
        Some(user) => format!(" (user {})", cut(user, NAME_CHARS_MAX)),
        None if name.ends_with("_per_user") => " (clients without a user name)".into(),
        None => String::new(),
    };
    LimitUse {
        name,
        used,
        max: Some(max),
        sentence: format!(
            "{what} take {{}} of `{name}`, {used} of {max}{whose}, and new ones beyond it are refused: raise the key, or remove \
             unused sessions with `flotte ctl sessions purge`; if the key is unset, more memory or more nodes raise it"
        ),
    }
}
