//! Keeps the keys of `auth.jwt.jwks_url` in memory. One task fetches them: periodically, and when a token needs a key that is
//! unknown. A failed fetch changes nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotte_config::auth::Config;
use flotte_config::{SetupError, Url};
use flotte_http::Proxied;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::timeout;

use super::keys::{KeySet, SET_MAX};
use crate::service::{Client, Message, Service};

/// Clients cause at most one fetch in this time. A failed fetch is also repeated after it.
const PAUSE: Duration = Duration::from_secs(5);

pub(super) struct Remote {
    pub service: Service,
    client: RwLock<Client>,
    /// Empty until the first fetch succeeds. The lock guards only the pointer.
    keys: RwLock<Arc<KeySet>>,
    has_fetched: AtomicBool,
    every: Duration,
    /// True while a fetch is wanted or under way.
    fetching: watch::Sender<bool>,
    /// When a client last caused a fetch, and for which `kid`.
    asked: Mutex<Option<(Instant, Option<String>)>>,
}

impl Remote {
    pub fn new(config: &Config, url: &Url) -> Result<Self, SetupError> {
        Ok(Remote {
            service: Service::new(
                "jwks",
                url,
                config.jwt_jwks_timeout_ms,
                SET_MAX,
                "the keys in memory stay in use, if there are any",
            ),
            client: RwLock::new(client(config, url)?),
            keys: RwLock::default(),
            has_fetched: AtomicBool::new(false),
            every: Duration::from_secs(config.jwt_jwks_refresh_s.into()),
            fetching: watch::Sender::new(true),
            asked: Mutex::default(),
        })
    }

    pub fn keys(&self) -> Arc<KeySet> {
        Arc::clone(&self.keys.read())
    }

    /// Whether a fetch has succeeded. It may have brought an empty set.
    pub fn has_fetched(&self) -> bool {
        self.has_fetched.load(Ordering::Acquire)
    }

    /// Reads the CAs again, and starts a fetch; blocks.
    pub fn reload(&self, config: &Config) -> Result<(), SetupError> {
        *self.client.write() = client(config, self.service.url())?;
        self.fetching.send_replace(true);
        Ok(())
    }

    /// Waits for the fetch under way, or starts one if the rate allows. Returns whether the keys are current for this `kid`: a
    /// fetch has succeeded since a token with it came.
    pub async fn refresh(&self, kid: Option<&str>) -> bool {
        let mut fetching = self.fetching.subscribe();
        let is_asked = {
            let mut asked = self.asked.lock();
            match &*asked {
                _ if *fetching.borrow() => true,
                Some((at, wanted)) if at.elapsed() < PAUSE => wanted.as_deref() == kid,
                _ => {
                    *asked = Some((Instant::now(), kid.map(str::to_owned)));
                    self.fetching.send_replace(true);
                    true
                }
            }
        };
        let ended = timeout(
            self.service.timeout(),
            fetching.wait_for(|fetching| !fetching),
        );
        let has_ended = ended.await.is_ok();
        is_asked && has_ended && !self.service.is_failing()
    }

    /// Fetches the keys again and again. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut wanted = self.fetching.subscribe();
        loop {
            self.fetching.send_replace(true);
            let client = self.client.read().clone();
            let pause = match self.service.call(&client, &Message::default(), read).await {
                Ok(keys) => {
                    *self.keys.write() = Arc::new(keys);
                    self.has_fetched.store(true, Ordering::Release);
                    self.every
                }
                Err(_) => self.every.min(PAUSE),
            };
            self.fetching.send_replace(false);
            let _ = timeout(pause, wanted.wait_for(|wanted| *wanted)).await;
        }
    }
}

fn client(config: &Config, url: &Url) -> Result<Client, SetupError> {
    // RFC 7517 has its own media type, and some issuers answer only to one of the two.
    let types = HeaderValue::from_static("application/jwk-set+json, application/json");
    Client::new(
        [url],
        "auth.jwt.jwks_ca",
        config.jwt_jwks_ca.as_deref(),
        HeaderMap::from_iter([(header::ACCEPT, types)]),
        1,
        Proxied::All,
    )
}

fn read(status: StatusCode, body: Bytes) -> Result<KeySet, String> {
    match status {
        StatusCode::OK => KeySet::published(&body),
        _ => Err(format!("status {status}")),
    }
}
