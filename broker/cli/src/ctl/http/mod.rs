//! A blocking HTTP client for the admin API. It uses the socket in a node's data directory, or the admin port.

pub(crate) mod credentials;
pub(crate) mod rejection;

use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotte_api::status::Ready;
use flotte_api::{Exit, Failure, SOCKET};
use flotte_http::blocking::{Client, Download, is_malformed};
use flotte_transport::unix_socket;
use http::{Request, StatusCode, Uri, request};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::http::credentials::{Credentials, CredentialsError, explain_tls};
use super::http::rejection::Rejection;

/// The default timeout of a request.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Used if no node is specified and the local socket is unreachable.
const DEFAULT_URL: &str = "http://127.0.0.1:8080";
/// The size limit of a response body.
const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum CtlError {
    #[error("{url} cannot be reached: {reason}")]
    Unreachable { url: String, reason: String },
    #[error("{0}")]
    Refused(String),
    /// The node answered with an error other than 404.
    #[error("{0}")]
    Rejected(Rejection),
    /// The resource does not exist (404).
    #[error("{0}")]
    Unknown(Rejection),
    /// The command has printed its answer, and that answer means a failure.
    #[error("{0}")]
    Negative(String),
    #[error("{url} does not answer like a Flotte node: {reason}")]
    Unexpected { url: String, reason: String },
    #[error("invalid URL {url:?}: {reason}")]
    BadUrl { url: String, reason: String },
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// A file that the user has named cannot be used.
    #[error("{name}: {reason}")]
    File {
        name: String,
        reason: String,
        exit: Exit,
    },
    #[error("the result cannot be written: {0}")]
    Output(#[source] std::io::Error),
}

impl Failure for CtlError {
    fn exit(&self) -> Exit {
        match self {
            Self::Unreachable { .. } | Self::Unexpected { .. } => Exit::Unreachable,
            Self::Rejected(why) if why.is_of_silent_device() => Exit::TimedOut,
            Self::Refused(_) | Self::Rejected(_) | Self::Unknown(_) | Self::Negative(_) => {
                Exit::Refused
            }
            Self::BadUrl { .. } | Self::Credentials(_) => Exit::Usage,
            Self::Output(_) => Exit::DiskFailed,
            Self::File { exit, .. } => *exit,
        }
    }
}

/// The node to send requests to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// The node with this admin URL.
    Url(String),
    /// The node that uses this data directory, without a fallback.
    DataDir(PathBuf),
    /// The node that uses this data directory, with the default URL as a fallback.
    Near(PathBuf),
}

/// The admin API of one node.
pub struct Api {
    client: Client,
    /// Without a slash at the end.
    url: String,
    /// The unix socket to use. With `None`, requests go to `url`.
    socket: Option<PathBuf>,
    /// The socket's connection error, if the client fell back to the default URL.
    no_socket: Option<String>,
    /// The value of the header `Authorization`.
    authorization: Option<String>,
}

impl Api {
    /// Creates a client. No request is sent yet. The token goes only to a URL that the user has named: a socket needs none, and any
    /// local user may listen at the default URL.
    pub fn new(target: &Target, credentials: &Credentials) -> Result<Self, CtlError> {
        let (url, no_socket, token) = match target {
            Target::Url(url) => (url.as_str(), None, credentials.token()?),
            Target::DataDir(dir) => return Ok(Self::at_socket(dir.join(SOCKET))),
            Target::Near(dir) => {
                let path = dir.join(SOCKET);
                match unix_socket::connect(&path) {
                    Ok(_) => return Ok(Self::at_socket(path)),
                    Err(error) => (
                        DEFAULT_URL,
                        Some(format!("{}: {error}", path.display())),
                        None,
                    ),
                }
            }
        };
        let tls = match url.split_once("://") {
            Some(("http", _)) => None,
            Some(("https", _)) => Some(credentials.tls()?),
            _ => {
                return Err(CtlError::BadUrl {
                    url: url.to_owned(),
                    reason: "it has to begin with http:// or https://".to_owned(),
                });
            }
        };
        Ok(Self {
            client: Client::tcp(tls, ANSWER_TIMEOUT),
            url: url.trim_end_matches('/').to_owned(),
            socket: None,
            no_socket,
            authorization: token.map(|token| format!("Bearer {token}")),
        })
    }

