//! Names the place from which a cluster's master keys are read, and caches them.
//!
//! Invariant: [`DiskKey::latest`] never waits, so a key service that hangs delays no repair. It
//! returns only keys on which two reads in a row have agreed.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use pontoon_disk_key::{Error, Keys, Source};

/// How long the keys from a file are used before it is read again.
const FILE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the keys from a command are used before it runs again, and how soon a failed command is
/// retried.
const COMMAND_INTERVAL: Duration = Duration::from_secs(60);
const COMMAND_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The length of a key in its text form.
const KEY_TEXT_LEN: usize = 64;

/// The last result for each place that a flag or a cluster has named.
static CACHE: Mutex<BTreeMap<DiskKey, Cached>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Cached {
    result: Option<(Instant, Result<Keys, Arc<Error>>)>,
    is_reading: bool,
}

/// Where the master keys come from.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskKey {
    File(PathBuf),
    /// A shell command that prints what the file would contain.
    Command(String),
}

impl DiskKey {
    pub fn source(&self) -> Source {
        match self {
            DiskKey::File(path) => Source::File(path.clone()),
            DiskKey::Command(command) => Source::Command(command.clone()),
        }
    }

    /// The flag that selects this key.
    pub fn to_arg(&self) -> String {
        match self {
            DiskKey::File(path) => format!("--disk-key={}", path.display()),
            DiskKey::Command(command) => format!("--disk-key-command={command}"),
        }
    }

    /// Checks that the key is not kept in `dir`, and returns it with an absolute path.
    ///
    /// # Errors
    /// Fails if the file is in `dir`, or if the path or the command is itself a key.
    pub fn outside(&self, dir: &Path) -> anyhow::Result<DiskKey> {
        let is_key = |word: &str| word.len() == KEY_TEXT_LEN && Keys::parse(word).is_ok();
        let path = match self {
            DiskKey::File(path) => path,
            DiskKey::Command(command) => {
                let words: Vec<&str> = command.split_whitespace().collect();
                let prints_literal = matches!(words.first(), Some(&"echo" | &"printf"))
                    && !command.contains('|')
                    && command.split(|c: char| !c.is_alphanumeric()).any(is_key);
                ensure!(!words.is_empty(), "--disk-key-command is empty");
                ensure!(
                    !prints_literal,
                    "--disk-key-command contains the key, and would be saved beside the data; \
                     write the key to a file, and use --disk-key"
                );
                return Ok(self.clone());
            }
        };
        ensure!(
            !path.to_str().is_some_and(is_key),
            "--disk-key takes a path, not a key; write the key to a file"
        );

        // Links are not resolved in the result, because a secret store may replace them.
        let path = std::path::absolute(path)?;
        let real = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path));
        ensure!(
            !real(&path)?.starts_with(real(dir)?),
            "the disk key {} is inside {}, where it protects nothing; keep it on another disk",
            path.display(),
            dir.display()
        );
        ensure!(
            path.is_file() || !path.exists(),
            "the disk key {} is not a regular file, so the nodes cannot read it again",
            path.display()
        );
        Ok(DiskKey::File(path))
    }

    /// Like [`DiskKey::outside`], and also reads the keys. Blocks.
    ///
    /// # Errors
    /// Also fails if the keys are unavailable, invalid or unstable.
    pub fn checked(&self, dir: &Path) -> anyhow::Result<(DiskKey, Keys)> {
        let key = self.outside(dir)?;
        let keys = key.source().read_stable()?;
        Ok((key, keys))
    }

    /// Refuses a command that [`DiskKey::latest`] has found to be unstable, unless it has been
    /// corrected since. Only such a command is run again, so this does not wait for a key service
    /// that is down.
    ///
    /// # Errors
    /// Fails if the keys are still unstable.
    pub fn refuse_unstable(&self) -> Result<(), Error> {
        let is_unstable = |error: &Error| matches!(error, Error::Unstable { .. });
        if !matches!(self.latest(), Some(Err(error)) if is_unstable(&error)) {
            return Ok(());
        }

        let error = self.source().read_stable().err();
        error.filter(is_unstable).map_or(Ok(()), Err)
    }

    /// The result of the last read, or `None` until the first has finished. Starts another read in
    /// the background if one is due.
    pub fn latest(&self) -> Option<Result<Keys, Arc<Error>>> {
        let mut cache = CACHE.lock();
        let cached = cache.entry(self.clone()).or_default();
        let is_due = cached.result.as_ref().is_none_or(|(at, result)| {
            at.elapsed()
                >= match (self, result) {
                    (DiskKey::File(_), _) => FILE_INTERVAL,
                    (DiskKey::Command(_), Ok(_)) => COMMAND_INTERVAL,
                    (DiskKey::Command(_), Err(_)) => COMMAND_RETRY_INTERVAL,
                }
        });

        if is_due && !cached.is_reading {
            let key = self.clone();
            let known = cached.result.clone().and_then(|(_, result)| result.ok());
            let read = move || {
                let result = Some((Instant::now(), key.read_after(known).map_err(Arc::new)));
                let is_reading = false;
                CACHE.lock().insert(key, Cached { result, is_reading });
            };
            cached.is_reading = std::thread::Builder::new().spawn(read).is_ok();
        }
        cached.result.as_ref().map(|(_, result)| result.clone())
    }

    /// Reads the keys, and confirms them unless they are the `known` ones. Blocks.
    fn read_after(&self, known: Option<Keys>) -> Result<Keys, Error> {
        let source = self.source();
        let keys = source.read()?;
        if known.as_ref() == Some(&keys) {
            return Ok(keys);
        }
        source.confirm(keys)
    }
}

impl fmt::Debug for DiskKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A command may contain a token.
        fmt::Display::fmt(&self.source(), f)
    }
}
