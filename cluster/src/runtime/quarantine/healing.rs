//! Replaces a node whose data is damaged or outdated. Such a node has forgotten votes and entries, so it must join under a new id.
//! It sets its data aside only when the meta leader confirms that each group has a majority without it. Until then it only probes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use flotte_cluster_datadir::quarantine::{Cause, Quarantine};
use flotte_cluster_datadir::{Lock, Store, StoreError, space};
use flotte_cluster_net::{Claims, Identity, MEMBERS_MAX, NetConfig};
use flotte_cluster_types::id::NodeId;
use flotte_proto::{Hello, ProbeRequest, ProbeResponse};
use futures::future::join_all;
use tokio::sync::watch;
use tracing::{error, warn};

use super::probes::quarantine_of;
use super::spare_data::{self, BULK};
use crate::config::Config;
use crate::runtime::members::discovery::Discovery;
use crate::runtime::start::{StartError, net_config};

const ASK_EVERY: Duration = Duration::from_millis(500);
/// A peer may first wait for the previous process of this node.
const ANSWER_MAX: Duration = Duration::from_secs(2);
const NO_LEADER: &str = "no leader confirms that the other nodes have all data";

/// Where the new data finds room.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fit {
    BesideOld,
    InsteadOfOld,
}

/// Waits until the data can be set aside, and does that. The next start then joins the cluster. `waits` gets the reasons for the
/// wait. Fails with the quarantine if this node must not heal by itself.
pub async fn heal(
    config: &Config,
    quarantine: Quarantine,
    waits: &watch::Sender<String>,
) -> Result<(), StartError> {
    let dir = &config.data_dir;
    let failed = |e| StoreError::Io(dir.clone(), e);
    // Damage may come on top of a recorded cause.
    if let Some(recorded) = Quarantine::read(dir).map_err(failed)?
        && matches!(recorded.cause, Cause::Cloned | Cause::Forked)
    {
        if recorded != quarantine {
            error!("{quarantine}");
        }
        return Err(StartError::Quarantined(recorded));
    }
    let Some(mut prober) = config
        .rejoin
        .then(|| Prober::new(config))
        .transpose()?
        .flatten()
    else {
        return Err(StartError::Quarantined(quarantine));
    };
    let (lock, mut report) = (Lock::take(dir)?, quarantine.to_string());
    let (leader, fit) = loop {
        let answers = prober.ask(&report).await;
        let mut copies = answers
            .iter()
            .filter_map(|answer| answer.disk_copy.as_ref());
        // A clone would take the name of its original at the next restart of that.
        if let Some(cloned) = copies.find(|copy| copy.is_clone).map(quarantine_of) {
            cloned.write(dir).map_err(failed)?;
            return Err(StartError::Quarantined(cloned));
        }
        let fit = check_volume(config, quarantine.cause);
        match fit.and_then(|fit| Ok((confirmation(answers)?, fit))) {
            Ok(confirmed) => break confirmed,
            Err(obstacle) => {
                report =
                    format!("{quarantine}; it does not replace its data yet, because {obstacle}")
            }
        }
        let problem = format!("this node is in quarantine, because {report}");
        if waits.send_replace(problem.clone()) != problem {
            error!("{problem}");
        }
        tokio::time::sleep(ASK_EVERY).await;
    };
    quarantine.write(dir).map_err(failed)?;
    let cluster_id = leader.hello.unwrap_or_default().cluster_id;
    let (store, old_data) = Store::renew(dir, lock, cluster_id)?;
    spare_data::mark(&old_data, cluster_id).map_err(failed)?;
    if fit == Fit::InsteadOfOld {
        spare_data::delete(&old_data).map_err(failed)?;
    }
    let others = leader
        .members
        .into_iter()
        .filter(|one| one.name != config.node_name);
    store.set_addresses(&Vec::from_iter(
        others.map(|one| (NodeId(one.node_id), one.advertise)),
    ))?;
    metrics::counter!("flotte_damaged_files_total")
        .increment(u64::from(quarantine.cause == Cause::Damaged));
    warn!(old_data = %old_data.display(), "this node joins as a new member, because {quarantine}");
    Ok(())
}

