//! Keeps a long request, such as a backup or a fork, from exceeding a proxy's read timeout.
//!
//! An API client opts in with `Pontoon-Heartbeat: SECONDS`. If the result takes longer than that,
//! the response has status 202 and the same header. Its body is a line break per interval, followed
//! by `{"status": ..., "body": ...}`. Interim (1xx) responses cannot serve this purpose, because
//! nginx uses HTTP/1.0. A browser behind a proxy gets a page that says that the action continues.
//!
//! Invariant: only changes are affected, and an inner layer runs those to completion.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use futures_util::stream;
use maud::html;
use serde_json::{Value, json};
use tokio::time::timeout;

use pontoon_console_controller::proxy::{HEARTBEAT_HEADER, looks_proxied};

use crate::layout;
use crate::problem::Problem;

/// The longest time without a byte of response. nginx gives up after 60 seconds.
const SILENCE_MAX: Duration = Duration::from_secs(50);
/// Maximum size of a result that follows heartbeats, in bytes. A larger one aborts the response.
const RESULT_LEN_MAX: usize = 16 * 1024 * 1024;

/// Middleware that starts the response to a slow change before a proxy gives up on it.
pub(crate) async fn respond_in_time(request: Request, next: Next) -> Response {
    if request.method().is_safe() {
        return next.run(request).await;
    }

    let is_api = Problem::is_api_path(request.uri());
    let is_proxied = looks_proxied(request.version(), request.headers());
    let interval = heartbeat_interval(request.headers());
    let pending = Box::pin(next.run(request));
    match interval {
        Some(interval) if is_api => with_heartbeats(pending, interval).await,
        _ if is_proxied && !is_api => {
            let response = timeout(SILENCE_MAX, pending).await;
            response.unwrap_or_else(|_| still_running())
        }
        _ => pending.await,
    }
}

fn heartbeat_interval(headers: &HeaderMap) -> Option<Duration> {
    let seconds: u64 = headers.get(HEARTBEAT_HEADER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds.max(1)).min(SILENCE_MAX))
}

async fn with_heartbeats(
    mut pending: BoxFuture<'static, Response>,
    interval: Duration,
) -> Response {
    if let Ok(response) = timeout(interval, &mut pending).await {
        return response;
    }

    let chunks = stream::unfold(Some(pending), move |pending| async move {
        let mut pending = pending?;
        let result = timeout(interval, &mut pending).await;
        Some(match result {
            Ok(response) => (envelope(response).await, None),
            Err(_) => (Ok("\n".to_string()), Some(pending)),
        })
    });
    let headers = [
        (HEARTBEAT_HEADER, interval.as_secs().to_string()),
        ("content-type", "application/json".to_string()),
    ];
    (StatusCode::ACCEPTED, headers, Body::from_stream(chunks)).into_response()
}

/// Encodes a response's status and JSON body. An empty body becomes `null`.
async fn envelope(response: Response) -> Result<String, axum::Error> {
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), RESULT_LEN_MAX).await?;
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    Ok(json!({ "status": status, "body": body }).to_string())
}

fn still_running() -> Response {
    let body = html! {
        div.card.empty {
            h1 { "Still running" }
            p role="status" { "The action continues in the background. Do not submit it again." }
            p { a href="/events" { "Follow it in the events" } }
        }
    };
    (
        StatusCode::ACCEPTED,
        layout::page("Still running", None, &body),
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;

    use super::*;

    #[tokio::test]
    async fn a_late_error_follows_the_heartbeats_with_its_status() {
        let (finish, finished) = tokio::sync::oneshot::channel::<()>();
        let pending = Box::pin(async move {
            finished.await.unwrap();
            Problem::no_method().into_response()
        });
        let response = with_heartbeats(pending, Duration::from_millis(1)).await;
        let mut chunks = response.into_body().into_data_stream();
        assert_eq!(chunks.next().await.unwrap().unwrap(), "\n");

        finish.send(()).unwrap();
        let last = chunks.next().await.unwrap().unwrap();
        let result: Value = serde_json::from_slice(&last).unwrap();
        assert_eq!(result["status"], 405);
        assert_eq!(result["body"]["code"], "no-method");
        assert!(chunks.next().await.is_none());
    }
}
