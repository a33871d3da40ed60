//! A link: one connection between two nodes that carries many byte streams, called channels.
//!
//! The node that dialed the connection opens channels with [`Link::open`], and the other node
//! receives them from [`serve`]. A [`Channel`] behaves like a TCP connection, including half-close,
//! but opening one takes no TLS handshake and no file descriptor.
//!
//! Invariants:
//! - A channel whose reader has stopped never delays another one. The link always reads, and a
//!   sender has at most `LINK_WINDOW_LEN` bytes that the channel's reader has not consumed.
//! - Bytes that were written before a channel was dropped are delivered, unless the link fails.

mod channel;
mod driver;
mod frame;
mod state;
#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use self::channel::Channel;

use self::driver::Driver;
use self::state::State;
use crate::transport::Stream;

/// How long the other node may take to accept a channel. A link on which nothing arrives for that
/// long after a request for a channel counts as broken.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// The dialing end of a link. After it is dropped, the connection closes with its last channel.
pub struct Link(Arc<Mutex<State>>);

impl Link {
    /// Returns the link, and the future that moves its bytes until the connection closes. Run that
    /// future on the thread that uses the channels, so that no other thread needs to be woken.
    pub fn new(stream: Stream) -> (Link, impl Future<Output = io::Result<()>> + Send) {
        let state = Arc::new(Mutex::new(State::default()));
        let mut driver = Driver::new(stream, state.clone());
        (Link(state), poll_fn(move |cx| driver.poll(cx, &mut drop)))
    }

    /// Opens a channel, and waits until the other node has accepted it. A caller therefore sends
    /// nothing to a node that was already unreachable.
    ///
    /// # Errors
    /// Fails if the link has closed, or if the other node refuses the channel or does not answer.
    pub async fn open(&self) -> io::Result<Channel> {
        let id = self.0.lock().open();
        let channel = Channel::new(self.0.clone(), id);
        channel.charge_to_current_task();

        let accepted = poll_fn(|cx| self.0.lock().poll_accepted(id, cx));
        tokio::time::timeout(OPEN_TIMEOUT, accepted).await??;
        Ok(channel)
    }

    /// Whether new channels should use another link. The existing ones may still recover.
    pub fn is_broken(&self) -> bool {
        self.0.lock().is_closed_or_silent_for(OPEN_TIMEOUT)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.0.lock().retire();
    }
}

/// Serves the accepting end of a link until it closes, and passes each new channel to `accept`.
///
/// # Errors
/// Fails if the connection breaks or the other node violates the protocol.
pub async fn serve(stream: Stream, mut accept: impl FnMut(Channel)) -> io::Result<()> {
    let mut driver = Driver::new(stream, Arc::default());
    poll_fn(|cx| driver.poll(cx, &mut accept)).await
}
