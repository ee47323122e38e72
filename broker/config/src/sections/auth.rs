//! `[auth]`: who may connect.

use std::path::PathBuf;

pub use super::audiences::Audiences;
pub use super::templates::{Placeholder, Templates};
use crate::listener;
use crate::load::section::section;
use crate::values::size::Size;
use crate::values::types::Present;
use crate::values::url::Url;
use crate::values::value::choice;

choice! {
    /// An authentication method.
    Method {
        /// Lines of user and hash in a file.
        PasswordFile = "password-file",
        /// The users that the cluster stores.
        Cluster = "cluster",
        /// The client's TLS certificate. The listener verifies it.
        Certificate = "certificate",
        /// A signed token as password or user name.
        Jwt = "jwt",
        /// A request to an HTTP service.
        Http = "http",
    }
}

choice! {
    /// A signature algorithm of tokens, by its name in RFC 7518 or RFC 8037.
    Algorithm {
        Hs256 = "HS256",
        Hs384 = "HS384",
        Hs512 = "HS512",
        Rs256 = "RS256",
        Rs384 = "RS384",
        Rs512 = "RS512",
        Ps256 = "PS256",
        Ps384 = "PS384",
        Ps512 = "PS512",
        Es256 = "ES256",
        Es384 = "ES384",
        Es512 = "ES512",
        EdDsa = "EdDSA",
    }
}

choice! {
    /// What counts while the HTTP service is away.
    WhenAway {
        /// The client is refused, and may try again later.
        Refuse = "refuse",
        /// An earlier answer for the same client counts.
        Cached = "cached",
        /// The next method of the chain decides.
        Next = "next",
    }
}

choice! {
    /// Whose format tokens or answers have.
    Dialect {
        Flotte = "flotte",
        Emqx = "emqx",
    }
}

choice! {
    /// How the fields of a login reach the HTTP service.
    Encoding {
        Json = "json",
        Form = "form",
        Query = "query",
    }
}

section! {
    /// Who may connect.
    "auth" {
        /// Whether clients without a user name are accepted. Unset: only on loopback, and only if no method is configured.
        allow_anonymous: Option<bool> = None;
        /// The authentication methods to try, in order. Unset: the configured ones, in the order "password-file", "cluster",
        /// "certificate", "jwt", "http".
        chain: Option<Vec<Method>> = None;
        /// A file of `user:hash` lines, made with `flotte passwd`. bcrypt and mosquitto_passwd's $6$ and $7$ also work. A reload
        /// reads the file again and disconnects the clients of removed users. A changed password applies at the next CONNECT.
        password_file ["password-file.file"]: Option<PathBuf> = None, reload Content;
        /// Uses the users and roles that `flotte ctl users` and the API store in the cluster. Set it at all nodes. It makes an
        /// unset `acl.default` "deny". This table has no keys.
        cluster: Option<Present> = None;
        /// Authenticates clients by certificate. The listener's `tls.identity` selects the user name from the certificate, and
        /// the user name in CONNECT is then ignored. This table has no keys.
        certificate: Option<Present> = None;
        /// A file with the shared secret for HS256, HS384 and HS512: one line of at least 32 bytes.
        jwt_secret_file ["jwt.secret_file"]: Option<PathBuf> = None, reload Content;
        /// A file with public keys or certificates, PEM: RSA, ECDSA or Ed25519.
        jwt_key_file ["jwt.key_file"]: Option<PathBuf> = None, reload Content;
        /// A file with a JSON Web Key Set.
        jwt_jwks_file ["jwt.jwks_file"]: Option<PathBuf> = None, reload Content;
        /// The address of a JSON Web Key Set. While it fails, the keys fetched last stay in use.
        jwt_jwks_url ["jwt.jwks_url"]: Option<Url> = None;
        /// The CAs that sign the certificate of `jwks_url`, PEM. Unset: those of the system.
        jwt_jwks_ca ["jwt.jwks_ca"]: Option<PathBuf> = None, reload Content;
        /// How often `jwks_url` is fetched. A token with an unknown `kid` also causes a fetch, at most every five seconds.
        jwt_jwks_refresh_s ["jwt.jwks_refresh_s"]: u32 = 300, in 1..=86_400;
        /// The time limit for one fetch.
        jwt_jwks_timeout_ms ["jwt.jwks_timeout_ms"]: u32 = 2_000, in 10..=60_000;
        /// The accepted algorithms. Unset: those that fit the keys.
        jwt_algorithms ["jwt.algorithms"]: Option<Vec<Algorithm>> = None;
        /// The value that the claim `iss` must have. Unset: any.
        jwt_issuer ["jwt.issuer"]: Option<String> = None;
        /// One or several audiences. The claim of `audience_claim` must contain one of them. Unset: any.
        jwt_audience ["jwt.audience"]: Option<Audiences> = None;
        /// The claim with the audience. An access token of Amazon Cognito has it in `client_id`.
        jwt_audience_claim ["jwt.audience_claim"]: String = "aud".to_owned();
        /// How far clocks may differ. A token counts this long before its `nbf` and after its `exp`.
        jwt_leeway_s ["jwt.leeway_s"]: u32 = 5, in 0..=3_600;
        /// Whether tokens without the claim `exp` are refused.
        jwt_require_exp ["jwt.require_exp"]: bool = true;
        /// The claim with the user name. Here and below, a name that begins with `/` is a JSON pointer to a nested claim.
        jwt_user_claim ["jwt.user_claim"]: String = "sub".to_owned();
        /// The claim with the only client identifier that the token may use. Tokens without it are refused. Unset: any identifier.
        jwt_client_id_claim ["jwt.client_id_claim"]: Option<String> = None;
        /// The claim with the client's own access rules. Tokens need not have it.
        jwt_rules_claim ["jwt.rules_claim"]: String = "rules".to_owned();
        /// Claims with the values that they must have, such as { username = "${username}" }. The placeholders are those of
        /// `auth.http.body`.
        jwt_verify_claims ["jwt.verify_claims"]: Option<Templates> = None;
        /// "emqx" reads tokens that were made for EMQX, with the claims `acl`, `is_superuser` and `username`.
        jwt_dialect ["jwt.dialect"]: Dialect = Dialect::Flotte;
        /// The address that decides about logins. It gets a POST with JSON.
        http_url ["http.url"]: Option<Url> = None;
        /// "emqx" asks a login service that was written for EMQX. `url` may then hold the placeholders of `body`.
        http_dialect ["http.dialect"]: Dialect = Dialect::Flotte;
        /// The fields of a login request, such as { user = "${username}" }. The other placeholders are ${password}, ${clientid},
        /// ${peerhost}, ${cert_common_name} and ${listener}. Unset: the fields of the dialect.
        http_body ["http.body"]: Option<Templates> = None;
        /// How these fields are sent: "json" or "form" in a POST, or "query" in a GET.
        http_encoding ["http.encoding"]: Encoding = Encoding::Json;
        /// The address that gives access rules to clients that have logged in without any.
        http_rules_url ["http.rules_url"]: Option<Url> = None;
        /// The methods whose clients get their rules from `rules_url`.
        http_rules_for ["http.rules_for"]: Vec<Method> = vec![Method::Http];
        /// The CAs that sign the certificate of the service, PEM. Unset: those of the system.
        http_ca ["http.ca"]: Option<PathBuf> = None, reload Content;
        /// A file of `Name: value` lines that are sent as headers, such as `Authorization`.
        http_headers_file ["http.headers_file"]: Option<PathBuf> = None, reload Content;
        /// The time limit for one request.
        http_timeout_ms ["http.timeout_ms"]: u32 = 2_000, in 10..=60_000;
        /// The maximum number of requests under way. Further clients wait for at most half of `mqtt.connect_timeout_s`.
        http_max_requests ["http.max_requests"]: u32 = 32, in 1..=1_024;
        /// How long an answer that allows is reused for the same request. 0: never.
        http_cache_s ["http.cache_s"]: u32 = 60, in 0..=86_400;
        /// The memory for cached answers. The oldest are dropped first.
        http_cache_size ["http.cache_size"]: Size = Size::mib(32);
        /// After this many failed requests in a row, the service is not asked for `breaker_pause_s`.
        http_breaker_failures ["http.breaker_failures"]: u32 = 5, in 1..=1_000_000;
        /// The pause after which one request tests whether the service is back.
        http_breaker_pause_s ["http.breaker_pause_s"]: u32 = 5, in 1..=3_600;
        /// What counts while the service is away: "refuse" (0x88), "cached" (an answer of at most `stale_s`, or else 0x88), or
        /// "next" (the next method of the chain).
        http_when_away ["http.when_away"]: WhenAway = WhenAway::Refuse;
        /// The maximum age of an answer with `when_away = "cached"`.
        http_stale_s ["http.stale_s"]: u32 = 3_600, in 1..=2_592_000;
    }
}

