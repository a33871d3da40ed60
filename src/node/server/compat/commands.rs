//! The released items that name a command by the released `Spec` or `CommandId`.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;

use pontoon_engine::EngineState;
use pontoon_engine::command::acl::{Denied, Users};
use pontoon_engine::command::blocking::{BlockedReply, ReplySlot};
use pontoon_engine::command::table::{self, Flags, Properties};
use pontoon_engine::command::{Args, CommandError};
use pontoon_engine::compat::table::{CommandId, SPECS, Spec, current, runs_as, view};
use pontoon_resp::ReplyBuffer;

use super::session::Session;
use crate::authorize::{self, Identity};
use crate::dispatch::{self, DispatchResult as Current};
use crate::runtime_config::Restricted;
use crate::{CommandCounters, Server, Stats, commands, replicaof, scripts};

/// The outcome of dispatching a request.
#[derive(Debug, Clone)]
pub enum DispatchResult {
    Replied { wait: u64 },
    NeedsPrimary,
    WantsPrimary,
    Blocked(Blocked),
    Held { until: Instant },
    NeedsReadIndex,
    Long,
}

/// The connection's handle on a blocked command.
#[derive(Debug, Clone)]
pub struct Blocked {
    pub parcel: Arc<ReplySlot>,
    pub command: CommandId,
    pub timeout_ms: u64,
}

fn to_released(result: Current) -> DispatchResult {
    match result {
        Current::Replied { wait, .. } => DispatchResult::Replied { wait },
        Current::NeedsPrimary
        | Current::NeedsOtherShards
        | Current::NeedsProcedure(_)
        | Current::Misrouted => DispatchResult::NeedsPrimary,
        Current::PrefersPrimary => DispatchResult::WantsPrimary,
        Current::Blocked(blocked) => DispatchResult::Blocked(Blocked {
            parcel: blocked.reply_slot,
            command: view(blocked.command.spec()).id,
            timeout_ms: blocked.timeout_ms,
        }),
        Current::Postponed { until, .. } => DispatchResult::Held { until },
        Current::NeedsReadIndex => DispatchResult::NeedsReadIndex,
        Current::NeedsWorker => DispatchResult::Long,
    }
}

pub fn run(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    to_released(session.update(|session| dispatch::run(server, core, session, args, out)))
}

pub fn execute(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    let spec = current(spec);
    let result =
        session.update(|session| dispatch::execute(server, core, session, spec, args, out));
    match result {
        Current::Replied {
            is_out_of_memory, ..
        } => core.out_of_memory |= is_out_of_memory,
        Current::NeedsWorker | Current::Postponed { .. } if session.in_exec => {
            session.overran = true;
            return DispatchResult::Long;
        }
        _ => {}
    }
    to_released(result)
}

pub fn refuse(
    server: &Server,
    session: &mut Session,
    spec: Option<&Spec>,
    out: &mut ReplyBuffer,
    error: &CommandError,
) -> DispatchResult {
    let result =
        session.update(|session| dispatch::refuse(server, session, spec.map(current), out, error));
    to_released(result)
}

pub fn served(
    server: &Server,
    core: &EngineState,
    session: &Session,
    command: CommandId,
    delivery: &BlockedReply,
) {
    let session = &session.to_current();
    dispatch::count_unblocked(server, core, session, current(command.spec()).id, delivery);
}

pub fn restricted(
    server: &Server,
    core: &EngineState,
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
) -> Option<CommandError> {
    session.update(|session| dispatch::check_restricted(server, core, session, current(spec), args))
}

pub fn is_restricted(server: &Server, spec: &Spec) -> bool {
    dispatch::is_restricted(server, current(spec))
}

pub fn check(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    spec: &'static Spec,
    args: Args<'_>,
) -> Result<(), Denied> {
    session.update(|session| authorize::check(server, core, session, current(spec), args))
}

pub fn note_denied(
    server: &Server,
    core: &EngineState,
    session: &Session,
    spec: &'static Spec,
    args: Args<'_>,
    denied: Denied,
) {
    let session = &session.to_current();
    authorize::log_denied_command(server, core, session, current(spec), args, denied);
}

pub fn fail(denied: Denied, session: &Session, spec: &Spec) -> CommandError {
    authorize::denial_error(denied, &session.to_current(), current(spec))
}

pub fn falls_asleep(
    server: &Server,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
) -> Option<Instant> {
    session.update(|session| {
        commands::debug::start_or_continue_sleep(server, session, current(spec), args)
    })
}

