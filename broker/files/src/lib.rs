//! The files named in the configuration: users, rules, tokens, certificates and the data directory. A node reads them before it
//! opens any port. `flotte config check` uses the same code, so it finds the same errors.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flotte_auth::acl::{Acl, AclFileError};
use flotte_auth::admin::{AdminAccess, TokensError, TokensFile};
use flotte_auth::{AuthFileError, Authenticator};
use flotte_client::Credentials;
use flotte_config::acl::Effect;
use flotte_config::{Config, SetupError, admin, listener};
use flotte_otlp::Collector;
use flotte_transport::dtls::{KeyFile, KeyFileError};
use flotte_transport::{Layering, NodeTls, Tls, TlsError};

/// The warning for rules that name users although no client can authenticate as a user.
pub const NOBODY: &str = "`acl.file` has rules for users, but no client can log in as a user without `auth.password-file`, `auth.certificate`, `auth.jwt` or `auth.http`";

/// The loaded files, ready for use.
pub struct Files {
    pub auth: Authenticator,
    pub acl: Acl,
    /// The TLS and WebSocket setup of each listener, in configuration order.
    pub layerings: Vec<Layering>,
    pub node_tls: Option<NodeTls>,
    pub admin: AdminAccess,
    pub collector: Option<Collector>,
}

/// What is wrong with a file; the message names it.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error(transparent)]
    Users(#[from] AuthFileError),
    #[error(transparent)]
    Rules(#[from] AclFileError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Keys(#[from] KeyFileError),
    #[error(transparent)]
    Tokens(#[from] TokensError),
    #[error(transparent)]
    Setup(#[from] SetupError),
    #[error("node.data_dir = {data_dir:?}: {file:?} is a file and has to be a directory")]
    DataDirectory { data_dir: PathBuf, file: PathBuf },
}

impl Files {
    /// Whether the rules name users although no client can authenticate as a user.
    pub fn rules_name_nobody(&self, config: &Config) -> bool {
        let rules = self.acl.rules();
        let has_sn_users = config.listeners.iter().any(listener::Config::has_sn_users);
        !self.auth.proves_users() && !has_sn_users && rules.is_some_and(|rules| rules.name_users())
    }

    /// Reads all files; blocks. Returns every error, not only the first.
    pub fn read(config: &Config) -> Result<Files, Vec<FileError>> {
        let mut errors = Vec::new();
        // Leave half of the timeout for the rest of the handshake. A password check is wasted if CONNACK comes too late.
        let timeout = Duration::from_secs(u64::from(config.mqtt.connect_timeout_s)) / 2;
        let auth = or_record(Authenticator::new(&config.auth, timeout), &mut errors);
        let mut acl = or_record(acl(config), &mut errors);
        if let Some(acl) = acl.as_mut().filter(|_| config.sparkplug.aware) {
            acl.map_certificates();
        }
        let packet_bytes_max = config.mqtt.max_packet_size.value();
        let layerings = config.listeners.iter().filter_map(|listener| {
            let layering = Layering::new(listener, &config.auth, packet_bytes_max);
            let keys = listener.sn_psk_file.as_deref().map(KeyFile::new);
            let keys = or_record(keys.transpose(), &mut errors).flatten();
            or_record(layering, &mut errors).map(|layering| layering.with_keys(keys))
        });
        let layerings = layerings.collect();
        let node_tls = config
            .cluster
            .has_tls()
            .then(|| NodeTls::new(&config.cluster));
        let node_tls = node_tls.and_then(|read| or_record(read, &mut errors));
        let admin = admin_access(&config.admin, &mut errors);
        let collector = or_record(Collector::new(&config.otlp), &mut errors).flatten();
        for bridge in &config.bridges {
            or_record(Credentials::read(bridge), &mut errors);
        }
        or_record(data_directory(&config.node.data_dir), &mut errors);
        match (auth, acl) {
            (Some(auth), Some(acl)) if errors.is_empty() => Ok(Files {
                auth,
                acl,
                layerings,
                node_tls,
                admin,
                collector,
            }),
            _ => Err(errors),
        }
    }
}

fn acl(config: &Config) -> Result<Acl, AclFileError> {
    if config.auth.has_cluster_users() {
        let mut acl = config.acl.clone();
        acl.default.get_or_insert(Effect::Deny);
        Acl::always_on(&acl)
    } else if config.auth.gives_rules() {
        Acl::always_on(&config.acl)
    } else {
        Acl::new(&config.acl)
    }
}

fn admin_access(config: &admin::Config, errors: &mut Vec<FileError>) -> AdminAccess {
    let tokens = config.tokens_file.as_deref().map(TokensFile::new);
    let tls = config.tls_cert.is_some().then(|| Tls::for_admin(config));
    AdminAccess {
        tokens: tokens.and_then(|read| or_record(read, errors).map(Arc::new)),
        tls: tls.and_then(|read| or_record(read, errors).map(Arc::new)),
    }
}

fn or_record<T, E: Into<FileError>>(read: Result<T, E>, errors: &mut Vec<FileError>) -> Option<T> {
    read.map_err(|error| errors.push(error.into())).ok()
}

/// Checks that neither the data directory nor any of its ancestors is a file.
fn data_directory(data_dir: &Path) -> Result<(), FileError> {
    let is_file = |path: &&Path| path.exists() && !path.is_dir();
    match data_dir.ancestors().find(is_file) {
        None => Ok(()),
        Some(file) => Err(FileError::DataDirectory {
            data_dir: data_dir.to_owned(),
            file: file.to_owned(),
        }),
    }
}
