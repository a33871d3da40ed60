//! Makes a request of a tiered service wait until the values that it needs are in memory, and
//! any write wait for disk space that is about to become available.
//!
//! Invariant: a request that waits has changed nothing, and passes all checks again before it runs.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use pontoon_common::disk_space::Space;
use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::table::{self, Control, Flags};
use pontoon_engine::tiering::{self, NamedKey, Readiness, named_keys};
use pontoon_resp::number::parse_u64;

use super::hooks::ShardHooks;
use super::{Delay, Request, Stop, postpone};
use crate::Session;
use crate::session::Multi;

/// How soon a request is tried again if nothing will wake it.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// How soon a request whose values are being read is tried again without being woken.
const READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How soon a write that waits for disk space is tried again.
const DISK_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The largest queue of a transaction that may still finish on a disk that has just filled up.
const FINISHING_TRANSACTION_BYTES_MAX: usize = 256 * 1024;

pub(crate) type NamedKeys<'a> = SmallVec<NamedKey<'a>, 4>;

impl Request<'_> {
    /// The state of the disk that applies to this request.
    ///
    /// A switchover loses the queue of an open transaction. So before one, MULTI waits, and a
    /// transaction that is already open may use the space that is reserved for accepted writes.
    #[inline]
    pub(super) fn disk_space(&self) -> Space {
        let space = self.server.disk.for_commands();
        let is_small = |multi: &Multi| multi.bytes <= FINISHING_TRANSACTION_BYTES_MAX;
        let may_finish = space != Space::Ok
            && self.session.multi.as_ref().is_some_and(is_small)
            && self.server.engine.pause.has_successor_with_room();
        if may_finish { Space::Ok } else { space }
    }

    /// Postpones a request that may add data for a while, if `space` is low but may soon suffice.
    #[inline]
    pub(super) fn await_disk_space(&mut self, space: Space, flags: Flags) -> Result<(), Stop> {
        let is_low = space != Space::Ok;
        let awaits_switchover = is_low && self.server.engine.pause.has_successor_with_room();
        if !(tiering::awaits_disk_space(self.core, is_low) || awaits_switchover)
            || self.session.execution.script_deadline.is_some()
        {
            return Ok(());
        }

        // A script's flags need not say whether it adds data.
        let is_script = flags.intersects(Flags::NO_MANDATORY_KEYS);
        if flags.intersects(Flags::DENYOOM)
            || is_script && flags.intersects(Flags::MAY_REPLICATE)
            || awaits_switchover && space == Space::Full && flags.intersects(Flags::WRITE)
            || awaits_switchover && self.spec.control == Control::Multi
        {
            return postpone(Delay::DiskSpace, Some(after(DISK_RETRY_INTERVAL)));
        }
        Ok(())
    }

    /// Postpones a request whose values are on disk, and a write while memory is overfull.
    #[inline]
    pub(crate) fn await_cold_values(&mut self, flags: Flags) -> Result<(), Stop> {
        // A slow script has had its values read once already, and would lose its thread by waiting.
        if !tiering::may_have_cold_keys(self.core)
            || self.session.execution.script_deadline.is_some()
        {
            return Ok(());
        }

        let session = &*self.session;
        let keys = match &session.multi {
            Some(multi) if self.spec.control == Control::Exec => queued_keys(multi, session.db),
            _ => {
                let internal = self.server.internal_keys(session, self.args);
                internal.unwrap_or_else(|| named_keys(session.db, self.spec, self.args).collect())
            }
        };
        // The flags that a script declares do not say that it is a script.
        let flags = flags.union(self.spec.flags);
        let waker = || session.client.waker();
        let readiness = tiering::prepare_request(self.core, session.client.id, &keys, flags, waker);
        drop(keys);

        let readiness = readiness?;
        let until = match readiness {
            Readiness::Ready => None,
            Readiness::Started | Readiness::Reading => Some(after(READ_RETRY_INTERVAL)),
            Readiness::Busy => Some(after(BUSY_RETRY_INTERVAL)),
        };
        postpone(Delay::Tiering(readiness), until)
    }
}

/// Uses the runtime's clock, which the simulation controls.
fn after(delay: Duration) -> Instant {
    tokio::time::Instant::now().into_std() + delay
}

/// Returns the keys of a transaction that starts in database `db`.
fn queued_keys(multi: &Multi, mut db: u32) -> NamedKeys<'_> {
    let mut keys = NamedKeys::new();
    for command in &multi.queue {
        let args: SmallVec<&[u8], 16> = command.iter().map(|arg| &arg[..]).collect();
        match table::resolve(&args) {
            Ok(spec) if spec.control == Control::Select => {
                let selected = parse_u64(args[1]).and_then(|number| number.try_into().ok());
                db = selected.unwrap_or(db);
            }
            Ok(spec) => keys.extend(named_keys(db, spec, &args)),
            Err(_) => {}
        }
    }
    keys
}

/// Reads the values of the `later` requests of a pipeline whose current request has just started to
/// read its own, so that they wait for the disk together.
pub(crate) fn read_ahead<'a, A: AsRef<[&'a [u8]]>>(
    core: &mut EngineState,
    session: &Session,
    later: impl Iterator<Item = A>,
) {
    let mut keys = Vec::new();
    for request in later {
        let args: Args<'_> = request.as_ref();
        if let Some(Ok(spec)) = (!args.is_empty()).then(|| table::resolve(args)) {
            keys.extend(named_keys(session.db, spec, request.as_ref()));
        }
    }
    tiering::read_ahead(core, session.client.id, &keys);
}
