//! Reads the CPU time of other processes precisely. `/proc` reports it only in ticks of 10 ms, or
//! only for the threads that are still alive.
//!
//! rustix lacks these system calls. The `unsafe` code passes them only pointers to local variables.

#![allow(unsafe_code)]

use std::io;
use std::time::Duration;

/// Returns the CPU time of all threads that a process has had, without that of its children. The
/// time of a thread that is running at this moment may be one scheduler tick behind.
pub(crate) fn of_process(pid: u32) -> io::Result<Duration> {
    let mut clock = 0;
    // SAFETY: `clock` is valid for writing.
    let code = unsafe { libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) };
    if code != 0 {
        return Err(io::Error::from_raw_os_error(code));
    }

    // SAFETY: zero is a valid value for every field.
    let mut time: libc::timespec = unsafe { std::mem::zeroed() };
    // SAFETY: `time` is valid for writing.
    if unsafe { libc::clock_gettime(clock, &raw mut time) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}

/// Returns the CPU time of a child of this process together with that of the children that it has
/// reaped, or `None` if it has not exited yet. The child is not reaped, so [`of_process`] still
/// works afterwards.
pub(crate) fn with_children_at_exit(pid: u32) -> io::Result<Option<Duration>> {
    // SAFETY: zero is a valid value for every field.
    let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
    // SAFETY: as above.
    let mut usage: libc::rusage = unsafe { std::mem::zeroed() };
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;

    // The C library's `waitid` lacks the last argument (waitid(2)).
    // SAFETY: `info` and `usage` are valid for writing.
    let code = unsafe {
        libc::syscall(
            libc::SYS_waitid,
            libc::P_PID,
            pid,
            &raw mut info,
            options,
            &raw mut usage,
        )
    };
    if code != 0 {
        return Err(io::Error::last_os_error());
    }

    let duration =
        |time: libc::timeval| Duration::new(time.tv_sec as u64, time.tv_usec as u32 * 1000);
    Ok((info.si_signo == libc::SIGCHLD)
        .then(|| duration(usage.ru_utime) + duration(usage.ru_stime)))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn the_time_of_a_reaped_child_is_told_apart_from_its_parents() {
        let script = "read line; (i=0; while [ $i -lt 100000 ]; do i=$((i + 1)); done); true";
        let mut command = Command::new("/bin/sh");
        let mut shell = command
            .args(["-c", script])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        assert_eq!(with_children_at_exit(shell.id()).unwrap(), None);

        drop(shell.stdin.take());
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&shell)), options).unwrap();
        let total = with_children_at_exit(shell.id()).unwrap().unwrap();
        let own = of_process(shell.id()).unwrap();
        assert!(!own.is_zero() && total > own, "{own:?} of {total:?}");

        shell.wait().unwrap();
        assert!(of_process(shell.id()).is_err());
    }
}
