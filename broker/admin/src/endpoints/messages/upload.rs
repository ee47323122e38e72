//! Reads a JSON body that holds a message. It may be far larger than other requests.

use std::time::Duration;

use axum::Json;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use flotte_api::parse_errors::plain;
use flotte_config::Config;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::publish_check::Invalid;
use crate::erased;

/// A byte of a payload takes up to six bytes in JSON, as in `\u0001`.
const ESCAPE_BYTES: usize = 6;
/// Space in a body for field names and white space.
const SYNTAX_BYTES: usize = 64 << 10;
/// A body up to this size is read and parsed at once.
const SMALL_BYTES: u64 = 16 << 10;
/// How long a caller may take to send the body.
const UPLOAD_MAX: Duration = Duration::from_secs(60);

/// Limits the large bodies in memory.
static LARGE: Semaphore = Semaphore::const_new(64);

/// Hold it for as long as the message.
pub(super) type Turn = Option<SemaphorePermit<'static>>;

/// Parses the body, and hands it to `check`. For a large body, both run on another thread.
pub(super) async fn read<B: DeserializeOwned, T: Send + 'static>(
    request: Request,
    config: &Config,
    check: impl FnOnce(B) -> Result<T, Invalid> + Send + 'static,
) -> Result<(T, Turn), Invalid> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let content_type = content_type.and_then(|value| value.to_str().ok()?.split(';').next());
    if !content_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("application/json")) {
        let detail = "send `Content-Type: application/json`";
        return Err(Invalid::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail));
    }
    let length = request.headers().get(header::CONTENT_LENGTH);
    let length = length.and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
    let is_small = length.is_some_and(|bytes| bytes <= SMALL_BYTES);
    let max = config.mqtt.max_packet_size.as_usize() * ESCAPE_BYTES + SYNTAX_BYTES;
    let upload = async {
        let turn = if is_small {
            None
        } else {
            LARGE.acquire().await.ok()
        };
        (to_bytes(request.into_body(), max).await, turn)
    };
    let Ok((body, turn)) = timeout(UPLOAD_MAX, upload).await else {
        let detail = format!("the body did not arrive in {} s", UPLOAD_MAX.as_secs());
        return Err(Invalid::new(StatusCode::REQUEST_TIMEOUT, detail));
    };
    let body = body.map_err(|error| {
        let detail =
            format!("the body cannot be read, or is too large for `mqtt.max_packet_size`: {error}");
        Invalid::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
    })?;
    let turn = turn.filter(|_| body.len() as u64 > SMALL_BYTES);
    let parse = move || {
        let parsed = Json::<B>::from_bytes(&body);
        check(
            parsed
                .map_err(|why| Invalid::new(why.status(), plain(&why.body_text())))?
                .0,
        )
    };
    if turn.is_none() {
        return Ok((parse()?, turn));
    }
    let parsed = erased::spawn_blocking(parse).await;
    let failed = |error: tokio::task::JoinError| {
        Invalid::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    };
    Ok((parsed.map_err(failed)??, turn))
}
