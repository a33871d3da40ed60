//! Runs this binary as a child process, for work that must outlive its caller (a supervisor) or
//! whose memory should be returned when it ends (a restore).
//!
//! - Unless the caller names another binary, the child is always of the parent's release, even
//!   after the binary was replaced on disk.
//! - A parent that sets `REPORT_VARIABLE` receives reports as lines of JSON on the child's
//!   standard output. Standard error is unchanged, because earlier consoles read its last line.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use crate::Error;

/// The environment variable that makes a child process send [`Report`]s to its parent. A supervisor
/// removes it from the environment of the processes that it starts.
pub(crate) const REPORT_VARIABLE: &str = "PONTOON_REPORT_TO_PARENT";
/// The exit code of a command that ran to completion but has a negative result, such as a check
/// that found a problem.
const NEGATIVE: i32 = 3;
/// Number of final lines of standard error that are quoted when a child exits without a report.
const CRASH_LINES: usize = 3;

/// A message from a child process to its parent.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "report", rename_all = "snake_case")]
pub(crate) enum Report {
    /// The supervisor has locked the cluster directory and written `service.json`.
    Started,
    /// The command failed and is about to exit.
    Failed { error: Error },
}

impl Report {
    /// Sends the report if the parent asked for reports. The parent may have exited since.
    pub(crate) fn send(&self) {
        if std::env::var_os(REPORT_VARIABLE).is_some()
            && let Ok(line) = serde_json::to_string(self)
        {
            let _ = writeln!(std::io::stdout(), "{line}");
        }
    }

    /// Parses a line of standard output; `None` for ordinary output.
    pub(crate) fn parse(line: &str) -> Option<Report> {
        serde_json::from_str(line).ok()
    }
}

/// Sends the error with which this process is exiting to its parent, if the parent asked for
/// reports. `shown` is the error's message with credentials masked. No unmasked text is sent.
pub fn report_failure(error: &anyhow::Error, shown: &str) {
    let error = masked(error, shown);
    Report::Failed { error }.send();
}

fn masked(error: &anyhow::Error, shown: &str) -> Error {
    let typed = Some(Error::of(error)).filter(|typed| typed.to_string() == shown);
    typed.unwrap_or_else(|| Error::Other {
        message: shown.into(),
    })
}

/// The path with which to execute this binary again.
///
/// # Errors
/// Fails if the kernel does not report the path.
pub fn path() -> std::io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    if is_replaced(&path) {
        return Ok(PathBuf::from("/proc/self/exe"));
    }
    Ok(path)
}

/// Whether `exe`, as read from `/proc`, names a binary that was replaced or deleted.
pub(crate) fn is_replaced(exe: &Path) -> bool {
    exe.to_string_lossy().ends_with(" (deleted)")
}

/// Runs the `pontoon` binary at `program` with `args`, for a caller that is not that binary.
/// Returns its standard output.
///
/// # Errors
/// Fails with an [`Error`] if the command exits with a nonzero status or times out.
pub async fn output_of(
    program: &Path,
    args: &[String],
    timeout: Duration,
) -> anyhow::Result<Vec<u8>> {
    let abort = |operation, _| time_out(operation, timeout);
    run(command_of(program), args, &[0], abort).await
}

/// Runs this binary with `args` and returns its standard output. Accepts exit code 3, with which a
/// command reports a negative result, such as a check that found a problem.
///
/// # Errors
/// Fails with an [`Error`] if the command fails or times out.
pub async fn asked(args: &[String], timeout: Duration) -> anyhow::Result<Vec<u8>> {
    run(command()?, args, &[0, NEGATIVE], |operation, _| {
        time_out(operation, timeout)
    })
    .await
}

/// Runs this binary with `args` and returns its standard output. `watchdog` gets the child's
/// process ID. If its future completes, the child is killed, and the returned text becomes the
/// error.
pub async fn watched<F: Future<Output = String>>(
    args: &[String],
    watchdog: fn(u32) -> F,
) -> anyhow::Result<Vec<u8>> {
    let abort = |operation, pid| async move {
        let why = watchdog(pid).await;
        anyhow::anyhow!("{operation} {why}")
    };
    run(command()?, args, &[0], abort).await
}

