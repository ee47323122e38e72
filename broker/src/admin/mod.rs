//! The admin port: health, readiness, metrics and the API, over HTTP. Without tokens an address that others reach serves
//! no API; the socket in the data directory, which only the node's own user may open, always does.

mod api;
mod browsers;
pub(crate) mod clients;
mod gauges;
mod groups;
mod membership;
mod operations;
mod problem;
mod serving;
mod sessions;
mod texts;
mod topics;
mod why;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flotte_cluster::descriptors::share;
use flotte_cluster::handle::State as NodeState;
use flotte_cluster::line::Places;
use metrics_exporter_prometheus::PrometheusHandle;
use serde_json::json;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::config::Config;
use crate::config::admin::Exposure;
use crate::connection::Shared;
use crate::listener::Port;
use crate::reload::Reloader;
use crate::unix_socket::SocketFile;
use serving::CONNECTIONS_MAX;

/// The name of the socket in the data directory.
pub const SOCKET: &str = "admin.sock";
/// Only the node's own user connects to it.
const SOCKET_MODE: u32 = 0o600;
const SOCKET_BACKLOG: i32 = 1_024;
const PORT_BACKLOG: i32 = 4_096;

/// The admin port and its socket, bound.
#[derive(Debug)]
pub struct Admin {
    listener: TcpListener,
    address: SocketAddr,
    exposure: Exposure,
    /// None where the data directory takes no socket.
    socket: Option<(UnixListener, SocketFile)>,
}

/// What the handlers need.
#[derive(Clone)]
pub(crate) struct Context {
    shared: Arc<Shared>,
    reloader: Arc<Reloader>,
    recorder: PrometheusHandle,
    /// Cancelled once all listeners take clients.
    open: CancellationToken,
    orders: Orders,
}

/// What the node is told to do by its signals and its operators.
#[derive(Debug, Clone, Default)]
pub struct Orders {
    /// True while it is to have no clients: it sends them away and takes no new ones.
    pub drain: watch::Sender<bool>,
    /// Cancelled when it is to end.
    pub stop: CancellationToken,
    /// Cancelled when it is not to wait any longer for those who drain.
    pub hurry: CancellationToken,
    /// Cancelled when its process is to start again then, with the data directory as it is by then.
    pub again: CancellationToken,
}

impl Admin {
    /// Opens the port, and binds the socket in the data directory, which this process has locked. Without the socket the node runs on.
    pub fn bind(config: &Config, mut port: Port) -> io::Result<Admin> {
        port.open(PORT_BACKLOG)?;
        let listener = TcpListener::from_std(port.into_socket().into())?;
        let path = config.node.data_dir.join(SOCKET);
        let socket = bind_socket(&path).inspect_err(|error| {
            let path = path.display();
            warn!(%path, %error, "no admin socket: `flotte ctl` has only the admin port");
        });
        Ok(Admin {
            address: listener.local_addr()?,
            listener,
            exposure: config.admin.exposure(),
            socket: socket.ok(),
        })
    }

    /// The bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves until the shutdown.
    pub async fn run(
        self,
        shared: Arc<Shared>,
        reloader: Arc<Reloader>,
        recorder: PrometheusHandle,
        open: CancellationToken,
        orders: Orders,
        shutdown: CancellationToken,
    ) {
        let context = Context {
            shared,
            reloader,
            recorder,
            open,
            orders,
        };
        let port = serving::serve(
            self.listener,
            browsers::guarded(self.exposure, &context),
            Places::new(share(2, CONNECTIONS_MAX)),
            shutdown.clone(),
        );
        let socket = async {
            if let Some((listener, _file)) = self.socket {
                let routes = browsers::guarded_socket(context);
                let places = Places::new(share(1, CONNECTIONS_MAX));
                serving::serve(listener, routes, places, shutdown).await;
            }
        };
        tokio::join!(port, socket);
    }
}

fn bind_socket(path: &Path) -> io::Result<(UnixListener, SocketFile)> {
    let (socket, file) = SocketFile::bind(path, SOCKET_MODE, SOCKET_BACKLOG)?;
    Ok((UnixListener::from_std(OwnedFd::from(socket).into())?, file))
}

fn routes(exposure: Exposure) -> Router<Context> {
    let mut routes = Router::new()
        .route("/healthz", get(healthz))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics));
    if exposure == Exposure::Full {
        let all = api::routes()
            .merge(clients::routes())
            .merge(operations::routes())
            .merge(membership::routes())
            .merge(sessions::routes())
            .merge(groups::routes())
            .merge(why::routes())
            .merge(topics::routes());
        routes = routes.nest("/api/v1", all.layer(map_response(texts::shown)));
    }
    routes.fallback(problem::not_found)
}

async fn healthz() -> &'static str {
    "alive\n"
}

/// 200 when Up, lease held, taking clients, and not leaving; else 503 with the reasons.
async fn readyz(State(context): State<Context>) -> Response {
    let status = context.shared.cluster().status();
    let mut reasons = Vec::new();
    if status.state != NodeState::Up {
        reasons.extend(status.problems.iter().cloned());
        if reasons.is_empty() {
            reasons.push("this node is not up".to_owned());
        }
    }
    if !context.open.is_cancelled() {
        reasons.push("the listeners are not open yet".to_owned());
    }
    if status.disk_full {
        reasons.push("the disk of this node is full: it takes no new clients".to_owned());
    }
    if !status.behind.is_empty() {
        let groups: Vec<String> = status.behind.iter().map(ToString::to_string).collect();
        reasons.push(format!(
            "the replicas of groups {} on this node have not caught up yet",
            groups.join(", ")
        ));
    }
    if context.shared.departures.reason().is_some() {
        reasons.push("this node drains: its clients go to others".to_owned());
    }
    let code = if reasons.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (
        code,
        axum::Json(json!({ "ready": reasons.is_empty(), "reasons": reasons })),
    )
        .into_response()
}

async fn metrics(State(context): State<Context>) -> Response {
    gauges::record(&context.shared);
    let lags = gauges::share_queues(&context.shared);
    let led = context.shared.cluster().led_sessions();
    let mut text = crate::metrics::render(&context.recorder, &led);
    lags.render(&mut text);
    (
        [(
            header::CONTENT_TYPE,
            "text/plain; version=0.0.4; charset=utf-8",
        )],
        text,
    )
        .into_response()
}
