//! Delays or fails the system calls of a process, using strace.
//!
//! strace logs each affected call, so a fault that had no effect can be recognized. Dropping the
//! fault detaches strace from the process.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use rustix::process::Signal;
use tempfile::NamedTempFile;

use crate::cluster::{signal, wait_for};

/// The suffixes with which strace marks an affected call in its log.
const INJECTION_MARKS: [&str; 2] = ["(INJECTED)", "(DELAYED)"];
/// How long strace may take to detach.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// A fault that is being injected into some system calls of a process.
pub(crate) struct SyscallFault {
    strace: Child,
    log: NamedTempFile,
}

impl SyscallFault {
    /// Attaches strace to a process. `calls` and `action` use the syntax of its `inject` option.
    pub(crate) fn start(pid: u32, calls: &str, action: &str) -> anyhow::Result<SyscallFault> {
        let log = NamedTempFile::new()?;
        let strace = Command::new("strace")
            .args(["-f", "-qq", "-s", "0", "-o"])
            .arg(log.path())
            .args(["-e", &format!("trace={calls}")])
            .args(["-e", &format!("inject={calls}:{action}")])
            .args(["-p", &pid.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context("strace")?;
        Ok(SyscallFault { strace, log })
    }

    /// The number of calls that were delayed or failed so far.
    pub(crate) fn count(&self) -> usize {
        let log = std::fs::read_to_string(self.log.path()).unwrap_or_default();
        let is_affected = |line: &&str| INJECTION_MARKS.iter().any(|mark| line.ends_with(mark));
        log.lines().filter(is_affected).count()
    }
}

impl Drop for SyscallFault {
    fn drop(&mut self) {
        // If the node was killed, strace may wait forever for one of its threads. Killing strace
        // also detaches it.
        signal(self.strace.id(), Signal::TERM);
        let exited = wait_for("the end of strace", DETACH_TIMEOUT, || {
            self.strace.try_wait().ok()?
        });
        if exited.is_err() {
            let _ = self.strace.kill();
            let _ = self.strace.wait();
        }
    }
}
