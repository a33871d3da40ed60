//! Listens at a service's endpoint during a restore and answers every request with `LOADING`, which
//! drivers treat as a reason to retry.
//!
//! The responder checks no password and stores nothing. Dropping it frees the listening address.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use pontoon_common::limits::HANDSHAKE_SECONDS_MAX;
use pontoon_net::allowlist::Allow;
use pontoon_net::tls::client::Certificate;
use pontoon_net::tls::files::Pair;
use pontoon_resp::Parser;

use crate::limits::LOADING_CONNECTIONS_MAX;

/// The timeout for each read from a client and each write to it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The file in a service's directory that describes the progress of its restore as text.
pub const PROGRESS: &str = "restoring";

/// Returns the `LOADING` error, which includes the text of the file `progress` if it exists.
async fn loading_reply(progress: &Path) -> String {
    let detail = tokio::fs::read_to_string(progress).await;
    let detail = detail.ok().filter(|text| !text.is_empty());
    let detail = detail.map_or(String::new(), |text| format!(", {text}"));
    format!(
        "-LOADING this service is being restored from a backup{detail}: try again in a moment\r\n"
    )
}

/// The listeners that answer every request with `LOADING`. Dropping this value closes them.
pub struct LoadingResponder(Vec<tokio::task::JoinHandle<()>>);

impl Drop for LoadingResponder {
    fn drop(&mut self) {
        self.0.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

impl LoadingResponder {
    /// Listens with the service's certificate, and disconnects clients that are not on the
    /// allow-list. Replies include the text of the file `progress`.
    ///
    /// # Errors
    /// Fails if the certificate cannot be read or the address cannot be bound.
    pub async fn start_for(
        allow: Allow,
        addr: SocketAddr,
        pair: Pair,
        progress: PathBuf,
    ) -> anyhow::Result<LoadingResponder> {
        let progress: Arc<Path> = progress.into();
        let tls = TlsAcceptor::from(Certificate::open(pair)?.server_config()?);
        let listener = TcpListener::bind(addr).await?;

        let task = tokio::spawn(async move {
            let mut clients = JoinSet::new();
            loop {
                let has_room = clients.len() < LOADING_CONNECTIONS_MAX;
                tokio::select! {
                    Some(_) = clients.join_next(), if !clients.is_empty() => {}
                    accepted = listener.accept(), if has_room => match accepted {
                        Ok((_, from)) if !allow.allows(from.ip()) => {}
                        Ok((tcp, _)) => {
                            clients.spawn(serve_client(tcp, tls.clone(), progress.clone()));
                        }
                        Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                    },
                }
            }
        });
        Ok(LoadingResponder(vec![task]))
    }

    /// Takes over the listeners of `other`, so that all are dropped together.
    pub fn merge(&mut self, mut other: LoadingResponder) {
        self.0.append(&mut other.0);
    }
}

async fn serve_client(tcp: TcpStream, tls: TlsAcceptor, progress: Arc<Path>) {
    let timeout = Duration::from_secs(HANDSHAKE_SECONDS_MAX);
    let Ok(Ok(mut stream)) = tokio::time::timeout(timeout, tls.accept(tcp)).await else {
        return;
    };

    let mut parser = Parser::new();
    let mut input = BytesMut::new();
    loop {
        if pontoon_rest::is_http(&input) == Some(true) {
            let _ = tokio::time::timeout(timeout, refuse_http(stream, &progress)).await;
            return;
        }

        let got_request = match parser.next(&input, false) {
            Ok(Some(request)) => {
                let consumed = request.consumed;
                let empty = request.args.is_empty();
                input.advance(consumed);
                Ok(!empty)
            }
            Ok(None) => {
                let read = tokio::time::timeout(IDLE_TIMEOUT, stream.read_buf(&mut input)).await;
                match read {
                    Ok(Ok(len)) if len > 0 => Ok(false),
                    _ => return,
                }
            }
            // A malformed or oversized request gets one last reply before the connection closes.
            Err(_) => Err(()),
        };

        if got_request != Ok(false) {
            // Write with a timeout, so that a client that never reads its replies does not count
            // against the connection limit forever.
            let reply = loading_reply(&progress).await;
            let write = async {
                stream.write_all(reply.as_bytes()).await?;
                stream.flush().await
            };
            if !matches!(tokio::time::timeout(IDLE_TIMEOUT, write).await, Ok(Ok(())))
                || got_request.is_err()
            {
                return;
            }
        }
    }
}

async fn refuse_http(mut stream: TlsStream<TcpStream>, progress: &Path) -> std::io::Result<()> {
    let reply = loading_reply(progress).await;
    let response = pontoon_rest::refusal("503 Service Unavailable", reply[1..].trim_end());
    stream.write_all(&response).await?;
    stream.shutdown().await?;

    // An unread body would reset the connection, which can discard the response.
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use pontoon_net::tls::{self, ca::Authority};

    use super::*;

    #[tokio::test]
    async fn every_request_is_answered_and_the_address_is_free_afterwards() {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::create(dir.path(), "test").unwrap();
        let issued = ca.issue_server(&["localhost".to_string()]).unwrap();
        let (cert, key) = issued.write(dir.path(), "server").unwrap();

        // No other test uses this IP address, so the port stays free after it is released.
        let free = std::net::TcpListener::bind("127.0.0.3:0").unwrap();
        let addr = free.local_addr().unwrap();
        drop(free);

        let progress = dir.path().join(PROGRESS);
        let plain_reply = loading_reply(&progress).await;
        std::fs::write(&progress, "3 of 7 MiB are read").unwrap();
        let reply = loading_reply(&progress).await;
        assert_eq!(reply.replace(", 3 of 7 MiB are read", ""), plain_reply);

        let pair = Pair { cert, key };
        let responder = LoadingResponder::start_for(Allow::default(), addr, pair, progress)
            .await
            .unwrap();
        let roots = tls::files::roots(&ca.cert_path()).unwrap();
        let config = tls::trusting(roots).unwrap();
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let connect = async || {
            let tcp = TcpStream::connect(addr).await.unwrap();
            let name = "localhost".try_into().unwrap();
            connector.connect(name, tcp).await.unwrap()
        };

        let mut http = connect().await;
        http.write_all(b"GET /ping HTTP/1.1\r\n\r\n").await.unwrap();
        let mut response = String::new();
        http.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
        assert!(response.contains(r#"{"error":"LOADING "#), "{response}");

        let mut stream = connect().await;
        stream
            .write_all(b"*2\r\n$4\r\nAUTH\r\n$1\r\nx\r\nPING\r\n")
            .await
            .unwrap();
        let mut replies = vec![0; reply.len() * 2];
        stream.read_exact(&mut replies).await.unwrap();
        assert_eq!(replies, reply.repeat(2).as_bytes());

        drop(responder);
        let read = stream.read(&mut replies).await;
        assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
        let free = async {
            while TcpListener::bind(addr).await.is_err() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(5), free)
            .await
            .unwrap();
    }
}
