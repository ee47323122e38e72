//! Decides whether an accepted socket is admitted, rejected with a reason, or closed silently. A shortage of file descriptors is
//! logged once, when it begins.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotte_transport as transport;
use metrics::counter;
use rustix::io::Errno;
use tracing::{debug, info, warn};

use crate::admission::Refusal;
use crate::connection::{Accepted, ConnectionGuard};
use crate::notices::Cause;
use crate::state::{ListenerInfo, Shared};

/// Admission control for one listener.
pub(super) struct Intake {
    shared: Arc<Shared>,
    info: Arc<ListenerInfo>,
}

impl Intake {
    pub(super) fn new(shared: Arc<Shared>, info: Arc<ListenerInfo>) -> Self {
        Self { shared, info }
    }

    /// Prepares a socket for a worker. Returns `None` if the socket was closed.
    pub(super) fn take(&self, stream: transport::Accepted, peer: SocketAddr) -> Option<Accepted> {
        let config = &self.info.config;
        // This comes first, so that a stranger uses up no limit and evicts nobody.
        if config.proxy_protocol && !config.is_proxy(peer.ip()) {
            counter!("flotte_connects_total", "result" => "proxy").increment(1);
            let cause = Cause::Refused("the address is not in the listener's `proxies`");
            let listener = || format!("listener {}", config.name);
            self.shared
                .notices
                .log(cause, &peer.ip().to_string(), listener);
            return None;
        }
        let admission = Arc::clone(&self.shared.admission);
        let (stream, refusal) = match admission.descriptors.set_apart(stream) {
            Ok(stream) => (stream, self.refusal()),
            Err(stream) => {
                // Free a descriptor for the next client.
                admission.arrivals.make_space();
                (stream, Some(Refusal::Files))
            }
        };
        let clients = self.shared.connections.load(Ordering::Relaxed);
        if refusal == Some(Refusal::Files) || admission.descriptors.are_short(clients) {
            self.is_short(None);
        } else if admission.shortage.ends() {
            info!("clients can be accepted again");
        }
        let rejection = match refusal {
            None => None,
            Some(refusal) => {
                let Some(rejection) = admission.reject(refusal) else {
                    counter!("flotte_connects_total", "result" => refusal.label()).increment(1);
                    debug!(%peer, ?refusal, "connection closed without CONNACK");
                    return None;
                };
                Some(rejection)
            }
        };
        let counted = rejection
            .is_none()
            .then(|| ConnectionGuard::new(&self.shared, &self.info));
        Some(Accepted {
            stream,
            peer,
            listener: Arc::clone(&self.info),
            counted,
            rejection,
            bridging: None,
        })
    }

    /// Logs that few or no more clients fit, once per shortage. `error` is set if `accept` itself failed.
    pub(super) fn is_short(&self, error: Option<&io::Error>) {
        if !self.shared.admission.shortage.begins() {
            return;
        }
        if let Some(error) = error.filter(|e| Errno::from_io_error(e) != Some(Errno::MFILE)) {
            return warn!(%error, "no more clients can be accepted: this machine lacks the resources for another socket");
        }
        let limit = flotte_cluster::descriptors::limit();
        let clients = self.shared.connections.load(Ordering::Relaxed);
        warn!(
            limit,
            clients,
            "few or no more clients can be accepted: this process is near its limit of open files, and reserves the rest for its \
             journal and links; raise the limit (LimitNOFILE of the service, `ulimit -n`), or spread clients over more nodes"
        );
    }

    /// Returns the reason to reject a new client, if a limit is reached.
    fn refusal(&self) -> Option<Refusal> {
        let info = &self.info;
        let max = info.config.max_connections.map(|max| max as usize);
        let is_full = max.is_some_and(|max| info.connections.load(Ordering::Relaxed) >= max);
        let connections = self.shared.connections.load(Ordering::Relaxed);
        let admission = &self.shared.admission;
        admission.check(connections, is_full.then_some(&info.arrivals))
    }
}
