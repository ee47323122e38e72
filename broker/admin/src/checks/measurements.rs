//! The checks that use the disk or the network. Requests share each measurement and its result, so that no number of viewers can
//! put load on either.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_config::HostPort;
use flotte_core::state::Shared;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::judgement::Judgement;
use super::network::{self, Lookup, NameUse};
use crate::erased;

/// Each check ends in this time, because the node that asks waits for three seconds.
const CHECK_MAX: Duration = Duration::from_millis(2_300);
/// How long results are reused, from the start of their measurement.
const SYNC_TTL: Duration = Duration::from_secs(10);
const NETWORK_TTL: Duration = Duration::from_secs(1);
/// The number of syncs in a measurement. It ends sooner once it has taken `SYNCS_MAX`.
const SYNCS: u64 = 5;
const SYNCS_MAX: Duration = Duration::from_millis(500);
const BLOCK_BYTES: usize = 4_096;

/// The result of measuring the disk.
#[derive(Debug, Clone)]
pub(crate) enum DiskSync {
    /// The median time of a sync.
    Took(Duration),
    /// The measurement has not ended after this time.
    Hangs(Duration),
    Failed(String),
}

#[derive(Default)]
pub(crate) struct Measurements {
    sync: Latest<DiskSync>,
    network: Latest<Vec<Judgement>>,
}

impl Measurements {
    pub(crate) async fn disk_sync(&self, shared: &Shared) -> DiskSync {
        let dir = shared.config.node.data_dir.clone();
        let (began, result) = self.sync.share(SYNC_TTL, async move {
            let measured = erased::spawn_blocking(move || time_syncs(&dir)).await;
            match measured.unwrap_or_else(|error| Err(error.into())) {
                Ok(median) => DiskSync::Took(median),
                Err(error) => DiskSync::Failed(error.to_string()),
            }
        });
        let result = timeout(CHECK_MAX, result).await.ok().flatten();
        result.unwrap_or_else(|| DiskSync::Hangs(began.elapsed()))
    }

    pub(crate) async fn network(&self, shared: &Arc<Shared>) -> Vec<Judgement> {
        let shared = Arc::clone(shared);
        let (_, result) = self.network.share(NETWORK_TTL, async move {
            let (dns, ports) = tokio::join!(check_names(&shared), check_ports(&shared));
            [dns, ports].concat()
        });
        result.await.unwrap_or_default()
    }
}

/// Appends to a file and syncs it, as the journal does. The file has no name, so nothing stays behind.
fn time_syncs(dir: &Path) -> io::Result<Duration> {
    let file = tempfile::tempfile_in(dir)?;
    let (began, mut times) = (Instant::now(), Vec::new());
    for block in 0..SYNCS {
        let begin = Instant::now();
        file.write_all_at(&[1; BLOCK_BYTES], block * BLOCK_BYTES as u64)?;
        file.sync_data()?;
        times.push(begin.elapsed());
        if began.elapsed() > SYNCS_MAX {
            break;
        }
    }
    erased::sort_by(&mut times, Ord::cmp);
    Ok(times[(times.len() - 1) / 2])
}

async fn check_names(shared: &Shared) -> Vec<Judgement> {
    let (cluster, config) = (shared.cluster(), &shared.config.cluster);
    let (up, down): (Vec<_>, Vec<_>) = cluster.status().nodes.into_iter().partition(|node| node.up);
    let members = up.into_iter().map(|node| node.address);
    let members = members.chain([cluster.advertise()]);
    let advertised = members.filter_map(|address| address.parse::<HostPort>().ok());
    let advertised = advertised.map(|address| (NameUse::Advertised, address));
    let joined = config
        .join
        .iter()
        .map(|address| (NameUse::Join, address.clone()));
    // The check of the ports covers a member that is down. Its name may be gone with its container.
    let down = down
        .iter()
        .filter_map(|node| node.address.parse::<HostPort>().ok());
    let mut seen = BTreeSet::from_iter(down.map(|address| address.host().to_owned()));
    let named = advertised.chain(joined).filter(|(_, address)| {
        address.host().parse::<IpAddr>().is_err() && seen.insert(address.host().to_owned())
    });
    let hosts = join_all(named.map(|(used, address)| async move {
        let result = timeout(CHECK_MAX, cluster.checks().host(address.host())).await;
        Lookup::new(used, address.host(), result.ok())
    }));
    let discovery = async {
        let name = config.discover_dns.as_ref()?.to_string();
        let result = match timeout(CHECK_MAX, cluster.checks().discovery()).await {
            Ok(found) => Some(found?.map(drop)),
            Err(_) => None,
        };
        Some(Lookup::new(NameUse::Discovery, &name, result))
    };
    let (mut lookups, discovery) = tokio::join!(hosts, discovery);
    lookups.extend(discovery);
    network::dns(&lookups)
}

async fn check_ports(shared: &Shared) -> Vec<Judgement> {
    let status = shared.cluster().status();
    let others = status.nodes.iter().filter(|node| node.id != status.node_id);
    let probes = others.map(|node| async move {
        let result = timeout(
            CHECK_MAX,
            shared.cluster().checks().port(node.id, &node.address),
        )
        .await;
        (node, result.unwrap_or_else(|_| Err("no answer".into())))
    });
    let mut all = network::ports(&join_all(probes).await);
    all.extend(network::loopback(
        &shared.cluster().advertise(),
        &status.nodes,
    ));
    all
}

/// When the latest measurement began, and its result once it has ended.
struct Latest<T>(Mutex<Option<(Instant, watch::Receiver<Option<T>>)>>);

impl<T> Default for Latest<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone + Send + Sync + 'static> Latest<T> {
    /// Starts `measure`, unless a measurement is running or began less than `ttl` ago. Returns the start and the result of the
    /// latest measurement. There is no result if its task panicked.
    fn share(
        &self,
        ttl: Duration,
        measure: impl Future<Output = T> + Send + 'static,
    ) -> (Instant, impl Future<Output = Option<T>>) {
        let mut latest = self.0.lock();
        // The sender is dropped when the task ends.
        latest.take_if(|(began, result)| result.has_changed().is_err() && began.elapsed() >= ttl);
        let (began, result) = latest.get_or_insert_with(|| {
            let (done, result) = watch::channel(None);
            erased::detach(async move {
                done.send_replace(Some(measure.await));
            });
            (Instant::now(), result)
        });
        let mut result = result.clone();
        let result = async move { result.wait_for(Option::is_some).await.ok()?.clone() };
        (*began, result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_share_a_measurement_while_it_runs_and_while_it_is_fresh() {
        let latest = Latest::default();
        let (end, ended) = tokio::sync::oneshot::channel();
        let (_, first) = latest.share(Duration::ZERO, async { ended.await.unwrap() });
        let (_, meanwhile) = latest.share(Duration::ZERO, async { 2 });
        end.send(1).unwrap();
        assert_eq!((first.await, meanwhile.await), (Some(1), Some(1)));
        assert_eq!(latest.share(Duration::MAX, async { 3 }).1.await, Some(1));
        assert_eq!(latest.share(Duration::ZERO, async { 4 }).1.await, Some(4));
    }
}
