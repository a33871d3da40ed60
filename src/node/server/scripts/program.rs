//! What a shard hands to a coordinator, so that it can run a script or function itself. The shard
//! has then checked and counted the calling command, exactly as if the script ran there.

use bytes::Bytes;

use pontoon_engine::command::CommandError;
use pontoon_engine::command::table::{self, Control};
use pontoon_keyspace::mutation::codec::{get_bytes, get_u64, put_bytes, put_u64};
use pontoon_script::ScriptFlags;

use super::caller::Plan;
use super::seeds::{self, Seed};
use crate::dispatch::Exec;
use crate::region::find_script;

/// Distinguishes a program from the error with which a shard refuses the script.
const TAG: u8 = b'=';

#[derive(Clone)]
pub(crate) struct Program {
    /// The script's SHA-1 or the function's name.
    pub name: String,
    /// The script, or the function's library. It is empty for EVAL, which has the script itself.
    pub source: Bytes,
    pub is_function: bool,
    pub is_read_only: bool,
    pub allows_oom: bool,
    /// The shard has no memory left.
    pub is_memory_full: bool,
    /// The number of declared keys.
    pub keys: usize,
    /// The seed of the whole request.
    pub seed: Seed,
}

impl Program {
    pub(super) fn of(exec: &mut Exec<'_>, plan: &Plan<'_>) -> Result<Program, CommandError> {
        let Exec { server, core, .. } = &*exec;
        let name = plan.name.as_bytes();
        let source = match table::resolve(plan.command).map(|spec| spec.control) {
            Ok(Control::Fcall) => {
                let system = &core.ks.system;
                server
                    .scripts
                    .with_vm(&server.engine.kill, system, |vm| vm.code_of(name))?
            }
            Ok(Control::EvalSha) => find_script(server, core, name),
            _ => None,
        };

        Ok(Program {
            name: plan.name.into(),
            source: source.unwrap_or_default(),
            is_function: plan.function,
            is_read_only: plan.read_only || plan.marks.is_some_and(ScriptFlags::no_writes),
            allows_oom: plan.marks.is_some_and(ScriptFlags::allow_oom),
            is_memory_full: exec.session.execution.is_memory_full,
            keys: plan.keys,
            seed: seeds::for_coordinator(exec),
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let flags = [
            self.is_function,
            self.is_read_only,
            self.allows_oom,
            self.is_memory_full,
        ];
        let mut out = vec![TAG];
        out.extend(flags.map(u8::from));
        put_u64(&mut out, self.keys as u64);
        put_u64(&mut out, self.seed.0);
        put_bytes(&mut out, self.name.as_bytes());
        put_bytes(&mut out, &self.source);
        out
    }

    /// Returns `None` for an error reply.
    pub(crate) fn decode(encoded: &Bytes) -> Option<Program> {
        let (flags, mut rest) = encoded.strip_prefix(&[TAG])?.split_first_chunk::<4>()?;
        let [is_function, is_read_only, allows_oom, is_memory_full] = flags.map(|flag| flag != 0);
        Some(Program {
            is_function,
            is_read_only,
            allows_oom,
            is_memory_full,
            keys: get_u64(&mut rest).ok()?.try_into().ok()?,
            seed: Seed(get_u64(&mut rest).ok()?),
            name: String::from_utf8_lossy(get_bytes(&mut rest).ok()?).into(),
            source: encoded.slice_ref(get_bytes(&mut rest).ok()?),
        })
    }
}
