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

use super::cpu_clock;

/// How long a process may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A child process whose output goes to a file.
pub(crate) struct Process {
    name: String,
    child: Child,
    output_path: PathBuf,
}

impl Process {
    /// Starts `program` and redirects its output to `output_path`.
    pub(crate) fn start(
        name: &str,
        program: &Path,
        args: &[String],
        output_path: &Path,
    ) -> anyhow::Result<Process> {
        Process::spawn(name, Command::new(program).args(args), output_path)
    }

    /// Like [`Process::start`], but takes a prepared `Command`, such as one with environment
    /// variables.
    pub(crate) fn spawn(
        name: &str,
        command: &mut Command,
        output_path: &Path,
    ) -> anyhow::Result<Process> {
        let file = File::create(output_path).with_context(|| output_path.display().to_string())?;
        let child = command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            // Use a separate process group, so that Ctrl-C does not reach the child. `Drop` stops
            // the child cleanly instead.
            .process_group(0)
            .spawn()
            .with_context(|| {
                format!("cannot start {name} ({})", command.get_program().display())
            })?;
        Ok(Process {
            name: name.to_string(),
            child,
            output_path: output_path.to_path_buf(),
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Fails if the process has exited. The error includes its last lines of output.
    pub(crate) fn check(&mut self) -> anyhow::Result<()> {
        let Some(status) = self.child.try_wait()? else {
            return Ok(());
        };

        let text = std::fs::read(&self.output_path).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let mut last: Vec<&str> = text.lines().rev().take(5).collect();
        last.reverse();
        match last[..] {
            [] => bail!("{} exited ({status}) without any output", self.name),
            _ => bail!("{} exited ({status}):\n{}", self.name, last.join("\n")),
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        signal_pid(self.child.id(), signal);
    }

    /// Kills the process and waits for it to exit.
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits for the process to exit. Returns false if it is still running after `timeout`.
    pub(crate) fn wait(&mut self, timeout: Duration) -> bool {
        let started = Instant::now();
        while started.elapsed() < timeout {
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

/// Returns a free loopback address. No address is returned twice, because servers that start at the
/// same time may not have bound theirs yet.
pub(crate) fn unused_addr() -> anyhow::Result<SocketAddr> {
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

/// Sends a signal to a process of a cluster that this benchmark started.
pub(crate) fn signal_pid(pid: u32, signal: Signal) {
    if let Some(pid) = Pid::from_raw(pid.cast_signed()) {
        let _ = kill_process(pid, signal);
    }
}

/// The current and the peak resident memory of a process, in bytes.
pub(crate) fn resident(pid: u32) -> anyhow::Result<(u64, u64)> {
    Ok((status_bytes(pid, "VmRSS")?, status_bytes(pid, "VmHWM")?))
}

/// Returns a process's resident memory in bytes, excluding mapped files such as the binary, which
/// the kernel shares and can reclaim.
pub(crate) fn private(pid: u32) -> anyhow::Result<u64> {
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

/// The total CPU time that these processes have used.
pub(crate) fn cpu_seconds(pids: &[u32]) -> f64 {
    let times = pids
        .iter()
        .filter_map(|pid| cpu_clock::of_process(*pid).ok());
    times.sum::<Duration>().as_secs_f64()
}

/// The total CPU time of those threads of a process whose names start with `prefix`.
pub(crate) fn thread_cpu_seconds(pid: u32, prefix: &str) -> f64 {
    let dirs = thread_dirs(pid).filter(|dir| {
        std::fs::read_to_string(dir.join("comm")).is_ok_and(|name| name.starts_with(prefix))
    });
    let ticks: u64 = dirs.filter_map(|dir| cpu_ticks(&dir)).sum();
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// Returns whether a thread of the process is running, or is waiting for a CPU or for the disk.
pub(crate) fn is_busy(pid: u32) -> bool {
    thread_dirs(pid).any(|dir| stat_fields(&dir).is_some_and(|text| text.starts_with(['R', 'D'])))
}

/// The number of bytes that a process and the children that it has reaped have written to files.
pub(crate) fn written_bytes(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/io");
    let text = std::fs::read_to_string(&path).context(path.clone())?;
    let bytes = text
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.with_context(|| format!("{path} has no write_bytes"))
}

fn thread_dirs(pid: u32) -> impl Iterator<Item = PathBuf> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    let threads = threads.into_iter().flatten().flatten();
    threads.map(|entry| entry.path())
}

/// The fields of `/proc/PID/stat` from the third, which is the state (proc(5)).
fn stat_fields(dir: &Path) -> Option<String> {
    let stat = std::fs::read_to_string(dir.join("stat")).ok()?;
    // The process name, in parentheses, may contain spaces and parentheses.
    Some(stat.rsplit_once(") ")?.1.to_string())
}

/// The mean steal time per CPU since boot, or 0 if it is unknown. Steal time delays the replies of
/// any server, so it helps to explain latency outliers.
pub(crate) fn stolen_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
    stolen_ticks(&stat) / rustix::param::clock_ticks_per_second() as f64
}

/// The mean of the `steal` column over the per-CPU lines of `/proc/stat` (proc(5)).
fn stolen_ticks(stat: &str) -> f64 {
    let processors = stat.lines().skip(1).take_while(|l| l.starts_with("cpu"));
    let steal = |line: &str| line.split_whitespace().nth(8)?.parse::<f64>().ok();
    let each: Vec<f64> = processors.filter_map(steal).collect();
    each.iter().sum::<f64>() / each.len().max(1) as f64
}

/// User plus system time in clock ticks: fields 14 and 15 of `/proc/PID/stat` (proc(5)).
fn cpu_ticks(dir: &Path) -> Option<u64> {
    let fields = stat_fields(dir)?;
    let mut fields = fields.split_whitespace().skip(11);
    let user: u64 = fields.next()?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peak_memory_is_at_least_current_memory() {
        let (now, peak) = resident(std::process::id()).unwrap();
        assert!(now > 100_000 && peak >= now, "{now} {peak}");
        assert!(resident(0).is_err());
    }

    #[test]
    fn the_time_of_a_process_is_read() {
        assert!(cpu_ticks(Path::new("/proc/self")).is_some());
        assert_eq!(cpu_ticks(Path::new("/proc/0")), None);
        assert!(is_busy(std::process::id()) && !is_busy(0));
    }

    #[test]
    fn steal_time_is_averaged_over_cpus() {
        let stat = "cpu  2 4 6 8 10 12 14 40 0 0\ncpu0 1 2 3 4 5 6 7 10 0 0\ncpu1 1 2 3 4 5 6 7 30 0 0\nintr 1 2 3 4 5 6 7 8 9\n";
        assert_eq!(stolen_ticks(stat), 20.0);
        assert_eq!(stolen_ticks(""), 0.0);
    }

    #[test]
    fn an_exit_is_reported_with_its_output_and_drop_stops_a_process() {
        let dir = tempfile::tempdir().unwrap();
        let output_path = dir.path().join("printed");
        let shell = |script: &str| {
            let args = ["-c".to_string(), script.to_string()];
            Process::start("it", Path::new("/bin/sh"), &args, &output_path).unwrap()
        };

        let mut exited = shell("echo no such port; exit 3");
        assert!(exited.wait(Duration::from_secs(10)));
        let error = exited.check().unwrap_err().to_string();
        assert!(
            error.contains("no such port") && error.contains('3'),
            "{error}"
        );

        let mut running = shell("exec sleep 600");
        running.check().unwrap();
        let pid = running.pid();
        drop(running);
        assert_eq!(cpu_ticks(Path::new(&format!("/proc/{pid}"))), None);
    }
}
