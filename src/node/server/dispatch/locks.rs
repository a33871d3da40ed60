//! Makes a request wait for the keys that transactions across shards have locked, or that a standby
//! region masks.
//!
//! Invariant: a request that waits has changed nothing. One that meets a locked key which it has
//! not declared is rolled back first.

use std::time::Duration;

use smallvec::SmallVec;
use tokio::time::Instant;

use pontoon_engine::command::args::Cursor;
use pontoon_engine::command::scan::ScanArgs;
use pontoon_engine::command::table::{self, Categories, Control, Flags, Properties, Routing, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::region::{self, visibility};
use pontoon_engine::transactions::LOCKED;
use pontoon_engine::transactions::queue::{self, Admission, Claim, Purpose};
use pontoon_engine::{EngineState, indexes};
use pontoon_keyspace::locks::{self, Locks, Mode};
use pontoon_resp::glob;

use super::{Action, Delay, DispatchResult, Request, Stop};
use crate::Session;

/// How long a request waits for locks.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// A waiter is woken when it can run. It tries this often only to keep its place.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// The delay of a request that was rolled back, and that nothing will wake.
const RESTART_DELAY: Duration = Duration::from_millis(2);

const MASKED: CommandError = CommandError::new(
    "TRYAGAIN the shards of this standby region have not all applied a transaction that may affect \
     these keys; check its shards and its link with `pontoon dev status`",
);

impl Request<'_> {
    /// Postpones a request that declares a locked key.
    #[inline]
    pub(super) fn await_locks(&mut self) -> Result<Action, Stop> {
        if Locks::of(&self.core.ks).is_empty() {
            return Ok(Action::Execute);
        }

        self.await_declared_keys()?;
        Ok(if visibility::has_previews(self.core) {
            Action::Preview
        } else {
            Action::Execute
        })
    }

    fn await_declared_keys(&mut self) -> Result<(), Stop> {
        let session = &*self.session;
        let mut keys = queue::keys_of(self.spec, self.args);
        let mut purpose = purpose_of(self.spec);
        if let Some(multi) = session
            .multi
            .as_ref()
            .filter(|_| self.spec.control == Control::Exec)
        {
            keys.extend(
                session
                    .watch
                    .keys
                    .iter()
                    .map(|(_, key)| (&key[..], Mode::Shared)),
            );
            for command in &multi.queue {
                let args: SmallVec<&[u8], 16> = command.iter().map(|arg| &arg[..]).collect();
                if let Ok(spec) = table::resolve(&args) {
                    keys.extend(queue::keys_of(spec, &args));
                    purpose = purpose.max(purpose_of(spec));
                }
            }
        }

        let has_several_keys = keys.len() > 1;
        let admission = admit(self.core, session, &keys, purpose);
        drop(keys);
        let verdict = wait_unless_granted(self.core, self.session, admission, WAIT_MAX);

        // After its wait, a standby could see one key before a later intent and another after it.
        let is_strict = self.server.options.linearizable && !self.server.engine.leading();
        if admission == Admission::Queued && has_several_keys && is_strict {
            return Err(Stop::Retry(DispatchResult::NeedsPrimary));
        }
        verdict
    }

    /// Postpones the request until it can have `keys`, or refuses it after `limit`.
    pub(crate) fn await_keys(
        &mut self,
        keys: &[(&[u8], Mode)],
        purpose: Purpose,
        limit: Duration,
    ) -> Result<(), Stop> {
        let admission = admit(self.core, self.session, keys, purpose);
        wait_unless_granted(self.core, self.session, admission, limit.min(WAIT_MAX))
    }
}

/// Runs a request on the intents that it must see at a standby region; see [`visibility`].
#[cold]
pub(crate) fn with_preview(
    core: &mut EngineState,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
    run: impl FnOnce(&mut EngineState, &mut Session) -> DispatchResult,
) -> DispatchResult {
    let keys = declares_all_keys(spec).then(|| queue::keys_of(spec, args));
    let intents = visibility::intents_to_preview(core, keys.as_deref());
    visibility::preview(core, &intents, |core| run(core, session))
}

/// Whether a command reads no key that its arguments do not name.
pub(crate) fn declares_all_keys(spec: &Spec) -> bool {
    spec.control != Control::Exec
        && !spec.has(Flags::NO_MANDATORY_KEYS)
        && !matches!(spec.routing, Routing::Patterns(_))
        && purpose_of(spec) == Purpose::Use
}

fn purpose_of(spec: &Spec) -> Purpose {
    if spec.has_property(Properties::FLUSHES) || drops_index(spec) {
        Purpose::Flush
    } else if lists_keys(spec) || indexes::handles(spec) && spec.has(Flags::READONLY) {
        Purpose::Scan
    } else {
        Purpose::Use
    }
}

