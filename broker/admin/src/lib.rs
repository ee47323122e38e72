//! The admin port: health, readiness, metrics and the API, over HTTP or HTTPS. Without tokens, the API is not served on an
//! address that other hosts can reach. The socket in the data directory always serves it, and only the node's user can open that
//! socket.
//!
//! Imports point one way. From the top: `routes` and `answers` list the `endpoints`. Those ask all nodes through `queries`, and
//! stand behind the guards of `server`. `backlogs` watches the stored queues. Below them are the `context` and its parts.

mod answers;
mod backlogs;
mod checks;
mod context;
mod endpoints;
mod erased;
mod problem;
mod queries;
mod reading;
pub mod reload;
mod routes;
mod server;
mod time;

use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::http::StatusCode;
use axum::routing::get;
use flotte_api::SOCKET;
use flotte_auth::admin::AdminAccess;
use flotte_cluster::descriptors::share;
use flotte_config::Config;
use flotte_config::admin::Exposure;
use flotte_core::listener::ReservedPort;
use flotte_transport::unix_socket::SocketFile;
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

pub use answers::answer;
use context::samples;
pub use context::vitals::Vitals;
pub use context::{Context, Controls};
use endpoints::monitoring::healthz;
pub use endpoints::sinks::outlet::surroundings;
pub use endpoints::sinks::stand_in::find_stand_ins;
use server::audit::Audit;
use server::gate::{Gate, Policy};
use server::https::{self, Site};
use server::slots::{Annex, Slots};
use server::{CONNECTIONS_MAX, Opened};

/// Only the node's own user may connect to the socket.
const SOCKET_MODE: u32 = 0o600;
const SOCKET_BACKLOG: i32 = 1_024;
const PORT_BACKLOG: i32 = 4_096;

/// The admin port and its socket, bound.
pub struct Admin {
    listener: TcpListener,
    address: SocketAddr,
    access: AdminAccess,
    /// `None` if the socket could not be created in the data directory.
    socket: Option<(UnixListener, SocketFile)>,
}

impl Admin {
    /// Opens the port and binds the socket in the already locked data directory. A failure of the socket is only logged.
    pub fn bind(config: &Config, mut port: ReservedPort, access: AdminAccess) -> io::Result<Admin> {
        port.open(PORT_BACKLOG)?;
        let listener = TcpListener::from_std(port.into_socket().into())?;
        let path = config.node.data_dir.join(SOCKET);
        let socket = bind_socket(&path).inspect_err(|error| {
            let path = path.display();
            warn!(%path, %error, "no admin socket: `flotte ctl` must use the admin port");
        });
        Ok(Admin {
            address: listener.local_addr()?,
            listener,
            access,
            socket: socket.ok(),
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until the shutdown.
    pub async fn run(self, context: Context, shutdown: CancellationToken) {
        let AdminAccess { tokens, tls } = self.access;
        let policy = match (tokens, context.shared.config.admin.exposure()) {
            (Some(tokens), _) => Policy::Tokens(tokens),
            (None, Exposure::Full) => Policy::Loopback,
            (None, Exposure::MonitoringOnly) => Policy::MonitoringOnly,
        };
        let audit = Arc::new(Audit::default());
        let guarded = |policy| Gate::before(routes::all(), policy, &context, &audit);
        let site = Site {
            tls: tls.clone(),
            direct: guarded(policy),
            proxied: guarded(Policy::Proxied),
        };
        let annex = Annex::new(context.shared.config.admin.requests_max as usize);
        let port = server::serve(
            self.listener,
            |stream, peer| https::open(stream, peer, site.clone()),
            Slots::new(share(2, CONNECTIONS_MAX), &annex),
            shutdown.clone(),
        );
        let socket = async {
            if let Some((listener, _file)) = self.socket {
                let routes = guarded(Policy::Socket);
                let open = |stream: UnixStream, _| {
                    ready(Some(Opened {
                        stream: Box::new(stream),
                        peer: None,
                        routes: routes.clone(),
                    }))
                };
                let slots = Slots::new(share(1, CONNECTIONS_MAX), &annex);
                server::serve(listener, open, slots, shutdown.clone()).await;
            }
        };
        let upkeep = async { tokio::join!(audit.keep_up(), https::warn_of_expiry(tls.as_deref())) };
        let sampling = shutdown.run_until_cancelled(samples::keep_taking(
            &context.shared,
            &context.vitals.samples,
        ));
        let watching = shutdown.run_until_cancelled(backlogs::keep_watching(&context));
        let telling = shutdown.run_until_cancelled(async {
            loop {
                tokio::time::sleep(context::lasting::LOOK_EVERY).await;
                endpoints::sinks::state::report_queues(&context.shared).await;
            }
        });
        let warning =
            shutdown.run_until_cancelled(context.vitals.near_limits.watch(&context.shared));
        tokio::join!(
            port,
            socket,
            sampling,
            watching,
            warning,
            telling,
            shutdown.run_until_cancelled(context::unspread::keep_looking(&context.shared)),
            shutdown.run_until_cancelled(context::lasting::keep_looking(&context)),
            shutdown.run_until_cancelled(upkeep)
        );
    }
}

/// Serves /healthz, and 503 for all else, until the guard is dropped. A recovery or a quarantine may last longer than a
/// liveness probe waits. `detail` says what the node is doing.
pub fn stay_alive(
    port: &mut ReservedPort,
    access: &AdminAccess,
    detail: tokio::sync::watch::Receiver<String>,
) -> io::Result<DropGuard> {
    port.open(PORT_BACKLOG)?;
    let listener = TcpListener::from_std(port.socket().try_clone()?.into())?;
    let recovering = move || {
        let detail = detail.borrow().clone();
        async move {
            problem::problem(
                StatusCode::SERVICE_UNAVAILABLE,
                problem::ErrorKind::Recovering,
                &detail,
            )
        }
    };
    let routes: Router = Router::new()
        .route("/healthz", get(healthz))
        .fallback(recovering);
    let site = Site {
        tls: access.tls.clone(),
        direct: routes.clone().into(),
        proxied: routes.into(),
    };
    let open = move |stream, peer| https::open(stream, peer, site.clone());
    let stop = CancellationToken::new();
    let slots = Slots::new(share(2, CONNECTIONS_MAX), &Annex::new(0));
    erased::detach(server::serve(listener, open, slots, stop.clone()));
    Ok(stop.drop_guard())
}

fn bind_socket(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
    let (socket, file) = SocketFile::bind(path, SOCKET_MODE, SOCKET_BACKLOG)?;
    Ok((UnixListener::from_std(OwnedFd::from(socket).into())?, file))
}
