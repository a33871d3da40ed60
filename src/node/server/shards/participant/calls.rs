//! What a shard must know about a script that runs at a coordinator, in order to serve one of its
//! commands. Each such operation of a step carries a [`ScriptCall`], so the shard keeps no state.

use pontoon_engine::command::Args;
use pontoon_engine::command::table::{Flags, Spec};
use pontoon_keyspace::mutation::codec::put_u64;
use pontoon_resp::ReplyBuffer;

use crate::commands::transaction;
use crate::dispatch::Exec;
use crate::scripts::host;
use crate::scripts::seeds::Seed;

/// What the coordinator wants of an operation's command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    #[default]
    Run = 1,
    /// Reply with OK if the script may call it. A command for several shards is checked first, so
    /// that it cannot run on only some of them.
    Check = 2,
    /// Answer `redis.acl_check_cmd`.
    Permission = 3,
    /// The command is the EVAL or FCALL itself. Reply with its `Program` instead of running that.
    Export = 4,
    /// The same, but run it here, on borrowed values.
    RunScript = 5,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ScriptCall {
    pub purpose: Purpose,
    pub is_resp3: bool,
    pub is_read_only: bool,
    pub allows_oom: bool,
    /// The script has written, on any shard. As in Redis, no later command then fails for lack of
    /// memory, disk space or standbys.
    pub has_written: bool,
    /// The command is the script's first write on this shard.
    pub is_first_write: bool,
    /// The script may go on writing to a full shard, because it has started on one.
    pub may_overfill: bool,
    pub seed: Seed,
}

impl ScriptCall {
    /// Whether the operation's command is the one that calls the script.
    pub(crate) fn is_whole_script(self) -> bool {
        matches!(self.purpose, Purpose::Export | Purpose::RunScript)
    }

    /// The flags of a script's command that its step is checked against. If the step is refused,
    /// the whole request fails and changes nothing.
    pub(super) fn flags(self, spec: &Spec) -> Flags {
        if self.is_read_only || !spec.has(Flags::WRITE.union(Flags::MAY_REPLICATE)) {
            return Flags::default();
        }

        // Without this, a script could fill a shard by first writing to another one.
        let mut flags = Flags::MAY_REPLICATE;
        if self.has_written && self.is_first_write {
            flags = flags.union(Flags::WRITE);
            if spec.has(Flags::DENYOOM) && !self.may_overfill {
                flags = flags.union(Flags::DENYOOM);
            }
        }
        flags
    }

    pub(super) fn encode(call: Option<ScriptCall>, out: &mut Vec<u8>) {
        let Some(call) = call else {
            return out.push(0);
        };

        let flags = [
            call.is_resp3,
            call.is_read_only,
            call.allows_oom,
            call.has_written,
            call.is_first_write,
            call.may_overfill,
        ];
        out.push(call.purpose as u8);
        out.extend(flags.map(u8::from));
        put_u64(out, call.seed.0);
    }

    /// Returns `None` if the numbers are malformed.
    pub(super) fn decode(number: &mut impl FnMut() -> Option<u64>) -> Option<Option<ScriptCall>> {
        let purpose = match number()? {
            0 => return Some(None),
            1 => Purpose::Run,
            2 => Purpose::Check,
            3 => Purpose::Permission,
            4 => Purpose::Export,
            5 => Purpose::RunScript,
            _ => return None,
        };

        Some(Some(ScriptCall {
            purpose,
            is_resp3: number()? != 0,
            is_read_only: number()? != 0,
            allows_oom: number()? != 0,
            has_written: number()? != 0,
            is_first_write: number()? != 0,
            may_overfill: number()? != 0,
            seed: Seed(number()?),
        }))
    }
}

/// Runs the valid command of an operation, as EXEC or a script would.
pub(super) fn run(
    exec: &mut Exec<'_>,
    call: Option<ScriptCall>,
    spec: &'static Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) {
    match call {
        Some(call) if !call.is_whole_script() => host::serve_remote_call(exec, call, args, out),
        _ => {
            exec.session.execution.script_order = call;
            transaction::run_queued(exec, spec, args, out);
            exec.session.execution.script_order = None;
        }
    }
}