fn admit(
    core: &mut EngineState,
    session: &Session,
    keys: &[(&[u8], Mode)],
    purpose: Purpose,
) -> Admission {
    let client = session.client.id;
    queue::admit(
        core,
        &Claim {
            client,
            keys,
            purpose,
        },
        || session.client.waker(),
    )
}

fn wait_unless_granted(
    core: &mut EngineState,
    session: &mut Session,
    admission: Admission,
    limit: Duration,
) -> Result<(), Stop> {
    if admission == Admission::Granted {
        return Ok(());
    }

    // The runtime's clock is the one that the simulation controls.
    let now = Instant::now().into_std();
    let deadline = *session.attempts.lock_wait_start.get_or_insert(now) + limit;
    let error = match admission {
        Admission::Stalled(shard) => CommandError::text(format!(
            "CLUSTERDOWN a key is locked by a transaction that waits for shard {shard}"
        )),
        _ if now >= deadline && limit == WAIT_MAX && region::is_standby(core) => MASKED,
        _ if now >= deadline => LOCKED,
        _ => return Err(Stop::Retry(postponed(RENEWAL_INTERVAL.min(deadline - now)))),
    };

    // After a shorter wait, the coordinator tries again, and the client sees no error.
    if limit == WAIT_MAX || admission != Admission::Queued {
        queue::count_timeout(core);
    }
    Err(error.into())
}

fn postponed(delay: Duration) -> DispatchResult {
    DispatchResult::Postponed {
        until: Instant::now().into_std() + delay,
        cause: Delay::Lock,
    }
}

/// Notes the keys of a command in a transaction or script. Returns whether the command may run.
#[inline]
pub(super) fn note_command(core: &mut EngineState, spec: &Spec, args: Args<'_>) -> bool {
    let held = Locks::of(&core.ks);
    if held.is_empty() && !held.is_tentative {
        return true;
    }

    let now_ms = core.now_ms();
    for (key, mode) in queue::keys_of(spec, args) {
        locks::note_access(&mut core.ks, key, mode, now_ms);
    }
    if lists_keys(spec) {
        let name = locks::prefix_lock(listed_prefix(spec, args));
        locks::note_access(&mut core.ks, &name, Mode::Shared, now_ms);
    }
    !Locks::of(&core.ks).has_conflict()
}

/// The result of a command that has met a locked key, and has been rolled back.
#[cold]
pub(super) fn await_noted_keys(core: &mut EngineState, session: &mut Session) -> DispatchResult {
    if session.execution.is_nested {
        return postponed(RESTART_DELAY);
    }

    let noted = std::mem::take(&mut Locks::of_mut(&mut core.ks).noted);
    let keys: Vec<_> = noted.iter().collect();
    let admission = admit(core, session, &keys, Purpose::Use);
    match wait_unless_granted(core, session, admission, WAIT_MAX) {
        Err(Stop::Retry(result)) => result,
        // The checks of the next attempt report an error.
        _ => postponed(RESTART_DELAY),
    }
}

/// Gives up a request's place in the queue, unless the request will soon try again.
#[inline]
pub(super) fn leave_queue(core: &mut EngineState, session: &mut Session, result: &DispatchResult) {
    if session.attempts.lock_wait_start.is_some()
        && !matches!(
            result,
            DispatchResult::NeedsWorker
                | DispatchResult::Postponed {
                    cause: Delay::Lock | Delay::Tiering(_),
                    ..
                }
        )
    {
        session.attempts.lock_wait_start = None;
        queue::leave(core, session.client.id);
    }
}

/// Whether a command lists or counts keys, as KEYS does.
#[inline]
pub(crate) fn lists_keys(spec: &Spec) -> bool {
    spec.spans_all_shards() && spec.has(Flags::READONLY)
}

/// The bytes with which every key starts that the command can return.
pub(crate) fn listed_prefix<'a>(spec: &Spec, args: Args<'a>) -> &'a [u8] {
    let pattern = match spec.routing {
        Routing::Scan => {
            let options = ScanArgs::parse(Cursor::from(args, 2), true);
            options.ok().and_then(|options| options.pattern)
        }
        _ => args.get(1).copied(),
    };

    let pattern = pattern.unwrap_or_default();
    let literal = pattern
        .iter()
        .take_while(|byte| glob::is_literal(&[**byte]));
    &pattern[..literal.count()]
}

/// Whether a command drops an index, and possibly its documents.
pub(crate) fn drops_index(spec: &Spec) -> bool {
    indexes::handles(spec) && spec.categories.contains(Categories::DANGEROUS)
}
