//! The `redis` table (also named `server`), `os.clock`, and `math.random`.

use std::sync::LazyLock;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use smallvec::SmallVec;

use pontoon_resp::number::format_double;

use crate::Host;
use crate::convert::{error_text, push_reply};
use crate::error::{self, Raised, Result};
use crate::interrupt::spend;
use crate::library::register_function;
use crate::limits::SCRIPT_REQUEST_MAX;
use crate::lua::{Lua, Native, Value};
use crate::values::integer;
use crate::vm::sha1_hex;

/// The Redis and Valkey version that scripts see.
const VERSION: &str = "7.2.6";
const VERSION_NUMBER: u32 = 0x0007_0206;
/// The maximum length of a `redis.log` message, as in Redis.
const LOG_LINE_MAX: usize = 1024;
/// The largest integer that `redis.call` passes to a command as plain digits. Larger numbers are
/// formatted as doubles, as in Redis.
const PLAIN_INTEGER_MAX: u64 = i64::MAX as u64 / 2;

const CONSTANTS: &[(&str, u32)] = &[
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REDIS_VERSION_NUM", VERSION_NUMBER),
    ("VALKEY_VERSION_NUM", VERSION_NUMBER),
];
const REPLICATION_FLAGS: &[(&str, u32)] = &[
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
];
const FUNCTIONS: &[(&str, Native)] = &[
    ("call", |lua| call(lua, true)),
    ("pcall", |lua| call(lua, false)),
    ("acl_check_cmd", acl_check_cmd),
    ("error_reply", error_reply),
    ("status_reply", status_reply),
    ("sha1hex", sha1hex),
    ("setresp", setresp),
    ("set_repl", set_repl),
    ("log", log),
    ("replicate_commands", |lua| lua.push_boolean(true)),
    ("breakpoint", |lua| lua.push_boolean(false)),
    ("debug", |_| Ok(())),
];
pub(crate) const RANDOM: &[(&str, Native)] = &[("random", random), ("randomseed", randomseed)];

/// Pushes the table `redis`.
pub(crate) fn push_library(lua: &Lua) -> Result<()> {
    lua.push_library(FUNCTIONS)?;
    set_constants(lua, REPLICATION_FLAGS)
}

/// Pushes the restricted `redis` table that a library's code sees during FUNCTION LOAD.
pub(crate) fn push_loading_library(lua: &Lua) -> Result<()> {
    lua.push_library(&[("log", log), ("register_function", register_function)])?;
    set_constants(lua, &[])
}

/// Pushes the table `os`, which has only `clock`.
///
/// The clock measures elapsed time rather than CPU time. The process's CPU time would include other
/// threads' work, and per-thread CPU time would jump, because scripts run on several threads.
pub(crate) fn push_os_library(lua: &Lua) -> Result<()> {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    LazyLock::force(&START);

    let clock: Native = |lua| lua.push_number(START.elapsed().as_secs_f64());
    lua.push_library(&[("clock", clock)])
}

fn set_constants(lua: &Lua, more: &[(&str, u32)]) -> Result<()> {
    for &(name, value) in CONSTANTS.iter().chain(more) {
        lua.set_field(name, || lua.push_number(value.into()))?;
    }
    lua.set_strings(&[
        ("REDIS_VERSION", VERSION),
        ("VALKEY_VERSION", VERSION),
        // This matches the server name in the reply to HELLO.
        ("SERVER_NAME", "redis"),
    ])
}

fn call(lua: &Lua, raises: bool) -> Result<()> {
    if let Some(is_unused) = lua.context().is_reply_unused.get() {
        is_unused.store(raises && lua.is_result_unused(), Relaxed);
    }

    let resp3 = lua.context().resp3.get();
    lua.context().with_buffer(|reply| {
        match with_command(lua, |host, args| host.call(args, resp3, reply)) {
            Err(e) if raises => Err(error::table(&e.to_string())),
            Err(e) => error::push_table(lua, format!("ERR {e}").as_bytes(), false),
            Ok(()) if raises && reply.first() == Some(&b'-') => Err(Box::new(Raised::Table {
                err: error_text(&reply[1..]),
                counted: true,
            })),
            Ok(()) => push_reply(lua, &mut &reply[..], resp3),
        }
    })
}

fn acl_check_cmd(lua: &Lua) -> Result<()> {
    match with_command(lua, |host, args| host.may(args)) {
        Ok(Some(is_allowed)) => lua.push_boolean(is_allowed),
        Ok(None) => Err(error::table(
            "Invalid command passed to redis.acl_check_cmd()",
        )),
        Err(e) => Err(error::table(&e.to_string())),
    }
}

/// Why a script's call did not reach the server.
#[derive(Debug, thiserror::Error)]
enum CallError {
    #[error("Please specify at least one argument for this redis lib call")]
    NoArguments,
    #[error("Lua redis lib command arguments must be strings or integers")]
    ArgumentType,
    #[error("not enough memory")]
    TooLarge,
    #[error("redis.call/pcall can only be called inside a script invocation")]
    OutsideScript,
}

