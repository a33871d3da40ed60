//! The client side of the Redis protocol: sends commands and reads replies on a connected stream.
//!
//! [`BlockingClient`] and [`AsyncClient`] share the reply decoder, and differ in how they wait. The
//! caller connects, authenticates and chooses the limits.
//!
//! **Invariants.** An error reply from the server is returned as a [`Value`], not as an [`Error`].
//! A read fails as soon as an incomplete reply exceeds the caller's size limit, which bounds the
//! memory used.

mod asynchronous;
mod blocking;
mod decoder;
mod error;
#[cfg(test)]
mod tests;

use pontoon_resp::Value;

pub use asynchronous::AsyncClient;
pub use blocking::{BlockingClient, is_read_timeout};
pub use error::Error;

/// Finds a field in a reply to INFO.
pub fn info_field(reply: &Value, name: &str) -> Option<String> {
    let text = String::from_utf8_lossy(reply.as_bytes()?);
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(value.trim().to_string())
}
