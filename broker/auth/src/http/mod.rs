//! Logins and rules from an HTTP service. Only a valid answer that allows, fresh or cached, lets a client in.

mod answer;
mod breaker;
mod cache;
mod message;

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotte_cluster_process::clock::wall_ms;
use flotte_config::auth::{Config, Dialect, Method, WhenAway};
use flotte_config::listener::Protocol;
use flotte_config::{SetupError, Size};
use flotte_mqtt::reason::ReasonCode;
use metrics::counter;
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

pub use answer::{Answer, Grant, Question};

use self::breaker::{Breaker, Sender};
use self::cache::Cache;
use super::jwt::Token;
use super::login::{Attempt, AuthError, Identity, Proof, Verdict};
use super::permits::network;
use super::service::{Client, Failure, Message, Service};

const ANSWER_MAX: Size = Size::kib(128);
const AWAY: &str = "the service is away";

/// Asks the service. One per node.
pub struct Http {
    config: Config,
    client: RwLock<Client>,
    login: Option<Arc<Endpoint>>,
    rules: Option<Arc<Endpoint>>,
    /// Limits the requests under way.
    turns: Arc<Semaphore>,
    /// How long a client waits for its turn.
    wait: Duration,
    cache: Cache,
}

struct Endpoint {
    question: Question,
    service: Service,
    breaker: Mutex<Breaker>,
}

impl Http {
    /// Reads the files; blocks.
    pub(super) fn new(config: &Config, wait: Duration) -> Result<Self, SetupError> {
        let endpoint = |question, name, url| {
            let consequence = match (config.http_when_away, question) {
                (WhenAway::Cached, _) => "only clients with a cached answer get in",
                (WhenAway::Next, Question::Login | Question::EmqxLogin) => {
                    "the next method of the chain decides"
                }
                _ => "clients that need it are refused",
            };
            let pause = Duration::from_secs(config.http_breaker_pause_s.into());
            Arc::new(Endpoint {
                question,
                service: Service::new(name, url, config.http_timeout_ms, ANSWER_MAX, consequence),
                breaker: Mutex::new(Breaker::new(config.http_breaker_failures, pause)),
            })
        };
        let login = config
            .http_url
            .as_ref()
            .filter(|_| config.has(Method::Http));
        let question = match config.http_dialect {
            Dialect::Flotte => Question::Login,
            Dialect::Emqx => Question::EmqxLogin,
        };
        Ok(Http {
            config: config.clone(),
            client: RwLock::new(client(config)?),
            login: login.map(|url| endpoint(question, "login", url)),
            rules: config
                .http_rules_url
                .as_ref()
                .map(|url| endpoint(Question::Rules, "rules", url)),
            turns: Arc::new(Semaphore::new(config.http_max_requests as usize)),
            wait,
            cache: Cache::new(config.http_cache_size.as_usize()),
        })
    }

    /// Reads the files again; blocks. An error changes nothing. Cached answers then count only while the service is away.
    pub fn reload(&self) -> Result<(), SetupError> {
        *self.client.write() = client(&self.config)?;
        self.cache.outdate();
        Ok(())
    }

    pub(super) fn outages(&self) -> impl Iterator<Item = String> {
        let endpoints = self.login.iter().chain(&self.rules);
        endpoints.filter_map(|endpoint| endpoint.service.outage())
    }

