//! Reads a request's body, and enforces its size limit.
//!
//! Invariant: only a change of settings may exceed the ordinary limit, and only a few at a time,
//! because bodies are read before their sender is authenticated.

use std::time::Duration;

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use pontoon_console_provisioning::limits::CONSOLE_BODY_LEN;
use pontoon_settings::DOCUMENT_LEN_MAX;

use crate::problem::Problem;

/// Maximum size of a change of settings, in bytes. It may have the old and the new value of each of
/// the three documents, and escaping can triple their length.
pub(crate) const SETTINGS_BODY_LEN: usize = 3 * 2 * 3 * DOCUMENT_LEN_MAX + CONSOLE_BODY_LEN;
/// How long a client may take to send a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to drain a body whose declared length exceeds the limit.
const OVERSIZED_BODY_TIMEOUT: Duration = Duration::from_secs(2);

/// One permit for each request in progress that may have a large body.
static LARGE_BODIES: Semaphore = Semaphore::const_new(16);

/// Reads the whole body before any handler responds. Closing a connection while the client is still
/// sending would lose the response, such as a 401 or 413.
pub(crate) async fn buffer_body(request: Request, next: Next) -> Response {
    let declared_len = request.headers().get(header::CONTENT_LENGTH);
    let declared_len = declared_len.and_then(|len| len.to_str().ok()?.parse::<usize>().ok());
    let is_large = request.uri().path().ends_with("/settings")
        && declared_len.is_some_and(|len| len > CONSOLE_BODY_LEN);
    let limit = if is_large {
        SETTINGS_BODY_LEN
    } else {
        CONSOLE_BODY_LEN
    };

    let _permit = if is_large {
        let Ok(permit) = timeout(BODY_TIMEOUT, LARGE_BODIES.acquire()).await else {
            return StatusCode::SERVICE_UNAVAILABLE.into_response();
        };
        permit.ok()
    } else {
        None
    };

    // A client that waits for `100 Continue` may never send its oversized body.
    let too_long = declared_len.is_some_and(|len| len > limit);
    let time_limit = if too_long {
        OVERSIZED_BODY_TIMEOUT
    } else {
        BODY_TIMEOUT
    };

    let (parts, body) = request.into_parts();
    // Read past the limit, so that a moderately oversized body is drained.
    let read = axum::body::to_bytes(body, limit + CONSOLE_BODY_LEN * 3);
    match timeout(time_limit, read).await {
        Ok(Ok(body)) if body.len() <= limit => {
            next.run(Request::from_parts(parts, body.into())).await
        }
        Ok(_) => Problem::too_long(limit).into_response(),
        Err(_) if too_long => Problem::too_long(limit).into_response(),
        Err(_) => StatusCode::REQUEST_TIMEOUT.into_response(),
    }
}
