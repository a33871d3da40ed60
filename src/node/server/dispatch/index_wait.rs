//! Delays a search while its index is being built, because a partial answer would look like lost
//! data. The connection releases the engine's lock, and tries again.

use std::time::{Duration, Instant};

use pontoon_engine::command::args::{database, is};
use pontoon_engine::command::table::Spec;
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::{EngineState, indexes};

use crate::Session;

const RETRY_INTERVAL: Duration = Duration::from_millis(5);
const WAIT_MAX: Duration = Duration::from_secs(10);

const STILL_BUILDING: CommandError = CommandError::new(
    "LOADING the index is still being built; FT.INFO shows the progress as percent_indexed",
);
const BUILD_PAUSED: CommandError = CommandError::new(
    "OOM the node has no memory to finish the index: delete keys, drop an index or choose a larger size",
);

/// Returns when to try a search or a transaction with one again, or `None` if it can run now.
///
/// # Errors
/// Fails once the request has waited for `WAIT_MAX`.
#[inline]
pub(super) fn retry_at(
    core: &mut EngineState,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
) -> Result<Option<Instant>, CommandError> {
    let is_ready = match &session.multi {
        Some(multi) if spec.full_name == "exec" => {
            let mut db = session.db;
            multi.queue.iter().all(|args| {
                if let [name, number] = &args[..]
                    && is(name, "select")
                {
                    db = database(number, core.ks.selectable()).unwrap_or(db);
                }
                indexes::is_ready(core, db, args)
            })
        }
        _ => !indexes::handles(spec) || indexes::is_ready(core, session.db, args),
    };
    if is_ready {
        return Ok(None);
    }

    let now = Instant::now();
    let since = *session.progress.awaits_index_since.get_or_insert(now);
    if now - since >= WAIT_MAX {
        let is_paused = indexes::status(core).lacks_memory;
        return Err(if is_paused {
            BUILD_PAUSED
        } else {
            STILL_BUILDING
        });
    }
    Ok(Some(now + RETRY_INTERVAL))
}
