//! What all authentication methods share: the question and the answers.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotte_config as config;
use flotte_config::auth::{Method, Placeholder};
use flotte_mqtt::ClientId;
use flotte_mqtt::reason::ReasonCode;
use serde_json::Value;

use super::acl::{Account, OwnRules};

/// The longest user name that a token or the HTTP service may give.
const USER_BYTES_MAX: usize = 1_024;
/// The header of every token is longer than this.
const TOKEN_START_BYTES: usize = 16;

/// The credentials and origin of a connecting client. It holds secrets, so it has no `Debug`.
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    pub listener: &'a config::listener::Config,
    pub username: Option<&'a str>,
    pub password: Option<&'a [u8]>,
    /// The identity from the client's verified certificate.
    pub certificate: Option<&'a str>,
    /// The client identifier in CONNECT. Empty if the client asks for one.
    pub client: &'a str,
    pub peer: SocketAddr,
}

/// Who a client is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The authenticated user name. `None` for an anonymous client, even if its CONNECT has a name.
    pub username: Option<Arc<str>>,
    pub proof: Proof,
    /// The client identifier that the token is for.
    pub client: Option<ClientId>,
    pub rules: Option<OwnRules>,
    /// When the login expires, in ms since the Unix epoch.
    pub ends_at_ms: Option<u64>,
    /// Set if the cluster stores the user.
    pub account: Option<Arc<Account>>,
    /// The hash that the password fits, if the user still has an older one.
    pub renewed_hash: Option<Arc<str>>,
}

/// How a client proved who it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    /// The client was accepted without authentication.
    Anonymous,
    PasswordFile,
    Cluster,
    Certificate,
    Jwt,
    Http,
    /// `sn.users` names the user of the client's address and identifier.
    Address,
    /// The client has proved a key of `sn.psk_file`.
    Psk,
}

/// The answer of a method: yes, "not mine" (`Ok(None)`), or no.
pub(super) type Verdict = Result<Option<Identity>, AuthError>;

/// Why a client may not connect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// Wrong user name or password; the client does not learn which.
    #[error("bad user name or password")]
    BadCredentials,
    /// A wrong password while a later method is away. The client gets the code that an unknown user would get.
    #[error("bad password")]
    Concealed,
    /// The client sent a user name, but no configured method can verify it. The client gets the code for a wrong password.
    #[error("no method could verify the user name")]
    NoMethod,
    /// Every method of a chain with tokens or the HTTP service said "not mine".
    #[error("no method knows these credentials")]
    Unclaimed,
    /// The client sent no credentials, and the listener rejects anonymous clients.
    #[error("not authorized")]
    NotAuthorized,
    /// The queue for passwords is full, the wait timed out, or the verification itself failed.
    #[error("authentication is not available")]
    Unavailable,
    /// The cluster's users, the client's token or the HTTP service decided. `why` and `detail` are for the log, and hold no secret.
    #[error("{why}")]
    By {
        method: Method,
        reason: ReasonCode,
        why: &'static str,
        detail: String,
    },
}

impl<'a> Attempt<'a> {
    /// The user name, unless it is empty. Many clients send an empty name if none is configured.
    pub(super) fn name(&self) -> Option<&'a str> {
        self.username.filter(|name| !name.is_empty())
    }

    /// What the client has not sent is empty. `None` for a password that is not UTF-8.
    pub(super) fn fact(&self, placeholder: Placeholder) -> Option<String> {
        Some(match placeholder {
            Placeholder::Username => self.username.unwrap_or_default().into(),
            Placeholder::Password => str::from_utf8(self.password.unwrap_or_default())
                .ok()?
                .into(),
            Placeholder::ClientId => self.client.into(),
            Placeholder::Address => self.peer.ip().to_canonical().to_string(),
            Placeholder::Certificate => self.certificate.unwrap_or_default().into(),
            Placeholder::Listener => self.listener.name.to_string(),
        })
    }
}

impl Identity {
    /// An identity that has only a name.
    pub fn new(username: Option<Arc<str>>, proof: Proof) -> Self {
        Identity {
            username,
            proof,
            client: None,
            rules: None,
            ends_at_ms: None,
            renewed_hash: None,
            account: None,
        }
    }
}

