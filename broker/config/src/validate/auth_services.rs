//! Validation of `[auth.jwt]` and `[auth.http]`.

use super::Checked;
use crate::auth::{self, Dialect, Method, Placeholder, Templates};
use crate::load::section::Section as _;
use crate::{Effective, Url};

impl Checked<'_> {
    pub(super) fn jwt(&mut self) {
        let auth = &self.config.auth;
        let needs =
            "\"jwt\" needs `secret_file`, `key_file`, `jwks_file` or `jwks_url` in `[auth.jwt]`";
        self.method(Method::Jwt, auth.has_jwt_keys(), needs);
        self.address("auth.jwt.jwks_url", &auth.jwt_jwks_url);
        if auth.jwt_jwks_ca.is_some() && !auth.jwt_jwks_url.as_ref().is_some_and(Url::is_https) {
            self.refuse("auth.jwt.jwks_ca", "only a `jwks_url` with https has CAs");
        }
        if auth.jwt_algorithms.as_ref().is_some_and(Vec::is_empty) {
            self.refuse(
                "auth.jwt.algorithms",
                "list at least one, or remove the key",
            );
        }
        for (key, claim) in [
            ("auth.jwt.user_claim", Some(&auth.jwt_user_claim)),
            ("auth.jwt.rules_claim", Some(&auth.jwt_rules_claim)),
            (
                "auth.jwt.client_id_claim",
                auth.jwt_client_id_claim.as_ref(),
            ),
        ] {
            if claim.is_some_and(String::is_empty) {
                self.refuse(key, "expected the name of a claim");
            }
        }
        if auth.jwt_dialect == Dialect::Emqx
            && !auth
                .jwt_verify_claims
                .as_ref()
                .is_some_and(Templates::has_username)
        {
            let why = "auth.jwt.verify_claims has no ${username}: a client whose token names no user can choose any user name";
            self.warnings.push(why.into());
        }
        // Keys of an identity provider also sign tokens for others.
        let is_of_provider = auth.jwt_jwks_url.is_some()
            || auth.jwt_jwks_file.is_some()
            || auth.jwt_key_file.is_some();
        for (key, is_set, which) in [
            (
                "issuer",
                auth.jwt_issuer.is_some(),
                "of other issuers with the same keys",
            ),
            (
                "audience",
                auth.jwt_audience.is_some(),
                "that the issuer made for other applications",
            ),
        ] {
            if is_of_provider && !is_set {
                self.warnings.push(format!(
                    "auth.jwt.{key} is not set: tokens {which} are accepted, too"
                ));
            }
        }
    }

    pub(super) fn http(&mut self) {
        let auth = &self.config.auth;
        let (url, rules_url) = (&auth.http_url, &auth.http_rules_url);
        if rules_url.is_none() || url.is_some() || auth.has(Method::Http) {
            self.method(
                Method::Http,
                url.is_some(),
                "\"http\" needs the key `auth.http.url`",
            );
        }
        self.address("auth.http.url", url);
        if auth.http_dialect == Dialect::Emqx
            && url
                .as_ref()
                .is_some_and(|url| !Placeholder::are_known(&url.uri().to_string()))
        {
            self.refuse(
                "auth.http.url",
                &format!("the placeholders are {}", Placeholder::listed()),
            );
        }
        let is_in_url = url
            .as_ref()
            .is_some_and(|url| url.uri().to_string().contains("${username}"));
        if !is_in_url
            && auth
                .http_body
                .as_ref()
                .is_some_and(|body| !body.has_username())
        {
            self.warnings.push("auth.http.body has no ${username}: the service cannot check which user a client claims to be".into());
        }
        self.address("auth.http.rules_url", rules_url);
        if auth.http_ca.is_some() && !url.iter().chain(rules_url).any(Url::is_https) {
            self.refuse("auth.http.ca", "only an address with https has CAs");
        }
        if rules_url.is_some() && !auth.http_rules_for.iter().any(|method| auth.has(*method)) {
            let why =
                "no client would get rules: `auth.http.rules_for` must list a method of the chain";
            self.refuse("auth.http.rules_url", why);
        }
    }

    /// Checks that a method in the chain is complete, and that the keys of its table have an effect.
    fn method(&mut self, method: Method, is_complete: bool, needs: &str) {
        let table = format!("auth.{}", method.as_str());
        // The default file spells out every default, so only other values show that the method is wanted.
        let defaults = auth::Config::keys();
        let is_default = |one: &Effective| {
            defaults.iter().any(|key| {
                one.key.strip_prefix("auth.") == Some(key.name) && one.value == key.default
            })
        };
        let given = self
            .effective
            .iter()
            .find(|one| one.key.starts_with(&table) && !is_default(one));
        match (is_complete, self.config.auth.has(method), given) {
            (false, true, _) => self.refuse("auth.chain", needs),
            (false, false, Some(given)) => self.refuse(&given.key, needs),
            (true, false, _) => {
                let warning = format!("{table} is set but not in auth.chain: it decides no login");
                self.warnings.push(warning);
            }
            _ => {}
        }
    }

    fn address(&mut self, key: &str, url: &Option<Url>) {
        if url.as_ref().is_some_and(Url::has_credentials) {
            let why =
                "an address must not have a user name or password: see `auth.http.headers_file`";
            self.refuse(key, why);
        } else if url.as_ref().is_some_and(Url::is_exposed) {
            let warning =
                format!("{key} has no TLS: whoever can read or change this traffic can log in");
            self.warnings.push(warning);
        }
    }
}
