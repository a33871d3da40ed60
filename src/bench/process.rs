//! The benchmark's child processes, and their statistics from `/proc`.
//!
//! Dropping a `Process` stops it by its pid and waits for it to exit.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use rustix::process::{Pid, Signal, kill_process};

/// How long a process may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A process that this one began.
pub struct Process {
    name: String,
    child: Child,
    printed: PathBuf,
}

impl Process {
    /// Begins `program`; what it prints goes to `printed`.
    ///
    /// # Errors
    /// When it cannot be begun.
    pub fn begin(
        name: &str,
        program: &Path,
        args: &[String],
        printed: &Path,
    ) -> anyhow::Result<Process> {
        Process::spawn(name, Command::new(program).args(args), printed)
    }

    /// Like [`Process::begin`], for a command that needs more than arguments.
    pub fn spawn(name: &str, command: &mut Command, printed: &Path) -> anyhow::Result<Process> {
        let file = File::create(printed).with_context(|| printed.display().to_string())?;
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            // A Ctrl-C is meant for this process, which then stops that one in order.
            .process_group(0)
            .spawn()
            .with_context(|| {
                format!("cannot start {name} ({})", command.get_program().display())
            })?;
        Ok(Process {
            name: name.to_string(),
            child,
            printed: printed.to_path_buf(),
        })
    }

    /// Its pid.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Fails, with what it printed last, where it has ended.
    ///
    /// # Errors
    /// See above.
    pub fn check(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.child.try_wait()? else {
            return Ok(());
        };
        let text = std::fs::read(&self.printed).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let mut last: Vec<&str> = text.lines().rev().take(5).collect();
        last.reverse();
        bail!("{} exited ({status}): {}", self.name, last.join(" | "));
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) {
        signal_pid(self.child.id(), signal);
    }

    /// Kills it at once and waits for its end.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits for its end, within `patience`. False where it still runs.
    pub fn wait(&mut self, patience: Duration) -> bool {
        let began = Instant::now();
        while began.elapsed() < patience {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        false
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            self.signal(Signal::TERM);
            if !self.wait(STOP_TIMEOUT) {
                eprintln!("{} did not stop in time; killing it", self.name);
                self.kill();
            }
        }
    }
}

/// A free address on loopback. None is returned twice, because servers that start at the same time
/// have not bound theirs yet.
pub fn unused_addr() -> anyhow::Result<SocketAddr> {
    static RETURNED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    const ATTEMPTS_MAX: usize = 1000;

    for _ in 0..ATTEMPTS_MAX {
        let port = pontoon_supervisor::free_ports(1)?[0];
        if RETURNED.lock().expect("no holder panics").insert(port) {
            return Ok((Ipv4Addr::LOCALHOST, port).into());
        }
    }
    bail!("no unused port is left; split the benchmark into several runs")
}

/// Sends a signal to a process of a cluster that this benchmark began.
pub fn signal_pid(pid: u32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid.cast_signed()) {
        let _ = kill_process(pid, signal);
    }
}

/// The resident memory of a process now and at its greatest, bytes: VmRSS and VmHWM of `/proc/PID/status` (proc(5)).
///
/// # Errors
/// When there is no such process.
pub fn resident(pid: u32) -> anyhow::Result<(u64, u64)> {
    Ok((status_bytes(pid, "VmRSS")?, status_bytes(pid, "VmHWM")?))
}

/// Resident bytes without mapped files, such as the binary, which the kernel shares and can reclaim.
pub fn private(pid: u32) -> anyhow::Result<u64> {
    status_bytes(pid, "RssAnon")
}

fn status_bytes(pid: u32, name: &str) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/status");
    let status = std::fs::read_to_string(&path).context(path)?;
    let field = || {
        let line = status.lines().find_map(|l| l.strip_prefix(name))?;
        let kib: u64 = line
            .trim_start_matches(':')
            .split_whitespace()
            .next()?
            .parse()
            .ok()?;
        Some(kib * 1024)
    };
    field().with_context(|| format!("cannot read the memory usage of process {pid}"))
}

/// The processor time that processes have used, seconds.
pub fn cpu_seconds(pids: &[u32]) -> f64 {
    let ticks: u64 = pids.iter().filter_map(|pid| cpu_ticks(*pid)).sum();
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// For how long a processor of this virtual machine had work and its host ran another's, seconds, the mean of all; 0 where that is not
/// known. Answers wait meanwhile, whoever gives them.
pub fn stolen_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    stolen_ticks(&stat) / rustix::param::clock_ticks_per_second() as f64
}

/// The mean of the eighth numbers of each processor's line in `/proc/stat` (proc(5)).
fn stolen_ticks(stat: &str) -> f64 {
    let processors = stat.lines().skip(1).take_while(|l| l.starts_with("cpu"));
    let steal = |line: &str| line.split_whitespace().nth(8)?.parse::<f64>().ok();
    let each: Vec<f64> = processors.filter_map(steal).collect();
    each.iter().sum::<f64>() / each.len().max(1) as f64
}

/// User and system time, clock ticks: fields 14 and 15 of `/proc/PID/stat` (proc(5)).
fn cpu_ticks(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name, in parentheses, may hold anything; the fields after it are numbers.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_read_and_its_peak_is_no_less() {
        let (now, peak) = resident(std::process::id()).unwrap();
        assert!(now > 100_000 && peak >= now, "{now} {peak}");
        assert!(resident(0).is_err());
    }

    #[test]
    fn the_time_of_a_process_is_read() {
        assert!(cpu_ticks(std::process::id()).is_some());
        assert_eq!(cpu_ticks(0), None);
    }

    #[test]
    fn what_was_stolen_is_the_mean_of_the_processors() {
        let stat = "cpu  2 4 6 8 10 12 14 40 0 0\ncpu0 1 2 3 4 5 6 7 10 0 0\ncpu1 1 2 3 4 5 6 7 30 0 0\nintr 1 2 3 4 5 6 7 8 9\n";
        assert_eq!(stolen_ticks(stat), 20.0);
        assert_eq!(stolen_ticks(""), 0.0);
    }

    #[test]
    fn a_process_that_ended_says_why_and_one_that_runs_is_stopped() {
        let dir = tempfile::tempdir().unwrap();
        let printed = dir.path().join("printed");
        let shell = |script: &str| {
            let args = ["-c".to_string(), script.to_string()];
            Process::begin("it", Path::new("/bin/sh"), &args, &printed).unwrap()
        };
        let mut ended = shell("echo no such port; exit 3");
        assert!(ended.wait(Duration::from_secs(10)));
        let error = ended.check().unwrap_err().to_string();
        assert!(
            error.contains("no such port") && error.contains('3'),
            "{error}"
        );
        let mut runs = shell("exec sleep 600");
        runs.check().unwrap();
        let pid = runs.pid();
        drop(runs);
        assert_eq!(cpu_ticks(pid), None);
    }
}
