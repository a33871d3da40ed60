//! The two uses of `fork`: to become a daemon, and to save a server that has no store.
//!
//! Safety: only the calling thread exists in a child, so a lock that another thread held stays
//! locked there. A daemon is forked before Pontoon starts any thread. The child of a save takes no
//! lock but the allocator's, which jemalloc resets in its `pthread_atfork` handlers.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions};

/// How often the parent checks whether its child has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The exit code of a child whose error has no error number.
const OTHER_FAILURE: i32 = 255;

/// Continues in a background process without a terminal, while the calling process exits with 0.
pub(crate) fn daemonize() -> io::Result<()> {
    // SAFETY: no thread has been started, apart from the allocator's.
    if unsafe { libc::daemon(1, 0) } != 0 {
        return Err(io::Error::last_os_error());
    }

    // jemalloc turns its background threads off in a child.
    let _ = tikv_jemalloc_ctl::background_thread::write(true);
    Ok(())
}

/// A child process that writes a file.
pub(crate) struct Child(Pid);

impl Child {
    /// Runs `write` on a copy of this process's memory. It must take no lock, and must use no file
    /// descriptor but that of `file`.
    pub(crate) fn spawn(file: &File, write: impl FnOnce() -> io::Result<()>) -> io::Result<Child> {
        // SAFETY: the child runs only `write`, and exits without returning to the caller.
        let pid = unsafe { libc::fork() };
        if pid < 0 {
            return Err(io::Error::last_os_error());
        }
        if let Some(pid) = Pid::from_raw(pid) {
            return Ok(Child(pid));
        }

        let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
        close_all_but(file);
        let code = match catch_unwind(AssertUnwindSafe(write)) {
            Ok(Ok(())) => 0,
            Ok(Err(error)) => error.raw_os_error().unwrap_or(OTHER_FAILURE),
            Err(_) => OTHER_FAILURE,
        };
        // SAFETY: `_exit` runs no destructor or handler of the parent.
        unsafe { libc::_exit(code) }
    }

    /// Waits for the child, and kills it once `is_cancelled` is set.
    pub(crate) fn wait(self, is_cancelled: &AtomicBool) -> io::Result<()> {
        let status = loop {
            if is_cancelled.load(Relaxed) {
                let _ = rustix::process::kill_process(self.0, Signal::KILL);
            }
            match rustix::process::waitpid(Some(self.0), WaitOptions::NOHANG)? {
                Some((_, status)) => break status,
                None => std::thread::sleep(POLL_INTERVAL),
            }
        };

        match status.exit_status() {
            Some(0) => Ok(()),
            Some(OTHER_FAILURE) | None => Err(io::Error::other("the saving process was stopped")),
            Some(code) => Err(io::Error::from_raw_os_error(code)),
        }
    }
}

/// Closes the child's copies of the sockets, which would keep closed connections open. A kernel
/// before Linux 5.9 lacks the system call, and the connections then end with the child.
fn close_all_but(file: &File) {
    let kept = file.as_raw_fd().cast_unsigned();
    for (first, last) in [(3, kept.saturating_sub(1)), (kept + 1, u32::MAX)] {
        // SAFETY: the child never uses or drops the owners of these descriptors.
        unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) };
    }
}