/// Converts the Lua call's arguments to Redis command arguments, and calls `f` with them and the
/// [`Host`]. Strings are not copied, and numbers are formatted at full precision.
fn with_command<T>(
    lua: &Lua,
    f: impl FnOnce(&mut dyn Host, &[&[u8]]) -> T,
) -> Result<T, CallError> {
    if lua.count() == 0 {
        return Err(CallError::NoArguments);
    }

    let mut digits = SmallVec::<u8, 128>::new();
    let mut numbers = SmallVec::<_, 8>::new();
    let mut args = SmallVec::<&[u8], 16>::with_capacity(lua.count());
    for at in 0..lua.count() {
        match lua.argument(at) {
            Value::String(text) => args.push(text),
            Value::Number(n) => {
                let from = digits.len();
                match integer(n).filter(|n| n.unsigned_abs() <= PLAIN_INTEGER_MAX) {
                    Some(n) => {
                        digits.extend_from_slice_copy(itoa::Buffer::new().format(n).as_bytes())
                    }
                    None => digits.extend_from_slice_copy(format_double(n).as_str().as_bytes()),
                }
                numbers.push((at, from, digits.len()));
                args.push(&[]);
            }
            _ => return Err(CallError::ArgumentType),
        }
    }

    // Lua's memory limit does not bound this sum, because one string can be passed many times.
    if args.iter().map(|arg| arg.len()).sum::<usize>() > SCRIPT_REQUEST_MAX {
        return Err(CallError::TooLarge);
    }

    for &(at, from, to) in &numbers {
        args[at] = &digits[from..to];
    }
    lua.with_host(|host| f(host, &args))
        .ok_or(CallError::OutsideScript)
}

fn with_only_string(lua: &Lua, f: impl FnOnce(&[u8]) -> Result<()>) -> Result<()> {
    match lua.argument(0) {
        Value::String(text) if lua.count() == 1 => f(text),
        _ => error::push_table(lua, b"ERR wrong number or type of arguments", false),
    }
}

fn error_reply(lua: &Lua) -> Result<()> {
    with_only_string(lua, |err| {
        let err = err.strip_prefix(b"-").unwrap_or(err);
        error::push_table(lua, &error_text(err), false)
    })
}

fn status_reply(lua: &Lua) -> Result<()> {
    with_only_string(lua, |_| lua.push_record("ok", || lua.push_argument(0)))
}

fn sha1hex(lua: &Lua) -> Result<()> {
    if lua.count() != 1 {
        return Err(error::table("wrong number of arguments"));
    }
    let text = lua.argument(0).to_text().unwrap_or_default();
    spend(lua, text.len())?;
    lua.push_string(sha1_hex(&text).as_bytes())
}

/// Returns the first argument truncated to an integer, if it is a number or a numeric string.
fn first_integer(lua: &Lua) -> Result<Option<i64>> {
    Ok(lua.try_number(0)?.map(|n| n as i64))
}

fn setresp(lua: &Lua) -> Result<()> {
    if lua.count() != 1 {
        return Err(error::table("redis.setresp() requires one argument."));
    }
    lua.context().resp3.set(match first_integer(lua)? {
        Some(2) => false,
        Some(3) => true,
        _ => return Err(error::table("RESP version must be 2 or 3.")),
    });
    Ok(())
}

/// `redis.set_repl`. Validates its argument but has no effect, because every write is replicated
/// through the log.
fn set_repl(lua: &Lua) -> Result<()> {
    if lua.count() != 1 {
        return Err(error::table("redis.set_repl() requires one argument."));
    }
    match first_integer(lua)?.unwrap_or(0) {
        0..=3 => Ok(()),
        _ => Err(error::table(
            "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        )),
    }
}

fn log(lua: &Lua) -> Result<()> {
    if lua.count() < 2 {
        return Err(error::table("redis.log() requires two arguments or more."));
    }
    let Some(level) = first_integer(lua)? else {
        return Err(error::table("First argument must be a number (log level)."));
    };
    if !(0..=3).contains(&level) {
        return Err(error::table("Invalid debug level."));
    }

    let mut line = Vec::new();
    for text in (1..lua.count()).filter_map(|at| lua.argument(at).to_text()) {
        let space = (!line.is_empty()).then_some(&b' ');
        let room = LOG_LINE_MAX - line.len();
        line.extend(space.into_iter().chain(&*text).take(room));
    }

    let message = String::from_utf8_lossy(&line);
    match level {
        0 | 1 => tracing::debug!(target: "pontoon::script", "{message}"),
        2 => tracing::info!(target: "pontoon::script", "{message}"),
        _ => tracing::warn!(target: "pontoon::script", "{message}"),
    }
    Ok(())
}

fn randomseed(lua: &Lua) -> Result<()> {
    let seed = lua.number(0)? as i64 as u64 & 0xFFFF_FFFF;
    lua.context().random.set(seed << 16 | 0x330E);
    Ok(())
}

/// `math.random`. Uses POSIX's 48-bit generator, as Redis does, so that every machine draws the
/// same numbers.
fn random(lua: &Lua) -> Result<()> {
    let state = &lua.context().random;
    state.set(state.get().wrapping_mul(0x5_DEEC_E66D).wrapping_add(0xB) & 0xFFFF_FFFF_FFFF);
    let max = f64::from(i32::MAX);
    let r = ((state.get() >> 17) as f64 % max) / max;

    let bound = |at| lua.number(at).map(f64::trunc);
    let (low, high) = match lua.count() {
        0 => return lua.push_number(r),
        1 => (1.0, bound(0)?),
        2 => (bound(0)?, bound(1)?),
        _ => return Err(error::text(lua, "wrong number of arguments")),
    };

    if low > high {
        return Err(error::argument(lua, lua.count(), "interval is empty"));
    }
    lua.push_number((r * (high - low + 1.0)).floor() + low)
}