    /// Whether the latest request for a login failed.
    pub(super) fn is_away(&self) -> bool {
        self.login
            .as_ref()
            .is_some_and(|login| login.service.is_failing())
    }

    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.config.http_timeout_ms.into())
    }

    /// Asks about a client, unless it has no credentials at all. A service for EMQX may decide by the client id alone.
    pub(super) async fn log_in(&self, attempt: &Attempt<'_>) -> Verdict {
        let password = attempt.password.filter(|password| !password.is_empty());
        let has_credentials =
            attempt.name().or(attempt.certificate).is_some() || password.is_some();
        let Some(login) = self
            .login
            .as_ref()
            .filter(|login| has_credentials || login.question == Question::EmqxLogin)
        else {
            return Ok(None);
        };
        let mut request = request(attempt, attempt.name());
        match password.map(std::str::from_utf8).transpose() {
            Ok(text) => request["password"] = json!(text),
            Err(_) => {
                request["password"] = Value::Null;
                request["password_base64"] = json!(password.map(|bytes| STANDARD.encode(bytes)));
            }
        }
        let default_user = default_user(attempt, message::checks_name(&self.config));
        let needs_user = default_user.err();
        let grant = match self.ask(login, attempt, &request, needs_user).await? {
            Answer::Allow(grant) => grant,
            Answer::Ignore => return Ok(None),
            Answer::Deny => {
                return Err(refusal(
                    ReasonCode::BadUserNameOrPassword,
                    "the service denies the login",
                ));
            }
        };
        let user = grant.user.or_else(|| default_user.ok()?.map(Into::into));
        Ok(Some(Identity {
            rules: grant.rules,
            ends_at_ms: grant.ends_at_ms,
            ..Identity::new(user, Proof::Http)
        }))
    }

    /// Asks for the rules of a client that has logged in without any, if its method is one of `rules_for`.
    pub(super) async fn add_rules(
        &self,
        attempt: &Attempt<'_>,
        identity: &mut Identity,
    ) -> Result<(), AuthError> {
        let is_wanted = |method: &Method| {
            identity.rules.is_none() && self.config.http_rules_for.contains(method)
        };
        let (Some(rules), Some(method)) = (&self.rules, identity.proof.method().filter(is_wanted))
        else {
            return Ok(());
        };
        let mut request = request(attempt, identity.username.as_deref());
        request["method"] = json!(method.as_str());
        if let Some(of_token) = &identity.client {
            request["client_id"] = json!(of_token.as_str());
        }
        let Answer::Allow(grant) = self.ask(rules, attempt, &request, None).await? else {
            return Err(refusal(
                ReasonCode::NotAuthorized,
                "the service for rules denies the client",
            ));
        };
        identity.rules = grant.rules;
        Ok(())
    }

    /// Takes the answer from the cache or from the service. `needs_user` says why an `allow` must name the user, if it must.
    async fn ask(
        &self,
        endpoint: &Arc<Endpoint>,
        attempt: &Attempt<'_>,
        request: &Value,
        needs_user: Option<&'static str>,
    ) -> Result<Answer, AuthError> {
        let (config, service) = (&self.config, &endpoint.service);
        let username = request["username"].as_str();
        let key = self.cache.key(request.to_string().as_bytes());
        let reuse = |body: Option<Bytes>, age: &'static str| {
            let answer = endpoint.question.read(200, &body?, wall_ms()).ok();
            let answer = answer.filter(|answer| matches!(answer, Answer::Allow(_)))?;
            counter!("flotte_auth_cached_total", "service" => service.name(), "auth_service" => service.name(), "age" => age)
                .increment(1);
            Some(answer)
        };
        let seconds = |seconds: u32| Duration::from_secs(seconds.into());
        let fresh = self.cache.fresh(&key, seconds(config.http_cache_s));
        if let Some(answer) = reuse(fresh, "fresh") {
            return Ok(answer);
        }
        let falls_back = config.http_when_away == WhenAway::Cached;
        let stale = || self.cache.stale(&key, seconds(config.http_stale_s));
        let away =
            || reuse(stale().filter(|_| falls_back), "stale").ok_or_else(|| unavailable(AWAY));
        let message = endpoint.message(config, attempt, request)?;
        // Clients can fill the queue themselves, so a full queue is no outage.
        let turn = tokio::time::timeout(self.wait, Arc::clone(&self.turns).acquire_owned());
        let Ok(turn) = turn.await else {
            service.count("busy");
            return Err(unavailable(
                "too many clients wait for the service: see `auth.http.max_requests`",
            ));
        };
        if !endpoint.breaker.lock().admit(Instant::now()) {
            service.count("paused");
            return away();
        }
        let sender = Sender {
            network: network(attempt.peer.ip()),
            known_user: stale().and(username).map(str::to_owned),
        };
        let (endpoint, client) = (Arc::clone(endpoint), self.client.read().clone());
        // The service goes on working after a client has left, so the request keeps its turn.
        let call = tokio::spawn(async move {
            let _turn = turn;
            endpoint.call(&client, &message, sender, needs_user).await
        });
        let failed = "the service failed at this request";
        match call.await.map_err(|_| unavailable(failed))? {
            Ok((answer, body)) => {
                match answer {
                    Answer::Allow(_) if falls_back || config.http_cache_s > 0 => {
                        self.cache.insert(key, &body)
                    }
                    _ => self.cache.remove(&key),
                }
                Ok(answer)
            }
            Err(failure @ (Failure::Timeout(_) | Failure::Away(_))) => {
                away().map_err(|error| error.with_detail(failure))
            }
            Err(failure @ Failure::Error(_)) => Err(unavailable(failed).with_detail(failure)),
            Err(failure @ Failure::BadAnswer(_)) => {
                self.cache.remove(&key);
                Err(unavailable("the answer of the service is invalid").with_detail(failure))
            }
        }
    }
}

