//! What the admin API keeps about this process, beside the state of the broker.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use flotte_cluster::handle::Cluster;
use flotte_core::session::wall_ms;
use flotte_core::state::Shared;
use flotte_transport::{CertificateSummary, NodeTls, Tls};

use super::baselines::Baselines;
use super::incidents::Incidents;
use super::lasting::Lasting;
use super::near_limits::NearLimits;
use super::outlook::Outlook;
use super::samples::Samples;
use super::unspread::UnspreadWork;
use crate::checks::measurements::Measurements;

pub struct Vitals {
    /// When the process started, in ms since 1970.
    pub(crate) started_ms: u64,
    /// When the users or roles last changed, in ms since 1970.
    pub(crate) users_changed_ms: AtomicU64,
    pub(crate) samples: Samples,
    pub(crate) outlook: Outlook,
    pub(crate) incidents: Incidents,
    pub(crate) lasting: Lasting,
    pub(crate) near_limits: NearLimits,
    pub(crate) unspread: UnspreadWork,
    pub(crate) measurements: Measurements,
    pub(crate) baselines: Arc<Baselines>,
    node_tls: Option<NodeTls>,
    admin_tls: Option<Arc<Tls>>,
}

impl Vitals {
    pub fn new(
        cluster: &Cluster,
        node_tls: Option<NodeTls>,
        admin_tls: Option<Arc<Tls>>,
    ) -> Arc<Self> {
        let uptime_ms = cluster.status().uptime.as_millis() as u64;
        Arc::new(Self {
            started_ms: wall_ms().saturating_sub(uptime_ms),
            users_changed_ms: AtomicU64::new(0),
            samples: Samples::default(),
            outlook: Outlook::default(),
            incidents: Incidents::default(),
            lasting: Lasting::default(),
            near_limits: NearLimits::default(),
            unspread: UnspreadWork::default(),
            measurements: Measurements::default(),
            baselines: Arc::default(),
            node_tls,
            admin_tls,
        })
    }

    /// The certificates in force, each with the name of its listener, "admin" or "cluster".
    pub(crate) fn certificates(&self, shared: &Shared) -> Vec<(String, CertificateSummary)> {
        let listeners = shared.listeners.0.iter().map(|listener| {
            let certificate = listener.layering.tls().and_then(|tls| tls.certificate());
            (listener.config.name.as_str(), certificate)
        });
        let admin = self.admin_tls.as_deref().and_then(Tls::certificate);
        let cluster = self.node_tls.as_ref().and_then(NodeTls::certificate);
        listeners
            .chain([("admin", admin), ("cluster", cluster)])
            .filter_map(|(user, certificate)| Some((user.to_owned(), certificate?)))
            .collect()
    }

    /// The CAs of clients and of nodes, each with a listener's name or "cluster".
    pub(crate) fn authorities(&self, shared: &Shared) -> Vec<(String, CertificateSummary)> {
        let listeners = shared.listeners.0.iter().filter_map(|listener| {
            Some((
                listener.config.name.as_str(),
                listener.layering.tls()?.authorities(),
            ))
        });
        let cluster = self
            .node_tls
            .as_ref()
            .map(|tls| ("cluster", tls.authorities()));
        let all = listeners.chain(cluster);
        all.flat_map(|(user, all)| all.into_iter().map(move |one| (user.to_owned(), one)))
            .collect()
    }
}
