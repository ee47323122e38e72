//! Assembles a node (storage, cluster, router, workers, listeners, admin port) and shuts it down in order.

mod leaving;
mod runtime;
mod settings;
mod starting;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotte_admin::reload::{self, Reloader};
use flotte_admin::{self as admin, Admin, Controls};
use flotte_api::Exit;
use flotte_auth::Authenticator;
use flotte_auth::acl::Acl;
use flotte_cluster::handle::{Cluster, FatalError};
use flotte_config::auth::Method;
use flotte_config::log::Format;
use flotte_config::{Config, Loaded, Sources};
use flotte_core::activity::{Reports, Ring};
use flotte_core::admission::{Admission, watch_memory};
use flotte_core::connection::Workers;
use flotte_core::drain::{legacy_sessions, newcomers};
use flotte_core::listener::Listener;
use flotte_core::metrics;
use flotte_core::notices::Notices;
use flotte_core::router::Router;
use flotte_core::state::{Bridges, Listeners, PendingConnects, Shared};
use flotte_core::sys::{Sys, publish_client_events};
use flotte_files::{Files, NOBODY};
use flotte_log as log;
use flotte_requests::Inbox;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::local_clients::LocalClients;
use crate::ports;
use flotte_core::session::Limits;
use settings::cluster_config;
use starting::Starting;

/// How long a node that is Up waits for its replicas to catch up before it accepts clients.
const CATCH_UP_MAX: Duration = Duration::from_secs(3);
/// How long the worker threads may take to exit.
const CLOSE_GRACE: Duration = Duration::from_secs(5);

/// Runs a node until it stops. Returns the exit code of the process.
pub fn run(loaded: Loaded, sources: Sources, log: log::Handle) -> Exit {
    flotte_cluster::allocator::set_tight(false);
    raise_file_limit();
    let recorder = match metrics::install() {
        Ok(recorder) => recorder,
        Err(e) => {
            error!(error = %e, "cannot install the metrics recorder");
            return Exit::BadConfiguration;
        }
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(runtime::threads_for(cores()))
        .thread_name("cluster")
        .thread_keep_alive(flotte_cluster::allocator::IDLE_THREAD_MAX)
        .enable_all()
        .build();
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(e) => {
            error!(error = %e, "cannot start the runtime threads");
            return Exit::Unreachable;
        }
    };
    let controls = Controls::default();
    let exit = runtime
        .block_on(serve(loaded, sources, log, recorder, controls.clone()))
        .unwrap_or_else(|early| early);
    runtime::stop(runtime);
    match exit == Exit::Done && controls.again.is_cancelled() {
        true => restart(),
        false => exit,
    }
}

/// Restarts with `exec`, so that the process keeps the id that its supervisor knows.
fn restart() -> Exit {
    use std::os::unix::process::CommandExt as _;
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    // The executable may have been replaced or deleted.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let program = program.unwrap_or_else(|| "/proc/self/exe".into());
    info!("restarting");
    let failed = std::process::Command::new(program)
        .arg0(name)
        .args(words)
        .exec();
    error!(error = %failed, "cannot restart: start the node manually");
    Exit::Unreachable
}

/// Cores that this process may use.
fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Raises the limit of open files to the hard limit, because each client needs a descriptor.
fn raise_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    if limit.current < limit.maximum {
        limit.current = limit.maximum;
        if let Err(e) = setrlimit(Resource::Nofile, limit) {
            warn!(error = %e, "cannot raise the limit of open files");
        }
    }
}

fn files(config: &Config) -> Result<Files, Exit> {
    let files = Files::read(config).map_err(|errors| {
        for error in errors {
            error!(%error, "a file of the configuration cannot be used");
        }
        Exit::BadConfiguration
    })?;
    if files.rules_name_nobody(config) {
        warn!("{NOBODY}");
    }
    Ok(files)
}

