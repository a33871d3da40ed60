//! Parses the commands with which an operator moves the primary, backs up and restores. The process
//! carries them out.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use pontoon_engine::command::{Args, CommandError, args};
use pontoon_resp::ReplyBuffer;

use super::commands::{Action, send};
use super::process_of;
use crate::dispatch::Exec;

/// How long FAILOVER waits for its target by default. Redis waits forever, but here clients are
/// paused in a way that would keep FAILOVER ABORT from running.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// What `pontoon admin` asks of a group's primary, as the JSON argument of DEBUG GROUP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    Backup {
        is_full: bool,
        /// Start a new timeline, even if the store has that of another group.
        takes_over: bool,
    },
    /// The reply is the number of keys. A request with the `id` of an earlier one only waits for
    /// that restore, so it can be sent again to the next primary.
    Restore { id: u64, time_ms: u64 },
}

/// The arguments of FAILOVER.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failover {
    pub to: Option<(String, u16)>,
    pub timeout: Duration,
    /// The client that waits for the reply.
    pub client_id: u64,
}

/// Handles DEBUG GROUP, which only admin sessions may run.
pub(crate) fn request_operation(exec: &mut Exec<'_>, json: &[u8]) -> Result<(), CommandError> {
    if process_of(exec.server).is_none() {
        return Err(CommandError::new(
            "ERR this is not a group of `pontoon server`; use `pontoon backup`",
        ));
    }
    let operation = serde_json::from_slice(json).map_err(|_| CommandError::SYNTAX)?;
    send(exec, Action::Operation(operation))
}

pub(super) fn failover(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    _: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut failover = Failover {
        to: None,
        timeout: FAILOVER_TIMEOUT,
        client_id: exec.session.client.id,
    };
    let mut rest = &args[1..];
    loop {
        rest = match rest {
            [] => return send(exec, Action::Failover(failover)),
            [word] if args::is(word, "abort") && args.len() == 2 => {
                return Err(CommandError::new("ERR No failover in progress."));
            }
            [word, host, port, rest @ ..] if args::is(word, "to") && failover.to.is_none() => {
                let port = args::int_between(port, 0, u16::MAX.into())? as u16;
                failover.to = Some((String::from_utf8_lossy(host).into(), port));
                rest
            }
            [word, ms, rest @ ..] if args::is(word, "timeout") => {
                let error = CommandError::new("ERR FAILOVER timeout must be greater than 0");
                failover.timeout = Duration::from_millis(args::int_from(ms, 1, error)? as u64);
                rest
            }
            [word, ..] if args::is(word, "force") => {
                return Err(CommandError::new(
                    "ERR FAILOVER FORCE is not supported, because it can lose writes",
                ));
            }
            _ => return Err(CommandError::SYNTAX),
        };
    }
}
