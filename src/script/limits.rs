//! The limits of this crate, each with what happens when it is reached.

/// The maximum length of a string that one library function call creates. Beyond: "not
/// enough memory".
pub const SCRIPT_STRING_MAX: usize = 64 * 1024 * 1024;
/// The nesting depth of repetitions and captures in a Lua pattern. Beyond: "pattern too complex".
pub const SCRIPT_PATTERN_DEPTH_MAX: usize = 500;
/// Bytes of all arguments of a command that a script calls. Beyond: "not enough memory".
pub const SCRIPT_REQUEST_MAX: usize = 128 * 1024 * 1024;
/// Bytes of garbage that the VM may keep between scripts without collecting it at once.
pub const SCRIPT_MEMORY_KEPT: usize = 32 * 1024 * 1024;
/// Bytes of a script's reply, which repeated references to one table can multiply. Beyond: "not
/// enough memory".
pub const SCRIPT_REPLY_LEN_MAX: usize = 256 * 1024 * 1024;
/// How deep the tables of a script's reply may nest. Beyond: "ERR reached lua stack limit" in their
/// place.
pub const SCRIPT_REPLY_DEPTH_MAX: usize = 1000;
/// Functions of one library. Beyond: refused.
pub const LIBRARY_FUNCTIONS_MAX: usize = 10_000;
