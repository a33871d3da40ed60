//! DEBUG SLEEP, which postpones requests instead of holding the engine's lock.

use std::time::{Duration, Instant};

use pontoon_engine::command::Args;
use pontoon_engine::command::args::is;
use pontoon_engine::command::table::Spec;
use pontoon_resp::number;

use crate::{Server, Session};

/// The longest DEBUG SLEEP.
const SLEEP_SECONDS_MAX: f64 = 3600.0;

pub(crate) fn parse_sleep(arg: &[u8]) -> Duration {
    let s = number::parse_f64(arg).unwrap_or(0.0);
    Duration::from_secs_f64(s.clamp(0.0, SLEEP_SECONDS_MAX))
}

/// Starts or continues a DEBUG SLEEP, which stalls all clients while Raft and the log keep running.
/// Returns the time at which the sleep ends, or `None` if the command is not DEBUG SLEEP or the
/// sleep is over. The DEBUG handler runs only after the sleep.
pub(crate) fn start_or_continue_sleep(
    server: &Server,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
) -> Option<Instant> {
    if spec.full_name != "debug" || args.len() != 3 || !is(args[1], "sleep") {
        return None;
    }

    let now = Instant::now();
    match session.timing.sleep {
        Some((_, until)) => (until > now).then_some(until),
        None => {
            let until = now + parse_sleep(args[2]);
            if until == now {
                return None;
            }
            session.timing.sleep = Some((now, until));
            server.live.sleep_until(until);
            Some(until)
        }
    }
}
