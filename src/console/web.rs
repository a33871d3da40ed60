//! The console's HTTPS server: the web console for users and the REST API for API clients.
//!
//! Invariants:
//! - Without a session or token, only the sign-in page and static files are served.
//! - A page changes state only through a form that carries its session's CSRF token.
//! - A browser may load resources from this origin only.

mod alerts;
mod api;
mod backups;
mod conn_limit;
mod create;
mod deleted;
mod events;
mod forms;
mod inside;
mod layout;
mod live;
mod members;
mod metrics;
mod metrics_tab;
mod notice;
mod pages;
mod plans;
mod problem;
mod service;
mod sign_in;
mod snippets;
mod user;
mod webhooks;

use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, DefaultBodyLimit, Request};
use axum::http::{HeaderName, HeaderValue, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use pontoon_net::{http, socket};

use super::Console;
use crate::limits;
use conn_limit::Places;
use problem::Problem;
use user::Peer;

/// How long a client may take for its TLS handshake.
const HANDSHAKE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);
/// How long the body of a request that says that it is too long is read.
const OVERSIZED_BODY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);
/// A client that was silent for so many seconds is asked whether it is there.
const TCP_KEEPALIVE_S: u64 = 60;

/// Serves the console until `stop`, and to its end what was asked before.
pub async fn serve(
    console: Arc<Console>,
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let app = router(console);
    let acceptor = TlsAcceptor::from(tls);
    // They bound the handshakes, too: where those had turns, who begins none would hold up who does.
    let places = Arc::new(Places::default());
    // Once it is dropped, connections end with what is being answered.
    let (serving, stopped) = watch::channel(());
    let mut stop = pin!(stop);
    let mut all = JoinSet::new();
    loop {
        let (tcp, addr) = tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection");
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                    continue;
                }
            },
            () = &mut stop => break,
        };
        // Those that have ended.
        while all.try_join_next().is_some() {}
        let ip = addr.ip().to_canonical();
        let Some(place) = places.take(ip) else {
            continue;
        };
        // Those that vanished without a word would have their places for ever.
        let _ = socket::tune(&tcp, TCP_KEEPALIVE_S);
        let app = app.clone();
        let acceptor = acceptor.clone();
        let mut stopped = stopped.clone();
        all.spawn(async move {
            let shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(tcp)).await;
            if let Ok(Ok(tls)) = shaken {
                let about = ConnectInfo(Peer::new(ip, place));
                let stopped = async {
                    let _ = stopped.changed().await;
                };
                http::answer(tls, app, about, limits::HTTP_IDLE_MAX, stopped).await;
            }
        });
    }
    drop((listener, serving));
    while all.join_next().await.is_some() {}
}

/// The REST API's OpenAPI document, as served at `/openapi.json`.
pub fn openapi() -> serde_json::Value {
    serde_json::json!(api::router().1)
}

fn router(console: Arc<Console>) -> Router {
    let (api, document) = api::router();
    Router::new()
        .merge(pages::router())
        .merge(api)
        .merge(api::document(document))
        .fallback(nowhere)
        .method_not_allowed_fallback(otherwise)
        .layer(from_fn(finished))
        .layer(DefaultBodyLimit::max(limits::CONSOLE_BODY_LEN))
        .layer(from_fn(bounded))
        .layer(from_fn(secured))
        .with_state(console)
}

/// There is nothing at that path.
async fn nowhere(uri: Uri) -> Response {
    if Problem::concerns(&uri) {
        return Problem::no_path(&uri).into_response();
    }
    let page = layout::error_page(
        "Page not found",
        None,
        "There is no page at this address.",
        "/",
    );
    (StatusCode::NOT_FOUND, page).into_response()
}

/// The path has other methods.
async fn otherwise(uri: Uri) -> Response {
    if Problem::concerns(&uri) {
        Problem::no_method().into_response()
    } else {
        StatusCode::METHOD_NOT_ALLOWED.into_response()
    }
}

