//! The errors of native functions (Lua functions implemented in Rust), and the Lua values that a
//! script sees for them.

use crate::lua::Lua;

/// The Lua chunk name of `sandbox.lua`. Its stack frames are skipped when finding the script line
/// to report in an error.
pub(crate) const SANDBOX: &str = "@sandbox";
/// The field that marks an error table as already counted in the error statistics.
pub(crate) const COUNTED: &str = "ignore_error_stats_update";

/// The error of a native function. It is boxed so that a `Result` fits in a register.
pub(crate) type Error = Box<Raised>;
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug)]
pub(crate) enum Raised {
    /// A string, like Lua's own errors.
    Text(String),
    /// A table `{err = ...}`, as `redis.call` raises it.
    Table { err: Vec<u8>, counted: bool },
    /// The value on top of the stack, which Lua code has thrown.
    OnStack,
}

/// Creates a string error, prefixed with the calling script's chunk name and line number.
#[cold]
pub(crate) fn text(lua: &Lua, text: impl Into<String>) -> Error {
    // If the caller is a C function such as pcall, there is no position.
    let mut frames = (1..4).map_while(|level| lua.frame(level));
    let caller = frames.find(|frame| frame.source != SANDBOX);
    let location =
        caller.and_then(|frame| Some(format!("{}:{}: ", frame.short_source, frame.line?)));
    Box::new(Raised::Text(location.unwrap_or_default() + &text.into()))
}

/// The error for invalid argument `at`, counted from 1. As in Lua, a method's receiver is not
/// counted, and the function is named as at the call site.
#[cold]
pub(crate) fn argument(lua: &Lua, at: usize, reason: &str) -> Error {
    let (name, is_method) = lua
        .frame(0)
        .map_or((None, false), |f| (f.name, f.is_method));
    let name = name.as_deref().unwrap_or("?");
    match at.saturating_sub(is_method.into()) {
        0 if is_method => text(lua, format!("calling '{name}' on bad self ({reason})")),
        at => text(lua, format!("bad argument #{at} to '{name}' ({reason})")),
    }
}

/// Creates an error that is raised as the Lua table `{err = "ERR text"}`.
#[cold]
pub(crate) fn table(text: &str) -> Error {
    Box::new(Raised::Table {
        err: format!("ERR {text}").into_bytes(),
        counted: false,
    })
}

#[cold]
pub(crate) fn out_of_memory() -> Error {
    Box::new(Raised::Text("not enough memory".into()))
}

/// Puts an error's value on top of the stack.
pub(crate) fn push(lua: &Lua, error: &Raised) -> Result<()> {
    if !matches!(error, Raised::OnStack) {
        lua.clear();
    }
    match error {
        Raised::Text(text) => lua.push_string(text.as_bytes()),
        Raised::Table { err, counted } => push_table(lua, err, *counted),
        Raised::OnStack => Ok(()),
    }
}

/// Pushes the table `{err = ...}`, which represents an error reply in Lua.
pub(crate) fn push_table(lua: &Lua, err: &[u8], counted: bool) -> Result<()> {
    lua.push_record("err", || lua.push_string(err))?;
    if counted {
        lua.set_field(COUNTED, || lua.push_boolean(true))?;
    }
    Ok(())
}

/// Returns an error's text, for callers outside Lua.
pub(crate) fn message(lua: &Lua, error: &Raised) -> String {
    let lossy = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
    match error {
        Raised::Text(text) => text.clone(),
        Raised::Table { err, .. } => lossy(err),
        Raised::OnStack => match lua.pop(|value| Ok(value.as_bytes().map(lossy))) {
            Ok(Some(text)) => text,
            _ => "execution failure".into(),
        },
    }
}

/// Pushes the chunk name and line number of the innermost stack frame that belongs to the user's
/// script.
pub(crate) fn push_location(lua: &Lua) -> Result<()> {
    // Level 0 is this function, and level 1 the error handler.
    for frame in (2..u16::MAX).map_while(|level| lua.frame(level)) {
        if let Some(line) = frame.line.filter(|_| frame.source != SANDBOX) {
            lua.push_string(frame.source.as_bytes())?;
            return lua.push_number(line.into());
        }
    }
    Ok(())
}