/// Starts the node and runs it until it stops. Returns `Err` if it did not start.
async fn serve(
    loaded: Loaded,
    sources: Sources,
    log: log::Handle,
    recorder: PrometheusHandle,
    controls: Controls,
) -> Result<Exit, Exit> {
    // Install the handlers first: process 1 of a container ignores signals that have no handler.
    let hangup = watch_signals(controls.clone()).map_err(|e| no_signals(&e))?;
    let starting = Starting::new(controls.stop.clone());
    let config = loaded.config;
    // Note the versions of the files before they are read, so that no change is missed.
    let (watched, files) = (reload::watched_files(&config), files(&config)?);
    let mut ports = ports::take(&config, files.layerings).await?;
    let bind = ports.admin.address();
    let no_admin = |e: std::io::Error| {
        error!(%bind, error = %e, "cannot open the admin port");
        Exit::CannotBind
    };
    tokio::spawn(metrics::maintain(recorder.clone()));
    let shutdown = CancellationToken::new();
    let local = Arc::new(LocalClients::default());
    let (node_tls, auth, acl) = (files.node_tls, files.auth, files.acl);
    let to_start = cluster_config(&config, ports.cluster, &ports.listeners, node_tls.as_ref());
    let stay_alive =
        |detail| admin::stay_alive(&mut ports.admin, &files.admin, detail).map_err(no_admin);
    let cluster = starting::start_cluster(to_start, local.clone(), &shutdown, stay_alive).await?;
    drop(starting);
    let shared = shared_state(config, cluster.clone(), auth, acl, &ports.listeners);
    let tracer = shared.router.tracer();
    tracer.start(&shared.config, files.collector);
    local.set(Arc::clone(&shared));
    watch(&shared, &shutdown);
    let vitals = admin::Vitals::new(&cluster, node_tls.clone(), files.admin.tls.clone());
    let origin = reload::ConfigSource {
        sources,
        effective: loaded.effective,
    };
    let reloader = Reloader::new(&shared, origin, log, watched, node_tls, files.admin.clone());
    watch_configuration(&shared.config, &reloader, hangup);
    let admin = Admin::bind(&shared.config, ports.admin, files.admin).map_err(no_admin)?;
    let admin_address = admin.address();
    let (open, stop_admin) = (CancellationToken::new(), CancellationToken::new());
    let inbox = Inbox::new(Arc::clone(&shared));
    let context = admin::Context {
        shared: Arc::clone(&shared),
        reloader,
        recorder,
        vitals,
        sink_outages: Arc::default(),
        sink_stand_ins: Arc::default(),
        sink_skips: Arc::default(),
        inbox: Arc::clone(&inbox),
        open: open.clone(),
        controls: controls.clone(),
    };
    start_sinks(&context);
    local.set_admin(context.clone());
    tokio::spawn(admin.run(context, stop_admin.clone()));
    let node = Running {
        shared,
        cluster,
        inbox,
        listeners: ports.listeners,
        admin_address,
        shutdown,
        open,
        stop_admin,
        stop_listeners: CancellationToken::new(),
        controls,
    };
    Ok(node.run().await)
}

fn no_signals(error: &std::io::Error) -> Exit {
    error!(%error, "cannot install the signal handlers");
    Exit::Unreachable
}

/// Spawns the tasks that reload the configuration: at SIGHUP, and when a file changes.
fn watch_configuration(config: &Config, reloader: &Arc<Reloader>, hangup: Signal) {
    if config.node.watch_files {
        tokio::spawn(Arc::clone(reloader).watch());
    }
    tokio::spawn(reload_at(hangup, Arc::clone(reloader)));
}

fn start_sinks(context: &admin::Context) {
    tokio::spawn(flotte_sink::run(
        context.shared.cluster().clone(),
        Arc::clone(&context.sink_outages),
        Arc::clone(&context.sink_stand_ins),
        Arc::clone(&context.sink_skips),
        admin::surroundings(&context.shared),
        runtime::threads_for(cores()),
    ));
    tokio::spawn(admin::find_stand_ins(context.clone()));
}

