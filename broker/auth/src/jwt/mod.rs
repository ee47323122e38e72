//! Login by a JSON Web Token (RFC 7519), as password or as user name. The signature is verified on a blocking thread, and the
//! claims are read only after that. Nothing of a token is logged.
//!
//! The crate `jsonwebtoken` cannot replace this code. It refuses ES512, the algorithm name `Ed25519`, and base64 with padding.

mod claims;
mod keys;
mod remote;
mod token;

use std::sync::Arc;
use std::time::Duration;

use flotte_cluster_process::clock::wall_ms;
use flotte_config::SetupError;
use flotte_config::auth::{Config, Method};
use flotte_mqtt::reason::ReasonCode;
use parking_lot::RwLock;
use tokio::sync::Semaphore;

pub use claims::identity_from;
pub use keys::KeySet;
pub use token::Token;

use self::remote::Remote;
use super::login::{Attempt, AuthError, Verdict};

/// More than the verification of a signature takes.
const VERIFY_TIME: Duration = Duration::from_millis(50);

/// Verifies tokens. One per node.
pub struct Jwt {
    config: Arc<Config>,
    /// The keys from files. The lock guards only the pointer.
    files: RwLock<Arc<KeySet>>,
    remote: Option<Arc<Remote>>,
    /// Limits the verifications that run at a time.
    turns: Arc<Semaphore>,
    /// How long a client waits for its turn.
    wait: Duration,
}

impl Jwt {
    /// Reads the files; blocks. The address is not asked before [`Jwt::start_fetching`].
    pub(super) fn new(config: &Config, wait: Duration) -> Result<Self, SetupError> {
        let remote = config
            .jwt_jwks_url
            .as_ref()
            .map(|url| Remote::new(config, url));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Jwt {
            config: Arc::new(config.clone()),
            files: RwLock::new(Arc::new(KeySet::read(config)?)),
            remote: remote.transpose()?.map(Arc::new),
            turns: Arc::new(Semaphore::new(cores)),
            wait,
        })
    }

    /// Spawns the task that keeps the keys of `jwks_url` up to date.
    pub fn start_fetching(&self) {
        if let Some(remote) = &self.remote {
            tokio::spawn(Arc::clone(remote).run());
        }
    }

    /// Reads the files again, and has the address fetched again; blocks. An error changes nothing.
    pub fn reload(&self) -> Result<(), SetupError> {
        let keys = KeySet::read(&self.config)?;
        if let Some(remote) = &self.remote {
            remote.reload(&self.config)?;
        }
        *self.files.write() = Arc::new(keys);
        Ok(())
    }

    pub(super) fn outage(&self) -> Option<String> {
        self.remote.as_ref()?.service.outage()
    }

    /// Whether the attempt has a token, so that this method decides.
    pub(super) fn claims(&self, attempt: &Attempt<'_>) -> bool {
        Token::of(attempt).is_some()
    }

    /// Whether the address has given no key set since the node started.
    fn lacks_keys(&self) -> bool {
        self.remote
            .as_ref()
            .is_some_and(|remote| !remote.has_fetched())
    }

    /// How long it may take to refuse this attempt.
    pub(super) fn refusal_time(&self, attempt: &Attempt<'_>) -> Duration {
        let fetch = self.remote.as_ref().map(|remote| remote.service.timeout());
        match self.claims(attempt) {
            true => VERIFY_TIME + fetch.unwrap_or_default(),
            false => Duration::ZERO,
        }
    }

    pub(super) async fn verify(&self, attempt: &Attempt<'_>) -> Verdict {
        let Some(token) = Token::of(attempt).map(Arc::new) else {
            return Ok(None);
        };
        let fetched = self.remote.as_ref().map(|remote| remote.keys());
        let mut claims = self.signed_claims(&token, fetched.clone()).await?;
        if let (Err(_), Some(remote), Some(tried)) = (&claims, &self.remote, fetched)
            && token.kid().is_none_or(|kid| !tried.has(kid))
        {
            // The issuer may have a new key.
            let is_current = remote.refresh(token.kid()).await;
            let fetched = remote.keys();
            if !Arc::ptr_eq(&fetched, &tried) {
                claims = self
                    .signed_claims(&token, Some(Arc::clone(&fetched)))
                    .await?;
            }
            let is_unknown = |kid| !fetched.has(kid) && !self.files.read().has(kid);
            if claims.is_err() && !is_current && token.kid().is_some_and(is_unknown) {
                return Err(unavailable(
                    "no key has the `kid` of the token, and `auth.jwt.jwks_url` cannot be fetched now",
                ));
            }
        }
        let claims = claims.map_err(|why| match self.lacks_keys() {
            true => unavailable("`auth.jwt.jwks_url` has given no keys yet"),
            false => AuthError::by(Method::Jwt, ReasonCode::BadUserNameOrPassword, why),
        })?;
        identity_from(&self.config, &claims, &|one| attempt.fact(one), wall_ms()).map(Some)
    }

    /// Verifies the signature and returns the claims. The inner error says what is wrong with the token.
    async fn signed_claims(
        &self,
        token: &Arc<Token>,
        fetched: Option<Arc<KeySet>>,
    ) -> Result<Result<Vec<u8>, &'static str>, AuthError> {
        let turn = tokio::time::timeout(self.wait, Arc::clone(&self.turns).acquire_owned());
        let turn = turn
            .await
            .map_err(|_| unavailable("too many tokens wait for their verification"))?;
        let files = Arc::clone(&self.files.read());
        let (token, config) = (Arc::clone(token), Arc::clone(&self.config));
        let verified = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let sets = [Some(&*files), fetched.as_deref()];
            keys::verify(
                sets.into_iter().flatten(),
                config.jwt_algorithms.as_deref(),
                &token,
            )
        });
        verified
            .await
            .map_err(|_| unavailable("a token could not be verified"))
    }
}

fn unavailable(why: &'static str) -> AuthError {
    AuthError::by(Method::Jwt, ReasonCode::ServerUnavailable, why)
}