    fn at_socket(path: PathBuf) -> Self {
        Self {
            client: Client::socket(path.clone()),
            url: "http://127.0.0.1".to_owned(),
            socket: Some(path),
            no_socket: None,
            authorization: None,
        }
    }

    /// The socket path or URL, for display.
    pub fn target(&self) -> String {
        match &self.socket {
            Some(path) => path.display().to_string(),
            None => self.url.clone(),
        }
    }

    /// `GET /healthz`: succeeds if the node is alive.
    pub fn alive(&self) -> Result<(), CtlError> {
        match self.accepted(self.probe("/healthz")?)?.trim() {
            "alive" => Ok(()),
            _ => Err(self.unexpected(&"/healthz does not say \"alive\"")),
        }
    }

    /// `GET /readyz`: whether the node serves clients, and why not.
    pub fn ready(&self) -> Result<Ready, CtlError> {
        let text = match self.probe("/readyz")? {
            // The port expects TLS, and says so.
            answer @ (StatusCode::BAD_REQUEST, _) => self.accepted(answer)?,
            (_, text) => text,
        };
        self.parse(&text)
    }

    /// `GET /api/v1{path}`.
    pub fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<T, CtlError> {
        self.parse(&self.get_text(path, query)?)
    }

    fn get_text(&self, path: &str, query: &[(&str, &str)]) -> Result<String, CtlError> {
        let mut path = path.to_owned();
        for (name, value) in query {
            let separator = if path.contains('?') { '&' } else { '?' };
            path += &format!("{separator}{name}={}", path_segment(value));
        }
        self.accepted(self.fetch(self.request("GET", &path), Bytes::new(), ANSWER_TIMEOUT)?)
    }

    /// `POST /api/v1{path}` with a JSON document.
    pub fn post<T: DeserializeOwned>(&self, path: &str, body: &Value) -> Result<T, CtlError> {
        self.post_within(path, body, ANSWER_TIMEOUT)
    }

    /// Like `post`, with `limit` as the timeout.
    pub fn post_within<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<T, CtlError> {
        self.send(self.request("POST", path), body, limit)
    }

    /// Like `post_within`, but it fails if the object exists.
    pub fn create<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<T, CtlError> {
        self.send(
            self.request("POST", path).header("If-None-Match", "*"),
            body,
            limit,
        )
    }

    fn send<T: DeserializeOwned>(
        &self,
        request: request::Builder,
        body: &Value,
        limit: Duration,
    ) -> Result<T, CtlError> {
        let request = request.header("Content-Type", "application/json");
        self.parse(&self.accepted(self.fetch(request, body.to_string().into(), limit)?)?)
    }

    /// `DELETE /api/v1{path}`.
    pub fn delete(&self, path: &str) -> Result<(), CtlError> {
        self.delete_within(path, ANSWER_TIMEOUT)
    }

    /// Like `delete`, with `limit` as the timeout.
    pub fn delete_within(&self, path: &str, limit: Duration) -> Result<(), CtlError> {
        let answer = self.fetch(self.request("DELETE", path), Bytes::new(), limit)?;
        self.accepted(answer).map(drop)
    }

    /// A request to `/api/v1{path}` whose body and answer are streams. Only connecting has a timeout.
    pub fn stream(
        &self,
        method: &str,
        path: &str,
        body: Option<&mut dyn Read>,
    ) -> Result<Download, CtlError> {
        let request = self.with_body(self.request(method, path), body)?;
        let (head, body) = self
            .client
            .stream(request)
            .map_err(|why| self.failed(&why))?
            .into_parts();
        if head.status.is_success() {
            return Ok(body);
        }
        // The status is enough if its explanation cannot be read.
        let text = std::io::read_to_string(body.take(ANSWER_BYTES_MAX as u64)).unwrap_or_default();
        Err(self.rejected(head.status, &text))
    }

    fn parse<T: DeserializeOwned>(&self, text: &str) -> Result<T, CtlError> {
        serde_json::from_str(text).map_err(|error| self.unexpected(&error))
    }

    fn request(&self, method: &str, path: &str) -> request::Builder {
        let request = Request::get(format!("{}/api/v1{path}", self.url)).method(method);
        match &self.authorization {
            Some(authorization) => request.header("Authorization", authorization),
            None => request,
        }
    }

