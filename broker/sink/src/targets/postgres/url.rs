//! Reads a URL as libpq does. Unlike there, `sslmode=require` verifies the server.

use std::io;
use std::path::PathBuf;

use flotte_api::sinks::{PostgresTarget, SinkTls};
use flotte_http::root_cause;
use percent_encoding::percent_decode_str;
use tokio::net::{TcpStream, UnixStream};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};
use tokio_util::either::Either;

use crate::secrets::Verify;
use crate::targets::hosts::dial;

const FORM: &str = "use postgres://USER@HOST:PORT/DATABASE";
const PORT: u16 = 5432;

pub(super) type Stream = Either<TcpStream, UnixStream>;

pub(super) struct Url {
    pub config: Config,
    pub servers: Vec<Server>,
    /// `None` if TLS is optional or off. A check of the certificate would then protect nothing.
    pub tls: Option<(SinkTls, Verify)>,
    /// What `target_session_attrs` asks of the server.
    pub is_read_only: Option<bool>,
    /// A node of 0.5.0 would refuse this URL.
    pub is_new: bool,
}

#[derive(Clone)]
pub(super) enum Server {
    Tcp {
        /// For the certificate.
        name: String,
        host: String,
        port: u16,
    },
    Unix(PathBuf),
}

/// The parameters that the library does not know, or reads in another way.
#[derive(Default)]
struct Own {
    files: Option<SinkTls>,
    skips_name: bool,
    is_read_only: Option<bool>,
    application: Option<String>,
}

impl Url {
    pub fn new(settings: &PostgresTarget) -> Result<Self, String> {
        let text = settings.url.trim();
        if !text.starts_with("postgres://") && !text.starts_with("postgresql://") {
            return Err(format!("`postgres.url`: {FORM}"));
        }
        let mut own = Own {
            files: settings.tls.clone(),
            ..Own::default()
        };
        let (start, query) = text.split_once('?').unwrap_or((text, ""));
        let mut rest = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            rest.extend(
                own.read(pair)
                    .map_err(|why| format!("`postgres.url`: {why}"))?,
            );
        }
        let mut config: Config = (format!("{start}?{}", rest.join("&")).parse())
            .map_err(|error| format!("`postgres.url`: {}: {FORM}", root_cause(&error)))?;
        if config.get_password().is_some() {
            return Err("`postgres.url` must have no password: use `password_file`".into());
        }
        if config.get_hosts().is_empty() {
            for address in config.get_hostaddrs().to_vec() {
                config.host(address.to_string());
            }
        }
        // Without a user, the library would ask the C library, which can crash a static program.
        if config.get_user().is_none_or(str::is_empty) || config.get_hosts().is_empty() {
            return Err(format!("`postgres.url` needs a user and a host: {FORM}"));
        }
        if config.get_application_name().is_none() {
            config.application_name(own.application.as_deref().unwrap_or("flotte"));
        }
        if own.files.is_some() {
            config.ssl_mode(SslMode::Require);
        }
        let files = own.files.unwrap_or_default();
        // Anybody can get a certificate from the system's CAs, so only the name tells the server apart.
        let verify = match files.ca {
            Some(_) if own.skips_name => Verify::Chain,
            _ => Verify::ChainAndName,
        };
        let in_0_5_0 = text
            .replace("=verify-full", "=require")
            .replace("=verify-ca", "=require");
        Ok(Self {
            servers: servers_of(&config),
            tls: (config.get_ssl_mode() == SslMode::Require).then_some((files, verify)),
            is_read_only: own.is_read_only,
            is_new: (in_0_5_0.parse::<Config>())
                .map_or(true, |old| old.get_hosts() != config.get_hosts()),
            config,
        })
    }
}

