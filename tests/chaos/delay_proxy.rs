//! TCP proxies that deliver data in order after a fixed delay.
//!
//! Dropping the proxy closes its listeners and connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of chunks in transit in one direction of a connection.
const CHUNKS_MAX: usize = 256;
const CHUNK_LEN: usize = 16 * 1024;

/// A TCP proxy with any number of listeners, which all delay their data by the same time.
pub(crate) struct DelayProxy {
    runtime: Runtime,
    delay: Duration,
    delivered: Arc<AtomicU64>,
}

impl DelayProxy {
    /// Creates a proxy without any listeners.
    pub(crate) fn new(delay: Duration) -> anyhow::Result<DelayProxy> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        Ok(DelayProxy {
            runtime,
            delay,
            delivered: Arc::default(),
        })
    }

    /// Starts proxying to `to`, and returns the port of the new listener.
    pub(crate) fn add_listener(&self, to: SocketAddr) -> anyhow::Result<u16> {
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let port = listener.local_addr()?.port();
        let delay = self.delay;
        let delivered = self.delivered.clone();

        self.runtime.spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                let delivered = delivered.clone();
                tokio::spawn(async move {
                    let Ok(to) = TcpStream::connect(to).await else {
                        return;
                    };
                    let _ = from.set_nodelay(true);
                    let _ = to.set_nodelay(true);

                    let from = from.into_split();
                    let to = to.into_split();
                    // The directions close independently, which preserves a half-close.
                    tokio::join!(
                        forward(from.0, to.1, delay, &delivered),
                        forward(to.0, from.1, delay, &delivered)
                    );
                });
            }
        });
        Ok(port)
    }

    /// The number of bytes that were delivered.
    pub(crate) fn delivered(&self) -> u64 {
        self.delivered.load(Relaxed)
    }
}

async fn forward(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    delay: Duration,
    delivered: &AtomicU64,
) {
    let (sender, mut receiver) = mpsc::channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    let read = async move {
        let mut chunk = vec![0; CHUNK_LEN];
        while let Ok(n @ 1..) = from.read(&mut chunk).await {
            let due = Instant::now() + delay;
            if sender.send((due, chunk[..n].to_vec())).await.is_err() {
                break;
            }
        }
    };

    let write = async move {
        while let Some((due, chunk)) = receiver.recv().await {
            tokio::time::sleep_until(due).await;
            if to.write_all(&chunk).await.is_err() {
                return;
            }
            delivered.fetch_add(chunk.len() as u64, Relaxed);
        }
        let _ = to.shutdown().await;
    };
    tokio::join!(read, write);
}
