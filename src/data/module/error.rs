//! The error replies of module commands.

use std::borrow::Cow;
use std::fmt;

/// The whole text of an error reply, including a prefix such as `ERR`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error(pub Cow<'static, str>);

impl Error {
    pub const WRONG_TYPE: Error =
        Error::new("WRONGTYPE Operation against a key holding the wrong kind of value");
    pub const SYNTAX: Error = Error::new("ERR syntax error");

    pub const fn new(text: &'static str) -> Error {
        Error(Cow::Borrowed(text))
    }

    pub fn text(text: impl Into<String>) -> Error {
        Error(Cow::Owned(text.into()))
    }

    pub fn arity(command: &str) -> Error {
        Error::text(format!(
            "ERR wrong number of arguments for '{command}' command"
        ))
    }

    /// Returns the start of an argument, for use in a message.
    pub fn excerpt(argument: &[u8]) -> Cow<'_, str> {
        const LEN_MAX: usize = 128;
        String::from_utf8_lossy(&argument[..argument.len().min(LEN_MAX)])
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Error {}
