//! Asks the methods of `auth.chain` in order. The first yes or no decides.
//!
//! The password file and the cluster are *stores*. A stranger must not learn which users they have. A wrong password ends the chain,
//! but an unknown user goes on to methods that take time and may be away. So each refusal costs one hash for each store and the time
//! limit of the later methods, and gets the same code. A client that a later method accepts pays for neither.

use std::time::Duration;

use flotte_config::auth::{Method, WhenAway};
use flotte_mqtt::reason::ReasonCode;
use smallvec::SmallVec;
use tokio::time::{Instant, sleep_until};

use super::acl::Glob;
use super::http::is_outage;
use super::jwt::Token;
use super::login::Verdict;
use super::{Attempt, AuthError, Authenticator, Identity, Proof, shown_name};

impl Authenticator {
    /// Authenticates a client. Returns immediately, unless a method must verify something or ask a service.
    pub async fn authenticate(&self, attempt: Attempt<'_>) -> Result<Identity, AuthError> {
        let verdict = self.decide(&attempt).await;
        self.conclude(attempt, verdict).await
    }

    /// Like [`Self::authenticate`], for a client that has asked for tokens as its method. Earlier methods can only refuse it.
    pub async fn authenticate_token(&self, attempt: Attempt<'_>) -> Result<Identity, AuthError> {
        let refusal = |why| {
            Err(AuthError::by(
                Method::Jwt,
                ReasonCode::BadUserNameOrPassword,
                why,
            ))
        };
        let verdict = match attempt.password.and_then(Token::parse) {
            None => refusal("the authentication data is no token"),
            Some(_) => match self.decide(&attempt).await {
                Ok(identity) if identity.proof != Proof::Jwt => {
                    refusal("an earlier method of the chain claims the client")
                }
                verdict => verdict,
            },
        };
        self.conclude(attempt, verdict).await
    }

    /// Adds the rights of an accepted client, and counts the result.
    async fn conclude(
        &self,
        attempt: Attempt<'_>,
        mut verdict: Result<Identity, AuthError>,
    ) -> Result<Identity, AuthError> {
        if let (Ok(identity), Some(http)) = (&mut verdict, &self.http)
            && let Err(error) = Box::pin(http.add_rules(&attempt, identity)).await
        {
            verdict = Err(error);
        }
        if let (Ok(identity), Some(users)) = (&mut verdict, &self.users)
            && let Err(error) = users.add_account(identity)
        {
            verdict = Err(error);
        }
        let (method, result) = match &verdict {
            Ok(identity) if identity.proof == Proof::Address => ("address", "ok"),
            Ok(identity) if identity.proof == Proof::Psk => ("psk", "ok"),
            Ok(identity) => (
                identity.proof.method().map_or("anonymous", Method::as_str),
                "ok",
            ),
            Err(error) => error.labels(),
        };
        metrics::counter!("flotte_auth_total", "method" => method, "result" => result).increment(1);
        if let Err(error) = &verdict {
            let (listener, peer) = (attempt.listener.name.as_str(), attempt.peer);
            let username = attempt.username.map(shown_name);
            tracing::debug!(listener, %peer, username, %error, "client refused");
        }
        verdict
    }

    async fn decide(&self, attempt: &Attempt<'_>) -> Result<Identity, AuthError> {
        if attempt.listener.is_sn() {
            return self.decide_for_gateway(attempt);
        }
        // The stores ignore a client without a user name.
        let first_store = attempt.name().and(self.chain.iter().position(is_store));
        let (before, rest) = self.chain.split_at(first_store.unwrap_or(self.chain.len()));
        let mut skipped = None;
        let verdict = match self.ask(before, attempt, &mut skipped).await {
            Ok(None) if !rest.is_empty() => self.ask_from_store(rest, attempt, &mut skipped).await,
            verdict => verdict,
        };
        match (verdict, skipped) {
            (Ok(Some(identity)), _) => Ok(identity),
            // The service might have accepted the client, so the client should try again.
            (_, Some(away)) => Err(away),
            (Err(error), None) => Err(error),
            (Ok(None), None) => self.unclaimed(attempt),
        }
    }

    /// Asks the methods other than the stores. `skipped` receives the error of a service that is away and passed over.
    async fn ask(
        &self,
        methods: &[Method],
        attempt: &Attempt<'_>,
        skipped: &mut Option<AuthError>,
    ) -> Verdict {
        for method in methods {
            // The futures are boxed, so that they take no memory on nodes without these methods.
            let verdict = match (method, &self.jwt, &self.http) {
                (Method::Certificate, ..) => {
                    let identity =
                        |name: &str| Identity::new(Some(name.into()), Proof::Certificate);
                    Ok(attempt.certificate.map(identity))
                }
                (Method::Jwt, Some(jwt), _) => Box::pin(jwt.verify(attempt)).await,
                (Method::Http, _, Some(http)) => Box::pin(http.log_in(attempt)).await,
                _ => Ok(None),
            };
            let goes_on = self.config.http_when_away == WhenAway::Next;
            match verdict {
                Ok(None) => {}
                Err(error) if goes_on && is_outage(&error) => *skipped = Some(error),
                decided => return decided,
            }
        }
        Ok(None)
    }