/// Finds the leader's permission, or else the reason why there is none.
fn confirmation(answers: Vec<ProbeResponse>) -> Result<ProbeResponse, String> {
    if answers.iter().any(|answer| answer.superseded) {
        return Err(
            "a recovery has replaced its cluster: keep a copy of the data directory, and empty it"
                .to_owned(),
        );
    }
    let reasons = answers.iter().map(|answer| &answer.refused);
    let reason = reasons.filter(|why| !why.is_empty()).max().cloned();
    let confirmed = answers.into_iter().find(|answer| answer.replaceable);
    confirmed.ok_or_else(|| reason.unwrap_or_else(|| NO_LEADER.to_owned()))
}

/// The old data stays for now if the new data fits beside it. A disk that has failed twice needs an operator.
fn check_volume(config: &Config, cause: Cause) -> Result<Fit, String> {
    let dir = &config.data_dir;
    if let Some(earlier) = Quarantine::earlier_damage(dir).filter(|_| cause == Cause::Damaged) {
        return Err(format!(
            "this disk has failed before: replace it, or delete {}",
            earlier.display()
        ));
    }
    let [journal, snapshots] = BULK.map(|name| bytes_in(&dir.join(name)));
    let old = journal + snapshots + bytes_in(&dir.join("snapshots/chunks"));
    // The content of the snapshots comes a second time as payload files.
    let needed = old + snapshots + config.disk.reserve_bytes;
    let (free, total) = space(dir).map_err(|error| error.to_string())?;
    if free >= needed {
        Ok(Fit::BesideOld)
    } else if free + old >= needed.max(total / 2) {
        // If other files take half of the volume, the node would be too small for its replicas even so.
        Ok(Fit::InsteadOfOld)
    } else {
        Err(format!(
            "new data needs {} MiB: enlarge or replace the volume",
            needed >> 20
        ))
    }
}

fn bytes_in(folder: &Path) -> u64 {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files
        .map(|file| file.metadata().map_or(0, |one| one.len()))
        .sum()
}

struct Prober {
    net: NetConfig,
    discovery: Discovery,
    hello: Hello,
    /// The addresses of the members. The configuration may not name the leader.
    members: BTreeSet<String>,
}

impl Prober {
    /// Returns `None` if the node was the only member.
    fn new(config: &Config) -> Result<Option<Self>, StartError> {
        let saved = Store::open(&config.data_dir)
            .and_then(|store| Ok((store.node_id()?, store.cluster_id()?, store.addresses()?)));
        let (id, cluster_id, members) = match saved {
            Ok((id, cluster_id, members))
                if id.0 == cluster_id && members.iter().all(|(other, _)| *other == id) =>
            {
                return Ok(None);
            }
            // Only the name is left. No node has this id.
            Err(StoreError::Corrupt(..)) => (NodeId(u64::MAX), 0, Vec::new()),
            saved => saved?,
        };
        let net = net_config(config)?;
        let identity = Identity::new(
            id,
            &config.node_name,
            "",
            Claims {
                cluster_id,
                incarnation: 0,
            },
        );
        Ok(Some(Self {
            discovery: Discovery::new(config, net.names.clone()),
            net,
            hello: identity.knowing(config.feature_level).hello(),
            members: members.into_iter().map(|(_, address)| address).collect(),
        }))
    }

    async fn ask(&mut self, report: &str) -> Vec<ProbeResponse> {
        let request = ProbeRequest {
            hello: Some(self.hello.clone()),
            quarantine: report.to_owned(),
            ..ProbeRequest::default()
        };
        let addresses = &self.discovery.addresses().await | &self.members;
        let probes = addresses
            .iter()
            .map(|address| self.net.probe(address, request.clone(), ANSWER_MAX));
        let answers = Vec::from_iter(join_all(probes).await.into_iter().flatten());
        if let Some(answer) = answers.iter().find(|answer| answer.serves) {
            self.members = answer
                .members
                .iter()
                .take(MEMBERS_MAX)
                .map(|one| one.advertise.clone())
                .collect();
        }
        answers
    }
}
