//! Bridges to other brokers. A bridge is an MQTT client on both sides, and keeps no state of its own: it passes packets on with
//! their packet ids, and passes the acknowledgements back. So the two sessions hold all that is unfinished, and any node can
//! continue it.
//!
//! ```text
//!  this cluster                      supervisor                   remote broker
//!  $bridge/NAME        <-- lock ---  (one node)
//!  $bridge/NAME/queue  <-- pipe -->  relay: flow out, flow in <-- TCP, TLS, WebSocket -->  its session of the bridge
//! ```

mod backlog;
mod coalescing;
mod dial;
mod echoes;
mod error;
mod flow;
mod keep_alive;
mod local;
mod relay;
mod remote_requests;
mod repeats;
mod subscriptions;
mod supervisor;
mod translation;

use std::io;
use std::sync::Arc;

use flotte_core::connection::Workers;
use flotte_core::state::Shared;
use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, info_span};

use supervisor::Supervisor;

/// Runs the bridges of the configuration until `stop`. They have their own thread, so that TLS never delays consensus.
pub fn start(
    shared: &Arc<Shared>,
    workers: &Arc<Workers>,
    stop: CancellationToken,
) -> io::Result<()> {
    if shared.config.bridges.is_empty() {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .on_thread_park(coalescing::pause_if_requested)
        .build()?;
    let supervisors = (0..shared.config.bridges.len()).map(|number| {
        let span = info_span!("bridge", name = shared.config.bridges[number].name());
        (Supervisor::new(shared, workers, number), span)
    });
    let supervisors = Vec::from_iter(supervisors);
    let run = move || {
        let all = supervisors
            .into_iter()
            .map(|(supervisor, span)| supervisor.run().instrument(span));
        runtime.block_on(stop.run_until_cancelled(join_all(all)));
        // Do not wait for a name lookup.
        runtime.shutdown_background();
    };
    std::thread::Builder::new()
        .name("bridges".into())
        .spawn(run)
        .map(drop)
}
