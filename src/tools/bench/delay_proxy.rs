//! A TCP proxy on loopback that delays both directions, like a link between zones.
//!
//! It shares the processors with the servers, so it never spins or passes data between threads: a
//! message costs one wakeup when it arrives and one when it is due. It waits on a timerfd, because
//! tokio's timers round up to a millisecond.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::unix::pipe;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// The size of one read, in bytes.
const CHUNK_LEN: usize = 256 * 1024;
/// Maximum number of chunks in transit in one direction. At the limit, the proxy stops reading.
const CHUNKS_MAX: usize = 256;

/// A running proxy. Dropping it closes the listener, but established connections stay open until
/// the client and the server close them.
pub(crate) struct DelayProxy {
    pub addr: SocketAddr,
    _accepting: JoinSet<()>,
}

impl DelayProxy {
    pub(crate) async fn start(to: SocketAddr, round_trip: Duration) -> io::Result<DelayProxy> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let addr = listener.local_addr()?;

        let mut accepting = JoinSet::new();
        accepting.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                // If the server has not started yet, the client sees its connection close.
                tokio::spawn(relay(client, to, round_trip / 2));
            }
        });
        Ok(DelayProxy {
            addr,
            _accepting: accepting,
        })
    }
}

async fn relay(mut client: TcpStream, to: SocketAddr, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(to).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    tokio::try_join!(
        forward(from_client, to_server, delay),
        forward(from_server, to_client, delay)
    )?;
    Ok(())
}

async fn forward(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, delay: Duration) -> io::Result<()> {
    let (sender, mut in_transit) = mpsc::channel(CHUNKS_MAX);
    let receive = async move {
        let mut buffer = vec![0; CHUNK_LEN];
        while let len @ 1.. = from.read(&mut buffer).await? {
            let chunk = (Instant::now() + delay, buffer[..len].to_vec());
            sender.send(chunk).await.map_err(io::Error::other)?;
        }
        io::Result::Ok(())
    };

    let deliver = async move {
        let mut timer = Timer::new()?;
        while let Some((due, bytes)) = in_transit.recv().await {
            timer.sleep_until(due).await?;
            to.write_all(&bytes).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(receive, deliver)?;
    Ok(())
}

/// A timerfd, which can be read like a pipe once it has expired.
struct Timer(pipe::Receiver);

impl Timer {
    fn new() -> io::Result<Timer> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        pipe::Receiver::from_owned_fd_unchecked(timer).map(Timer)
    }

    async fn sleep_until(&mut self, due: Instant) -> io::Result<()> {
        let left = due.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }

        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: left.try_into().map_err(io::Error::other)?,
        };
        timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once)?;
        // The buffer is larger than the timer's 8-byte value. From the short read, tokio knows that
        // no data is left, which saves a system call.
        self.0.read(&mut [0; 16]).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_message_takes_a_round_trip_and_the_close_follows_it() {
        let round_trip = Duration::from_millis(4);
        let echo = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let proxy = DelayProxy::start(echo.local_addr().unwrap(), round_trip)
            .await
            .unwrap();
        tokio::spawn(async move {
            let (mut from, mut to) = echo.accept().await?.0.into_split();
            tokio::io::copy(&mut from, &mut to).await
        });

        let mut client = TcpStream::connect(proxy.addr).await.unwrap();
        for number in 0..5 {
            let sent = Instant::now();
            client.write_u8(number).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), number);
            assert!(sent.elapsed() >= round_trip);
        }

        let large = crate::workload::value_of(1, 4 * CHUNK_LEN);
        client.write_all(&large).await.unwrap();
        client.shutdown().await.unwrap();
        let mut returned = Vec::new();
        client.read_to_end(&mut returned).await.unwrap();
        assert!(returned == large);
    }
}
