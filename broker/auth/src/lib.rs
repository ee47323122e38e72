//! Authentication: anonymous access, the password file, the cluster's users, client certificates, tokens and an HTTP service. `chain` asks the methods
//! in order. This module knows no packets. The connection maps an [`AuthError`] to the reason code of its MQTT version.
//!
//! Password verification is slow on purpose, so it runs on blocking threads, a few at a time, behind a fair queue. A verified
//! password is cached while its hash in the file stays the same, so a reconnecting fleet does not pay the cost again.

pub mod acl;
pub mod admin;
mod chain;
mod hash;
pub mod http;
pub mod jwt;
mod login;
mod password_file;
mod permits;
mod problem;
mod service;
mod shared_logins;
pub mod summary;
pub mod users;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotte_cluster_process::log_limit::LogLimit;
use flotte_config as config;
use flotte_config::SetupError;
use flotte_config::auth::Method;
use parking_lot::{Mutex, RwLock};

pub use hash::{Hash, HashError, hash_new};
pub use login::{Attempt, AuthError, Identity, Proof, shown_name};
pub use password_file::{FILE_BYTES_MAX, PasswordFileError, PasswordTable, ProblemKind};
pub use problem::Problem;

use self::http::Http;
use jwt::Jwt;
use permits::{Called, Permit, Permits};

/// A longer wait for a verification permit is logged.
const LONG_WAIT: Duration = Duration::from_secs(1);

/// Decides who may connect. One per node, shared by all listeners.
pub struct Authenticator {
    config: config::auth::Config,
    chain: Vec<Method>,
    jwt: Option<Jwt>,
    http: Option<Http>,
    /// Set if the password file is in the chain of methods. The lock guards only the pointer.
    passwords: Option<Passwords>,
    users: Option<users::ClusterUsers>,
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

/// Why the files of a method cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AuthFileError {
    #[error(transparent)]
    Passwords(#[from] PasswordFileError),
    #[error(transparent)]
    Other(#[from] SetupError),
}

impl Authenticator {
    /// Reads the files of the configured methods; blocks. `timeout` is how long a client waits for its permit.
    pub fn new(config: &config::auth::Config, timeout: Duration) -> Result<Self, AuthFileError> {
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
            chain: config.methods(),
            jwt: config
                .has(Method::Jwt)
                .then(|| Jwt::new(config, timeout))
                .transpose()?,
            http: config
                .calls_http()
                .then(|| Http::new(config, timeout))
                .transpose()?,
            passwords,
            users: None,
            permits: Permits::new((cores / 2).max(1)),
            limit: Mutex::default(),
            timeout,
        })
    }

    /// Whether any authentication method is configured.
    pub fn proves_users(&self) -> bool {
        !self.chain.is_empty()
    }

    /// The method for tokens, if it is in the chain.
    pub fn jwt(&self) -> Option<&Jwt> {
        self.jwt.as_ref()
    }

    /// The HTTP service, if it is asked for logins or rules.
    pub fn http(&self) -> Option<&Http> {
        self.http.as_ref()
    }

    /// One sentence for each service whose latest request failed.
    pub fn outages(&self) -> Vec<String> {
        let of_keys = self.jwt.iter().filter_map(Jwt::outage);
        of_keys
            .chain(self.http.iter().flat_map(Http::outages))
            .collect()
    }

    /// Whether there is a password file.
    pub fn has_passwords(&self) -> bool {
        self.passwords.is_some()
    }

    /// What nodes compare of the password file. Takes linear time.
    pub fn summary(&self) -> summary::UsersSummary {
        let table = |passwords: &Passwords| Arc::clone(&passwords.table.read());
        let table = self.passwords.as_ref().map(table);
        table.map(|table| table.summary()).unwrap_or_default()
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

    async fn check_password(
        &self,
        passwords: &Passwords,
        username: &str,
        password: &[u8],
        from: IpAddr,
    ) -> Result<Arc<str>, AuthError> {
        let table = || Arc::clone(&passwords.table.read());
        let remembered = || {
            let table = table();
            table.remembered(table.candidate(username), password)
        };
        let verification = || {
            let (table, password) = (table(), password.to_vec());
            let candidate = table.candidate(username);
            move || table.verify(candidate, &password)
        };
        self.verify_with_permit(username, from, remembered, verification)
            .await
    }

    /// Runs a slow verification with a permit, unless the password is `remembered` by then. Both give a text for the caller if
    /// it is correct.
    async fn verify_with_permit<V: FnOnce() -> Option<Arc<str>> + Send + 'static>(
        &self,
        username: &str,
        from: IpAddr,
        remembered: impl Fn() -> Option<Arc<str>>,
        verification: impl FnOnce() -> V,
    ) -> Result<Arc<str>, AuthError> {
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
        let verify = verification();
        let verified = tokio::task::spawn_blocking(move || {
            // Hold the permit until the work is done, even if the client has disconnected.
            let _permit = permit;
            verify()
        });
        match verified.await {
            Ok(Some(name)) => {
                if remembered().is_some() {
                    self.permits.recall(username);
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
                client: "c",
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
                Identity::new(Some("ann".into()), Proof::PasswordFile)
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
        assert_eq!(taken, Identity::new(None, Proof::Anonymous));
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
            (
                &password_first,
                attempt(Some("bob"), Some("device")),
                Err(AuthError::BadCredentials),
            ),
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
            Err(AuthFileError::Passwords(
                PasswordFileError::Unreadable { .. }
            ))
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