/// Spawns the node's background tasks.
fn watch(shared: &Arc<Shared>, shutdown: &CancellationToken) {
    tokio::spawn(flotte_cluster::allocator::release_periodically());
    tokio::spawn(watch_memory(Arc::clone(shared)));
    tokio::spawn(Arc::clone(&shared.router).follow_shares());
    let state = Arc::clone(shared);
    tokio::spawn(async move { state.notices.maintain().await });
    if let Some(jwt) = shared.auth.jwt() {
        jwt.start_fetching();
    }
    let ends = Arc::clone(shared);
    tokio::spawn(async move { ends.listeners.warn_of_expiry().await });
    for store in [Method::PasswordFile, Method::Cluster] {
        tokio::spawn(flotte_core::shared_logins::learn(Arc::clone(shared), store));
    }
    tokio::spawn(flotte_core::users::enforce(Arc::clone(shared)));
    tokio::spawn(flotte_core::users::end_previous_passwords(Arc::clone(
        shared,
    )));
    tokio::spawn(flotte_core::bans::enforce(Arc::clone(shared)));
    tokio::spawn(legacy_sessions::end_them(Arc::clone(shared)));
    if shared.config.cluster.rebalance_after_join {
        tokio::spawn(newcomers::rebalance_after_joins(Arc::clone(shared)));
    }
    tokio::spawn(Arc::clone(shared).maintain_events());
    tokio::spawn(publish_client_events(Arc::clone(shared)));
    tokio::spawn(flotte_core::state::begin_presence(Arc::clone(shared)));
    if let Some(sys) = Sys::new(&shared.config.sys, shared) {
        let values = Arc::clone(&sys);
        shared
            .router
            .set_sys(Box::new(move |filter| values.matching(filter)));
        let ended = shutdown.clone();
        tokio::spawn(async move { ended.run_until_cancelled(sys.run()).await });
    }
}

/// Builds the state that all connections share.
fn shared_state(
    config: Config,
    cluster: Cluster,
    mut auth: Authenticator,
    acl: Acl,
    listeners: &[Listener],
) -> Arc<Shared> {
    auth.set_directory(cluster.users().directory());
    let notices: Arc<Notices> = Arc::default();
    let limits = Limits::new(&config);
    let events = Ring::new(config.admin.events_max_bytes.as_usize());
    Arc::new(Shared {
        router: Router::new(
            cluster,
            acl,
            Arc::clone(&notices),
            &config,
            limits.queue,
            events.is_on(),
        ),
        registry: Default::default(),
        user_sessions: Default::default(),
        limits: limits.into(),
        admission: Admission::new(&config.limits),
        auth,
        notices,
        events,
        client_events: config.sys.client_events.then(Reports::default),
        early_connections: Default::default(),
        listeners: Listeners(listeners.iter().map(Listener::info).cloned().collect()),
        bridges: Bridges::new(&config.bridges),
        connections: Default::default(),
        connections_most: Default::default(),
        pending: PendingConnects::new(config.mqtt.pending_connect_bytes.as_usize()),
        closing: Default::default(),
        lingering: Default::default(),
        dollar_warnings: Default::default(),
        departures: Default::default(),
        rebalancing: Default::default(),
        config,
    })
}

/// A node whose ports are bound.
struct Running {
    shared: Arc<Shared>,
    cluster: Cluster,
    inbox: Arc<Inbox>,
    listeners: Vec<Listener>,
    admin_address: SocketAddr,
    shutdown: CancellationToken,
    /// Cancelled once all listeners accept clients. The node is not ready before that.
    open: CancellationToken,
    /// Stops the admin port. `shutdown` would be too early: the cluster cancels it before the API can report the leave.
    stop_admin: CancellationToken,
    /// Stops the listeners. After that, new clients are no longer referred to other nodes.
    stop_listeners: CancellationToken,
    controls: Controls,
}

impl Running {
    async fn run(mut self) -> Exit {
        let stop = self.controls.stop.clone();
        // Accept clients only once this node is Up.
        let up = tokio::select! {
            () = self.up() => true,
            () = stop.cancelled() => false,
            why = self.cluster.fatal() => return died(&why),
        };
        let workers = match self.open(up) {
            Ok(workers) => workers,
            Err(exit) => return exit,
        };
        let (exit, departure) = tokio::select! {
            departure = self.ordered() => (Exit::Done, Some(departure)),
            why = self.cluster.fatal() => (died(&why), None),
        };
        self.inbox.close().await;
        self.stop_listeners.cancel();
        // The clients are gone, so a remaining shortage of file descriptors may never end.
        flotte_cluster::descriptors::stop_waiting();
        if let Some(departure) = departure {
            info!("leaving");
            self.shut_down_cluster(departure).await;
        }
        self.shutdown.cancel();
        self.stop_admin.cancel();
        self.shared.notices.end();
        if let Some(workers) = workers
            && let Some(workers) = Arc::into_inner(workers)
        {
            let _ =
                tokio::time::timeout(CLOSE_GRACE, tokio::task::spawn_blocking(|| workers.join()))
                    .await;
        }
        self.shared.router.tracer().flush().await;
        exit
    }

