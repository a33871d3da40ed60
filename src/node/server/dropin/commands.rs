//! The commands that concern a drop-in server's process or its files, such as SAVE and SHUTDOWN.
//!
//! Invariant: a handler does no I/O. It passes a [`Request`] to the process, which replies later.

use std::sync::{Arc, LazyLock};

use bytes::BytesMut;

use pontoon_engine::command::blocking::{BlockedReply, ReplySlot};
use pontoon_engine::command::table::{self, CommandId, Spec};
use pontoon_engine::command::{Args, CommandError, args};
use pontoon_resp::ReplyBuffer;

use super::{Process, process_of};
use crate::Server;
use crate::dispatch::{Exec, Handler};
use crate::scripts::busy;

/// The commands that apply to the server that receives them, even if it is a standby.
const LOCAL_COMMANDS: &[(&str, Handler)] = &[
    ("save", save),
    ("bgsave", bgsave),
    ("bgrewriteaof", bgrewriteaof),
    ("lastsave", lastsave),
    ("shutdown", shutdown),
];
const OTHER_COMMANDS: &[(&str, Handler)] = &[
    ("config|rewrite", rewrite),
    ("acl|load", |exec, _, _| {
        use_acl_file(exec, Action::LoadUsers)
    }),
    ("acl|save", |exec, _, _| {
        use_acl_file(exec, Action::SaveUsers)
    }),
    ("waitaof", waitaof),
];

static LOCAL_HANDLERS: LazyLock<Vec<Option<Handler>>> = LazyLock::new(|| by_id(LOCAL_COMMANDS));
static OTHER_HANDLERS: LazyLock<Vec<Option<Handler>>> = LazyLock::new(|| by_id(OTHER_COMMANDS));

const SAVE_IN_PROGRESS: CommandError = CommandError::new("ERR Background save already in progress");

/// What a client asks of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Write Redis's files, and then decrement [`super::Saves::unfinished`].
    Save {
        in_background: bool,
    },
    /// Exit. `save` overrides the default, and `force` ignores a failure to save.
    Shutdown {
        save: Option<bool>,
        force: bool,
    },
    RewriteConfig,
    LoadUsers,
    SaveUsers,
}

/// An action, with the client that waits for its result.
pub struct Request {
    pub action: Action,
    reply_slot: Option<Arc<ReplySlot>>,
    era: u64,
}

impl Request {
    /// Creates a request for which no client waits.
    pub fn internal(action: Action) -> Request {
        Request {
            action,
            reply_slot: None,
            era: 0,
        }
    }

    /// Replies OK, or with an error.
    pub fn reply(self, result: anyhow::Result<()>) {
        let Some(reply_slot) = self.reply_slot else {
            return;
        };
        let line = match result {
            Ok(()) => "+OK".into(),
            Err(error) => format!("-ERR {error:#}").replace(['\r', '\n'], " "),
        };

        reply_slot.deliver(BlockedReply {
            reply: BytesMut::from(format!("{line}\r\n").as_bytes()),
            era: self.era,
            wait: 0,
            ran: None,
            unserved: None,
        });
    }
}

fn id_of(name: &str) -> CommandId {
    let spec = table::by_full_name(name.as_bytes());
    spec.expect("the command is declared").id
}

fn by_id(commands: &[(&str, Handler)]) -> Vec<Option<Handler>> {
    let mut handlers = vec![None; table::COUNT];
    for (name, handler) in commands {
        handlers[id_of(name).index()] = Some(*handler);
    }
    handlers
}

/// Returns the handler that replaces the usual one in a drop-in server.
pub(crate) fn handler_of(server: &Server, spec: &Spec) -> Option<Handler> {
    process_of(server)?;
    LOCAL_HANDLERS[spec.id.index()].or(OTHER_HANDLERS[spec.id.index()])
}

/// Whether a standby runs this command itself.
pub(crate) fn is_local_command(server: &Server, spec: &Spec) -> bool {
    process_of(server).is_some() && LOCAL_HANDLERS[spec.id.index()].is_some()
}

pub(super) fn is_debug(spec: &Spec) -> bool {
    spec.id == id_of("debug")
}

fn process<'a>(exec: &Exec<'a>) -> &'a Process {
    process_of(exec.server).expect("only a drop-in server has these handlers")
}

