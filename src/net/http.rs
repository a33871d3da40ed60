//! Serves an `axum` router over HTTP/1.1.
//!
//! Invariants: a connection handles one request at a time and is closed when it stays idle. The
//! number of connections is limited. Only a client that sends a request and never reads the
//! response can hold one indefinitely.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::{Extension, Router};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tower::Layer;

use pontoon_common::limits::HTTP_IDLE_MAX;

/// The pause after a connection that could not be accepted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Answers what is asked on one connection until it ends, or is `idle`; once `stop` is ready, what is being answered is the last.
/// Each request has `about` among its extensions.
pub async fn answer<S, T>(
    stream: S,
    app: Router,
    about: T,
    idle: Duration,
    stop: impl Future<Output = ()>,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    T: Clone + Send + Sync + 'static,
{
    // Of HTTP/2 one connection would have hundreds of requests.
    let mut http = Builder::new(TokioExecutor::new()).http1_only();
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(idle);
    let service = TowerToHyperService::new(Extension(about).layer(app));
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        // How it ended is its client's affair.
        _ = connection.as_mut() => return,
        () = stop => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

/// Answers whoever connects, `most` of them at once, until it is dropped. Others wait in the listen backlog.
pub async fn serve(listener: TcpListener, app: Router, most: usize) {
    let places = Arc::new(Semaphore::new(most));
    while let Ok(place) = places.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((tcp, _)) => {
                let app = app.clone();
                tokio::spawn(async move {
                    answer(tcp, app, (), HTTP_IDLE_MAX, std::future::pending()).await;
                    drop(place);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    const ASKED: &[u8] = b"GET / HTTP/1.1\r\nHost: test\r\n\r\n";

    fn app() -> Router {
        Router::new().route("/", get(|| async { "here" }))
    }

    #[tokio::test]
    async fn who_asks_for_nothing_more_is_closed() {
        let (mut near, far) = tokio::io::duplex(1 << 16);
        let idle = Duration::from_millis(50);
        tokio::spawn(answer(far, app(), (), idle, std::future::pending()));
        near.write_all(ASKED).await.unwrap();
        // And then a part of a request.
        near.write_all(b"GET").await.unwrap();
        let mut said = String::new();
        let ended = tokio::time::timeout(Duration::from_secs(10), near.read_to_string(&mut said));
        ended.await.unwrap().unwrap();
        assert!(
            said.starts_with("HTTP/1.1 200") && said.contains("here"),
            "{said}"
        );
    }

    #[tokio::test]
    async fn no_more_are_answered_at_once_than_may_be() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        tokio::spawn(serve(listener, app(), 1));
        let mut first = TcpStream::connect(addr).await.unwrap();
        let mut next = TcpStream::connect(addr).await.unwrap();
        next.write_all(ASKED).await.unwrap();
        let mut said = [0; 1024];
        for _ in 0..20 {
            first.write_all(ASKED).await.unwrap();
            assert!(first.read(&mut said).await.unwrap() > 0);
        }
        let early = next.read(&mut said).now_or_never();
        assert!(early.is_none(), "{early:?}");
        drop(first);
        assert!(next.read(&mut said).await.unwrap() > 0);
    }
}