    /// Resolves when the node can accept clients, whose requests need the session groups. The wait for the replicas has a
    /// timeout, so that one group without a quorum does not block the clients of the other groups.
    async fn up(&self) {
        self.cluster.up().await;
        if tokio::time::timeout(CATCH_UP_MAX, self.cluster.caught_up())
            .await
            .is_err()
        {
            warn!("some replicas on this node have not caught up yet");
        }
    }

    fn open(&mut self, up: bool) -> Result<Option<Arc<Workers>>, Exit> {
        if !up {
            return Ok(None);
        }
        let count = cores();
        let workers = Workers::start(&self.shared, count, &self.shutdown).map_err(|e| {
            error!(error = %e, "cannot start the worker threads");
            Exit::Unreachable
        })?;
        let workers = Arc::new(workers);
        self.inbox.open(&workers);
        flotte_bridge::start(&self.shared, &workers, self.stop_listeners.clone()).map_err(|e| {
            error!(error = %e, "cannot start the thread of the bridges");
            Exit::Unreachable
        })?;
        let clients_max = self.shared.config.limits.max_connections;
        self.shared.admission.descriptors.begin(clients_max);
        let mut ready = String::from("ready");
        for mut listener in std::mem::take(&mut self.listeners) {
            if let Err(e) = listener.listen() {
                error!(listener = %listener.name(), error = %e, "cannot listen");
                return Err(Exit::CannotBind);
            }
            ready.push_str(&format!(" {}={}", listener.name(), listener.address()));
            tokio::spawn(listener.run(
                Arc::clone(&self.shared),
                Arc::clone(&workers),
                self.stop_listeners.clone(),
            ));
        }
        ready.push_str(&format!(
            " cluster={} admin={}",
            self.cluster.advertise(),
            self.admin_address
        ));
        self.open.cancel();
        match self.shared.config.log.format {
            Format::Text => flotte_api::output::note(format_args!("{ready}")),
            Format::Json => info!(target: log::READY, "{ready}"),
        }
        Ok(Some(workers))
    }
}

/// Makes SIGTERM and SIGINT stop the node. Returns the SIGHUP stream for [`reload_at`].
fn watch_signals(controls: Controls) -> std::io::Result<Signal> {
    let mut term = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::spawn(async move {
        let mut signalled = false;
        loop {
            tokio::select! {
                _ = term.recv() => request_stop(&controls, &mut signalled),
                _ = interrupt.recv() => request_stop(&controls, &mut signalled),
            }
        }
    });
    signal(SignalKind::hangup())
}

async fn reload_at(mut hangup: Signal, reloader: Arc<Reloader>) {
    while hangup.recv().await.is_some() {
        let reloader = Arc::clone(&reloader);
        if let Err(e) = tokio::task::spawn_blocking(move || reloader.reload()).await {
            error!(error = %e, "reload failed");
        }
    }
}

/// The first signal starts a graceful stop. The second signal cuts the waiting short.
fn request_stop(controls: &Controls, signalled: &mut bool) {
    match std::mem::replace(signalled, true) {
        false => controls.stop.cancel(),
        true => controls.hurry.cancel(),
    }
}

fn died(death: &FatalError) -> Exit {
    error!(why = %death, "this node cannot continue");
    match death {
        FatalError::Disk(_) => Exit::DiskFailed,
        FatalError::State(_) => Exit::DataDirectory,
        // Service managers start the node again after this code.
        FatalError::Refused(_) | FatalError::Rebuildable(_) => Exit::Refused,
    }
}
