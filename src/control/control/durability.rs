//! What a primary reports about its durability mode, read from `INFO persistence`.
//!
//! Invariant: a node whose release predates asynchronous writes is reported as `sync` with no lag.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use pontoon_common::time::stamp;

/// A service's durability mode, and how far its commits are behind its replies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DurabilityStatus {
    /// `sync` or `async`. Users and connections can override it.
    pub mode: String,
    /// The longest that an acknowledged write was uncommitted in the last 10 to 20 seconds, in
    /// milliseconds.
    pub lag_ms: u64,
    /// The setting `async-lag-ms`; 0 if the service's release has no asynchronous writes.
    pub lag_limit_ms: u64,
    /// Number of asynchronous connections.
    pub async_clients: u64,
    /// The last loss that this primary knows of. Events report it.
    #[serde(skip)]
    pub loss: Option<AsyncLoss>,
}

/// A possible loss of acknowledged writes: a primary failed while it had asynchronous connections.
/// Within one cluster, a later loss compares as greater.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AsyncLoss {
    /// The Raft term of the next primary.
    pub term: u64,
    /// The writes up to this time were committed, in Unix milliseconds.
    pub after_ms: u64,
}

impl DurabilityStatus {
    /// Reads INFO output. None if it lacks the persistence section.
    pub fn from_info(info: &str) -> Option<DurabilityStatus> {
        let field = |name: &str| {
            let mut lines = info.lines();
            lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        };
        let number = |name: &str| field(name).and_then(|text| text.parse().ok()).unwrap_or(0);
        field("loading")?;

        let loss = AsyncLoss {
            term: number("async_loss_term"),
            after_ms: number("async_loss_after_ms"),
        };
        Some(DurabilityStatus {
            mode: field("durability").unwrap_or("sync").into(),
            lag_ms: number("async_lag_peak_ms").max(number("async_lag_ms")),
            lag_limit_ms: number("async_lag_limit_ms"),
            async_clients: number("async_clients"),
            loss: (loss.term != 0).then_some(loss),
        })
    }

    /// Whether connections are asynchronous by default.
    pub fn is_async(&self) -> bool {
        self.mode == "async"
    }

    /// Formats the mode for display. In `sync` mode, adds the number of asynchronous connections.
    pub fn mode_text(&self) -> String {
        match self.async_clients {
            count if count == 0 || self.is_async() => self.mode.clone(),
            1 => format!("{}, with 1 async connection", self.mode),
            count => format!("{}, with {count} async connections", self.mode),
        }
    }

    /// Formats the lag and its limit for display. Returns `None` if no writes are asynchronous.
    pub fn lag_text(&self) -> Option<String> {
        let is_used = self.is_async() || self.async_clients > 0 || self.lag_ms > 0;
        is_used.then(|| {
            format!(
                "up to {} ms (replies wait at {} ms)",
                self.lag_ms, self.lag_limit_ms
            )
        })
    }
}

impl fmt::Display for DurabilityStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.lag_text() {
            Some(lag) => write!(f, "{}; lag {lag}", self.mode_text()),
            None => f.write_str(&self.mode),
        }
    }
}

impl AsyncLoss {
    /// The text of the event for a loss that no failover event has reported.
    pub fn event_text(self) -> String {
        format!("the primary crashed or was interrupted; {self}")
    }
}

impl fmt::Display for AsyncLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after = stamp(self.after_ms);
        write!(
            f,
            "asynchronous writes between {after} and the failure may have been lost"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_earlier_release_is_synchronous() {
        let status = DurabilityStatus::from_info("# Persistence\r\nloading:0\r\n").unwrap();
        assert_eq!(status.to_string(), "sync");
        assert_eq!(status.loss, None);
        assert_eq!(DurabilityStatus::from_info("BUSY"), None);
    }

    #[test]
    fn asynchronous_connections_of_a_synchronous_service_are_shown() {
        let info = "loading:0\r\ndurability:sync\r\nasync_lag_limit_ms:100\r\nasync_lag_ms:3\r\n\
                    async_lag_peak_ms:12\r\nasync_clients:2\r\nasync_loss_term:4\r\n\
                    async_loss_after_ms:1000\r\n";
        let status = DurabilityStatus::from_info(info).unwrap();

        let expected = "sync, with 2 async connections; lag up to 12 ms (replies wait at 100 ms)";
        assert_eq!(status.to_string(), expected);
        let loss = status.loss.unwrap().to_string();
        assert!(loss.contains("between 1970-01-01T00:00:01Z and"), "{loss}");
    }
}
