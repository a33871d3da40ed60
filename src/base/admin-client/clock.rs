//! Asks a primary to correct cluster time.

use std::io;
use std::time::Duration;

use pontoon_resp::Value;

use crate::resp_client::AdminSession;

/// The age that a primary's readings of the voters' wall clocks can reach; see
/// `raft/clock_sync.rs`.
const READINGS_AGE_MAX: Duration = Duration::from_secs(1);

/// Why cluster time was not corrected.
#[derive(Debug, thiserror::Error)]
pub enum CorrectionError {
    #[error("the primary did not respond: {0}; it is safe to try again")]
    NoResponse(#[from] io::Error),
    #[error("the primary's release cannot correct cluster time; upgrade the service first")]
    Unsupported,
    #[error("cannot correct cluster time: {0}")]
    Refused(String),
}

/// Sets cluster time to the voters' wall clocks, and returns the step in milliseconds once it has
/// committed. `session` must be at the primary.
///
/// # Errors
/// Fails if the primary refuses or does not reply.
pub async fn correct_clock(session: &mut AdminSession) -> Result<i64, CorrectionError> {
    // The operator may have set the hosts' clocks a moment ago.
    tokio::time::sleep(READINGS_AGE_MAX).await;

    match session.ask(&["DEBUG", "CORRECT-CLOCK"]).await? {
        Value::Int(step_ms) => Ok(step_ms),
        Value::Error(error) if !error.starts_with("ERR unknown subcommand") => {
            let reason = error.strip_prefix("ERR ").unwrap_or(&error);
            Err(CorrectionError::Refused(reason.into()))
        }
        _ => Err(CorrectionError::Unsupported),
    }
}
