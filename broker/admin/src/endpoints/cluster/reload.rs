//! The API to reload a node's files.

use axum::Json;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use flotte_api::operations::Reload;
use serde_json::json;

use crate::context::Context;
use crate::erased;
use crate::problem::{ErrorKind, problem};

/// 200 if all parts were reloaded. Otherwise 422, with the result of every part in the problem document.
pub(crate) async fn reload(State(context): State<Context>) -> Response {
    let reloader = context.reloader;
    // The reload blocks on files, and must continue if the caller disconnects.
    match erased::spawn_blocking(move || reloader.reload()).await {
        Ok(report) if report.parts.iter().all(|part| part.ok) => Json(report).into_response(),
        Ok(report) => incomplete(&report),
        Err(error) => problem(
            StatusCode::INTERNAL_SERVER_ERROR,
            ErrorKind::ReloadFailed,
            &error.to_string(),
        ),
    }
}

fn incomplete(report: &Reload) -> Response {
    let status = StatusCode::UNPROCESSABLE_ENTITY;
    let failed = report.parts.iter().filter_map(|part| {
        let error = part.error.as_ref()?;
        Some(format!("{}: {error}", part.name))
    });
    let detail: Vec<String> = failed.collect();
    let body = json!({
        "type": "about:blank",
        "title": "Reload incomplete",
        "status": status.as_u16(),
        "detail": detail.join("; "),
        "parts": report.parts,
        "restart": report.restart,
    });
    let kind = [(header::CONTENT_TYPE, "application/problem+json")];
    (status, kind, body.to_string()).into_response()
}
