//! Authentication: anonymous access, the password file and client certificates. This module knows no packets. The connection maps
//! an [`AuthError`] to the reason code of its MQTT version.
//!
//! Password verification is slow on purpose, so it runs on blocking threads, a few at a time, behind a fair queue. A verified
//! password is cached while its hash in the file stays the same, so a reconnecting fleet does not pay the cost again.

pub mod acl;
mod hash;
mod password_file;
mod permits;
mod problem;
mod shared_logins;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster::log_limit::LogLimit;
use parking_lot::{Mutex, RwLock};

use crate::config;
use crate::config::auth::Method;

pub use hash::{Hash, HashError, hash_new};
pub use password_file::{FILE_BYTES_MAX, PasswordFileError, PasswordTable, ProblemKind, is_blank};
pub use problem::Problem;

use permits::{Called, Permit, Permits};

/// A longer wait for a verification permit is logged.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// Decides who may connect. One per node, shared by all listeners.
pub struct Authenticator {
    config: config::auth::Config,
    /// Set if the password file is in the chain of methods. The lock guards only the pointer.
    passwords: Option<Passwords>,
    permits: Arc<Permits>,
    /// Rate-limits the warning about long waits.
    limit: Mutex<LogLimit<()>>,
    /// The timeout for getting a permit. After a flood of wrong passwords, the node must not keep verifying for clients that gave
    /// up long ago.
    timeout: Duration,
}

struct Passwords {
    path: PathBuf,
    table: RwLock<Arc<PasswordTable>>,
}

/// The credentials and origin of a connecting client.
#[derive(Debug, Clone, Copy)]
pub struct Attempt<'a> {
    pub listener: &'a config::listener::Config,
    pub username: Option<&'a str>,
    pub password: Option<&'a [u8]>,
    /// The identity from the client's verified certificate.
    pub certificate: Option<&'a str>,
    pub peer: SocketAddr,
}

/// Who a client is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The authenticated user name. `None` for an anonymous client, even if its CONNECT has a name.
    pub username: Option<Arc<str>>,
    pub proof: Proof,
}

/// How a client proved who it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// The client was accepted without authentication.
    Anonymous,
    PasswordFile,
    Certificate,
}

/// Why a client may not connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// Wrong user name or password; the client does not learn which. 0x86, 3.x: 4.
    #[error("bad user name or password")]
    BadCredentials,
    /// The client sent a user name, but no configured method can verify it. The client gets the code for a wrong password.
    #[error("no method could verify the user name")]
    NoMethod,
    /// The client sent no credentials, and the listener rejects anonymous clients. 0x87, 3.x: 5.
    #[error("not authorized")]
    NotAuthorized,
    /// The queue is full, the wait timed out, or the verification itself failed. 0x88, 3.x: 3.
    #[error("authentication is not available")]
    Unavailable,
}

impl AuthError {
    /// The deciding method and the result, for the log.
    pub fn log_fields(self) -> (&'static str, &'static str) {
        match self {
            AuthError::NoMethod => ("none", "no method could verify the user name"),
            error => error.labels(),
        }
    }

    /// The deciding method and the result, as metric labels.
    fn labels(self) -> (&'static str, &'static str) {
        match self {
            AuthError::BadCredentials | AuthError::NoMethod => ("password-file", "bad_credentials"),
            AuthError::NotAuthorized => ("anonymous", "not_authorized"),
            AuthError::Unavailable => ("password-file", "unavailable"),
        }
    }
}

impl Authenticator {
    /// Reads the password file, if one is configured; blocks. `timeout` is how long a client waits for its permit.
    pub fn new(
        config: &config::auth::Config,
        timeout: Duration,
    ) -> Result<Self, PasswordFileError> {
        let asked = config
            .methods()
            .contains(&config::auth::Method::PasswordFile);
        let passwords = match config.password_file.as_ref().filter(|_| asked) {
            None => None,
            Some(path) => {
                let table = RwLock::new(Arc::new(PasswordTable::read(path)?));
                Some(Passwords {
                    path: path.clone(),
                    table,
                })
            }
        };
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Ok(Self {
            config: config.clone(),
            passwords,
            permits: Permits::new((cores / 2).max(1)),
            limit: Mutex::default(),
            timeout,
        })
    }

