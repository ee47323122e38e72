//! Errors as problem documents (RFC 9457), for `--json`.

use std::fmt;

use flotte_api::problem::{ErrorKind, Problem};
use http::StatusCode;
use serde_json::{Value, json};

use super::CtlError;

/// An error response of a node.
#[derive(Debug)]
pub struct Rejection {
    /// The explanation for people.
    text: String,
    /// The node's problem document, with all its fields.
    document: Value,
}

impl Rejection {
    /// Reads the response of the node at `target`. A proxy may answer with something other than a problem document.
    pub(crate) fn new(target: &str, status: StatusCode, body: &str) -> Self {
        let sent: Value = serde_json::from_str(body).unwrap_or_default();
        let Ok(Problem { title, detail, .. }) = serde_json::from_value(sent.clone()) else {
            let text = format!("{target} answers {status}");
            let document = document(status, &text);
            return Self { text, document };
        };
        Self {
            text: detail.map_or(title.clone(), |detail| format!("{title}: {detail}")),
            document: sent,
        }
    }

    /// Whether the caller lacks a token or a role.
    pub(crate) fn is_of_login(&self) -> bool {
        matches!(self.document["status"].as_u64(), Some(401 | 403))
    }

    /// Whether the node finds the content of the request invalid.
    pub(crate) fn is_of_request(&self) -> bool {
        self.document["status"] == 400 || self.document["kind"] == json!(ErrorKind::LanesAreFixed)
    }

    /// Whether a request to a device has timed out.
    pub(crate) fn is_of_silent_device(&self) -> bool {
        self.document["kind"] == json!(ErrorKind::DeviceSilent)
    }

    /// The response that a node would give to a request that is too large to send.
    pub(crate) fn too_large(detail: &str) -> Self {
        Self {
            text: detail.to_owned(),
            document: document(StatusCode::PAYLOAD_TOO_LARGE, detail),
        }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.text)
    }
}

impl CtlError {
    /// What `--json` prints. An error that is not from a node gets the status that a proxy would give it. `None` if stdout has
    /// the answer already, or cannot be written.
    pub(crate) fn document(&self) -> Option<Value> {
        let status = match self {
            Self::Rejected(why) | Self::Unknown(why) => return Some(why.document.clone()),
            Self::Negative(_) | Self::Output(_) => return None,
            Self::Unreachable { .. } => StatusCode::SERVICE_UNAVAILABLE,
            Self::Unexpected { .. } => StatusCode::BAD_GATEWAY,
            Self::Refused(_) => StatusCode::CONFLICT,
            Self::BadUrl { .. } | Self::Credentials(_) | Self::File { .. } => {
                StatusCode::BAD_REQUEST
            }
        };
        Some(document(status, &self.to_string()))
    }
}

fn document(status: StatusCode, detail: &str) -> Value {
    json!(Problem {
        uri: "about:blank".into(),
        kind: None,
        title: status.canonical_reason().unwrap_or("Failed").into(),
        status: status.as_u16(),
        detail: Some(detail.into()),
        published: None,
    })
}
