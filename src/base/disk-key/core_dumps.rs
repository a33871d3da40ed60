//! Keeps a process that holds a data key from writing its memory to disk when it crashes.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Disables core dumps of this process and its future children. `PR_SET_DUMPABLE` is not used,
/// because it would also hide the process's entries in `/proc` from its supervisor.
pub(crate) fn disable() {
    // Linux ignores a limit of 0 if dumps are piped to a program, but 1 stops those too.
    let limit = getrlimit(Resource::Core).maximum.unwrap_or(1).min(1);
    let limit = Rlimit {
        current: Some(limit),
        maximum: Some(limit),
    };
    if let Err(error) = setrlimit(Resource::Core, limit) {
        tracing::warn!(%error, "cannot disable core dumps");
    }

    // If a dump is taken anyway, it contains no memory.
    let _ = std::fs::write("/proc/self/coredump_filter", "0");
}