    /// Whether any authentication method is configured.
    pub fn proves_users(&self) -> bool {
        !self.config.methods().is_empty()
    }

    /// Whether there is a password file.
    pub fn has_passwords(&self) -> bool {
        self.passwords.is_some()
    }

    /// The first few errors in the password file.
    pub fn problems(&self) -> Vec<Problem<ProblemKind>> {
        let problems = |passwords: &Passwords| passwords.table.read().problems().to_vec();
        self.passwords.as_ref().map(problems).unwrap_or_default()
    }

    /// Reads the password file again without applying it. Blocks. Returns `None` if no file is in use.
    pub fn read_again(&self) -> Result<Option<PasswordTable>, PasswordFileError> {
        let read = |passwords: &Passwords| PasswordTable::read(&passwords.path);
        self.passwords.as_ref().map(read).transpose()
    }

    /// Replaces the user table. A cached password stays valid if the user's hash is unchanged.
    pub fn replace(&self, mut table: PasswordTable) {
        if let Some(passwords) = &self.passwords {
            let previous = Arc::clone(&passwords.table.read());
            table.remember_as(&previous);
            *passwords.table.write() = Arc::new(table);
        }
    }

    /// Whether the user of a connected client still exists. A changed password applies only at the next CONNECT.
    pub fn user_exists(&self, username: Option<&str>, proof: Proof) -> bool {
        let (Proof::PasswordFile, Some(passwords)) = (proof, &self.passwords) else {
            return true;
        };
        username.is_some_and(|name| passwords.table.read().knows(name))
    }

    /// Authenticates a client. Returns immediately, unless an uncached password must be verified.
    pub async fn authenticate(&self, attempt: Attempt<'_>) -> Result<Identity, AuthError> {
        let verdict = self.decide(&attempt).await;
        let (method, result) = match &verdict {
            Ok(Identity {
                proof: Proof::Anonymous,
                ..
            }) => ("anonymous", "ok"),
            Ok(Identity {
                proof: Proof::PasswordFile,
                ..
            }) => ("password-file", "ok"),
            Ok(Identity {
                proof: Proof::Certificate,
                ..
            }) => ("certificate", "ok"),
            Err(error) => error.labels(),
        };
        metrics::counter!("flotte_auth_total", "method" => method, "result" => result).increment(1);
        if let Err(error) = &verdict {
            let Attempt {
                listener,
                username,
                peer,
                ..
            } = attempt;
            tracing::debug!(listener = listener.name.as_str(), %peer, username, %error, "client refused");
        }
        verdict
    }

    async fn decide(&self, attempt: &Attempt<'_>) -> Result<Identity, AuthError> {
        if let Some(name) = self.certified(attempt) {
            return Ok(Identity {
                username: Some(name.into()),
                proof: Proof::Certificate,
            });
        }
        let anonymous = Identity {
            username: None,
            proof: Proof::Anonymous,
        };
        let takes_anonymous = self.config.takes_anonymous(attempt.listener);
        match (&self.passwords, attempt.username) {
            // A user name that cannot be verified is ignored.
            (None, _) | (Some(_), None | Some("")) if takes_anonymous => Ok(anonymous),
            (_, None) => Err(AuthError::NotAuthorized),
            (None, Some(_)) => Err(AuthError::NoMethod),
            (Some(passwords), Some(username)) => {
                let password = attempt.password.unwrap_or_default();
                let from = attempt.peer.ip();
                let username = self.check_password(passwords, (username, password), from);
                let username = username.await?;
                Ok(Identity {
                    username: Some(username),
                    proof: Proof::PasswordFile,
                })
            }
        }
    }