/// Brings to its end what changes something: whoever asked for it may go away meanwhile, and half of it is worse than all.
async fn finished(request: Request, next: Next) -> Response {
    if request.method().is_safe() {
        return next.run(request).await;
    }
    // Whoever goes away and comes again begins no more at once than they may have places.
    let peer = request.extensions().get::<ConnectInfo<Peer>>().cloned();
    let done = tokio::spawn(async move {
        let _peer = peer;
        next.run(request).await
    });
    let done = done.await;
    done.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

/// Reads a request's body before anyone answers: a connection that ends while its client still sends loses the answer, be it that
/// the body is too long, of a wrong type, or from somebody who may not.
async fn bounded(request: Request, next: Next) -> Response {
    let said = request.headers().get(header::CONTENT_LENGTH);
    let said = said.and_then(|len| len.to_str().ok()?.parse::<usize>().ok());
    let too_long = said.is_some_and(|len| len > limits::CONSOLE_BODY_LEN);
    // One that waits to be allowed to send what it says is too long is not waited for.
    let patience = if too_long {
        OVERSIZED_BODY_TIMEOUT
    } else {
        HANDSHAKE_TIMEOUT
    };
    let (parts, body) = request.into_parts();
    // Of one that is too long so much is read as clients mostly send at once.
    let read = axum::body::to_bytes(body, limits::CONSOLE_BODY_LEN * 4);
    match tokio::time::timeout(patience, read).await {
        Ok(Ok(body)) if body.len() <= limits::CONSOLE_BODY_LEN => {
            next.run(Request::from_parts(parts, body.into())).await
        }
        Ok(_) => Problem::too_long().into_response(),
        Err(_) if too_long => Problem::too_long().into_response(),
        Err(_) => StatusCode::REQUEST_TIMEOUT.into_response(),
    }
}

/// What every answer says to a browser.
async fn secured(request: Request, next: Next) -> Response {
    // A browser would hold every other server on this machine to TLS.
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|h| h.to_str().ok());
    let local = host.is_none_or(|h| h.split(':').next() == Some("localhost"));
    let mut response = next.run(request).await;
    const ALWAYS: [(HeaderName, &str); 4] = [
        (
            header::CONTENT_SECURITY_POLICY,
            "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src 'self' data:; \
             form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
        ),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_FRAME_OPTIONS, "DENY"),
    ];
    let headers = response.headers_mut();
    for (name, value) in ALWAYS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if !local {
        let year = HeaderValue::from_static("max-age=31536000");
        headers.insert(header::STRICT_TRANSPORT_SECURITY, year);
    }
    headers
        .entry(header::CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use axum::body::Body;
    use axum::routing::post;
    use rustls::pki_types::ServerName;
    use tokio::net::{TcpSocket, TcpStream};
    use tokio::sync::Notify;
    use tokio_rustls::TlsConnector;
    use tower::ServiceExt;

    use pontoon_net::tls::ca::Authority;
    use pontoon_net::tls::client::Certificate;
    use pontoon_net::tls::files::{Pair, roots};
    use pontoon_net::tls::trusting;

    use super::*;
    use crate::forks::tests::console;

    #[tokio::test(flavor = "multi_thread")]
    async fn one_address_that_says_nothing_holds_up_no_handshake_of_another() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::create(dir.path(), "test").unwrap();
        let issued = ca.issue_server(&[]).unwrap();
        let (cert, key) = issued.write(dir.path(), "console").unwrap();
        let certificate = Certificate::open(Pair { cert, key }).unwrap();
        let config = certificate.server_config().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap();
        let never = std::future::pending();
        tokio::spawn(serve(console(dir.path()), listener, config, never));
        let mut silent = Vec::new();
        for _ in 0..limits::CONSOLE_CONNECTIONS_OF_ONE_MAX {
            silent.push(TcpStream::connect(at).await.unwrap());
        }
        let other = TcpSocket::new_v4().unwrap();
        other.bind(([127, 0, 0, 2], 0).into()).unwrap();
        let tcp = other.connect(at).await.unwrap();
        let trusted = roots(&ca.cert_path()).unwrap();
        let client = TlsConnector::from(Arc::new(trusting(trusted).unwrap()));
        let name = ServerName::try_from("localhost").unwrap();
        let shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT / 2, client.connect(name, tcp)).await;
        shaken.expect("it waits for the silent ones").unwrap();
    }

    #[tokio::test]
    async fn what_was_begun_has_its_place_though_nobody_waits_for_it() {
        let begun = Arc::new(Notify::new());
        let go_on = Arc::new(Notify::new());
        let signals = (begun.clone(), go_on.clone());
        let change = move || async move {
            signals.0.notify_one();
            signals.1.notified().await;
        };
        let app: Router = Router::new().route("/", post(change));
        let app = app.layer(from_fn(finished));
        let places = Arc::new(Places::default());
        let ip = IpAddr::from([10, 0, 0, 1]);
        let peer = Peer::new(ip, places.take(ip).unwrap());
        let request = axum::http::Request::post("/").extension(ConnectInfo(peer));
        let request = request.body(Body::empty()).unwrap();
        tokio::select! {
            _ = app.oneshot(request) => panic!("it waits"),
            () = begun.notified() => {}
        }
        // Each place has the others.
        assert_eq!(Arc::strong_count(&places), 2);
        go_on.notify_one();
        while Arc::strong_count(&places) > 1 {
            tokio::task::yield_now().await;
        }
    }
}
