//! Listens at a service's endpoint during a restore and answers every request with `LOADING`, which
//! drivers treat as a reason to retry.
//!
//! Invariants: it checks no password and stores nothing. Dropping it frees the address.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use pontoon_common::limits::HANDSHAKE_SECONDS_MAX;
use pontoon_net::allowlist::Allow;
use pontoon_net::tls::client::Certificate;
use pontoon_net::tls::files::Pair;
use pontoon_resp::Parser;

use crate::limits::STAND_IN_CONNECTIONS_MAX;

/// How long a client may be silent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The file in a service's folder that says how far its restore has come, for people.
pub const PROGRESS: &str = "restoring";

/// What every request is answered, with what the file `progress` says, if it is there.
async fn loading(progress: &Path) -> String {
    let far = tokio::fs::read_to_string(progress).await;
    let far = far.ok().filter(|text| !text.is_empty());
    let far = far.map_or(String::new(), |text| format!(", {text}"));
    format!("-LOADING this service is being restored from a backup{far}: try again in a moment\r\n")
}

/// One or more listeners that run.
pub struct LoadingResponder(Vec<tokio::task::JoinHandle<()>>);

impl Drop for LoadingResponder {
    fn drop(&mut self) {
        self.0.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

impl LoadingResponder {
    /// Listens with a service's own certificate. Clients are told what the file `progress` says.
    ///
    /// # Errors
    /// When the certificate cannot be read, or the address not be listened on.
    pub async fn start(
        addr: SocketAddr,
        pair: Pair,
        progress: PathBuf,
    ) -> anyhow::Result<LoadingResponder> {
        LoadingResponder::start_for(Allow::default(), addr, pair, progress).await
    }

    /// The same, and clients that are not on the allow-list are disconnected without an answer.
    pub async fn start_for(
        allow: Allow,
        addr: SocketAddr,
        pair: Pair,
        progress: PathBuf,
    ) -> anyhow::Result<LoadingResponder> {
        let progress: Arc<Path> = progress.into();
        let tls = TlsAcceptor::from(Certificate::open(pair)?.server_config()?);
        let listener = TcpListener::bind(addr).await?;
        Ok(LoadingResponder(vec![tokio::spawn(async move {
            let mut all = JoinSet::new();
            loop {
                tokio::select! {
                    Some(_) = all.join_next(), if !all.is_empty() => {}
                    accepted = listener.accept(), if all.len() < STAND_IN_CONNECTIONS_MAX => match accepted {
                        Ok((_, from)) if !allow.holds(from.ip()) => {}
                        Ok((tcp, _)) => drop(all.spawn(answer(tcp, tls.clone(), progress.clone()))),
                        Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                    },
                }
            }
        })]))
    }

    /// Takes over the listeners of `other`, so that all are dropped together.
    pub fn merge(&mut self, mut other: LoadingResponder) {
        self.0.append(&mut other.0);
    }
}

/// One connection.
async fn answer(tcp: TcpStream, tls: TlsAcceptor, progress: Arc<Path>) {
    let patience = Duration::from_secs(HANDSHAKE_SECONDS_MAX);
    let Ok(Ok(mut stream)) = tokio::time::timeout(patience, tls.accept(tcp)).await else {
        return;
    };
    let mut parser = Parser::new();
    let mut input = BytesMut::new();
    loop {
        let asked = match parser.next(&input, false) {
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
            // What a client that has not logged in may not send: it has been told enough.
            Err(_) => Err(()),
        };
        if asked != Ok(false) {
            // Who does not read holds no place that others need.
            let said = loading(&progress).await;
            let told = async {
                stream.write_all(said.as_bytes()).await?;
                stream.flush().await
            };
            if !matches!(tokio::time::timeout(IDLE_TIMEOUT, told).await, Ok(Ok(())))
                || asked.is_err()
            {
                return;
            }
        }
    }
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
        // An address of its own: no other test takes the port meanwhile.
        let free = std::net::TcpListener::bind("127.0.0.3:0").unwrap();
        let addr = free.local_addr().unwrap();
        drop(free);
        let progress = dir.path().join(PROGRESS);
        let none = loading(&progress).await;
        std::fs::write(&progress, "3 of 7 MiB are read").unwrap();
        let told = loading(&progress).await;
        assert_eq!(told.replace(", 3 of 7 MiB are read", ""), none);
        let pair = Pair { cert, key };
        let stand_in = LoadingResponder::start(addr, pair, progress).await.unwrap();
        let roots = tls::files::roots(&ca.cert_path()).unwrap();
        let config = tls::trusting(roots).unwrap();
        let tcp = TcpStream::connect(addr).await.unwrap();
        let name = "localhost".try_into().unwrap();
        let mut stream = tokio_rustls::TlsConnector::from(Arc::new(config))
            .connect(name, tcp)
            .await
            .unwrap();
        stream
            .write_all(b"*2\r\n$4\r\nAUTH\r\n$1\r\nx\r\nPING\r\n")
            .await
            .unwrap();
        let mut both = vec![0; told.len() * 2];
        stream.read_exact(&mut both).await.unwrap();
        assert_eq!(both, told.repeat(2).as_bytes());
        drop(stand_in);
        let ended = stream.read(&mut both).await;
        assert!(matches!(ended, Ok(0) | Err(_)), "{ended:?}");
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