    /// Returns the certificate's identity if the certificate method decides. The password file takes precedence only if it comes
    /// first in the chain and the client sent a user name.
    fn certified<'a>(&self, attempt: &Attempt<'a>) -> Option<&'a str> {
        let asked = self
            .config
            .methods()
            .into_iter()
            .find(|method| match method {
                Method::PasswordFile => attempt.username.is_some_and(|name| !name.is_empty()),
                Method::Certificate => attempt.certificate.is_some(),
            });
        attempt
            .certificate
            .filter(|_| asked == Some(Method::Certificate))
    }

    async fn check_password(
        &self,
        passwords: &Passwords,
        (username, password): (&str, &[u8]),
        from: IpAddr,
    ) -> Result<Arc<str>, AuthError> {
        let table = || Arc::clone(&passwords.table.read());
        let remembered = || {
            let table = table();
            table.remembered(table.candidate(username), password)
        };
        if let Some(name) = remembered() {
            return Ok(name);
        }
        let began = Instant::now();
        let permit = self.permit(username, from, &remembered);
        let permit = tokio::time::timeout(self.timeout, permit).await;
        self.record_wait(began);
        let permit = match permit {
            Ok(Ok(permit)) => permit,
            Ok(Err(decided)) => return decided,
            Err(_) => return Err(AuthError::Unavailable),
        };
        let (table, password) = (table(), password.to_vec());
        let candidate = table.candidate(username);
        let verified = tokio::task::spawn_blocking(move || {
            // Hold the permit until the work is done, even if the client has disconnected.
            let _permit = permit;
            table.verify(candidate, &password)
        });
        match verified.await {
            Ok(Some(name)) => {
                if remembered().is_some() {
                    self.permits.recall(&name);
                }
                Ok(name)
            }
            Ok(None) => Err(AuthError::BadCredentials),
            Err(error) => {
                tracing::error!(%error, "a password could not be verified");
                Err(AuthError::Unavailable)
            }
        }
    }

    /// Waits for a permit to verify a password. `Err` holds the final result: the password is now cached, or the queue is full.
    async fn permit(
        &self,
        username: &str,
        from: IpAddr,
        remembered: impl Fn() -> Option<Arc<str>>,
    ) -> Result<Permit, Result<Arc<str>, AuthError>> {
        loop {
            let called = self.permits.wait(from, username).await;
            // Another client of the same user may have been verified during the wait.
            if let Some(name) = remembered() {
                return Err(Ok(name));
            }
            match called {
                Called::Permit(permit) => return Ok(permit),
                Called::Recheck => {}
                Called::Full => return Err(Err(AuthError::Unavailable)),
            }
        }
    }

    fn record_wait(&self, began: Instant) {
        let waited = began.elapsed();
        metrics::histogram!("flotte_auth_wait_seconds").record(waited.as_secs_f64());
        if waited < LONG_WAIT {
            return;
        }
        let Some(times) = self.limit.lock().handle((), Instant::now()) else {
            return;
        };
        let (waiting, busiest) = self.permits.crowd();
        let (address, from_there) = busiest.unzip();
        tracing::warn!(
            times,
            waiting,
            address = address.map(tracing::field::display),
            from_there,
            "clients wait for more than a second until their password is verified; most come from this address"
        );
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(10);

    struct Fixture {
        dir: tempfile::TempDir,
        config: config::auth::Config,
        listener: config::listener::Config,
    }

    /// A file with ann, whose password is "a".
    fn fixture() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passwords");
        std::fs::write(&path, format!("ann:{}\n", hash_new(b"a").unwrap())).unwrap();
        let config = config::auth::Config {
            password_file: Some(path),
            ..Default::default()
        };
        Fixture {
            dir,
            config,
            listener: config::listener::Config::default(),
        }
    }

    impl Fixture {
        fn attempt<'a>(
            &'a self,
            username: Option<&'a str>,
            password: Option<&'a [u8]>,
        ) -> Attempt<'a> {
            Attempt {
                listener: &self.listener,
                username,
                password,
                certificate: None,
                peer: "127.0.0.1:1".parse().unwrap(),
            }
        }
    }

    #[tokio::test]
    async fn the_correct_password_authenticates_and_is_cached() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        for _ in 0..2 {
            let identity = authenticator
                .authenticate(fixture.attempt(Some("ann"), Some(b"a")))
                .await
                .unwrap();
            assert_eq!(
                identity,
                Identity {
                    username: Some("ann".into()),
                    proof: Proof::PasswordFile
                }
            );
        }
        let table = Arc::clone(&authenticator.passwords.as_ref().unwrap().table.read());
        assert!(table.remembered(table.candidate("ann"), b"a").is_some());
    }

    #[tokio::test]
    async fn wrong_user_wrong_password_and_no_password_look_the_same() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        for (username, password) in [("ann", Some(&b"b"[..])), ("bob", Some(b"a")), ("ann", None)] {
            let refused = authenticator
                .authenticate(fixture.attempt(Some(username), password))
                .await;
            assert_eq!(refused, Err(AuthError::BadCredentials));
        }
    }

    #[tokio::test]
    async fn anonymous_clients_follow_the_rule_of_the_listener() {
        let mut fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        let refused = authenticator
            .authenticate(fixture.attempt(None, None))
            .await;
        assert_eq!(refused, Err(AuthError::NotAuthorized));
        fixture.listener.allow_anonymous = Some(true);
        let taken = authenticator
            .authenticate(fixture.attempt(None, None))
            .await
            .unwrap();
        assert_eq!(
            taken,
            Identity {
                username: None,
                proof: Proof::Anonymous
            }
        );
        // Many clients send an empty user name if none is configured.
        for password in [None, Some(&b""[..])] {
            let taken = authenticator.authenticate(fixture.attempt(Some(""), password));
            assert_eq!(taken.await.unwrap().proof, Proof::Anonymous);
        }
        // A client that sends a user name must still authenticate.
        let refused = authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"b")))
            .await;
        assert_eq!(refused, Err(AuthError::BadCredentials));
    }

    #[tokio::test]
    async fn without_a_method_a_name_proves_nothing() {
        let mut fixture = fixture();
        let authenticator = Authenticator::new(&config::auth::Config::default(), PATIENCE).unwrap();
        let taken = authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"a")))
            .await
            .unwrap();
        assert_eq!(taken.username, None);
        fixture.listener.bind = "10.0.0.1:1883".parse().unwrap();
        let refused = authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"a")))
            .await;
        let error = refused.unwrap_err();
        assert_eq!(error.labels(), AuthError::BadCredentials.labels());
        let log_fields = ("none", "no method could verify the user name");
        assert_eq!(error.log_fields(), log_fields);
    }

    #[tokio::test]
    async fn a_certificate_is_tried_in_chain_order() {
        let mut fixture = fixture();
        let mut with = |chain: &[Method]| {
            fixture.config.chain = Some(chain.to_vec());
            Authenticator::new(&fixture.config, PATIENCE).unwrap()
        };
        let certificate_first = with(&[Method::Certificate, Method::PasswordFile]);
        let password_first = with(&[Method::PasswordFile, Method::Certificate]);
        let no_certificate = with(&[Method::PasswordFile]);
        let attempt = |username, certificate| Attempt {
            certificate,
            ..fixture.attempt(username, Some(b"a"))
        };
        let named = |identity: Result<Identity, AuthError>| {
            identity.map(|one| one.username.as_deref().map(str::to_owned))
        };
        let both = attempt(Some("ann"), Some("device"));
        let only_certificate = attempt(None, Some("device"));
        for (authenticator, attempt, expected) in [
            (&certificate_first, both, Ok(Some("device"))),
            (
                &certificate_first,
                attempt(Some("ann"), None),
                Ok(Some("ann")),
            ),
            (&password_first, both, Ok(Some("ann"))),
            (&password_first, only_certificate, Ok(Some("device"))),
            (
                &no_certificate,
                only_certificate,
                Err(AuthError::NotAuthorized),
            ),
        ] {
            let found = named(authenticator.authenticate(attempt).await);
            assert_eq!(found, expected.map(|name| name.map(str::to_owned)));
        }
    }

    #[tokio::test]
    async fn a_reload_takes_new_passwords_and_forgets_old_ones() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"a")))
            .await
            .unwrap();
        std::fs::write(
            fixture.dir.path().join("passwords"),
            format!("ann:{}\n", hash_new(b"new").unwrap()),
        )
        .unwrap();
        authenticator.replace(authenticator.read_again().unwrap().unwrap());
        let old = authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"a")))
            .await;
        assert_eq!(old, Err(AuthError::BadCredentials));
        authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"new")))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn a_reload_keeps_unchanged_passwords_cached() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        let attempt = || fixture.attempt(Some("ann"), Some(b"a"));
        authenticator.authenticate(attempt()).await.unwrap();
        let path = fixture.dir.path().join("passwords");
        let text = std::fs::read_to_string(&path).unwrap();
        let bob = hash_new(b"b").unwrap();
        std::fs::write(&path, format!("bob:{bob}\n{text}")).unwrap();
        authenticator.replace(authenticator.read_again().unwrap().unwrap());
        let _all = all_permits(&authenticator).await;
        let mut again = Box::pin(authenticator.authenticate(attempt()));
        assert!(futures::poll!(again.as_mut()).is_ready());
    }

    #[tokio::test]
    async fn a_broken_file_at_a_reload_changes_nothing() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        std::fs::write(fixture.dir.path().join("passwords"), "garbage\n").unwrap();
        let error = authenticator.read_again().err().unwrap().to_string();
        assert!(error.ends_with("line 1: not a `user:hash` line"), "{error}");
        authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"a")))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn a_removed_user_is_no_longer_accepted() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        let takes = |proof| authenticator.user_exists(Some("ann"), proof);
        let write = |text: String| std::fs::write(fixture.dir.path().join("passwords"), text);
        write(format!("ann:{}\n", hash_new(b"new").unwrap())).unwrap();
        authenticator.replace(authenticator.read_again().unwrap().unwrap());
        assert!(takes(Proof::PasswordFile), "though by another password");
        write(String::new()).unwrap();
        let none = authenticator.read_again().unwrap().unwrap();
        assert!(takes(Proof::PasswordFile), "reading alone changes nothing");
        authenticator.replace(none);
        assert!(!takes(Proof::PasswordFile));
        assert!(takes(Proof::Anonymous));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_turn_times_out() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        let _all = all_permits(&authenticator).await;
        let refused = authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"a")))
            .await;
        assert_eq!(refused, Err(AuthError::Unavailable));
        assert_eq!(authenticator.permits.crowd().0, 0);
    }

    #[test]
    fn a_missing_file_is_an_error_at_the_start() {
        let config = config::auth::Config {
            password_file: Some("does/not/exist".into()),
            ..Default::default()
        };
        assert!(matches!(
            Authenticator::new(&config, PATIENCE),
            Err(PasswordFileError::Unreadable { .. })
        ));
    }

    /// Occupies all free permits.
    async fn all_permits(authenticator: &Authenticator) -> Vec<Permit> {
        let mut all = Vec::new();
        loop {
            let wait = authenticator.permits.wait([127, 0, 0, 1].into(), "other");
            match futures::poll!(Box::pin(wait)) {
                std::task::Poll::Ready(Called::Permit(permit)) => all.push(permit),
                _ => return all,
            }
        }
    }

    #[tokio::test]
    async fn a_client_that_gives_up_waiting_leaves_no_trace() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        let all = all_permits(&authenticator).await;
        let mut attempt =
            Box::pin(authenticator.authenticate(fixture.attempt(Some("ann"), Some(b"a"))));
        assert!(futures::poll!(attempt.as_mut()).is_pending());
        assert_eq!(authenticator.permits.crowd().0, 1);
        drop(attempt);
        assert_eq!(authenticator.permits.crowd().0, 0);
        drop(all);
        authenticator
            .authenticate(fixture.attempt(Some("ann"), Some(b"a")))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn one_verification_admits_all_waiting_clients_of_a_user() {
        let fixture = fixture();
        let authenticator = Authenticator::new(&fixture.config, PATIENCE).unwrap();
        let mut all = all_permits(&authenticator).await;
        // Far more than could be verified in time.
        let fleet = (0..4_000).map(|_| fixture.attempt(Some("ann"), Some(b"a")));
        let mut fleet = futures::future::join_all(fleet.map(|one| authenticator.authenticate(one)));
        assert!(futures::poll!(&mut fleet).is_pending());
        // One permit is enough for all.
        all.pop();
        let let_in = fleet.await;
        assert!(let_in.iter().all(Result::is_ok));
    }
}
