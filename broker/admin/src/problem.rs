//! Errors of the API as problem documents (RFC 9457).

use axum::body::to_bytes;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use flotte_api::parse_errors::plain;
pub(crate) use flotte_api::problem::ErrorKind;
use flotte_text::visible;
use serde_json::{Value, json};

const MEDIA_TYPE: &str = "application/problem+json";
const REJECTION_CHARS_MAX: usize = 1_000;

/// A problem document.
pub(crate) fn problem(status: StatusCode, kind: ErrorKind, detail: &str) -> Response {
    problem_with(status, kind, detail, json!({}))
}

/// A problem document that also has the fields of the object `body`.
pub(crate) fn problem_with(
    status: StatusCode,
    kind: ErrorKind,
    detail: &str,
    mut body: Value,
) -> Response {
    body["type"] = "about:blank".into();
    (body["kind"], body["title"]) = (json!(kind), kind.title().into());
    (body["status"], body["detail"]) = (status.as_u16().into(), detail.into());
    (
        status,
        [(header::CONTENT_TYPE, MEDIA_TYPE)],
        body.to_string(),
    )
        .into_response()
}

/// The handler for unknown paths.
pub(crate) async fn not_found(uri: Uri) -> Response {
    problem(
        StatusCode::NOT_FOUND,
        ErrorKind::NotServed,
        &format!("{} is not served here", uri.path()),
    )
}

/// Turns the plain text with which axum rejects a method, path, query or body into a problem document.
pub(crate) async fn from_rejection(answer: Response) -> Response {
    let status = answer.status();
    let kind = answer.headers().get(header::CONTENT_TYPE);
    if !status.is_client_error() || kind.is_some_and(|kind| kind == MEDIA_TYPE) {
        return answer;
    }
    if status == StatusCode::METHOD_NOT_ALLOWED {
        let detail =
            "this path does not take this method: the header `Allow` names those that it takes";
        return problem(status, ErrorKind::WrongMethod, detail);
    }
    let text = to_bytes(answer.into_body(), usize::MAX).await;
    let text = text.unwrap_or_default();
    // The text may quote the request.
    let detail = visible::cut(&plain(&String::from_utf8_lossy(&text)), REJECTION_CHARS_MAX);
    problem(status, ErrorKind::InvalidRequest, &detail)
}
