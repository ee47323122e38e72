//! A blocking HTTP client for the admin API. It uses the socket in a node's data directory, or the admin port.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::Agent;
use ureq::config::Config;
use ureq::http::StatusCode;
use ureq::unversioned::resolver::DefaultResolver;

use super::socket::SocketConnector;
use crate::interface::model::{Problem, Ready};
use crate::interface::{Exit, Failure, SOCKET};
use crate::text_file;
use crate::unix_socket;

/// The default timeout of a request.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Used if no node is specified and the local socket is unreachable.
const DEFAULT_URL: &str = "http://127.0.0.1:8080";
/// The size limit of a response body.
const ANSWER_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The size limit of a token file, which has one line.
const TOKEN_FILE_BYTES_MAX: u64 = 64 * 1024;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum CtlError {
    #[error("{url} cannot be reached: {reason}")]
    Unreachable { url: String, reason: String },
    #[error("{0}")]
    Refused(String),
    /// The resource does not exist (404).
    #[error("{0}")]
    Unknown(String),
    #[error("{url} does not answer like a Flotte node: {reason}")]
    Unexpected { url: String, reason: String },
    #[error("invalid URL {url:?}: {reason}")]
    BadUrl { url: String, reason: String },
    #[error("{}: the token cannot be read: {reason}", path.display())]
    Token { path: PathBuf, reason: String },
    #[error("the result cannot be written: {0}")]
    Output(#[source] std::io::Error),
}

impl Failure for CtlError {
    fn exit(&self) -> Exit {
        match self {
            Self::Unreachable { .. } | Self::Unexpected { .. } => Exit::Unreachable,
            Self::Refused(_) | Self::Unknown(_) => Exit::Refused,
            Self::BadUrl { .. } | Self::Token { .. } => Exit::Usage,
            Self::Output(_) => Exit::DiskFailed,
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
#[derive(Debug)]
pub struct Api {
    agent: Agent,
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
    /// Creates a client. No request is sent yet.
    pub fn new(target: &Target, token_file: Option<&Path>) -> Result<Self, CtlError> {
        let authorization = token_file
            .map(read_token)
            .transpose()?
            .map(|token| format!("Bearer {token}"));
        let (url, no_socket) = match target {
            Target::Url(url) => (url.as_str(), None),
            Target::DataDir(dir) => return Ok(Self::at_socket(dir.join(SOCKET), authorization)),
            Target::Near(dir) => {
                let path = dir.join(SOCKET);
                match unix_socket::connect(&path) {
                    Ok(_) => return Ok(Self::at_socket(path, authorization)),
                    Err(error) => (DEFAULT_URL, Some(format!("{}: {error}", path.display()))),
                }
            }
        };
        check_url(url)?;
        Ok(Self {
            agent: config().new_agent(),
            url: url.trim_end_matches('/').to_owned(),
            socket: None,
            no_socket,
            authorization,
        })
    }

    fn at_socket(path: PathBuf, authorization: Option<String>) -> Self {
        let connector = SocketConnector(path.clone());
        Self {
            agent: Agent::with_parts(config(), connector, DefaultResolver::default()),
            url: "http://127.0.0.1".to_owned(),
            socket: Some(path),
            no_socket: None,
            authorization,
        }
    }

    /// The socket path or URL, for display.
    pub fn target(&self) -> String {
        match &self.socket {
            Some(path) => path.display().to_string(),
            None => self.url.clone(),
        }
    }

    /// `GET /readyz`: whether the node serves clients, and why not.
    pub fn ready(&self) -> Result<Ready, CtlError> {
        let answer = self.agent.get(format!("{}/readyz", self.url)).call();
        let (_, text) = self.read(answer)?;
        serde_json::from_str(&text).map_err(|error| self.unexpected(&error))
    }

    /// `GET /api/v1{path}`.
    pub fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<T, CtlError> {
        let mut request = self
            .agent
            .get(self.url_of(path))
            .query_pairs(query.iter().copied());
        if let Some(authorization) = &self.authorization {
            request = request.header("Authorization", authorization);
        }
        let text = self.answer(request.call())?;
        serde_json::from_str(&text).map_err(|error| self.unexpected(&error))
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
        let mut request = self
            .agent
            .post(self.url_of(path))
            .config()
            .timeout_global(Some(limit))
            .build()
            .content_type("application/json");
        if let Some(authorization) = &self.authorization {
            request = request.header("Authorization", authorization);
        }
        let text = self.answer(request.send(body.to_string()))?;
        serde_json::from_str(&text).map_err(|error| self.unexpected(&error))
    }

    /// `DELETE /api/v1{path}`.
    pub fn delete(&self, path: &str) -> Result<(), CtlError> {
        let mut request = self.agent.delete(self.url_of(path));
        if let Some(authorization) = &self.authorization {
            request = request.header("Authorization", authorization);
        }
        self.answer(request.call()).map(|_| ())
    }

    fn url_of(&self, path: &str) -> String {
        format!("{}/api/v1{path}", self.url)
    }

    /// Returns the body of a successful response. Any other status becomes an error with the node's explanation.
    fn answer(
        &self,
        answer: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
    ) -> Result<String, CtlError> {
        let (status, text) = self.read(answer)?;
        if status.is_success() {
            return Ok(text);
        }
        let why = match serde_json::from_str::<Problem>(&text) {
            Ok(Problem {
                title,
                detail: Some(detail),
                ..
            }) => format!("{title}: {detail}"),
            Ok(Problem { title, .. }) => title,
            Err(_) => format!("{} answers {status}", self.target()),
        };
        Err(match status {
            StatusCode::NOT_FOUND => CtlError::Unknown(why),
            _ => CtlError::Refused(why),
        })
    }

    /// Reads the status and body of any response.
    fn read(
        &self,
        answer: Result<ureq::http::Response<ureq::Body>, ureq::Error>,
    ) -> Result<(StatusCode, String), CtlError> {
        let failed = |error: ureq::Error| match error {
            ureq::Error::BadUri(_) | ureq::Error::Http(_) => CtlError::BadUrl {
                url: self.url.clone(),
                reason: error.to_string(),
            },
            ureq::Error::Protocol(_) => self.unexpected(&error),
            _ => CtlError::Unreachable {
                url: self.target(),
                reason: match &self.no_socket {
                    Some(why) => format!("{error} (also tried {why})"),
                    None => error.to_string(),
                },
            },
        };
        let mut answer = answer.map_err(failed)?;
        let body = answer.body_mut().with_config().limit(ANSWER_BYTES_MAX);
        let text = body.read_to_string().map_err(failed)?;
        Ok((answer.status(), text))
    }

    /// Builds the error for a response that does not look like a Flotte node's.
    pub fn unexpected(&self, reason: &dyn std::fmt::Display) -> CtlError {
        CtlError::Unexpected {
            url: self.target(),
            reason: reason.to_string(),
        }
    }
}

fn config() -> Config {
    Agent::config_builder()
        .http_status_as_error(false)
        .timeout_global(Some(ANSWER_TIMEOUT))
        .max_redirects(0)
        // Ignore proxy settings: the admin port is never behind a forward proxy.
        .proxy(None)
        .user_agent(concat!("flotte/", env!("CARGO_PKG_VERSION")))
        .build()
}

fn check_url(url: &str) -> Result<(), CtlError> {
    let reason = if url.starts_with("http://") {
        return Ok(());
    } else if url.starts_with("https://") {
        "https is not available in this version"
    } else {
        "it has to begin with http://"
    };
    Err(CtlError::BadUrl {
        url: url.to_owned(),
        reason: reason.to_owned(),
    })
}

fn read_token(path: &Path) -> Result<String, CtlError> {
    let failed = |reason: String| CtlError::Token {
        path: path.to_owned(),
        reason,
    };
    let text = text_file::read(path, TOKEN_FILE_BYTES_MAX);
    let text = text.map_err(|error| failed(error.to_string()))?;
    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(failed(
            "it has to be one line of printable characters".to_owned(),
        ));
    }
    Ok(token.to_owned())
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