impl Endpoint {
    fn message(
        &self,
        config: &Config,
        attempt: &Attempt<'_>,
        request: &Value,
    ) -> Result<Message, AuthError> {
        if self.question == Question::Rules {
            return Ok(message::json(request));
        }
        let why = "the credentials are not UTF-8, or do not fit into `auth.http.url`";
        message::login(config, attempt, request)
            .ok_or_else(|| refusal(ReasonCode::BadUserNameOrPassword, why))
    }

    /// Sends a request, and tells the breaker how it went. Returns the answer and its bytes.
    async fn call(
        &self,
        client: &Client,
        message: &Message,
        sender: Sender,
        needs_user: Option<&str>,
    ) -> Result<(Answer, Bytes), Failure> {
        let read = |status: http::StatusCode, body: Bytes| match (
            self.question.read(status.as_u16(), &body, wall_ms())?,
            needs_user,
        ) {
            (Answer::Allow(Grant { user: None, .. }), Some(why)) => {
                Err(format!("this `allow` needs `user`: {why}"))
            }
            // The cache reads a body as that of status 200.
            (answer, _) if status == 204 => {
                Ok((answer, Bytes::from_static(br#"{"result":"allow"}"#)))
            }
            (answer, _) => Ok((answer, body)),
        };
        let result = self.service.call(client, message, read).await;
        let mut breaker = self.breaker.lock();
        match &result {
            Err(Failure::Timeout(_) | Failure::Away(_)) => breaker.handle_failure(Instant::now()),
            Err(Failure::Error(_)) => breaker.handle_error(sender, Instant::now()),
            // An invalid answer may concern one client only, so it does not open the breaker.
            Ok(_) | Err(Failure::BadAnswer(_)) => breaker.handle_answer(),
        }
        result
    }
}

/// Whether the service gave no answer at all, so that `when_away` applies.
pub(super) fn is_outage(error: &AuthError) -> bool {
    matches!(error, AuthError::By { why: AWAY, .. })
}

/// The user of a client whose `allow` names none. The error says why the service must name one. `is_checked` says that an
/// `allow` vouches for the name in CONNECT.
fn default_user<'a>(
    attempt: &Attempt<'a>,
    is_checked: bool,
) -> Result<Option<&'a str>, &'static str> {
    match (attempt.name(), attempt.certificate) {
        // A token must not become the user name, which is logged and replicated.
        (Some(name), certificate) if Token::is_in(name) => certificate
            .map(Some)
            .ok_or("the user name in CONNECT is a token"),
        (Some(name), Some(certificate)) if name != certificate && !is_checked => {
            Err("CONNECT and the certificate have different names")
        }
        (name, certificate) => Ok(name.or(certificate)),
    }
}

fn client(config: &Config) -> Result<Client, SetupError> {
    let headers = config.http_headers_file.as_deref();
    let headers = headers.map(|path| flotte_http::read_headers("auth.http.headers_file", path));
    Client::new(
        config.http_url.iter().chain(&config.http_rules_url),
        "auth.http.ca",
        config.http_ca.as_deref(),
        headers.transpose()?.unwrap_or_default(),
        config.http_max_requests as usize,
        flotte_http::Proxied::WithTls,
    )
}

/// The fields that both requests have. The client's port is left out: it would make each request new to the cache.
fn request(attempt: &Attempt<'_>, username: Option<&str>) -> Value {
    let has_address = attempt.listener.protocol != Protocol::Unix;
    json!({
        "username": username,
        "client_id": attempt.client,
        "certificate": attempt.certificate,
        "address": has_address.then(|| attempt.peer.ip().to_canonical()),
        "listener": attempt.listener.name.as_str(),
    })
}

fn refusal(reason: ReasonCode, why: &'static str) -> AuthError {
    AuthError::by(Method::Http, reason, why)
}

fn unavailable(why: &'static str) -> AuthError {
    refusal(ReasonCode::ServerUnavailable, why)
}
