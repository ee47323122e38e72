//! The API to download a backup of the cluster.

pub(crate) mod restore;

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use flotte_cluster::backup::Error;
use futures::stream;
use tokio::time::sleep;

use crate::context::Context;
use crate::problem::{ErrorKind, problem};

/// How long the caller gets to read the last record of a failed backup, which holds the reason. An error in the body discards what
/// the server has not sent yet.
const REASON_WITHIN: Duration = Duration::from_secs(10);

/// Streams the file. After a failure the connection is closed before the body is complete, so that every HTTP client notices.
pub(crate) async fn backup(State(context): State<Context>) -> Response {
    let pieces = match context.shared.cluster().backups().write().await {
        Ok(pieces) => pieces,
        Err(error) => return refusal(ErrorKind::NoBackup, &error),
    };
    let state = (pieces, context.controls.stop);
    let pieces = stream::unfold(state, async |(mut pieces, stop)| {
        let piece = pieces.recv().await?;
        if piece.is_err() {
            stop.run_until_cancelled(sleep(REASON_WITHIN)).await;
        }
        Some((piece, (pieces, stop)))
    });
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, Body::from_stream(pieces)).into_response()
}

/// The problem document for a backup or restore that fails before its answer begins.
pub(crate) fn refusal(kind: ErrorKind, error: &Error) -> Response {
    let status = match error {
        Error::NotServing | Error::Group { .. } => StatusCode::SERVICE_UNAVAILABLE,
        Error::Level(_)
        | Error::Unfinished
        | Error::Moving
        | Error::NotEmpty { .. }
        | Error::Ban(_)
        | Error::Users(_)
        | Error::HasSinks
        | Error::EarlySinks(_)
        | Error::Repeated
        | Error::Sealed(_)
        | Error::Superseded => StatusCode::CONFLICT,
        Error::DiskFull | Error::Copy(_) => StatusCode::INSUFFICIENT_STORAGE,
        Error::File(_) => StatusCode::BAD_REQUEST,
    };
    problem(status, kind, &error.to_string())
}
