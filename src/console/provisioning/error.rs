//! The error of every console operation.

use pontoon_backup as backup;

/// Why a console operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no such service.
    #[error("service {0} was not found")]
    NoService(String),
    /// There is no such member, token or organization.
    #[error("{0}")]
    Missing(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The caller lacks the required permission.
    #[error("{0}")]
    Forbidden(String),
    /// The request cannot be carried out in the current state.
    #[error("{0}")]
    Conflict(String),
    /// An internal error.
    #[error("{0:#}")]
    Failed(#[from] anyhow::Error),
}

impl From<backup::Error> for Error {
    fn from(error: backup::Error) -> Error {
        match error {
            backup::Error::Reach(why) => Error::Conflict(why),
            // The node stopped or restarted, which is not an internal error of the console.
            error @ (backup::Error::Node(_) | backup::Error::LogPurged(_)) => {
                Error::Conflict(error.to_string())
            }
            error @ backup::Error::Store(_) => Error::Failed(anyhow::anyhow!(error.redacted())),
            // Its message has the cause already, which would be printed twice.
            backup::Error::Io(what, cause) => {
                Error::Failed(anyhow::Error::new(cause).context(what))
            }
            error => Error::Failed(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_body_of_a_store_response_is_not_reported() {
        let source = "Server returned non-2xx status code: 403 Forbidden: hunter2".into();
        let error = backup::Error::Store(object_store::Error::Generic {
            store: "S3",
            source,
        });

        let message = Error::from(error).to_string();
        assert!(
            message.ends_with("the store returned 403 Forbidden"),
            "{message}"
        );
        assert!(!message.contains("hunter2"), "{message}");
    }
}
