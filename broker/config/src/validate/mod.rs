//! Validation across keys: finds combinations that are unsafe, contradictory or cannot work.

mod auth_services;
mod bridge;
pub mod limits;
mod otlp;
mod sn;

use std::collections::BTreeMap;

use crate::load::error::{ConfigError, Origin};
use crate::load::section::Effective;
use crate::values::address::Address;
use crate::{Config, auth, listener};

/// Collects the errors and warnings for a configuration whose individual values are valid.
pub struct Checked<'a> {
    pub config: &'a Config,
    pub effective: &'a [Effective],
    pub errors: Vec<ConfigError>,
    pub warnings: Vec<String>,
}

impl Checked<'_> {
    /// Applies every rule.
    pub fn run(&mut self) {
        self.authentication();
        self.jwt();
        self.http();
        self.acl();
        for listener in &self.config.listeners {
            self.listener(listener);
        }
        self.names_are_different();
        self.addresses_are_different();
        self.cluster();
        self.admin();
        self.otlp();
        self.bridges();
        self.lanes();
        self.device_topics();
        let capacity = limits::Capacity::of_this_machine(self.config);
        self.warnings
            .extend(limits::limit_warnings(self.config, capacity));
    }

    fn lanes(&mut self) {
        let config = &self.config.shared;
        for (key, names) in [
            ("shared.lanes", &config.lanes),
            ("shared.no_lanes", &config.no_lanes),
        ] {
            if names
                .iter()
                .any(|one| one.is_empty() || one.contains(['/', '+', '#']))
            {
                self.refuse(key, "each entry is only the NAME in $share/NAME/FILTER, with the wildcards `*` and `?`");
            }
        }
        if config.strategy == crate::shared::Strategy::Sticky && !config.lanes.is_empty() {
            self.refuse(
                "shared.lanes",
                "with the strategy \"sticky\", a queue cannot have lanes",
            );
        }
    }

    fn device_topics(&mut self) {
        let all = flotte_mqtt::topic::DeviceTopics::parse(&self.config.cluster.device_topics);
        let check = |pattern| self.config.check_device_pattern(pattern);
        let checked = all.as_ref().map_err(String::clone);
        if let Err(why) = checked.and_then(|all| all.patterns().iter().try_for_each(check)) {
            self.refuse("cluster.device_topics", &why);
        }
    }

    fn authentication(&mut self) {
        let config = &self.config.auth;
        let methods = config.methods();
        if methods.contains(&auth::Method::PasswordFile) && config.password_file.is_none() {
            self.refuse(
                "auth.chain",
                "\"password-file\" needs the key `auth.password-file.file`",
            );
        }
        if config.password_file.is_some() && methods.is_empty() {
            self.warnings.push(
                "auth.password-file is set but not in auth.chain: nobody is asked for a password"
                    .into(),
            );
        }
        let asks = |listener: &listener::Config| {
            listener.tls_client_cert != listener::ClientCert::None || listener.proxy_identity
        };
        if methods.contains(&auth::Method::Certificate) && !self.config.listeners.iter().any(asks) {
            self.warnings.push(
                "auth.chain has \"certificate\", but no listener asks for one (`tls.client_cert`)"
                    .into(),
            );
        }
        let counted: BTreeMap<&str, usize> =
            methods.iter().fold(BTreeMap::new(), |mut counted, method| {
                *counted.entry(method.as_str()).or_default() += 1;
                counted
            });
        if counted.values().any(|count| *count > 1) {
            self.refuse("auth.chain", "a method is listed twice");
        }
    }

    fn acl(&mut self) {
        let acl = &self.config.acl;
        if acl.file.is_none() && acl.format != crate::acl::Format::Flotte {
            self.warnings
                .push("acl.format is set without acl.file: there are no rules".into());
        }
        let has_rules = acl.file.is_some()
            || self.config.auth.gives_rules()
            || self.config.auth.has_cluster_users();
        if !has_rules && acl.effective_default() == crate::acl::Effect::Deny {
            self.warnings.push(
                "acl.default is \"deny\" and there is no acl.file: no client may do anything"
                    .into(),
            );
        }
    }

    fn listener(&mut self, listener: &listener::Config) {
        let key = |key: &str| format!("listener.{}.{key}", listener.name);
        let auth = &self.config.auth;
        let explicit = listener.allow_anonymous.or(auth.allow_anonymous);
        // MQTT-SN has its own users, and `sn` checks them.
        let has_no_method = auth.methods().is_empty() && !listener.is_sn();
        if !listener.is_local() && has_no_method && explicit != Some(true) {
            let (cause, place) = match listener.bind.is_local() {
                true => ("proxies", "behind a proxy"),
                false => ("bind", "on a non-loopback address"),
            };
            let why = format!(
                "a listener {place} needs authentication (`auth.password-file.file`), or an explicit `auth.allow_anonymous = true`"
            );
            self.refuse(&key(cause), &why);
        } else if explicit == Some(false) && has_no_method {
            self.warnings.push(format!("nobody can connect to listener {}: anonymous clients are refused and no authentication is configured", listener.name));
        }
        if listener.versions.is_empty() {
            self.refuse(&key("versions"), "a listener needs at least one version");
        }
        let mut versions = listener.versions.clone();
        versions.sort();
        versions.dedup();
        if versions.len() != listener.versions.len() {
            self.refuse(&key("versions"), "a version is listed twice");
        }
        self.transport(listener);
        self.sn(listener);
        if !listener.is_sn() {
            self.proxies(listener);
        }
    }

    fn proxies(&mut self, listener: &listener::Config) {
        let key = |key: &str| format!("listener.{}.{key}", listener.name);
        if listener.proxy_protocol && listener.protocol == listener::Protocol::Unix {
            let why = "a unix socket has no addresses to check against `proxies`: use \"mqtt\" on 127.0.0.1";
            self.refuse(&key("proxy_protocol"), why);
        } else if listener.proxy_protocol && !listener.is_behind_proxy() {
            let why = "`proxy_protocol` needs the addresses of the load balancers, such as [\"10.0.0.0/8\"]: \
                       whoever may send a PROXY header can claim any address";
            self.refuse(&key("proxies"), why);
        } else if listener.is_behind_proxy()
            && !listener.proxy_protocol
            && !listener.protocol.is_ws()
        {
            let why = "set `proxy_protocol = true`: only \"ws\" and \"wss\" have the header `X-Forwarded-For`";
            self.refuse(&key("proxies"), why);
        }
        if listener
            .proxies
            .iter()
            .any(|network| network.is_everything())
        {
            self.warnings.push(format!(
                "{} trusts every address: whoever reaches the port can claim any client address",
                key("proxies")
            ));
        }
        if !listener.proxy_identity {
            return;
        }
        if !listener.proxy_protocol {
            let why = "the identity comes in the PROXY header: set `proxy_protocol = true`";
            self.refuse(&key("proxy_identity"), why);
        } else if listener.tls_identity != listener::CertIdentity::CommonName {
            let why = "a PROXY header has only the common name: with `proxy_identity`, use \"cn\"";
            self.refuse(&key("tls.identity"), why);
        } else if !self
            .config
            .auth
            .methods()
            .contains(&auth::Method::Certificate)
        {
            let key = key("proxy_identity");
            self.warnings.push(format!(
                "{key} has no effect without \"certificate\" in auth.chain"
            ));
        }
    }

    /// Checks that the keys of a listener fit its protocol.
    fn transport(&mut self, listener: &listener::Config) {
        let key = |key: &str| format!("listener.{}.{key}", listener.name);
        let protocol = listener.protocol;
        let is_path = matches!(listener.bind, listener::Bind::Unix(_));
        match (protocol == listener::Protocol::Unix, is_path) {
            (true, false) => self.refuse(
                &key("bind"),
                "protocol \"unix\" needs the path of the socket, such as unix:/run/flotte.sock",
            ),
            (false, true) => self.refuse(
                &key("bind"),
                "the path of a socket needs protocol \"unix\"; other protocols need an address and a port",
            ),
            _ => {}
        }
        if !listener.ws_origins.is_empty() && !protocol.is_ws() {
            self.refuse(&key("ws_origins"), "only \"ws\" and \"wss\" have origins");
        }
        if !listener.ws_paths.is_empty() && !protocol.is_ws() {
            self.refuse(&key("ws_paths"), "only \"ws\" and \"wss\" have paths");
        } else if listener.ws_paths.iter().any(|path| !path.starts_with('/')) {
            self.refuse(&key("ws_paths"), "a path must begin with `/`");
        }
        self.transport_tls(listener);
    }

    fn transport_tls(&mut self, listener: &listener::Config) {
        let key = |key: &str| format!("listener.{}.{key}", listener.name);
        let protocol = listener.protocol;
        let files = [
            ("tls.cert", &listener.tls_cert),
            ("tls.key", &listener.tls_key),
            ("tls.client_ca", &listener.tls_client_ca),
            ("tls.crl", &listener.tls_crl),
            ("tls.chain", &listener.tls_chain),
        ];
        let asks = listener.tls_client_cert != listener::ClientCert::None;
        for (name, file) in files {
            let needed = match name {
                "tls.client_ca" => asks,
                "tls.crl" | "tls.chain" => false,
                _ => true,
            };
            if file.is_some() && !protocol.is_tls() {
                self.refuse(&key(name), "only \"mqtts\" and \"wss\" have TLS");
            } else if file.is_none() && protocol.is_tls() && needed {
                let why = match name {
                    "tls.client_ca" => {
                        "`tls.client_cert` needs the CA that signs the client certificates"
                    }
                    _ => "\"mqtts\" and \"wss\" need a certificate and its key",
                };
                self.refuse(&key(name), why);
            }
        }
        for (name, is_set) in [
            ("tls.client_cert", asks),
            ("tls.more", !listener.tls_more.is_empty()),
            (
                "tls.max_record_bytes",
                listener.tls_max_record_bytes.is_some(),
            ),
        ] {
            if is_set && !protocol.is_tls() {
                self.refuse(&key(name), "only \"mqtts\" and \"wss\" have TLS");
            }
        }
        for (name, is_set) in [
            ("tls.crl", listener.tls_crl.is_some()),
            ("tls.old_certificates", listener.tls_old_certificates),
        ] {
            if is_set && !asks {
                self.refuse(
                    &key(name),
                    "without `tls.client_cert` no client certificate is checked",
                );
            }
        }
    }

    fn names_are_different(&mut self) {
        let names: Vec<&str> = self
            .config
            .listeners
            .iter()
            .map(|listener| listener.name.as_str())
            .collect();
        for (at, name) in names.iter().enumerate() {
            if names[..at].contains(name) {
                // Both listeners have the same key. Report the later listener.
                let key = format!("listener.{name}.name");
                let given = self.effective.iter().rfind(|value| value.key == key);
                let origin = given.map_or(Origin::Default, |value| value.origin.clone());
                let why = "another listener has this name; every listener needs its own `name`"
                    .to_owned();
                self.errors.push(ConfigError::Refused {
                    origin,
                    key,
                    value: crate::values::value::quoted(name),
                    why,
                });
            }
        }
    }

    fn addresses_are_different(&mut self) {
        let config = self.config;
        let bind_of = |listener: &listener::Config| {
            (
                format!("listener.{}.bind", listener.name),
                listener.bind.clone(),
            )
        };
        let mut taken = vec![
            (
                "cluster.bind".to_owned(),
                config.cluster.bind.clone().into(),
            ),
            ("admin.bind".to_owned(), config.admin.bind.clone().into()),
        ];
        taken.extend(config.listeners.iter().map(bind_of));
        let udp = config.listeners.iter().filter(|listener| listener.is_sn());
        let udp = Vec::from_iter(udp.map(|listener| bind_of(listener).0));
        for (at, (key, bind)) in taken.iter().enumerate() {
            let clash = taken[..at]
                .iter()
                .filter(|(other, _)| udp.contains(other) == udp.contains(key))
                .find(|(other, taken)| overlap(taken, bind) && other != key);
            if let Some((other, _)) = clash {
                self.refuse(key, &format!("`{other}` already uses this address"));
            }
        }
    }

    fn cluster(&mut self) {
        let cluster = &self.config.cluster;
        if cluster.has_tls() {
            self.cluster_tls();
        } else if !cluster.bind.is_loopback() && !cluster.insecure {
            self.refuse(
                "cluster.bind",
                "without TLS, anyone who reaches the cluster port can act as a member: \
                 a non-loopback address needs `[cluster.tls]` or `cluster.insecure = true`",
            );
        }
        if cluster.bind.is_unspecified() && cluster.advertise.is_none() {
            self.refuse(
                "cluster.bind",
                "other nodes cannot connect to this address: set `cluster.advertise` to the name or address under which they reach this one",
            );
        }
        if cluster.voters.is_multiple_of(2) {
            self.refuse("cluster.voters", "expected 3 or 5");
        }
        let finds_none = cluster.join.is_empty() && cluster.discover_dns.is_none();
        let only_joins = !cluster.may_found(&self.config.node.effective_name());
        for (key, joins) in [
            ("cluster.founders", only_joins),
            ("cluster.rejoin", cluster.rejoin),
        ] {
            if joins && finds_none {
                let why =
                    "this node needs `cluster.join` or `cluster.discover_dns` to find its cluster";
                self.refuse(key, why);
            }
        }
        if cluster.bootstrap_expect.is_some_and(|nodes| nodes > 1) && finds_none {
            self.warnings.push(
                "cluster.bootstrap_expect is more than 1, cluster.join is empty and cluster.discover_dns unset: this node can only wait for other nodes to contact it".into(),
            );
        }
    }

    fn cluster_tls(&mut self) {
        let cluster = &self.config.cluster;
        for (key, file) in cluster.tls_files() {
            if file.is_none() {
                let why = "TLS between nodes needs `cert`, `key`, `ca` and `names`";
                self.refuse(&format!("cluster.tls.{key}"), why);
            }
        }
        let is_bad = |name: &String| name.is_empty() || name.matches('*').count() > 1;
        if cluster.tls_names.is_empty() {
            let why = "list the alternative names in the certificates of the nodes, such as [\"*.nodes.example\"]: \
                       the CA may also sign other certificates";
            self.refuse("cluster.tls.names", why);
        } else if cluster.tls_names.iter().any(is_bad) {
            let why = "a name must not be empty, and has at most one `*`";
            self.refuse("cluster.tls.names", why);
        }
        if cluster.insecure {
            let warning = "cluster.insecure lets anyone bypass cluster.tls: remove it once all nodes have TLS";
            self.warnings.push(warning.into());
        }
    }

    fn admin(&mut self) {
        let admin = &self.config.admin;
        let is_exposed = admin.tokens_file.is_some() && !admin.bind.is_loopback();
        let incomplete = "TLS on the admin port needs a certificate and its key";
        match (&admin.tls_cert, &admin.tls_key) {
            (Some(_), None) => self.refuse("admin.tls.key", incomplete),
            (None, Some(_)) => self.refuse("admin.tls.cert", incomplete),
            (None, None) if is_exposed && !admin.insecure => self.refuse(
                "admin.tokens_file",
                "without TLS, tokens cross the network in clear text: a non-loopback `admin.bind` needs `admin.tls.cert` and \
                 `admin.tls.key`, or `admin.insecure = true` behind a proxy that ends TLS",
            ),
            _ => {}
        }
    }

    fn refuse(&mut self, key: &str, why: &str) {
        let given = self.effective.iter().find(|value| value.key == key);
        self.errors.push(ConfigError::Refused {
            origin: given.map_or(Origin::Default, |value| value.origin.clone()),
            key: key.to_owned(),
            value: given
                .and_then(|value| value.value.clone())
                .unwrap_or_else(|| "(unset)".to_owned()),
            why: why.to_owned(),
        });
    }
}

/// Whether two bind addresses conflict.
fn overlap(one: &listener::Bind, other: &listener::Bind) -> bool {
    match (one, other) {
        (listener::Bind::Tcp(Address::Ip(one)), listener::Bind::Tcp(Address::Ip(other))) => {
            let same_ip = one.ip() == other.ip()
                || (one.is_ipv4() == other.is_ipv4()
                    && (one.ip().is_unspecified() || other.ip().is_unspecified()));
            one.port() != 0 && one.port() == other.port() && same_ip
        }
        (one, other) => one == other,
    }
}