impl Proof {
    /// The method that accepted the client.
    pub(super) fn method(self) -> Option<Method> {
        match self {
            Proof::Anonymous | Proof::Address | Proof::Psk => None,
            Proof::PasswordFile => Some(Method::PasswordFile),
            Proof::Cluster => Some(Method::Cluster),
            Proof::Certificate => Some(Method::Certificate),
            Proof::Jwt => Some(Method::Jwt),
            Proof::Http => Some(Method::Http),
        }
    }
}

impl AuthError {
    pub(super) fn by(method: Method, reason: ReasonCode, why: &'static str) -> Self {
        AuthError::By {
            method,
            reason,
            why,
            detail: String::new(),
        }
    }

    pub(super) fn with_detail(mut self, text: impl Display) -> Self {
        if let AuthError::By { detail, .. } = &mut self {
            *detail = text.to_string();
        }
        self
    }

    /// The code for the client: 0x86 (3.x: 4), 0x87 (5) or 0x88 (3).
    pub fn reason(&self) -> ReasonCode {
        match self {
            AuthError::BadCredentials | AuthError::NoMethod | AuthError::Unclaimed => {
                ReasonCode::BadUserNameOrPassword
            }
            AuthError::NotAuthorized => ReasonCode::NotAuthorized,
            AuthError::Unavailable | AuthError::Concealed => ReasonCode::ServerUnavailable,
            AuthError::By { reason, .. } => *reason,
        }
    }

    /// The deciding method and the result, for the log.
    pub fn log_fields(&self) -> (&'static str, &'static str) {
        match self {
            AuthError::NoMethod => ("none", "no method could verify the user name"),
            AuthError::Unclaimed => ("none", "no method knows these credentials"),
            AuthError::By { method, why, .. } => (method.as_str(), why),
            error => error.labels(),
        }
    }

    /// More about the cause, for the log. May be empty.
    pub fn detail(&self) -> &str {
        match self {
            AuthError::By { detail, .. } => detail,
            _ => "",
        }
    }

    /// The deciding method and the result, as metric labels.
    pub(super) fn labels(&self) -> (&'static str, &'static str) {
        let method = match self {
            AuthError::NotAuthorized => "anonymous",
            AuthError::Unclaimed => "none",
            AuthError::By { method, .. } => method.as_str(),
            _ => "password-file",
        };
        let result = match self.reason() {
            ReasonCode::NotAuthorized => "not_authorized",
            ReasonCode::ServerUnavailable if *self != AuthError::Concealed => "unavailable",
            _ => "bad_credentials",
        };
        (method, result)
    }
}

/// The user name of a CONNECT as it may be logged.
pub fn shown_name(name: &str) -> &str {
    if may_be_token(name) {
        "(a token)"
    } else {
        name
    }
}

/// Whether a user name may hold a token, even one that is cut off or has a prefix. It is a guess, and only for the log. A token
/// begins with a JSON object in base64.
fn may_be_token(name: &str) -> bool {
    let begins_object = |part: &[u8]| {
        let text = URL_SAFE_NO_PAD.decode(part).unwrap_or_default();
        let rest = text.strip_prefix(b"{").filter(|rest| rest.is_ascii());
        rest.is_some_and(|rest| rest.trim_ascii_start().starts_with(b"\""))
    };
    let mut parts = name.as_bytes().windows(TOKEN_START_BYTES);
    parts.any(|part| part.starts_with(b"e") && begins_object(part))
}

/// Reads a user name from a claim or an answer: a text or a whole number.
pub(super) fn user_from(value: &Value) -> Option<Arc<str>> {
    let text = match value {
        Value::String(text) => text.clone(),
        _ => value.as_u64()?.to_string(),
    };
    let is_valid = (1..=USER_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control);
    is_valid.then(|| text.into())
}

/// Reads seconds since the Unix epoch, which may have a fraction, and returns ms. The cast saturates.
pub(super) fn time_from(value: &Value) -> Option<u64> {
    value.as_f64().map(|seconds| (seconds * 1_000.0) as u64)
}
