//! Middleware that identifies the client behind a reverse proxy, and fits responses to the default
//! limits of such a proxy.
//!
//! Invariant: handlers get the client's address from the extension `ClientAddress`, and read no
//! forwarding header.

pub(crate) mod long_requests;

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use maud::html;

use pontoon_console_controller::Console;
use pontoon_console_controller::proxy::looks_proxied;

use super::conn_limit::ConnectionPermit;
use super::layout;
use super::problem::Problem;

/// Maximum size of a redirect's own headers behind a proxy, in bytes. nginx has 4 KiB for all
/// headers, and the security headers need the rest.
const REDIRECT_HEADERS_LEN_MAX: usize = 3400;

/// The connection on which a request arrived.
#[derive(Clone)]
pub(crate) struct Connection {
    pub peer: IpAddr,
    pub permit: Arc<ConnectionPermit>,
}

/// Adds the client's address to a request, and counts the connection toward that client's limit.
pub(crate) async fn identify_client(
    State(console): State<Arc<Console>>,
    mut request: Request,
    next: Next,
) -> Response {
    let Some(Connection { peer, permit }) = request.extensions().get().cloned() else {
        return next.run(request).await;
    };

    let options = console.proxy();
    if looks_proxied(request.version(), request.headers()) {
        options.warn_if_misconfigured(peer, request.headers());
    }
    let client = options.client(peer, request.version(), request.headers());
    if client.ip != peer && !permit.try_transfer(client.ip) {
        let close = [(header::CONNECTION, "close")];
        return (close, Problem::too_many_connections()).into_response();
    }

    request.extensions_mut().insert(client);
    next.run(request).await
}

/// Keeps a proxy from delaying a stream or rejecting a long redirect.
pub(crate) async fn fit_response(request: Request, next: Next) -> Response {
    let is_proxied = looks_proxied(request.version(), request.headers());
    let mut response = next.run(request).await;

    // nginx would otherwise hold back live updates until they fill its buffer.
    if response.body().size_hint().exact().is_none() {
        let off = HeaderValue::from_static("no");
        response.headers_mut().insert("x-accel-buffering", off);
    }

    if is_proxied {
        fit_redirect(response)
    } else {
        response
    }
}

/// Moves the target of an oversized redirect, such as one to a key with a long name, into a page.
fn fit_redirect(mut response: Response) -> Response {
    let headers = response.headers().iter();
    let len: usize = headers
        .map(|(name, value)| name.as_str().len() + value.len())
        .sum();
    if len <= REDIRECT_HEADERS_LEN_MAX {
        return response;
    }
    let Some(location) = response.headers_mut().remove(header::LOCATION) else {
        return response;
    };

    let target = location.to_str().unwrap_or("/");
    let body = html! {
        meta http-equiv="refresh" content={ "0; url=" (target) };
        p { a href=(target) { "Continue" } }
    };
    let mut headers = std::mem::take(response.headers_mut());
    headers.remove(header::CONTENT_LENGTH);
    (
        StatusCode::OK,
        headers,
        layout::page("Redirecting", None, &body),
    )
        .into_response()
}
