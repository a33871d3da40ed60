//! A server that only terminates TLS and sends canned replies. The rate against it is the load
//! generator's upper limit.
//!
//! It runs on its own thread, with the same kind of certificate as the real servers.

use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;

use pontoon_net::tls::client::Certificate;
use pontoon_net::tls::files::Pair;
use pontoon_supervisor::certs;

use super::client::{Target, tls_config};
use super::load::{Load, Measurement, Shape};
use super::replies::Counter;
use super::tls_stream::DirectTlsStream;
use super::workload::Workload;

/// A running no-op server. Dropping it stops the server.
pub(crate) struct NoopServer {
    pub target: Target,
    _stop: oneshot::Sender<()>,
}

impl NoopServer {
    /// Starts a server that answers every request with a typical reply for `mix`.
    pub(crate) fn start(mix: Workload, value_size: usize) -> anyhow::Result<NoopServer> {
        let dir = super::workdir::Scratch::temporary()?;
        certs::complete(&dir.path, "bench", &[], &[], certs::Renew::Ending)?;
        let certificate = Certificate::open(Pair {
            cert: dir.path.join("server.pem"),
            key: dir.path.join("server.key"),
        })?;
        let acceptor = TlsAcceptor::from(certificate.server_config()?);

        let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listener.set_nonblocking(true)?;
        let addr: SocketAddr = listener.local_addr()?;
        let target = Target {
            addr,
            tls: tls_config(&dir.path.join("ca.pem"))?,
            password: String::new(),
        };

        let (stop, stopped) = oneshot::channel();
        let reply: Arc<[u8]> = mix.reply(value_size).into();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        std::thread::Builder::new()
            .name("null server".into())
            .spawn(move || {
                runtime.block_on(tokio::task::LocalSet::new().run_until(async {
                    tokio::select! {
                        result = serve(listener, acceptor, reply) => {
                            if let Err(error) = result {
                                tracing::warn!("no-op server failed: {error:#}");
                            }
                        }
                        _ = stopped => {}
                    }
                }));
            })?;

        Ok(NoopServer {
            target,
            _stop: stop,
        })
    }
}

async fn serve(
    listener: std::net::TcpListener,
    acceptor: TlsAcceptor,
    reply: Arc<[u8]>,
) -> anyhow::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let reply = Rc::new(reply);
    loop {
        let (tcp, _) = listener.accept().await?;
        let acceptor = acceptor.clone();
        let reply = reply.clone();
        tokio::task::spawn_local(async move {
            // Every connection ends with an error when the client disconnects.
            let _ = serve_client(tcp, acceptor, &reply).await;
        });
    }
}

async fn serve_client(tcp: TcpStream, acceptor: TlsAcceptor, reply: &[u8]) -> anyhow::Result<()> {
    tcp.set_nodelay(true)?;
    let (tcp, tls) = acceptor.accept(tcp).await?.into_inner();
    let mut stream = DirectTlsStream::new(tcp, tls);

    let mut counter = Counter::default();
    let mut out = Vec::new();
    loop {
        let requests = stream.receive(&mut counter).await?;
        if requests > 0 {
            out.clear();
            (0..requests).for_each(|_| out.extend_from_slice(reply));
            stream.send(&out).await?;
        }
    }
}

/// Warm-up time before the load generator's maximum rate is measured.
const WARM_UP: Duration = Duration::from_millis(500);
const DURATION: Duration = Duration::from_secs(2);

/// Measures the highest rate that the generator reaches for `shape`, against a no-op server.
pub(crate) async fn generator_limit(shape: Shape) -> anyhow::Result<Measurement> {
    let server = NoopServer::start(shape.mix, shape.value_size)?;
    let shape = Shape {
        warm_up: WARM_UP,
        duration: DURATION.min(shape.duration),
        rate: None,
        ..shape
    };

    let mut load = Load::start(server.target.clone(), shape, 1)?;
    load.wait_started()
        .await
        .context("cannot measure the load generator's limit")?;
    load.wait()
        .await
        .context("cannot measure the load generator's limit")
}
