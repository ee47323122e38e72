//! Resolves host names of nodes to addresses. Nothing is cached: every connection and every lookup sends a new query.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use std::{fmt, io};

use futures::future::BoxFuture;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::{ResolverBuilder, TokioResolver};
use hyper_util::client::legacy::connect::dns::Name;

/// Timeout for one query to one server. The query is retried once.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Limit for the records used from one lookup. No cluster has more nodes.
const RECORDS_MAX: usize = 256;

/// Why a name could not be resolved.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name does not exist.
    #[error("no such name")]
    NoSuchName,
    /// The name exists but has no records of the requested type.
    #[error("no records")]
    NoRecords,
    /// The lookup failed, for example because no server answered.
    #[error("{0}")]
    Failed(String),
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Records<T> {
    pub found: BTreeSet<T>,
    /// How long the records stay valid, if the resolver reports that.
    pub ttl: Option<Duration>,
}

/// A resolver. It uses the configured DNS server if there is one, and otherwise the system resolver.
#[derive(Clone)]
pub struct Names {
    server: Option<TokioResolver>,
}

impl Names {
    /// Uses the system resolver.
    pub fn system() -> Self {
        Self { server: None }
    }

    /// Uses this DNS server. Connections to nodes fall back to the system resolver if the lookup fails.
    pub fn of_server(server: SocketAddr) -> Result<Self, NameError> {
        let mut config = NameServerConfig::udp_and_tcp(server.ip());
        for connection in &mut config.connections {
            connection.port = server.port();
        }
        let config = ResolverConfig::from_parts(None, Vec::new(), vec![config]);
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        Ok(Self {
            server: Some(build(builder)?),
        })
    }

    /// The A and AAAA records of a name.
    pub fn hosts<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Records<IpAddr>, NameError>> {
        Box::pin(async move {
            let Some(server) = &self.server else {
                let found = flotte_hosts::lookup(name, 0).await.map(Vec::into_iter);
                let found = found.map_err(|error| NameError::Failed(error.to_string()))?;
                let found: BTreeSet<IpAddr> = found.take(RECORDS_MAX).map(|to| to.ip()).collect();
                return some(found, None);
            };
            let found = server.lookup_ip(name).await.map_err(failed)?;
            let ttl = time_left(found.valid_until());
            some(found.iter().take(RECORDS_MAX).collect(), Some(ttl))
        })
    }

    /// The hosts and ports of the SRV records of a name.
    pub fn services<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Records<(String, u16)>, NameError>> {
        Box::pin(async move {
            let found = match &self.server {
                Some(server) => server.srv_lookup(name).await,
                // Build a new resolver each time, because the system configuration may have changed.
                None => {
                    let builder = TokioResolver::builder_tokio().map_err(failed)?;
                    build(builder)?.srv_lookup(name).await
                }
            };
            let found: Lookup = found.map_err(failed)?;
            let target = |data: &RData| match data {
                // RFC 2782: a target of "." means that the service is not available.
                RData::SRV(srv) if !srv.target.is_root() && srv.port != 0 => {
                    let host = srv.target.to_utf8();
                    Some((host.trim_end_matches('.').to_owned(), srv.port))
                }
                _ => None,
            };
            let targets = found.answers().iter().take(RECORDS_MAX);
            let targets = targets.filter_map(|record| target(&record.data)).collect();
            some(targets, Some(time_left(found.valid_until())))
        })
    }

    /// Resolves the host name of a node. The returned addresses have port 0.
    pub fn node<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            if self.server.is_some()
                && let Ok(records) = self.hosts(name).await
            {
                let found = records.found.into_iter();
                return Ok(found.map(|ip| SocketAddr::new(ip, 0)).collect());
            }
            flotte_hosts::lookup(name, 0).await
        })
    }
}

fn build(mut builder: ResolverBuilder<TokioRuntimeProvider>) -> Result<TokioResolver, NameError> {
    let options: &mut ResolverOpts = builder.options_mut();
    options.cache_size = 0;
    options.timeout = ANSWER_TIMEOUT;
    options.attempts = 1;
    options.use_hosts_file = ResolveHosts::Never;
    builder.build().map_err(failed)
}

fn some<T: Ord>(found: BTreeSet<T>, ttl: Option<Duration>) -> Result<Records<T>, NameError> {
    if found.is_empty() {
        return Err(NameError::NoRecords);
    }
    Ok(Records { found, ttl })
}

fn time_left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

fn failed(error: NetError) -> NameError {
    if error.is_nx_domain() {
        NameError::NoSuchName
    } else if error.is_no_records_found() {
        NameError::NoRecords
    } else {
        NameError::Failed(error.to_string())
    }
}

impl fmt::Debug for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.server.is_some() {
            "Names(server)"
        } else {
            "Names(system)"
        })
    }
}

/// The resolver interface of the HTTP connector.
impl tower_service::Service<Name> for Names {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let names = self.clone();
        Box::pin(async move { Ok(names.node(name.as_str()).await?.into_iter()) })
    }
}
