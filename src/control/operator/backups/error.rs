//! The errors of backups and restores. Their messages appear in events and in the status.
//!
//! Invariant: a message contains no value from a Secret and no response body from a store.

use pontoon_backup as backup;
use pontoon_reconciler::backups::Failure;

/// Why a backup, a verification or a deletion failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{}", .0.redacted())]
    Archive(#[from] backup::Error),
    #[error("the Secret {0} does not exist; create it in the namespace of the cache")]
    MissingSecret(String),
    #[error("{0}")]
    Other(String),
}

impl Error {
    pub(crate) fn api(action: &str, error: &kube::Error) -> Error {
        Error::Other(match error {
            kube::Error::Api(status) => format!("cannot {action}: {}", status.message),
            error => format!("cannot {action}: {error}"),
        })
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Archive(backup::Error::Node(_)) => Failure::Transient(error.to_string()),
            _ => Failure::Lasting(error.to_string()),
        }
    }
}

/// Why a restore cannot start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RestoreError {
    /// The restore cannot work as it was requested.
    #[error("{0}")]
    Refused(String),
    /// The store, a Secret or the API server is unavailable, or the log is still being archived.
    #[error("{0}")]
    Retry(String),
}

impl RestoreError {
    pub(crate) fn unobserved() -> RestoreError {
        RestoreError::Retry("the nodes have not been observed yet".into())
    }
}

impl From<Error> for RestoreError {
    fn from(error: Error) -> RestoreError {
        use backup::Error::{Io, Node, Store};
        match error {
            Error::Archive(Store(_) | Io(..) | Node(_))
            | Error::MissingSecret(_)
            | Error::Other(_) => RestoreError::Retry(error.to_string()),
            Error::Archive(_) => RestoreError::Refused(error.to_string()),
        }
    }
}
