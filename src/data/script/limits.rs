//! The limits of this crate, each with what happens when it is reached.

/// Maximum length in bytes of a string that one library function call creates. A longer string
/// fails with "not enough memory".
pub(crate) const SCRIPT_STRING_MAX: usize = 64 * 1024 * 1024;
/// Maximum nesting depth of repetitions and captures in a Lua pattern. A deeper match fails with
/// "pattern too complex".
pub(crate) const SCRIPT_PATTERN_DEPTH_MAX: usize = 500;
/// Maximum total bytes of the arguments of a command that a script calls. A larger call fails with
/// "not enough memory".
pub(crate) const SCRIPT_REQUEST_MAX: usize = 128 * 1024 * 1024;
/// Maximum bytes of garbage that the VM keeps between scripts. More triggers a full collection.
pub(crate) const SCRIPT_MEMORY_KEPT: usize = 32 * 1024 * 1024;
/// Maximum size in bytes of a script's reply, which can far exceed the script's memory if it refers
/// to one table many times. A larger reply fails with "not enough memory".
pub(crate) const SCRIPT_REPLY_LEN_MAX: usize = 256 * 1024 * 1024;
/// Maximum nesting depth of the tables in a script's reply. Deeper values are replaced by the error
/// "ERR reached lua stack limit".
pub(crate) const SCRIPT_REPLY_DEPTH_MAX: usize = 1000;
/// Maximum number of functions in one library. Registering more fails.
pub(crate) const LIBRARY_FUNCTIONS_MAX: usize = 10_000;
