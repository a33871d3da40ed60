//! One supervised process: either a child of this supervisor, or one that it adopted after an
//! earlier supervisor was killed.
//!
//! Invariant: no signal reaches an unrelated process. The kernel reuses pids, so a process is
//! identified by its pid, start time and boot id, and an adopted process is pinned with a pidfd
//! before its identity is checked.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};

use pontoon_config as config;

use crate::self_exec;

/// Identifies a process, even after its pid has been reused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub pid: u32,
    /// Its start time, in clock ticks since boot.
    started: u64,
    /// The kernel's boot ID.
    boot: String,
}

impl Identity {
    /// Returns the identity of the process that currently has `pid`, or `None` if there is none.
    pub(crate) fn of(pid: u32) -> Option<Identity> {
        let stat = read_stat(pid).ok()?;
        Identity::parse(pid, &stat, pontoon_common::clock::boot()?)
    }

    fn parse(pid: u32, stat: &str, boot: String) -> Option<Identity> {
        // The name, in parentheses, may contain anything. In proc(5), state is field 3,
        // num_threads is field 20 and starttime is field 22.
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();

        // A killed process shows as a zombie once its main thread exits. It keeps its file locks
        // and ports until the other threads, which may be waiting for the disk, have exited too.
        if fields.first() == Some(&"Z") && matches!(fields.get(17), Some(&"0" | &"1")) {
            return None;
        }

        let started = fields.get(19)?.parse().ok()?;
        Some(Identity { pid, started, boot })
    }

    /// Whether the process may still be running. A lack of file descriptors or memory proves
    /// nothing, and must not get a process started twice or its files deleted.
    pub(crate) fn is_running(&self) -> bool {
        let stat = match read_stat(self.pid) {
            Ok(stat) => stat,
            Err(error) => {
                let errno = Errno::from_io_error(&error);
                return matches!(errno, Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM));
            }
        };
        let boot = pontoon_common::clock::boot().unwrap_or_else(|| self.boot.clone());
        Identity::parse(self.pid, &stat, boot).as_ref() == Some(self)
    }
}

fn read_stat(pid: u32) -> std::io::Result<String> {
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
}

/// How to start a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProcessSpec {
    /// Its name in logs, such as `node 2` or `gateway 1`.
    pub name: String,
    /// Its binary; `None` for the supervisor's own.
    pub program: Option<PathBuf>,
    pub args: Vec<String>,
    pub variables: Vec<(&'static str, String)>,
    /// The file for its standard output and standard error.
    pub output: PathBuf,
}

/// A handle to a running process.
pub(crate) struct Running {
    pub identity: Identity,
    handle: Handle,
}

impl ProcessSpec {
    fn program(&self) -> std::io::Result<PathBuf> {
        self.program.clone().map_or_else(self_exec::path, Ok)
    }
}

enum Handle {
    Child(tokio::process::Child),
    Adopted(OwnedFd),
}

/// How often an adopted process is checked for having exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An output file that exceeds this many bytes is truncated at the next start.
const OUTPUT_LEN_MAX: u64 = 1024 * 1024;

impl Running {
    /// Starts a process in its own process group, so that a Ctrl-C for the supervisor does not
    /// reach it.
    pub(crate) fn start(spec: &ProcessSpec) -> anyhow::Result<Running> {
        if let Some(parent) = spec.output.parent() {
            std::fs::create_dir_all(parent)?;
        }
        let is_too_long = std::fs::metadata(&spec.output).is_ok_and(|m| m.len() > OUTPUT_LEN_MAX);
        let output = File::options()
            .create(true)
            .append(!is_too_long)
            .write(true)
            .truncate(is_too_long)
            .open(&spec.output)
            .with_context(|| spec.output.display().to_string())?;

        let program = spec.program()?;
        let mut command = tokio::process::Command::new(&program);
        command
            .args(&spec.args)
            // Make glibc return freed blocks of 1 MiB or more to the kernel. RocksDB allocates
            // through glibc, which by default retains blocks of up to 32 MiB.
            .env("MALLOC_MMAP_THRESHOLD_", "1048576")
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .process_group(0)
            .kill_on_drop(false);

        // Do not pass on configuration variables. They are meant for nodes that are started by
        // hand, and would override a supervised node's configuration file.
        for key in config::KEYS {
            command.env_remove(key.variable());
        }
        for name in [
            "PONTOON_CONFIG",
            "PONTOON_DISK_KEY",
            "PONTOON_DISK_KEY_COMMAND",
            "PONTOON_LOG_FILE",
            self_exec::REPORT_VARIABLE,
        ] {
            command.env_remove(name);
        }
        command.envs(spec.variables.iter().cloned());

        let child = command
            .spawn()
            .with_context(|| program.display().to_string())?;
        let pid = child.id().context("the process exited immediately")?;
        // The child may have exited already. It then gets an identity that matches no process.
        let identity = Identity::of(pid).unwrap_or(Identity {
            pid,
            started: 0,
            boot: String::new(),
        });
        Ok(Running {
            identity,
            handle: Handle::Child(child),
        })
    }

