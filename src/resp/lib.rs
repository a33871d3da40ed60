//! RESP, the Redis serialization protocol: bytes to requests, replies to bytes.
//!
//! Nothing here knows a command. Invariant: what a client sends is never trusted; every length is
//! checked before it is used, and nothing is allocated because a client declared it.

pub mod glob;
pub mod limits;
pub mod number;
mod parse;
mod reply;
mod request;
mod skip;
pub mod slot;
mod value;

pub use parse::Partial;
pub use parse::{Parser, ProtocolError, Request, Span, words};
pub use reply::{Deferred, Proto, ReplyBuffer};
pub use request::put_request;
pub use skip::Skip;
pub use value::{Value, ValueError, parse_value};
