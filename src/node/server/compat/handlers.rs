//! The released `Exec`, which holds a released `Session`, and the handlers that take it.

use std::sync::{Arc, LazyLock};

use pontoon_engine::command::blocking::ReplySlot;
use pontoon_engine::command::{Args, CommandError, table};
use pontoon_engine::compat::table::{CommandId, runs_as};
use pontoon_engine::{EngineState, Role};
use pontoon_keyspace::compat::mutation::{Mutation, to_current};
use pontoon_resp::ReplyBuffer;

use super::session::Session;
use crate::commands::info::Memory;
use crate::dispatch::{self, Abort};
use crate::scripts::caller::{self, Plan};
use crate::wait::WaitTarget;
use crate::{Server, commands, replicaof};

/// The execution context of connection and server commands.
pub struct Exec<'a> {
    pub server: &'a Server,
    pub core: &'a mut EngineState,
    pub session: &'a mut Session,
    pub wait: u64,
    pub parcel: Option<Arc<ReplySlot>>,
    pub acks: Option<WaitTarget>,
}

pub type Handler = fn(&mut Exec<'_>, Args<'_>, &mut ReplyBuffer) -> Result<(), CommandError>;

impl Exec<'_> {
    /// Calls `run` with a current context, and stores its outcome in the released fields.
    fn call<T>(&mut self, run: impl FnOnce(&mut dispatch::Exec<'_>) -> T) -> T {
        let (result, abort) = self.session.update(|session| {
            let mut exec = dispatch::Exec::new(self.server, self.core, session);
            exec.wait = self.wait;
            exec.reply_slot = self.parcel.take();
            exec.acks = self.acks.take();

            let result = run(&mut exec);
            self.wait = exec.wait;
            self.parcel = exec.reply_slot;
            self.acks = exec.acks;
            (result, exec.abort)
        });

        match abort {
            Some(Abort::OutOfMemory) => self.core.out_of_memory = true,
            Some(
                Abort::SlowScript
                | Abort::Strayed
                | Abort::IndexNotReady
                | Abort::Locked
                | Abort::MemoryLent,
            ) => self.session.overran = true,
            None => {}
        }
        result
    }

    /// Changes a system table, and makes the reply wait for the commit.
    pub fn change_system(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        self.call(|exec| exec.mutate_system(to_current(mutation)))
    }

    pub fn leading(&self) -> bool {
        matches!(self.core.role, Role::Leading { .. })
    }
}

impl Memory {
    pub fn now(exec: &Exec<'_>) -> Memory {
        Memory::measure(exec.server, exec.core)
    }
}

pub fn shown(exec: &Exec<'_>, name: &str) -> String {
    commands::config::shown(exec.server, exec.core, name)
}

pub fn stats(exec: &Exec<'_>) -> [u64; 5] {
    commands::scripting::stats(exec.server, exec.core)
}

pub fn import_lease(exec: &mut Exec<'_>, args: Args<'_>) -> Result<(), CommandError> {
    exec.call(|exec| replicaof::lease::command(exec, args))
}

pub fn announce(exec: &mut Exec<'_>, command: Args<'_>) {
    exec.call(|exec| caller::feed_monitors(exec, command))
}

pub fn run_script(
    exec: &mut Exec<'_>,
    plan: &Plan<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    exec.call(|exec| caller::run(exec, plan, out))
}

/// Returns the handler of a connection or server command.
pub fn handler(id: CommandId) -> Option<Handler> {
    static HANDLERS: LazyLock<Vec<Option<Handler>>> = LazyLock::new(|| table::handlers(RELEASED));
    HANDLERS[runs_as(id).id.index()]
}

/// A function pointer captures nothing, so each current handler gets an instance of this function.
fn adapter<const FILE: usize, const ROW: usize>(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    call_handler(CURRENT[FILE][ROW].1, exec, args, out)
}

fn call_handler(
    handler: dispatch::Handler,
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    exec.call(|exec| handler(exec, args, out))
}

/// Converts the `LEN` commands of a file. The build fails if there are more than adapters.
const fn adapt<const FILE: usize, const LEN: usize>() -> [(&'static str, Handler); LEN] {
    macro_rules! adapters {
        ($($row:literal)*) => { [$(adapter::<FILE, $row> as Handler),*] };
    }
    let adapters = adapters! {
        0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 19
        20 21 22 23 24 25 26 27 28 29 30 31 32 33 34 35 36 37 38 39
    };

    let mut rows = [("", adapters[0]); LEN];
    let mut row = 0;
    while row < LEN {
        rows[row] = (CURRENT[FILE][row].0, adapters[row]);
        row += 1;
    }
    rows
}

macro_rules! released_tables {
    ($($name:ident = $file:ident,)*) => {
        #[allow(non_camel_case_types)]
        enum File { $($file),* }

        const CURRENT: &[&[(&str, dispatch::Handler)]] = &[$(commands::$file::COMMANDS),*];
        const RELEASED: &[&[(&str, Handler)]] = &[$($name),*];
        $(
            pub const $name: &[(&str, Handler)] =
                &adapt::<{ File::$file as usize }, { commands::$file::COMMANDS.len() }>();
        )*
    };
}

released_tables! {
    ACL = acl,
    CLIENT = client,
    CLUSTER = cluster,
    COMMANDINFO = commandinfo,
    COMMANDLOG = commandlog,
    CONFIG = config,
    CONNECTION = connection,
    DEBUG = debug,
    FUNCTIONS = functions,
    INFO = info,
    LATENCY = latency,
    MEMORY = memory,
    MIGRATE = migrate,
    PUBSUB = pubsub,
    REPLICATION = replication,
    SCRIPTING = scripting,
    SERVER = server,
    SLOWLOG = slowlog,
    TRACKING = tracking,
    TRANSACTION = transaction,
}

#[cfg(test)]
mod tests {
    use pontoon_engine::compat::table::SPECS;
    use pontoon_resp::Proto;

    use super::*;
    use crate::compat::commands::run;
    use crate::forward::Preamble;
    use crate::testing::Shell;

    #[test]
    fn every_released_server_command_has_a_handler() {
        for spec in &SPECS {
            let current = commands::handler_of(runs_as(spec.id));
            assert_eq!(handler(spec.id).is_some(), current.is_some());
        }
    }

    #[test]
    fn a_released_session_keeps_its_state_across_handlers_and_dispatch() {
        let server = crate::testing::server(|_| {});
        let mut session = Session::new(Shell::of(&server).session.client.clone());
        session.listening_port = 7;
        let mut core = server.engine.lock();
        let mut out = ReplyBuffer::new(Proto::Resp2);

        let mut exec = Exec {
            server: &server,
            core: &mut core,
            session: &mut session,
            wait: 0,
            parcel: None,
            acks: None,
        };
        let multi = handler(CommandId::Multi).unwrap();
        assert!(multi(&mut exec, &[b"multi"], &mut out).is_ok());
        assert!(session.multi.is_some());

        run(
            &server,
            &mut core,
            &mut session,
            &[b"select", b"3"],
            &mut out,
        );
        run(&server, &mut core, &mut session, &[b"exec"], &mut out);
        assert_eq!(out.as_slice(), b"+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n");
        assert_eq!((session.db, session.listening_port), (3, 7));
        assert_eq!(Preamble::of(&session, Proto::Resp2).db, 3);
    }
}
