//! Lines that deliver late: what is sent to an address arrives a while later, in order.
//!
//! Always: a line ends with its owner, and so do the connections that it carries.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// What is on its way, in pieces of a line.
const PIECES: usize = 256;
const PIECE: usize = 16 * 1024;

/// Some lines with one delay.
pub struct Slow {
    runtime: Runtime,
    late: Duration,
    carried: Arc<AtomicU64>,
}

impl Slow {
    /// No line yet.
    ///
    /// # Errors
    /// When its thread cannot be begun.
    pub fn new(late: Duration) -> anyhow::Result<Slow> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        Ok(Slow {
            runtime,
            late,
            carried: Arc::default(),
        })
    }

    /// A line to an address; the port that takes what goes there.
    ///
    /// # Errors
    /// When there is no port.
    pub fn line(&self, to: SocketAddr) -> anyhow::Result<u16> {
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let port = listener.local_addr()?.port();
        let late = self.late;
        let carried = self.carried.clone();
        self.runtime.spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                let carried = carried.clone();
                tokio::spawn(async move {
                    let Ok(to) = TcpStream::connect(to).await else {
                        return;
                    };
                    let (_, _) = (from.set_nodelay(true), to.set_nodelay(true));
                    let from = from.into_split();
                    let to = to.into_split();
                    // One direction that ends leaves the other, as TCP does.
                    tokio::join!(
                        carry(from.0, to.1, late, &carried),
                        carry(to.0, from.1, late, &carried)
                    );
                });
            }
        });
        Ok(port)
    }

    /// Bytes that arrived.
    pub fn carried(&self) -> u64 {
        self.carried.load(Relaxed)
    }
}

async fn carry(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    late: Duration,
    carried: &AtomicU64,
) {
    let (put, mut take) = mpsc::channel::<(Instant, Vec<u8>)>(PIECES);
    let read = async move {
        let mut piece = vec![0; PIECE];
        while let Ok(n @ 1..) = from.read(&mut piece).await {
            let due = Instant::now() + late;
            if put.send((due, piece[..n].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let write = async move {
        while let Some((due, piece)) = take.recv().await {
            tokio::time::sleep_until(due).await;
            if to.write_all(&piece).await.is_err() {
                return;
            }
            carried.fetch_add(piece.len() as u64, Relaxed);
        }
        let _ = to.shutdown().await;
    };
    tokio::join!(read, write);
}
