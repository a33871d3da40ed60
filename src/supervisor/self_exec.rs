//! This program itself, run for what takes memory and time of its own: what it does ends with it.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context, anyhow};

/// The exit code of a command that was done and whose answer is no.
const NO: i32 = 3;

/// Where this program is to be begun from. Once another was put in the place of its file it is not found by its name any more:
/// what it begins then is still of its own version.
///
/// # Errors
/// When the kernel does not say.
pub fn path() -> std::io::Result<PathBuf> {
    let path = std::env::current_exe()?;
    Ok(match is_replaced(&path) {
        true => PathBuf::from("/proc/self/exe"),
        false => path,
    })
}

/// The kernel names a program whose file was replaced "... (deleted)".
pub fn is_replaced(exe: &Path) -> bool {
    exe.to_string_lossy().ends_with(" (deleted)")
}

/// Runs this program with `args`: what it answers.
///
/// # Errors
/// Where it fails or answers no, with its last words.
pub async fn ours(args: &[String], patience: Duration) -> anyhow::Result<Vec<u8>> {
    let output = run(args, patience).await?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(why(&output)),
    }
}

/// The same where no is an answer too.
///
/// # Errors
/// Where it fails, with its last words.
pub async fn asked(args: &[String], patience: Duration) -> anyhow::Result<Vec<u8>> {
    let output = run(args, patience).await?;
    match output.status.code() {
        Some(0 | NO) => Ok(output.stdout),
        _ => Err(why(&output)),
    }
}

async fn run(args: &[String], patience: Duration) -> anyhow::Result<Output> {
    let command = tokio::process::Command::new(path()?)
        .args(args)
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(patience, command).await;
    Ok(output.with_context(|| format!("it took more than {} s", patience.as_secs()))??)
}

fn why(output: &Output) -> anyhow::Error {
    let said = String::from_utf8_lossy(&output.stderr);
    let why = said.trim().lines().last().unwrap_or_default();
    anyhow!("{}", why.strip_prefix("pontoon: ").unwrap_or(why))
}
