//! Reloads users, rules, certificates, limits and the log level. Clients that are still authorized stay connected.
//!
//! All parts are read before any is applied, and each is applied atomically. A part that cannot be read keeps its old state and
//! does not block the others. Changes to other configuration keys are reported as needing a restart.

mod access;
mod admin;
mod certificates;
mod limits;
mod otlp;
mod psk;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use flotte_api::operations::{Reload, ReloadedPart};
use flotte_auth::admin::AdminAccess;
use flotte_config::log::Level;
use flotte_config::{self as config, Config, Effective, Sources};
use flotte_core::state::Shared;
use flotte_log as log;
use flotte_transport::NodeTls;
use metrics::gauge;
use parking_lot::Mutex;
use tracing::{error, info, warn};

use self::watch::{POLL_EVERY, WatchedFiles};

use crate::erased;

/// Applies a part that has been read. Returns warnings.
type Apply = Box<dyn FnOnce() -> Result<Vec<String>, String> + Send>;

/// Reads a part without applying it.
type Read = Box<dyn Fn(Cause<'_>) -> Result<Apply, String> + Send + Sync>;

/// Why a part is reloaded.
#[derive(Clone, Copy)]
enum Cause<'a> {
    /// An operator asked for it. Holds the configuration, if it could be loaded.
    Request(Option<&'a Config>),
    FileChanged,
}

impl<'a> Cause<'a> {
    fn config(self) -> Result<&'a Config, &'static str> {
        match self {
            Cause::Request(Some(config)) => Ok(config),
            _ => Err("the configuration cannot be read"),
        }
    }
}

/// The files of each part that has files.
pub type Watched = BTreeMap<&'static str, WatchedFiles>;

pub fn watched_files(config: &Config) -> Watched {
    let listeners = config.listeners.iter();
    let listeners = listeners.flat_map(|one| {
        let usual = [
            &one.tls_cert,
            &one.tls_key,
            &one.tls_chain,
            &one.tls_client_ca,
            &one.tls_crl,
        ];
        let more = one.tls_more.iter().flat_map(|more| [&more.cert, &more.key]);
        usual.into_iter().cloned().chain(more.cloned().map(Some))
    });
    let listeners = Vec::from_iter(listeners);
    let psk_files = config.listeners.iter().map(|one| &one.sn_psk_file);
    let nodes = config.cluster.tls_files().map(|(_, path)| path);
    let admin_tls = [&config.admin.tls_cert, &config.admin.tls_key];
    let collector = [&config.otlp.ca, &config.otlp.headers_file];
    let auth = &config.auth;
    let keys = auth.jwt_key_files().into_iter().chain([&auth.jwt_jwks_ca]);
    Watched::from([
        (access::JWT, WatchedFiles::new(keys)),
        (
            access::HTTP,
            WatchedFiles::new([&auth.http_ca, &auth.http_headers_file]),
        ),
        (otlp::NAME, WatchedFiles::new(collector)),
        (
            access::USERS,
            WatchedFiles::new([&config.auth.password_file]),
        ),
        (access::RULES, WatchedFiles::new([&config.acl.file])),
        (certificates::LISTENERS, WatchedFiles::new(&listeners)),
        (psk::NAME, WatchedFiles::new(psk_files)),
        (certificates::NODES, WatchedFiles::new(nodes)),
        (
            admin::TOKENS,
            WatchedFiles::new([&config.admin.tokens_file]),
        ),
        (admin::CERTIFICATE, WatchedFiles::new(admin_tls)),
    ])
}

/// A part of the node that can be reloaded.
struct Reloadable {
    name: &'static str,
    read: Read,
}

/// Where the configuration of the running node came from.
pub struct ConfigSource {
    /// A reload reads them again.
    pub sources: Sources,
    /// The values at the start.
    pub effective: Vec<Effective>,
}

/// Reloads all parts. Each node has one reloader.
pub struct Reloader {
    sources: Sources,
    /// The configuration values at startup.
    effective: Vec<Effective>,
    parts: Vec<Reloadable>,
    /// The configuration whose limits were applied last.
    limits: Arc<Mutex<Config>>,
    log: log::Handle,
    /// Locked during a reload, so that only one runs at a time.
    watched: Mutex<Watched>,
    /// The error of each part whose files could not be reloaded.
    failures: Mutex<BTreeMap<&'static str, String>>,
}

impl Reloadable {
    /// A part that reloads in two steps: `read` returns the function that applies the result.
    fn new(
        name: &'static str,
        read: impl Fn(Cause<'_>) -> Result<Apply, String> + Send + Sync + 'static,
    ) -> Self {
        Self {
            name,
            read: Box::new(read),
        }
    }

    /// A part that reloads in one step. `reload` must check everything before it changes anything, and returns warnings.
    fn in_one_step(
        name: &'static str,
        reload: impl Fn() -> Result<Vec<String>, String> + Send + Sync + 'static,
    ) -> Self {
        let reload = Arc::new(reload);
        Self::new(name, move |_| {
            let reload = Arc::clone(&reload);
            Ok(Box::new(move || reload()))
        })
    }
}

impl Reloader {
    /// Creates a reloader for all configured parts.
    pub fn new(
        shared: &Arc<Shared>,
        ConfigSource { sources, effective }: ConfigSource,
        log: log::Handle,
        watched: Watched,
        node_tls: Option<NodeTls>,
        admin: AdminAccess,
    ) -> Arc<Self> {
        let limits = Arc::new(Mutex::new(shared.config.clone()));
        let mut parts = vec![
            log_level(log.clone()),
            limits::part(Arc::clone(shared), Arc::clone(&limits)),
        ];
        if shared.auth.has_passwords() {
            parts.push(access::users(Arc::clone(shared)));
        }
        parts.extend(shared.auth.jwt().map(|_| access::jwt(Arc::clone(shared))));
        parts.extend(shared.auth.http().map(|_| access::http(Arc::clone(shared))));
        if shared.config.acl.file.is_some() {
            parts.push(access::rules(Arc::clone(shared)));
        }
        parts.extend(otlp::part(shared));
        parts.push(certificates::listeners(Arc::clone(shared)));
        parts.extend(psk::part(shared));
        parts.extend(node_tls.map(certificates::nodes));
        parts.extend(admin.tokens.map(admin::tokens));
        parts.extend(admin.tls.map(admin::certificate));
        for name in watched.keys() {
            gauge!("flotte_reload_failed", "part" => *name).set(0);
        }
        Arc::new(Self {
            sources,
            effective,
            parts,
            limits,
            log,
            watched: Mutex::new(watched),
            failures: Mutex::default(),
        })
    }

    /// Reloads all parts and reports the result of each; blocks.
    pub fn reload(&self) -> Reload {
        let mut watched = self.watched.lock();
        watched.values_mut().for_each(WatchedFiles::handle_reading);
        let loaded = Config::load(&self.sources);
        let config = loaded.as_ref().ok().map(|loaded| &loaded.config);
        let failed = loaded.as_ref().err().map(|errors| {
            let shown: Vec<String> = errors.iter().map(ToString::to_string).collect();
            shown.join("; ")
        });
        let mut report = Reload {
            parts: vec![reloaded(
                "configuration",
                failed.map_or(Ok(Vec::new()), Err),
            )],
            restart: loaded
                .as_ref()
                .map_or_else(|_| Vec::new(), |loaded| self.changed(&loaded.effective)),
        };
        let read = self
            .parts
            .iter()
            .map(|part| (part.name, (part.read)(Cause::Request(config))));
        let read: Vec<_> = read.collect();
        for (name, read) in read {
            let applied = read.and_then(|apply| apply());
            if let Some(files) = watched.get_mut(name) {
                self.record(name, files, applied.as_ref().err());
            }
            report.parts.push(reloaded(name, applied));
        }
        log_report(&report);
        report
    }

    /// Reloads the parts whose files change. Never returns.
    pub async fn watch(self: Arc<Self>) {
        if self.watched.lock().values().all(WatchedFiles::is_empty) {
            return std::future::pending().await;
        }
        loop {
            flotte_cluster::tick::pause(POLL_EVERY).await;
            let this = Arc::clone(&self);
            if let Err(error) = erased::spawn_blocking(move || this.reload_changed()).await
                && error.is_panic()
            {
                error!(%error, "reload failed");
            }
        }
    }

    fn reload_changed(&self) {
        let mut watched = self.watched.lock();
        for part in &self.parts {
            let Some(files) = watched.get_mut(part.name) else {
                continue;
            };
            if !files.poll(Instant::now()) {
                continue;
            }
            let read = match files.empty_file() {
                Some(path) => Err(format!("{path:?} is empty")),
                None => (part.read)(Cause::FileChanged),
            };
            // A writer may have begun during the read.
            if !files.poll(Instant::now()) {
                continue;
            }
            files.handle_done();
            let applied = read.and_then(|apply| apply());
            if self.record(part.name, files, applied.as_ref().err()) {
                log_part(&reloaded(part.name, applied));
            }
        }
    }

    /// Records the result of a part. Returns false if it only repeats the previous failure.
    fn record(&self, part: &'static str, files: &mut WatchedFiles, error: Option<&String>) -> bool {
        gauge!("flotte_reload_failed", "part" => part).set(u8::from(error.is_some()));
        let mut failures = self.failures.lock();
        let Some(error) = error else {
            failures.remove(part);
            return true;
        };
        files.handle_failure(Instant::now());
        failures.insert(part, error.clone()).as_ref() != Some(error)
    }

    /// One sentence for each part that runs on outdated files.
    pub fn problems(&self) -> Vec<String> {
        let sentence = |(part, error)| {
            format!(
                "{part}: not reloaded, so the previous files stay in use: {error}; mend the file, then run `flotte ctl reload`"
            )
        };
        self.failures.lock().iter().map(sentence).collect()
    }

    /// Sets the log level. The next reload restores the configured level.
    pub fn set_log_level(&self, level: &Level) -> Result<(), log::Error> {
        self.log.set_level(level)
    }

    pub fn log_level(&self) -> Level {
        self.log.level()
    }

    /// The keys that have changed since startup and need a restart.
    fn changed(&self, now: &[Effective]) -> Vec<String> {
        let by_key = |values: &'_ [Effective]| -> BTreeMap<String, Option<String>> {
            let pairs = values
                .iter()
                .map(|one| (one.key.clone(), one.value.clone()));
            pairs.collect()
        };
        let (then, now) = (by_key(&self.effective), by_key(now));
        let keys = then
            .keys()
            .chain(now.keys().filter(|key| !then.contains_key(*key)));
        let stays = |key: &&String| {
            then.get(*key) != now.get(*key) && config::reload_of(key) != config::Reload::Value
        };
        keys.filter(stays).cloned().collect()
    }
}

fn log_level(log: log::Handle) -> Reloadable {
    Reloadable::new("log level", move |cause| {
        let config = cause.config()?;
        let (log, level) = (log.clone(), config.log.level.clone());
        log::check(&level).map_err(|error| error.to_string())?;
        Ok(Box::new(move || {
            let set = log.set_level(&level).map_err(|error| error.to_string());
            set.map(|()| Vec::new())
        }))
    })
}

fn reloaded(name: &str, result: Result<Vec<String>, String>) -> ReloadedPart {
    let (warnings, error) = match result {
        Ok(warnings) => (warnings, None),
        Err(error) => (Vec::new(), Some(error)),
    };
    ReloadedPart {
        name: name.to_owned(),
        ok: error.is_none(),
        error,
        warnings,
    }
}

fn log_report(report: &Reload) {
    report.parts.iter().for_each(log_part);
    for key in &report.restart {
        warn!(key, "changed; it needs a restart");
    }
}

fn log_part(part: &ReloadedPart) {
    match &part.error {
        None => info!(part = part.name, "reloaded"),
        Some(error) => error!(part = part.name, error, "not reloaded"),
    }
}
