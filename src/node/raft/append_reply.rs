//! The reply to a single AppendEntries request, in the form that the peer wire carries.
//!
//! Unlike openraft's result, it omits the log ids that the leader knows from its own request.

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};

use super::types::{Config, LogId, Vote};

/// A follower's reply to one AppendEntries request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppendReply {
    /// The follower has synced all entries of the request.
    Success,
    /// The follower has synced the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry that precedes those of the request.
    Conflict,
    /// The follower has seen this later vote.
    HigherVote(Vote),
}

impl AppendReply {
    /// Returns the result of `request`, or `None` if this cannot be a reply to it: a request that
    /// starts at the beginning of the log cannot conflict.
    pub(crate) fn into_result(
        self,
        request: &AppendEntriesRequest<Config>,
    ) -> Option<AppendResult<Config>> {
        Some(match self {
            AppendReply::Success => Ok(request.last_log_id()),
            AppendReply::PartialSuccess(matched) => Ok(matched),
            AppendReply::Conflict => Err(AppendError::Conflict {
                log_id: request.prev_log_id?,
                hint: None,
            }),
            AppendReply::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

impl From<AppendResult<Config>> for AppendReply {
    fn from(result: AppendResult<Config>) -> Self {
        match result {
            Ok(_) => AppendReply::Success,
            Err(AppendError::Conflict { .. }) => AppendReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
        }
    }
}
