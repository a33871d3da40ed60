//! The ways in which an exchange with a server can fail.

use std::io;
use std::time::Duration;

use tokio::time::error::Elapsed;

use pontoon_resp::ValueError;

/// A failure of the connection. The outcome of any command without a reply is unknown.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Protocol(#[from] ValueError),
    #[error("a reply has more than {limit} bytes")]
    TooLarge { limit: usize },
    #[error("the server closed the connection")]
    Closed,
    #[error("no reply within {timeout:?}")]
    TimedOut {
        timeout: Duration,
        source: Option<Elapsed>,
    },
    #[error("halted")]
    Halted,
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        match error {
            Error::Io(error) => error,
            Error::Protocol(error) => io::Error::other(error),
            Error::Closed => io::ErrorKind::UnexpectedEof.into(),
            Error::TimedOut { .. } => io::Error::new(io::ErrorKind::TimedOut, error),
            Error::TooLarge { .. } | Error::Halted => io::Error::other(error),
        }
    }
}
