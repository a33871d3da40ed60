//! A TCP proxy on loopback that delays both directions, like a link between zones.
//!
//! It uses threads, because tokio's timers are too coarse for a delay of one millisecond.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Bytes read at once, and such chunks in transit in one direction. Beyond: the sender waits.
const CHUNK_LEN: usize = 256 * 1024;
const CHUNKS_MAX: usize = 256;

/// Stops accepting when dropped. A connection lasts until one of its ends closes.
pub struct DelayProxy {
    pub addr: SocketAddr,
    _accepting: JoinSet<()>,
}

impl DelayProxy {
    pub async fn start(to: SocketAddr, round_trip: Duration) -> io::Result<DelayProxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (addr, mut accepting) = (listener.local_addr()?, JoinSet::new());
        accepting.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // If the server has not started yet, the client sees its connection close.
                let _ = client.into_std().and_then(|client| {
                    client.set_nonblocking(false)?;
                    let server = TcpStream::connect(to)?;
                    forward(client.try_clone()?, server.try_clone()?, round_trip / 2)?;
                    forward(server, client, round_trip / 2)
                });
            }
        });
        Ok(DelayProxy {
            addr,
            _accepting: accepting,
        })
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (send, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    thread::Builder::new().spawn(move || {
        let mut buffer = vec![0; CHUNK_LEN];
        while let Ok(len @ 1..) = from.read(&mut buffer)
            && send.send((Instant::now(), buffer[..len].to_vec())).is_ok()
        {}
    })?;
    thread::Builder::new().spawn(move || {
        let _ = chunks.iter().try_for_each(|(arrived, chunk)| {
            thread::sleep(delay.saturating_sub(arrived.elapsed()));
            to.write_all(&chunk)
        });
        let _ = to.shutdown(Shutdown::Both);
    })?;
    Ok(())
}
