//! RESP, the Redis protocol: parses requests and encodes replies. This crate also has Redis's
//! number formats, glob patterns and hash slots. It does not implement any commands.
//!
//! Invariant: client input is never trusted. Every length prefix is checked before use, and memory
//! is allocated only for data that has arrived.

pub mod glob;
mod limits;
pub mod number;
mod parse;
mod reply;
mod request;
mod skip;
pub mod slot;
mod value;

pub use parse::Partial;
pub use parse::{Parser, ProtocolError, Request, Span, peek_key, words};
pub use reply::{Deferred, Proto, ReplyBuffer, write_within};
pub use request::put_request;
pub use skip::Skip;
pub use value::{Value, ValueError, parse_value};
