//! Uses the kernel to count a server's fsync and fdatasync calls, in the same way for Pontoon and
//! Redis.
//!
//! Redis does not count its fdatasync calls (INFO reports only delayed ones), and strace would slow
//! each of them down. `perf stat` counts system calls with almost no overhead, but needs root or
//! `kernel.perf_event_paranoid` set to -1. If `perf` fails, the report gives the reason and has
//! only the sync count that Pontoon keeps itself.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::process::Signal;

use super::process::Process;

const EVENTS: &str = "syscalls:sys_enter_fdatasync,syscalls:sys_enter_fsync";

/// A running `perf stat` that counts sync calls.
pub(crate) struct SyncCounter {
    process: Process,
    output_path: PathBuf,
}

impl SyncCounter {
    /// Starts counting the syncs of `pids`.
    pub(crate) fn start(pids: &[u32], dir: &Path) -> anyhow::Result<SyncCounter> {
        let pids: Vec<String> = pids.iter().map(u32::to_string).collect();
        let output_path = dir.join("perf.printed");
        let args = ["stat", "-x,", "-e", EVENTS, "-p", &pids.join(",")].map(String::from);
        let process = Process::start("perf stat", Path::new("perf"), &args, &output_path)
            .context("counting syncs requires perf (apt install linux-perf)")?;
        Ok(SyncCounter {
            process,
            output_path,
        })
    }

    /// Stops counting and returns the number of syncs.
    pub(crate) fn stop(mut self) -> anyhow::Result<u64> {
        self.process.signal(Signal::INT);
        self.process.wait(Duration::from_secs(5));
        let text = std::fs::read_to_string(&self.output_path)?;
        parse_total(&text)
    }
}

/// Sums the counts in the output of `perf stat -x,`.
fn parse_total(text: &str) -> anyhow::Result<u64> {
    let mut sum = 0;
    let mut found = false;
    for line in text.lines().filter(|l| l.contains("sys_enter_f")) {
        let count = line.split(',').next().unwrap_or("");
        match count.parse::<u64>() {
            Ok(n) => sum += n,
            // perf prints this if the event never occurred.
            Err(_) if count == "<not counted>" => {}
            Err(_) => bail!("perf cannot count system calls here: {line}"),
        }
        found = true;
    }

    if !found {
        let why = text.lines().find(|l| !l.trim().is_empty()).unwrap_or("");
        bail!("perf cannot count system calls here: {why}");
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn perf_counts_are_summed_and_failures_are_reported() {
        let text = "20411,,syscalls:sys_enter_fdatasync,123,100.00,,\n<not counted>,,syscalls:sys_enter_fsync,0,100.00,,\n";
        assert_eq!(parse_total(text).unwrap(), 20411);
        assert!(parse_total("<not supported>,,syscalls:sys_enter_fdatasync,0,100.00,,\n").is_err());
        let refused = parse_total("Error:\nNo permission to enable the event\n").unwrap_err();
        assert!(refused.to_string().contains("Error"), "{refused}");
    }
}