    /// Adopts a running process that is not a child; `None` if it has exited.
    pub(crate) fn find(identity: &Identity) -> Option<Running> {
        let fd = pidfd_open(pid_of(identity)?, PidfdFlags::NONBLOCK).ok()?;
        // Check the identity after opening the pidfd, which keeps referring to the same process.
        if Identity::of(identity.pid).as_ref() != Some(identity) {
            return None;
        }
        let handle = Handle::Adopted(fd);
        Some(Running {
            identity: identity.clone(),
            handle,
        })
    }

    /// Waits for the process to exit. The status is known only for a child.
    pub(crate) async fn wait(&mut self) -> Option<ExitStatus> {
        match &mut self.handle {
            Handle::Child(child) => child.wait().await.ok(),
            // Only a parent can wait for a process, so poll.
            Handle::Adopted(_) => {
                while self.identity.is_running() {
                    tokio::time::sleep(EXIT_POLL_INTERVAL).await;
                }
                None
            }
        }
    }

    fn signal(&mut self, signal: Signal) {
        match &self.handle {
            // The child has not been reaped, so its pid cannot have been reused.
            Handle::Child(child) => {
                if let Some(pid) = child.id().and_then(|p| Pid::from_raw(p.cast_signed())) {
                    let _ = rustix::process::kill_process(pid, signal);
                }
            }
            Handle::Adopted(fd) => drop(pidfd_send_signal(fd, signal)),
        }
    }

    /// Sends SIGTERM, and SIGKILL after `timeout`. Returns false if the process had to be killed.
    pub(crate) async fn stop(&mut self, timeout: Duration) -> bool {
        self.signal(Signal::TERM);
        // A process that SIGSTOP has paused handles SIGTERM only after it is resumed.
        self.signal(Signal::CONT);
        if tokio::time::timeout(timeout, self.wait()).await.is_ok() {
            return true;
        }
        self.kill().await;
        false
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub(crate) async fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait().await;
    }

    /// Whether the process has the arguments and binary of `spec`, and that binary has not been
    /// replaced.
    pub(crate) fn matches(&self, spec: &ProcessSpec) -> bool {
        let proc = PathBuf::from(format!("/proc/{}", self.identity.pid));
        let same_program = match (
            std::fs::read_link(proc.join("exe")),
            spec.program().and_then(std::fs::canonicalize),
        ) {
            (Ok(theirs), Ok(ours)) => theirs == ours && !self_exec::is_replaced(&theirs),
            _ => false,
        };
        same_program && self.has_args_of(spec)
    }

    /// Whether the process has the arguments of `spec`.
    pub(crate) fn has_args_of(&self, spec: &ProcessSpec) -> bool {
        let path = format!("/proc/{}/cmdline", self.identity.pid);
        let args = std::fs::read(path).unwrap_or_default();
        let args: Vec<&[u8]> = args
            .split(|b| *b == 0)
            .skip(1)
            .filter(|a| !a.is_empty())
            .collect();
        args.len() == spec.args.len()
            && args.iter().zip(&spec.args).all(|(a, b)| *a == b.as_bytes())
    }
}

fn pid_of(identity: &Identity) -> Option<Pid> {
    Pid::from_raw(i32::try_from(identity.pid).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sleeper() -> std::process::Child {
        std::process::Command::new("sleep")
            .arg("600")
            .spawn()
            .unwrap()
    }

    #[test]
    fn a_process_is_known_by_more_than_its_pid() {
        let mut child = sleeper();
        let identity = Identity::of(child.id()).unwrap();
        assert!(identity.is_running());

        assert!(
            !Identity {
                started: identity.started + 1,
                ..identity.clone()
            }
            .is_running()
        );
        assert!(
            !Identity {
                boot: "another".into(),
                ..identity.clone()
            }
            .is_running()
        );

        child.kill().unwrap();
        child.wait().unwrap();
        assert!(!identity.is_running());
    }

    #[tokio::test]
    async fn an_adopted_process_can_be_stopped_and_its_exit_is_detected() {
        let mut child = sleeper();
        let identity = Identity::of(child.id()).unwrap();
        let mut found = Running::find(&identity).unwrap();
        assert!(found.stop(Duration::from_secs(10)).await);
        assert!(!child.wait().unwrap().success());
        assert!(Running::find(&identity).is_none());
    }

    #[tokio::test]
    async fn a_paused_process_can_be_stopped() {
        let mut child = sleeper();
        let identity = Identity::of(child.id()).unwrap();
        let mut found = Running::find(&identity).unwrap();
        found.signal(Signal::STOP);
        assert!(found.stop(Duration::from_secs(10)).await);
        child.wait().unwrap();
    }

    #[test]
    fn a_process_runs_until_its_last_thread_exits() {
        let script = "import ctypes, sys, threading\n\
                      threading.Thread(target=sys.stdin.read).start()\n\
                      ctypes.CDLL(None).pthread_exit(None)";
        let mut child = std::process::Command::new("python3")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let stat = format!("/proc/{}/stat", child.id());
        while !std::fs::read_to_string(&stat).unwrap().contains(") Z ") {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }

        let identity = Identity::of(child.id()).expect("one thread is left");

        child.kill().unwrap();
        while identity.is_running() {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        child.wait().unwrap();
    }
}