async fn time_out(operation: String, timeout: Duration) -> anyhow::Error {
    tokio::time::sleep(timeout).await;
    let seconds = timeout.as_secs();
    Error::TimedOut { operation, seconds }.into()
}

/// A command for this binary that sends reports to its piped standard output.
pub(crate) fn command() -> anyhow::Result<Command> {
    let program = path().context("cannot locate the pontoon binary")?;
    Ok(command_of(&program))
}

fn command_of(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.env(REPORT_VARIABLE, "1");
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    command
}

async fn run<F: Future<Output = anyhow::Error>>(
    mut command: Command,
    args: &[String],
    accepted: &[i32],
    abort: impl FnOnce(String, u32) -> F,
) -> anyhow::Result<Vec<u8>> {
    // Error messages name only the subcommand, because flags may contain credentials.
    let words = args.iter().take(2).take_while(|arg| !arg.starts_with('-'));
    let words: Vec<&str> = words.map(String::as_str).collect();
    let operation = format!("`pontoon {}`", words.join(" "));
    let context = || format!("cannot run {operation}");

    command.args(args).stderr(Stdio::piped()).kill_on_drop(true);
    let child = command.spawn().with_context(context)?;
    let aborted = abort(operation.clone(), child.id().unwrap_or_default());
    let output = tokio::select! {
        output = child.wait_with_output() => output.with_context(context)?,
        error = aborted => return Err(error),
    };

    if output.status.code().is_some_and(|c| accepted.contains(&c)) {
        return Ok(output.stdout);
    }
    Err(failure(&operation, &output).into())
}

fn failure(operation: &str, output: &std::process::Output) -> Error {
    let stdout = String::from_utf8_lossy(&output.stdout);
    match stdout.lines().rev().find_map(Report::parse) {
        Some(Report::Failed { error }) => error,
        _ => exited(operation, output.status, &output.stderr),
    }
}

/// The error for a child that exited without a report.
pub(crate) fn exited(operation: &str, status: ExitStatus, stderr: &[u8]) -> Error {
    let stderr = String::from_utf8_lossy(stderr);
    let lines = stderr.lines().map(str::trim).filter(|l| !l.is_empty());
    let lines: Vec<&str> = lines.collect();
    Error::Exited {
        operation: operation.into(),
        status: status.to_string(),
        stderr: lines[lines.len().saturating_sub(CRASH_LINES)..].join("; "),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    fn output(status: i32, stdout: &str, stderr: &str) -> std::process::Output {
        std::process::Output {
            status: ExitStatus::from_raw(status),
            stdout: stdout.into(),
            stderr: stderr.into(),
        }
    }

    #[test]
    fn a_reported_error_arrives_unchanged() {
        let message = "first line\nsecond line".to_string();
        for error in [Error::NodeCorrupt { id: 2 }, Error::Other { message }] {
            let report = Report::Failed {
                error: error.clone(),
            };
            let stdout = format!("{{}}\n{}\n", serde_json::to_string(&report).unwrap());
            let failed = output(1 << 8, &stdout, "a later warning\n");
            assert_eq!(failure("restore", &failed), error);
        }
    }

    #[test]
    fn a_killed_child_is_described_by_its_status_and_last_output() {
        let text = |stderr| failure("restore", &output(9, "", stderr)).to_string();
        assert_eq!(text(""), "restore failed (signal: 9 (SIGKILL))");
        assert_eq!(
            text("a\nb\n\nc\nd\n"),
            "restore failed (signal: 9 (SIGKILL)): b; c; d"
        );
    }

    #[test]
    fn a_report_contains_only_the_masked_text() {
        let typed = Error::NoCluster {
            dir: "redis://:secret@host".into(),
        };
        let error = anyhow::Error::new(typed.clone());
        assert_eq!(masked(&error, &typed.to_string()), typed);
        let message = typed.to_string().replace("secret", "***");
        assert_eq!(masked(&error, &message), Error::Other { message });
    }
}
