//! Reloads the certificates of the listeners, and those between the nodes.

use std::sync::Arc;
use std::time::Duration;

use flotte_core::session::Wake;
use flotte_core::state::Shared;
use flotte_transport::NodeTls;

use super::Reloadable;

pub(super) const LISTENERS: &str = "certificates";
pub(super) const NODES: &str = "node certificates";

/// Reloads certificates. Disconnects (0x87) clients whose certificate is revoked or whose CA is no longer trusted.
pub(super) fn listeners(shared: Arc<Shared>) -> Reloadable {
    Reloadable::in_one_step(LISTENERS, move || {
        let warnings = shared.listeners.reload()?;
        let shared = Arc::clone(&shared);
        // Verification takes 0.1 ms per client, so it runs in the background and may finish after the response.
        let verifier = std::thread::Builder::new().name("certificates".to_owned());
        let cloned = Arc::clone(&shared);
        if verifier.spawn(move || close_distrusted(&cloned)).is_err() {
            close_distrusted(&shared);
        }
        Ok(warnings)
    })
}

/// Reloads `[cluster.tls]`. Connections to nodes that are no longer trusted end.
pub(super) fn nodes(tls: NodeTls) -> Reloadable {
    Reloadable::in_one_step(NODES, move || {
        tls.reload().map_err(|error| error.to_string())?;
        Ok(Vec::new())
    })
}

fn close_distrusted(shared: &Shared) {
    for session in shared.registry.all() {
        let link = session.output().lock().link().cloned();
        let (Some(link), Some(info)) = (link, session.client_info()) else {
            continue;
        };
        let since = Duration::from_millis(info.connected_at_ms);
        if !link.socket.is_still_trusted(since) {
            // Close this connection, not the session: the client may have reconnected with another certificate.
            link.signal.raise(Wake::UNAUTHORIZED);
        }
    }
}
