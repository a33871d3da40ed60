//! Reads the master keys from a file, or from the output of a command.
//!
//! Invariant: an error quotes neither the command, which may contain a token, nor its output.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fmt, thread};

use rustix::process::{Pid, Signal, kill_process_group};

use pontoon_common::fault_injection;

use crate::{Error, Keys, ParseError};

const TEXT_LEN_MAX: u64 = 64 * 1024;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a program that writes a key file in place may take to finish.
const FILE_SETTLE_TIME: Duration = Duration::from_millis(100);

/// Where the master keys come from.
#[derive(Clone, PartialEq, Eq)]
pub enum Source {
    File(PathBuf),
    /// A command for `sh -c` that prints what the file would contain.
    Command(String),
}

impl Source {
    /// The source that the settings `disk_key` and `disk_key_command` name, unless both are empty.
    pub fn from_settings(file: &Path, command: &str) -> Option<Source> {
        if !file.as_os_str().is_empty() {
            return Some(Source::File(file.into()));
        }
        (!command.is_empty()).then(|| Source::Command(command.into()))
    }

    /// Reads the keys. Blocks, for at most 30 seconds if this is a command.
    ///
    /// # Errors
    /// Fails if the file is unreadable, the command fails, or the text is not a list of keys.
    pub fn read(&self) -> Result<Keys, Error> {
        let text = match self {
            Source::File(path) => File::open(path).and_then(read_limited),
            Source::Command(command) => run(command, COMMAND_TIMEOUT),
        };

        let origin = self.to_string();
        match text {
            Ok(text) => Keys::parse(&text).map_err(|cause| Error::Invalid { origin, cause }),
            Err(cause) if cause.kind() == io::ErrorKind::InvalidData => Err(Error::Invalid {
                origin,
                cause: ParseError::NotText,
            }),
            Err(cause) => Err(Error::Unavailable { origin, cause }),
        }
    }

    /// Reads keys with which new data may be encrypted. A command runs two or three times. Blocks.
    ///
    /// # Errors
    /// Fails as [`Source::confirm`] does.
    pub fn read_stable(&self) -> Result<Keys, Error> {
        match self {
            Source::File(_) => self.read(),
            Source::Command(_) => self.confirm(self.read()?),
        }
    }

    /// Reads again after `first`, and returns the keys on which two reads in a row agree. One
    /// change is allowed, because the keys may just have been rotated. Blocks.
    ///
    /// # Errors
    /// Fails as [`Source::read`] does, or if the keys change twice.
    pub fn confirm(&self, first: Keys) -> Result<Keys, Error> {
        let is_pipe = matches!(self, Source::File(path) if path.exists() && !path.is_file());
        if is_pipe || fault_injection::is("adopt-any-key") {
            return Ok(first);
        }

        let mut last = first;
        for _ in 0..2 {
            if matches!(self, Source::File(_)) {
                thread::sleep(FILE_SETTLE_TIME);
            }
            let keys = self.read()?;
            if keys == last {
                return Ok(keys);
            }
            last = keys;
        }

        let origin = self.to_string();
        Err(Error::Unstable { origin })
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::File(path) => path.display().fmt(f),
            Source::Command(_) => f.write_str("the key command"),
        }
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

fn read_limited(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    input.take(TEXT_LEN_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > TEXT_LEN_MAX {
        return Err(io::Error::other("the text is longer than 64 KiB"));
    }
    pontoon_common::input::decode(&bytes)
}

/// Runs `command` and returns its output. Its standard error is that of this process.
pub(crate) fn run(command: &str, timeout: Duration) -> io::Result<String> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .process_group(0)
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run /bin/sh: {error}")))?;

    let output = await_output(&mut child, timeout);
    // A group's ID cannot be reused until its leader has been reaped.
    if output.is_err() && matches!(child.try_wait(), Ok(None)) {
        let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
        let _ = child.wait();
    }
    output
}

fn await_output(child: &mut Child, timeout: Duration) -> io::Result<String> {
    let deadline = Instant::now() + timeout;
    let timed_out = || io::Error::other(format!("it did not finish within {timeout:?}"));

    let stdout = child.stdout.take().expect("the output is piped");
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::Builder::new().spawn(move || sender.send(read_limited(stdout)))?;
    let text = receiver.recv_timeout(timeout).map_err(|_| timed_out())??;

    loop {
        match child.try_wait()? {
            Some(status) if status.success() => return Ok(text),
            Some(status) => return Err(io::Error::other(format!("it failed with {status}"))),
            None if Instant::now() >= deadline => return Err(timed_out()),
            None => thread::sleep(EXIT_POLL_INTERVAL),
        }
    }
}
