//! The open file limit (RLIMIT_NOFILE). Each client uses a descriptor, and a process that reaches
//! the limit stops accepting connections.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The most files this process may have open now. The soft limit is first raised to the hard one.
#[must_use]
pub fn open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let soft = limit.current.unwrap_or(u64::MAX);
    let hard = limit.maximum.unwrap_or(u64::MAX);
    if soft < hard {
        let raised = Rlimit {
            current: limit.maximum,
            maximum: limit.maximum,
        };
        if setrlimit(Resource::Nofile, raised).is_ok() {
            return hard;
        }
    }
    soft
}

/// Makes sure that `needed` files can be open: the soft limit is raised as far as the hard one, and the hard one
/// where this process may.
///
/// # Errors
/// A text that says what to change.
pub fn ensure_open_files(needed: u64, purpose: &str) -> Result<(), String> {
    let has = open_files_limit();
    if has >= needed {
        return Ok(());
    }
    let wanted = Rlimit {
        current: Some(needed),
        maximum: Some(needed),
    };
    if setrlimit(Resource::Nofile, wanted).is_ok() {
        return Ok(());
    }
    Err(format!(
        "this process may open {has} files and needs {needed} for {purpose}: raise the limit \
         (`ulimit -n {needed}` as root, LimitNOFILE={needed} in a systemd unit, \
         `--ulimit nofile={needed}` in Docker, or nofile in /etc/security/limits.conf)"
    ))
}

/// The connections that one gateway process can hold with the files it may open: two each, where it moves the bytes.
pub fn gateway_capacity() -> usize {
    let files = open_files_limit().saturating_sub(crate::limits::GATEWAY_FILES_RESERVED);
    usize::try_from(files / 2)
        .unwrap_or(usize::MAX)
        .min(crate::limits::GATEWAY_CONNECTIONS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_needs_more_files_than_there_may_be_is_told_what_to_change() {
        assert_eq!(ensure_open_files(1, "one client"), Ok(()));
        // No kernel allows that many.
        let needed = 1 << 40;
        let why = ensure_open_files(needed, "its clients").unwrap_err();
        assert!(why.contains("needs 1099511627776 for its clients"), "{why}");
        assert!(why.contains("`ulimit -n 1099511627776`"), "{why}");
    }
}