pub fn flags_of(server: &Server, core: &EngineState, spec: &Spec, args: Args<'_>) -> Flags {
    scripts::flags_of(server, core, current(spec), args)
}

pub fn refusal(
    server: &Server,
    core: &EngineState,
    spec: &Spec,
    flags: Flags,
    missing_flags: Flags,
) -> Option<CommandError> {
    replicaof::refusal(server, core, current(spec), flags, missing_flags)
}

/// Whether the command with this lowercase name has [`Properties::HANDSHAKE`].
pub fn is_of_handshake(name: &str) -> bool {
    has_property(name, Properties::HANDSHAKE)
}

/// Whether the command with this lowercase name has [`Properties::LOCAL`]. The name of a subcommand
/// need not be valid.
pub fn is_local(name: &str) -> bool {
    let parent = name.split('|').next().unwrap_or(name);
    name != "config|set" && has_property(parent, Properties::LOCAL)
}

/// Whether `name` is one of the read-only CLUSTER subcommands, which cluster clients need.
pub fn reads_only(name: &str) -> bool {
    name.starts_with("cluster|") && has_property(name, Properties::DISCOVERY)
}

fn has_property(name: &str, property: Properties) -> bool {
    let spec = table::by_full_name(name.as_bytes());
    spec.is_some_and(|spec| spec.full_name == name && spec.has_property(property))
}

#[cfg_attr(clippy, deprecated)]
impl Identity {
    /// Checks a request against the user's current ACL rules.
    #[doc(hidden)]
    pub fn check(&mut self, users: &Users, spec: &Spec, args: Args<'_>) -> Result<(), Denied> {
        self.authorize(users, current(spec), args)
    }
}

#[cfg_attr(clippy, deprecated)]
impl Restricted {
    /// Whether a command is restricted.
    #[doc(hidden)]
    pub fn has(&self, spec: &Spec) -> bool {
        self.contains(current(spec))
    }
}

#[cfg_attr(clippy, deprecated)]
impl CommandCounters {
    /// Returns the counters of a command: calls, microseconds, failed calls, rejected calls.
    #[doc(hidden)]
    pub fn of(&self, id: CommandId) -> &[AtomicU64; 4] {
        self.at(runs_as(id).id)
    }
}

#[cfg_attr(clippy, deprecated)]
impl Stats {
    /// Records the latency of one command.
    #[doc(hidden)]
    pub fn took(&self, id: CommandId, elapsed: Duration) {
        self.record_latencies(&[(runs_as(id).id, elapsed.as_nanos() as u64)]);
    }

    /// Returns a command's latencies in nanoseconds, if it has been called.
    #[doc(hidden)]
    pub fn latency(&self, id: CommandId) -> Option<Histogram<u64>> {
        self.histogram(runs_as(id).id)
    }

    /// Like [`Stats::latency`], by index. The commands of modules follow those in [`SPECS`].
    #[doc(hidden)]
    pub fn latency_of(&self, index: usize) -> Option<Histogram<u64>> {
        let released = SPECS.iter().map(|spec| runs_as(spec.id));
        let of_modules = table::all().filter(|spec| table::module_of(spec).is_some());
        self.histogram(released.chain(of_modules).nth(index)?.id)
    }
}

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::testing::{Shell, server};

    #[test]
    fn released_ids_find_their_statistics() {
        let server = server(|_| {});
        let mut shell = Shell::of(&server);
        for line in ["get k", "get k", "client durability", "bf.add filter item"] {
            shell.run(line);
        }

        let calls = |id| server.counters.calls.of(id)[0].load(Relaxed);
        assert_eq!(calls(CommandId::Get), 2);
        assert_eq!(calls(CommandId::Client), 1);
        assert_eq!(calls(CommandId::Module), 0);

        let samples = |index| server.stats.latency_of(index).map(|found| found.len());
        assert_eq!(samples(CommandId::Get as usize), Some(2));
        assert_eq!(samples(SPECS.len()), Some(1));
        assert_eq!(samples(usize::MAX), None);
    }

    #[test]
    fn names_have_the_properties_of_their_commands() {
        for spec in &SPECS {
            let has = |property| current(spec).has_property(property);
            assert_eq!(is_local(spec.full_name), has(Properties::LOCAL));
            assert_eq!(is_of_handshake(spec.full_name), has(Properties::HANDSHAKE));
        }
        assert!(is_local("client|unknown") && !is_local("PING"));
    }
}