    /// A probe needs no token.
    fn probe(&self, path: &str) -> Result<(StatusCode, String), CtlError> {
        self.fetch(
            Request::get(format!("{}{path}", self.url)),
            Bytes::new(),
            ANSWER_TIMEOUT,
        )
    }

    /// Returns the status and body of any response.
    fn fetch(
        &self,
        request: request::Builder,
        body: Bytes,
        limit: Duration,
    ) -> Result<(StatusCode, String), CtlError> {
        let answer = self
            .client
            .fetch(self.with_body(request, body)?, limit, ANSWER_BYTES_MAX);
        let answer = answer.map_err(|why| self.failed(&why))?;
        Ok((
            answer.status(),
            String::from_utf8_lossy(answer.body()).into(),
        ))
    }

    fn with_body<B>(&self, mut request: request::Builder, body: B) -> Result<Request<B>, CtlError> {
        let has_token = request
            .headers_ref()
            .is_some_and(|all| all.contains_key("Authorization"));
        if let Some(login) = request
            .uri_ref()
            .and_then(basic_login)
            .filter(|_| !has_token)
        {
            request = request.header("Authorization", login);
        }
        request.body(body).map_err(|error| CtlError::BadUrl {
            url: self.url.clone(),
            reason: error.to_string(),
        })
    }

    /// Returns the body of a successful response. Any other status becomes an error with the node's explanation.
    fn accepted(&self, (status, text): (StatusCode, String)) -> Result<String, CtlError> {
        if status.is_success() {
            Ok(text)
        } else {
            Err(self.rejected(status, &text))
        }
    }

    fn rejected(&self, status: StatusCode, text: &str) -> CtlError {
        let why = Rejection::new(&self.target(), status, text);
        match status {
            StatusCode::NOT_FOUND => CtlError::Unknown(why),
            _ => CtlError::Rejected(why),
        }
    }

    fn failed(&self, failure: &flotte_http::Failure) -> CtlError {
        let cause = flotte_http::root_cause(&**failure);
        if is_malformed(failure) {
            return self.unexpected(&cause);
        }
        CtlError::Unreachable {
            url: self.target(),
            reason: match &self.no_socket {
                Some(why) => format!("{cause} (also tried {why})"),
                None => explain_tls(failure).unwrap_or(cause),
            },
        }
    }

    /// Builds the error for a response that does not look like a Flotte node's.
    pub fn unexpected(&self, reason: &dyn std::fmt::Display) -> CtlError {
        CtlError::Unexpected {
            url: self.target(),
            reason: reason.to_string(),
        }
    }
}

/// The header for `USER:PASSWORD@` in a URL. A reverse proxy may ask for it.
fn basic_login(uri: &Uri) -> Option<String> {
    let (login, _) = uri.authority()?.as_str().rsplit_once('@')?;
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    Some(format!(
        "Basic {}",
        STANDARD.encode(format!("{user}:{password}"))
    ))
}

/// Percent-encodes a text, such as a client identifier, as a URL path segment.
pub fn path_segment(text: &str) -> String {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte);
    // Encode `.` and `..`, which would otherwise change the path.
    let dots = text.bytes().all(|byte| byte == b'.');
    text.bytes().fold(String::new(), |mut segment, byte| {
        if plain(byte) && !dots {
            segment.push(char::from(byte));
        } else {
            segment.push_str(&format!("%{byte:02X}"));
        }
        segment
    })
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches as _};

    use super::*;

    #[test]
    fn only_a_named_url_gets_the_token() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        std::fs::write(&file, "\u{feff}secret\r\n").unwrap();
        let words = ["ctl", "--token-file", file.to_str().unwrap()];
        let matches = Credentials::augment_args(clap::Command::new("ctl")).get_matches_from(words);
        let credentials = Credentials::from_arg_matches(&matches).unwrap();
        let sent = |target| Api::new(&target, &credentials).unwrap().authorization;
        let named = sent(Target::Url(DEFAULT_URL.into()));
        assert_eq!(named.as_deref(), Some("Bearer secret"));
        assert_eq!(sent(Target::Near(dir.path().into())), None);
        assert_eq!(sent(Target::DataDir(dir.path().into())), None);
    }
}