impl Config {
    /// Whether `listener` accepts clients without a user name.
    pub fn takes_anonymous(&self, listener: &listener::Config) -> bool {
        listener
            .allow_anonymous
            .or(self.allow_anonymous)
            .unwrap_or_else(|| self.is_open_out_of_the_box(listener))
    }

    /// Whether `listener` accepts anonymous clients only by default: `allow_anonymous` is unset, the listener is local, and no
    /// authentication method is configured.
    pub fn is_open_out_of_the_box(&self, listener: &listener::Config) -> bool {
        let explicit = listener.allow_anonymous.or(self.allow_anonymous);
        explicit.is_none() && self.methods().is_empty() && listener.is_local()
    }

    /// The authentication methods to try, in order.
    pub fn methods(&self) -> Vec<Method> {
        if let Some(chain) = &self.chain {
            return chain.clone();
        }
        let password_file = self.password_file.as_ref().map(|_| Method::PasswordFile);
        let cluster = self.cluster.map(|_| Method::Cluster);
        let certificate = self.certificate.map(|_| Method::Certificate);
        let jwt = self.has_jwt_keys().then_some(Method::Jwt);
        let http = self.http_url.as_ref().map(|_| Method::Http);
        [password_file, cluster, certificate, jwt, http]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Whether the chain has this method.
    pub fn has(&self, method: Method) -> bool {
        self.methods().contains(&method)
    }

    /// Whether the HTTP service is asked for logins or for rules.
    pub fn calls_http(&self) -> bool {
        self.has(Method::Http) || self.http_rules_url.is_some()
    }

    /// Whether roles and disabled users count, also if the chain does not ask the cluster for passwords.
    pub fn has_cluster_users(&self) -> bool {
        self.cluster.is_some() || self.has(Method::Cluster)
    }

    /// Whether clients may bring their own access rules.
    pub fn gives_rules(&self) -> bool {
        self.has(Method::Jwt) || self.calls_http()
    }

    /// The files of `[auth.jwt]` that hold keys.
    pub fn jwt_key_files(&self) -> [&Option<PathBuf>; 3] {
        [
            &self.jwt_secret_file,
            &self.jwt_key_file,
            &self.jwt_jwks_file,
        ]
    }

    /// Whether `[auth.jwt]` names a source of keys.
    pub fn has_jwt_keys(&self) -> bool {
        self.jwt_jwks_url.is_some() || self.jwt_key_files().iter().any(|file| file.is_some())
    }
}
