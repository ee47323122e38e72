//! What the request handlers share: handles of the node's parts, and the state that the admin API keeps itself.

pub(crate) mod baselines;
pub(crate) mod incidents;
pub(crate) mod lasting;
pub(crate) mod near_limits;
pub(crate) mod outlook;
pub(crate) mod samples;
pub(crate) mod unspread;
pub(crate) mod vitals;

use std::sync::Arc;

use flotte_core::state::Shared;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::reload::Reloader;
use vitals::Vitals;

/// The state shared by the request handlers.
#[derive(Clone)]
pub struct Context {
    pub shared: Arc<Shared>,
    pub reloader: Arc<Reloader>,
    pub recorder: PrometheusHandle,
    pub vitals: Arc<Vitals>,
    pub sink_outages: Arc<flotte_sink::Outages>,
    pub sink_stand_ins: Arc<flotte_sink::StandIns>,
    pub sink_skips: Arc<flotte_sink::Skips>,
    pub inbox: Arc<flotte_requests::Inbox>,
    /// Cancelled once all listeners accept clients.
    pub open: CancellationToken,
    pub controls: Controls,
}

/// Commands for the node, from signals and operators.
#[derive(Debug, Clone, Default)]
pub struct Controls {
    /// While true, the node disconnects its clients and refuses new clients.
    pub drain: watch::Sender<bool>,
    /// Cancelled to stop the node.
    pub stop: CancellationToken,
    /// Cancelled to stop waiting for the drain.
    pub hurry: CancellationToken,
    /// Cancelled to restart the process after the stop, with the data directory as it is at that time.
    pub again: CancellationToken,
}
