//! Upstash's REST protocol, without I/O. [`parse`] turns an HTTP request into RESP requests, and an
//! [`Encoder`] turns their replies into the body of the response.
//!
//! Invariants: time and memory are linear in the input. An [`Error`] never quotes the request,
//! which can contain a token.

mod escape;
pub mod fuzz;
mod opening;
mod request;
mod response;
mod url;

use pontoon_common::limits::ARGS_MAX;

pub use opening::{has_request_line, is_http, refusal};
pub use request::{EXPANSION_MAX, Kind, Request, parse};
pub use response::{Encoder, Format, KEEPALIVE_EVENT, error_body};
pub use url::token;

/// Why a request or a reply cannot be translated. The text is meant for the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("ERR the request body is not valid JSON: {0}")]
    Json(jiter::JiterError),
    #[error(r#"ERR expected a command, such as the body ["GET","key"] or the path /get/key"#)]
    NoCommand,
    #[error(r#"ERR expected an array of commands, such as [["INCR","a"],["GET","b"]]"#)]
    NoCommands,
    #[error("ERR a command can have at most {ARGS_MAX} arguments")]
    TooManyArguments,
    #[error("ERR a subscription takes no parameters; write a question mark in its name as %3F")]
    EventParameters,
    #[error("{0}")]
    Refused(&'static str),
    #[error("ERR Upstash-Encoding must be base64, or be omitted")]
    UnknownEncoding,
    #[error("ERR Upstash-Response-Format must be json or resp2")]
    UnknownFormat,
    #[error("ERR the response format resp2 cannot be encoded; omit Upstash-Encoding")]
    EncodedResp,
    #[error("ERR the command may have run, but its reply cannot be sent over HTTP")]
    MalformedReply,
}

impl From<jiter::JiterError> for Error {
    fn from(error: jiter::JiterError) -> Error {
        Error::Json(error)
    }
}