/// Queues a request. With `waits`, the process sends the command's reply.
fn send(exec: &mut Exec<'_>, action: Action, waits: bool) -> Result<(), CommandError> {
    if waits && exec.session.execution.is_nested {
        return Err(CommandError::new(
            "ERR Command not allowed inside a transaction",
        ));
    }

    let reply_slot = waits.then(Arc::<ReplySlot>::default);
    let request = Request {
        action,
        reply_slot: reply_slot.clone(),
        era: exec.core.era(),
    };
    // The lock keeps the process from finishing a save before it is counted.
    let mut saves = process(exec).saves.lock();
    let queued = process(exec).requests.try_send(request);
    queued.map_err(|_| CommandError::new("ERR too many saves are waiting; try again later"))?;

    saves.unfinished += u32::from(matches!(action, Action::Save { .. }));
    exec.reply_slot = reply_slot;
    Ok(())
}

fn is_saving(exec: &Exec<'_>) -> bool {
    process(exec).saves.lock().unfinished > 0
}

fn save(exec: &mut Exec<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<(), CommandError> {
    let in_background = false;
    send(exec, Action::Save { in_background }, true)
}

/// Starts a background save, and returns the last word of the reply.
fn start_background_save(exec: &mut Exec<'_>) -> Result<&'static str, CommandError> {
    let is_scheduled = is_saving(exec) || exec.session.execution.is_nested;
    // One waiting save covers all later requests.
    if process(exec).saves.lock().unfinished < 2 {
        let in_background = true;
        send(exec, Action::Save { in_background }, false)?;
    }
    Ok(if is_scheduled { "scheduled" } else { "started" })
}

fn bgsave(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    match args[1..] {
        [] if is_saving(exec) => return Err(SAVE_IN_PROGRESS),
        [] => {}
        [word] if args::is(word, "schedule") => {}
        _ => return Err(CommandError::SYNTAX),
    }

    let state = start_background_save(exec)?;
    out.simple(&format!("Background saving {state}"));
    Ok(())
}

fn bgrewriteaof(
    exec: &mut Exec<'_>,
    _: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let state = start_background_save(exec)?;
    out.simple(&format!("Background append only file rewriting {state}"));
    Ok(())
}

fn lastsave(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.int(process(exec).saves.lock().last_success_s as i64);
    Ok(())
}

fn shutdown(exec: &mut Exec<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<(), CommandError> {
    let has = |option: &str| args[1..].iter().any(|word| args::is(word, option));
    let options = ["save", "nosave", "now", "force", "abort"];
    let is_option = |word: &&[u8]| options.iter().any(|option| args::is(word, option));
    if !args[1..].iter().all(is_option)
        || has("save") && has("nosave")
        || has("abort") && args.len() > 2
    {
        return Err(CommandError::SYNTAX);
    }
    if has("abort") {
        return Err(CommandError::new("ERR No shutdown in progress."));
    }

    if !has("nosave")
        && let Some(error) = busy::current_error(exec.server)
    {
        return Err(error);
    }
    if !exec.server.clients.is_own(exec.session.client.id) {
        return Err(CommandError::new(
            "ERR a standby has forwarded this connection to the primary; to stop the standby, \
             send SHUTDOWN on a new connection",
        ));
    }

    let action = Action::Shutdown {
        save: (has("save") || has("nosave")).then(|| has("save")),
        force: has("force"),
    };
    send(exec, action, true)
}

fn rewrite(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if process(exec).config_file.is_empty() {
        return run_usual_handler(exec, args, out);
    }
    send(exec, Action::RewriteConfig, true)
}

fn use_acl_file(exec: &mut Exec<'_>, action: Action) -> Result<(), CommandError> {
    let path = process(exec).parameters.get("aclfile");
    if path.is_none_or(String::is_empty) {
        return Err(crate::commands::acl::NO_ACL_FILE);
    }
    send(exec, action, true)
}

fn waitaof(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if process(exec).is_volatile && args::int(args[1]) == Ok(1) {
        return Err(CommandError::new(
            "ERR WAITAOF cannot be used when numlocal is set but appendonly is disabled.",
        ));
    }
    run_usual_handler(exec, args, out)
}

fn run_usual_handler(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let handler = table::resolve(args).ok();
    let handler = handler.and_then(crate::commands::handler_of);
    handler.ok_or(CommandError::SYNTAX)?(exec, args, out)
}
