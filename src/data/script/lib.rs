//! The Lua 5.1 environment that Redis 7.2 provides to scripts and functions.
//!
//! Invariants: a script can access the server only through a [`Host`]. It cannot modify the globals
//! or the built-in libraries, which all scripts share, and cannot load bytecode. Memory use and
//! reply sizes are bounded. `sandbox.lua` builds the globals that a script sees.

mod api;
mod bits;
mod context;
mod convert;
mod error;
mod flags;
mod interrupt;
mod json;
mod library;
mod limits;
mod lua;
mod memory;
mod msgpack;
mod patterns;
mod strings;
mod structs;
mod tables;
#[cfg(test)]
mod tests;
mod values;
mod vm;

pub use flags::ScriptFlags;
pub use library::{BAD_NAME, Registered, is_name};
pub use vm::{
    Ended, LoadError, LuaError, Run, Script, Vm, collect_garbage, compiled_bytes,
    report_unused_replies, seed_random, sha1_hex, share_memory,
};

/// The server side of `redis.call` and `redis.acl_check_cmd`.
pub trait Host {
    /// Runs a command and puts its whole reply, in RESP2 or RESP3, into `reply`, which is empty.
    fn call(&mut self, args: &[&[u8]], resp3: bool, reply: &mut Vec<u8>);

    /// Whether the client's ACL allows the command, or `None` if the command is unknown.
    fn may(&mut self, args: &[&[u8]]) -> Option<bool>;
}
