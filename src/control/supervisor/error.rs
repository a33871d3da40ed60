//! The errors of the supervisor library.
//!
//! Invariant: every error is serializable, so that a child process can return it to its parent
//! unchanged (see `self_exec.rs`).

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Why an operation on a cluster failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Error {
    #[error(
        "{dir} is not a cluster directory; check --dir, or create a cluster with \
         `pontoon cluster start`"
    )]
    NoCluster { dir: PathBuf },
    #[error("the cluster in {dir} is already running; see `pontoon cluster status --dir {dir}`")]
    AlreadyRunning { dir: PathBuf },
    #[error(
        "the cluster in {dir} is running; stop it first with `pontoon cluster stop --dir {dir}`"
    )]
    NotStopped { dir: PathBuf },
    #[error(
        "the cluster in {dir} still has processes without a supervisor; stop them first with \
         `pontoon cluster stop --dir {dir}`"
    )]
    Orphans { dir: PathBuf },
    #[error(
        "the cluster in {dir} is not running; start it with `pontoon cluster start --dir {dir}`"
    )]
    NotRunning { dir: PathBuf },
    #[error("cannot add a node: the cluster in {dir} has never had a primary; start it first")]
    NotFormed { dir: PathBuf },
    #[error("cannot add a node: the cluster already has the maximum of {count} nodes")]
    TooManyNodes { count: usize },
    #[error("the cluster in {dir} has no node {id}")]
    NoSuchNode { dir: PathBuf, id: u64 },
    #[error("cannot remove node {id}, which is the only node; stop the cluster instead")]
    OnlyNode { id: u64 },
    #[error(
        "node {id} is still a member; run `pontoon admin remove --id {id}` or \
         `pontoon admin replace` first"
    )]
    StillMember { id: u64 },
    #[error(
        "cannot check whether node {id} is still a member, because no other node is the primary; \
         deleting its data could destroy the majority"
    )]
    MembershipUnknown { id: u64 },
    #[error(
        "cannot start node {id}: its data is corrupt; replace it under a new id with \
         `pontoon cluster add-node` and `pontoon admin replace`"
    )]
    NodeCorrupt { id: u64 },
    #[error("the supervisor of {dir} did not apply the change within {seconds} s; check its log")]
    NotApplied { dir: PathBuf, seconds: u64 },
    #[error("{operation} timed out after {seconds} s")]
    TimedOut { operation: String, seconds: u64 },
    /// A child process exited without reporting why: it crashed or was killed.
    #[error("{operation} failed ({status}){}{stderr}", if stderr.is_empty() { "" } else { ": " })]
    Exited {
        operation: String,
        status: String,
        stderr: String,
    },
    /// A failure of the environment, such as an I/O error or an unreachable Docker host.
    #[error("{message}")]
    Other { message: String },
}

impl Error {
    /// Extracts the typed error from `error`. Any other error, or a typed one with added context,
    /// becomes [`Error::Other`] with the full message.
    pub(crate) fn of(error: &anyhow::Error) -> Error {
        match error.downcast_ref::<Error>() {
            Some(typed) if error.chain().count() == 1 => typed.clone(),
            _ => Error::Other {
                message: format!("{error:#}"),
            },
        }
    }
}

impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Error {
        Error::of(&error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_keeps_the_variant_or_the_whole_text() {
        let typed = Error::StillMember { id: 2 };
        assert_eq!(Error::from(anyhow::Error::new(typed.clone())), typed);
        let wrapped = anyhow::Error::new(typed.clone()).context("cannot shrink");
        let message = format!("cannot shrink: {typed}");
        assert_eq!(Error::from(wrapped), Error::Other { message });
    }
}