    /// Asks the methods from the first store on. A store that has a password for the user decides.
    async fn ask_from_store(
        &self,
        chain: &[Method],
        attempt: &Attempt<'_>,
        skipped: &mut Option<AuthError>,
    ) -> Verdict {
        let mut methods = SmallVec::<[Method; 5]>::new();
        for method in chain {
            // A certificate does not help a client whose user name the file was asked about.
            if *method != Method::Certificate || !methods.contains(&Method::PasswordFile) {
                methods.push(*method);
            }
        }
        let name = attempt.name().unwrap_or_default();
        let owner = methods
            .iter()
            .position(|method| self.has_password(*method, name));
        let (before, rest) = methods.split_at(owner.unwrap_or(methods.len()));
        let (began, refusal_time) = (Instant::now(), self.refusal_time(&methods, attempt));
        let mut verdict = self.ask(before, attempt, skipped).await;
        let spent = began.elapsed();
        let owner = rest.first().filter(|_| verdict == Ok(None));
        if let Some(store) = owner {
            verdict = self.ask_store(*store, attempt).await.map(Some);
        }
        if matches!(verdict, Ok(Some(_))) {
            return verdict;
        }
        let time_left = refusal_time.saturating_sub(spent);
        let due = Instant::now() + time_left;
        if owner.is_some()
            && verdict.as_ref().is_err_and(is_wrong_password)
            && self.is_away(rest, attempt).await
        {
            verdict = Err(AuthError::Concealed);
        }
        if !time_left.is_zero() {
            sleep_until(due).await;
        }
        let has_services = methods.contains(&Method::Jwt) || methods.contains(&Method::Http);
        for store in methods
            .iter()
            .filter(|method| is_store(method) && Some(*method) != owner)
        {
            // The client is refused already, so this store only spends its time.
            let error = self
                .ask_store(*store, attempt)
                .await
                .err()
                .unwrap_or(AuthError::BadCredentials);
            if !is_wrong_password(&error) {
                return Err(error);
            }
            if verdict == Ok(None) && !has_services {
                verdict = Err(error);
            }
        }
        verdict
    }

    pub(crate) fn has_password(&self, method: Method, name: &str) -> bool {
        match (method, &self.passwords, &self.users) {
            (Method::PasswordFile, Some(passwords), _) => passwords.table.read().knows(name),
            (Method::Cluster, _, Some(users)) => users.has_password(name),
            _ => false,
        }
    }

    /// An unknown user is verified against a stand-in.
    async fn ask_store(&self, store: Method, attempt: &Attempt<'_>) -> Result<Identity, AuthError> {
        let (name, password) = (
            attempt.name().unwrap_or_default(),
            attempt.password.unwrap_or_default(),
        );
        match (store, &self.passwords, &self.users) {
            (Method::PasswordFile, Some(passwords), _) => {
                let user = self
                    .check_password(passwords, name, password, attempt.peer.ip())
                    .await?;
                Ok(Identity::new(Some(user), Proof::PasswordFile))
            }
            (Method::Cluster, _, Some(users)) => {
                Box::pin(users.log_in(self, name, password, attempt.peer.ip())).await
            }
            _ => Err(AuthError::Unavailable),
        }
    }

    /// How long these methods may take to refuse this attempt.
    fn refusal_time(&self, methods: &[Method], attempt: &Attempt<'_>) -> Duration {
        let of = |method: &Method| match (method, &self.jwt, &self.http) {
            (Method::Jwt, Some(jwt), _) => jwt.refusal_time(attempt),
            (Method::Http, _, Some(http)) => http.timeout(),
            _ => Duration::ZERO,
        };
        methods.iter().map(of).sum()
    }

    /// Whether these methods would tell this attempt to try again later.
    async fn is_away(&self, methods: &[Method], attempt: &Attempt<'_>) -> bool {
        for method in methods {
            match (method, &self.jwt, &self.http) {
                (Method::Jwt, Some(jwt), _) if jwt.claims(attempt) => {
                    let verdict = Box::pin(jwt.verify(attempt)).await;
                    return verdict
                        .is_err_and(|error| error.reason() == ReasonCode::ServerUnavailable);
                }
                (Method::Http, _, Some(http)) if http.is_away() => return true,
                _ => {}
            }
        }
        false
    }

    /// An MQTT-SN client has no credentials that a method could check.
    pub fn decide_for_gateway(&self, attempt: &Attempt<'_>) -> Result<Identity, AuthError> {
        if attempt.listener.sn_psk_file.is_some() {
            // Only the gateway can send this name: it is the identity from the client's handshake.
            let name = attempt.username.ok_or(AuthError::NotAuthorized)?;
            return Ok(Identity::new(Some(name.into()), Proof::Psk));
        }
        let users = attempt.listener.sn_users.iter();
        let mut near = users.filter(|user| user.network.contains(attempt.peer.ip()));
        match near.find(|user| Glob::new(&user.client).matches(attempt.client)) {
            Some(user) => Ok(Identity::new(
                Some(user.name.as_str().into()),
                Proof::Address,
            )),
            None => self.unclaimed(attempt),
        }
    }

    /// Decides about a client that no method has claimed.
    fn unclaimed(&self, attempt: &Attempt<'_>) -> Result<Identity, AuthError> {
        let has_services = self.jwt.is_some() || self.chain.contains(&Method::Http);
        match attempt.username {
            Some(name) if has_services && !name.is_empty() => Err(AuthError::Unclaimed),
            // A user name that no method could ever verify is ignored.
            _ if self.config.takes_anonymous(attempt.listener) => {
                Ok(Identity::new(None, Proof::Anonymous))
            }
            None => Err(AuthError::NotAuthorized),
            Some(_) if has_services => Err(AuthError::Unclaimed),
            Some(_) if self.chain.iter().any(is_store) => Err(AuthError::BadCredentials),
            Some(_) => Err(AuthError::NoMethod),
        }
    }
}

fn is_store(method: &Method) -> bool {
    matches!(method, Method::PasswordFile | Method::Cluster)
}

fn is_wrong_password(error: &AuthError) -> bool {
    error.reason() == ReasonCode::BadUserNameOrPassword
}
