//! RESP, the Redis serialization protocol: bytes to requests, replies to bytes.
//!
//! Nothing here knows a command. Invariant: what a client sends is never trusted; every length is
//! checked before it is used, and nothing is allocated because a client declared it.

mod out;
mod parse;
mod request;
mod skip;
mod value;

pub use out::{Deferred, Out, Proto};
pub(crate) use parse::Partial;
pub use parse::{Parser, ProtocolError, Request, Span, words};
pub use request::put_request;
pub(crate) use skip::Skip;
pub use value::{Value, ValueError, parse_value};