impl Own {
    /// Returns the parameter for the library, if there is one.
    fn read(&mut self, pair: &str) -> Result<Option<String>, String> {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let value = percent_decode_str(value).decode_utf8_lossy();
        match (key, &*value) {
            ("sslmode", "verify-ca" | "verify-full")
            | ("ssl", "true")
            | ("requiressl", "1")
            | ("sslrootcert", "system") => {
                self.skips_name |= value == "verify-ca";
                self.files.get_or_insert_default();
            }
            ("sslmode", "allow") => return Ok(Some("sslmode=prefer".into())),
            ("sslrootcert" | "sslcert" | "sslkey", "") => {}
            ("sslrootcert", name) => self.files.get_or_insert_default().ca = Some(name.into()),
            ("sslcert", name) => self.files.get_or_insert_default().cert = Some(name.into()),
            ("sslkey", name) => self.files.get_or_insert_default().key = Some(name.into()),
            ("target_session_attrs", "primary" | "read-write") => self.is_read_only = Some(false),
            ("target_session_attrs", "read-only") => self.is_read_only = Some(true),
            ("target_session_attrs", "standby" | "prefer-standby") => {
                return Err(
                    "a sink cannot write to a standby: use `target_session_attrs=primary`".into(),
                );
            }
            ("fallback_application_name", name) => self.application = Some(name.into()),
            ("gssencmode", "disable" | "prefer")
            | ("client_encoding", "UTF8" | "utf8" | "UTF-8" | "utf-8" | "auto")
            | ("requiressl", "0")
            | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2")
            | ("sslsni" | "sslcompression" | "keepalives_count" | "krbsrvname", _) => {}
            ("host", hosts) if hosts.contains(',') => {
                return Ok(Some(pair.replace("%2C", ",").replace(',', "&host=")));
            }
            // The library would take what stands before an `@` for a user.
            _ => return Ok(Some(pair.replace('@', "%40"))),
        }
        Ok(None)
    }
}

impl Server {
    pub async fn dial(&self) -> io::Result<Stream> {
        Ok(match self {
            Self::Tcp { host, port, .. } => Either::Left(dial(host, *port).await?),
            Self::Unix(path) => Either::Right(UnixStream::connect(path).await?),
        })
    }

    pub fn name(&self) -> &str {
        match self {
            Self::Tcp { name, .. } => name,
            Self::Unix(_) => "localhost",
        }
    }
}

impl std::fmt::Display for Server {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tcp { name, port, .. } => write!(out, "{name}:{port}"),
            Self::Unix(path) => write!(out, "{}", path.display()),
        }
    }
}

/// The last port stands for all hosts, unless each has its own.
fn servers_of(config: &Config) -> Vec<Server> {
    let (hosts, ports) = (config.get_hosts(), config.get_ports());
    let server = |(at, host): (usize, &Host)| {
        let own = ports.get(at).filter(|_| ports.len() == hosts.len());
        let port = own.or(ports.last()).copied().unwrap_or(PORT);
        match host {
            Host::Tcp(name) => Server::Tcp {
                name: name.clone(),
                host: (config.get_hostaddrs().get(at)).map_or(name.clone(), ToString::to_string),
                port,
            },
            Host::Unix(folder) => Server::Unix(folder.join(format!(".s.PGSQL.{port}"))),
        }
    };
    hosts.iter().enumerate().map(server).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(rest: &str) -> Result<Url, String> {
        let settings = serde_json::json!({ "url": format!("postgres://u@{rest}") });
        Url::new(&serde_json::from_value(settings).unwrap())
    }

    #[test]
    fn only_verify_ca_with_an_own_ca_skips_the_name() {
        for (query, verify) in [
            ("", None),
            ("sslmode=allow", None),
            ("sslmode=require", Some(Verify::ChainAndName)),
            ("ssl=true", Some(Verify::ChainAndName)),
            ("sslmode=verify-ca", Some(Verify::ChainAndName)),
            (
                "sslmode=verify-ca&sslrootcert=system",
                Some(Verify::ChainAndName),
            ),
            (
                "sslmode=verify-full&sslrootcert=ca",
                Some(Verify::ChainAndName),
            ),
            ("sslmode=disable&sslrootcert=ca", Some(Verify::ChainAndName)),
            ("sslrootcert=ca&sslmode=verify-ca", Some(Verify::Chain)),
        ] {
            let tls = read(&format!("h/db?{query}")).unwrap().tls;
            assert_eq!(tls.map(|(_, verify)| verify), verify, "{query}");
        }
    }

    #[test]
    fn hosts_and_ports_pair_up() {
        for (rest, servers) in [
            ("a,b:6432/db", "a:5432 b:6432"),
            ("a/db?port=1&gssencmode=disable", "a:1"),
            ("/db?host=a,b&port=1,2&application_name=x@y", "a:1 b:2"),
            ("/db?hostaddr=10.0.0.1&sslrootcert=", "10.0.0.1:5432"),
            ("/db?host=/run/postgresql", "/run/postgresql/.s.PGSQL.5432"),
        ] {
            let found = read(rest).unwrap().servers;
            assert_eq!(
                Vec::from_iter(found.iter().map(Server::to_string)).join(" "),
                servers
            );
        }
        assert!(read("a/db?sslmod=require").is_err_and(|why| why.contains("sslmod")));
    }
}
