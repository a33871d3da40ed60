//! Unlocks directories, and finds the key of a path.
//!
//! The table of unlocked directories belongs to the process, because the log, the store and their
//! options are released types that cannot carry a key.
//!
//! Invariant: a directory gets its data key before it gets any data, and never afterwards.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use pontoon_common::{data_dir, fs};

use crate::data_key::{Wrapped, io_error, lock};
use crate::{DATA_KEY_FILE, DataKey, Error, Keys, Source, core_dumps, file};

/// A directory with any of these entries holds data.
const DATA_ENTRIES: [&str; 2] = ["log", "store"];

static UNLOCKED: Mutex<Vec<Weak<Directory>>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Directory {
    path: PathBuf,
    key: Option<DataKey>,
    /// The fingerprint of the master key that durably wraps `key`. Empty if none does.
    key_id: Mutex<String>,
}

/// Keeps a directory unlocked until the last clone is dropped. Files that are open by then remain
/// usable.
#[derive(Debug, Clone)]
#[must_use = "the directory is locked again when this is dropped"]
pub struct Unlocked(Arc<Directory>);

impl Unlocked {
    fn new(dir: &Path, key: Option<DataKey>, key_id: String) -> Unlocked {
        if key.is_some() {
            core_dumps::disable();
        }
        let directory = Arc::new(Directory {
            path: absolute(dir),
            key,
            key_id: Mutex::new(key_id),
        });

        let mut unlocked = UNLOCKED.lock();
        unlocked.retain(|other| other.strong_count() > 0);
        unlocked.push(Arc::downgrade(&directory));
        Unlocked(directory)
    }

    /// Whether the directory is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.0.key.is_some()
    }

    /// Wraps the data key with the current key, unless that is already so. This needs no previous
    /// key, and also replaces a file that has become unreadable.
    ///
    /// # Errors
    /// Fails if the disk fails. The previous master key may then still be needed.
    pub fn rewrap(&self, keys: &Keys) -> Result<(), Error> {
        let Directory { path, key, key_id } = &*self.0;
        let Some(key) = key else {
            return Ok(());
        };

        let current_id = keys.current().id();
        let is_intact = || {
            let wrapped = Wrapped::read(path).ok().flatten();
            wrapped.is_some_and(|file| file.key_id == current_id && file.open(path, keys).is_ok())
        };
        if *key_id.lock() == current_id && is_intact() {
            return Ok(());
        }

        let _lock = lock(path)?;
        Wrapped::new(key, keys.current()).write(path)?;
        tracing::info!(
            key_id = current_id,
            "data key wrapped with the current disk key"
        );
        *key_id.lock() = current_id;
        Ok(())
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.into())
}

/// Unlocks the directory in which a node runs or will run. With a `source`, a directory without
/// data is created if necessary, and becomes an encrypted one. A data key that a previous
/// key wraps is rewrapped. Blocks.
///
/// # Errors
/// Fails if the key is unavailable, missing or wrong, or if there is a key and the directory holds
/// unencrypted data.
pub fn unlock(dir: &Path, source: Option<&Source>) -> Result<Unlocked, Error> {
    let Some(source) = source else {
        return unlock_existing(dir, None);
    };
    let keys = source.read()?;

    data_dir::make_folder(dir).map_err(io_error(dir))?;
    let wrapped = read_or_create(dir, &keys)?;
    let unlocked = Unlocked::new(dir, Some(wrapped.open(dir, &keys)?), wrapped.key_id);

    // The disk may be full, which must not keep a node from starting.
    if let Err(error) = unlocked.rewrap(&keys) {
        tracing::warn!("keeping the previous disk key: {error}");
    }
    Ok(unlocked)
}

/// Checks that [`unlock`] would succeed, and writes nothing. Blocks.
///
/// # Errors
/// Fails as [`unlock`] does.
pub fn check(dir: &Path, source: Option<&Source>) -> Result<(), Error> {
    let is_encrypted = unlock_existing(dir, source)?.is_encrypted();
    match source {
        Some(_) if !is_encrypted && has_data(dir) => Err(Error::Unencrypted { dir: dir.into() }),
        Some(source) if !is_encrypted => source.read().map(drop),
        _ => Ok(()),
    }
}

fn read_or_create(dir: &Path, keys: &Keys) -> Result<Wrapped, Error> {
    let _lock = lock(dir)?;
    if let Some(wrapped) = Wrapped::read(dir)? {
        // The process that wrote the file may have stopped before it synced the file's name.
        fs::sync_dir(dir).map_err(io_error(dir))?;
        return Ok(wrapped);
    }
    refuse_encrypted(dir)?;
    if has_data(dir) {
        return Err(Error::Unencrypted { dir: dir.into() });
    }

    let wrapped = Wrapped::new(&DataKey::random(), keys.current());
    wrapped.write(dir)?;
    Ok(wrapped)
}

/// The file `CURRENT` of each RocksDB database in the store of `dir`.
pub fn current_files(dir: &Path) -> Vec<PathBuf> {
    let databases = std::fs::read_dir(dir.join("store")).into_iter().flatten();
    let files = databases.flatten().map(|db| db.path().join("CURRENT"));
    files.filter(|path| path.exists()).collect()
}

/// Fails if `dir`, which has no data key, has an encrypted store.
fn refuse_encrypted(dir: &Path) -> Result<(), Error> {
    let mut contents = current_files(dir).into_iter().flat_map(std::fs::read);
    if contents.any(|bytes| file::check_value_in(&bytes).is_some()) {
        let path = dir.join(DATA_KEY_FILE);
        return Err(Error::Lost { path });
    }
    Ok(())
}

fn has_data(dir: &Path) -> bool {
    // An empty subdirectory may be a mount point.
    let has_files = |name| {
        std::fs::read_dir(dir.join(name)).is_ok_and(|mut files| {
            files.any(|file| file.is_ok_and(|file| file.file_name() != "lost+found"))
        })
    };
    DATA_ENTRIES.into_iter().any(has_files)
}

/// Unlocks a directory as it is, and writes nothing. `source` is read only if the directory is
/// encrypted. Blocks.
///
/// # Errors
/// Fails if the directory is encrypted and the key is unavailable, missing or wrong.
pub fn unlock_existing(dir: &Path, source: Option<&Source>) -> Result<Unlocked, Error> {
    let Some(wrapped) = Wrapped::read(dir)? else {
        refuse_encrypted(dir)?;
        return Ok(Unlocked::new(dir, None, String::new()));
    };
    let Some(source) = source else {
        return Err(Error::Missing {
            dir: dir.into(),
            key_id: wrapped.key_id,
        });
    };

    let key = wrapped.open(dir, &source.read()?)?;
    Ok(Unlocked::new(dir, Some(key), wrapped.key_id))
}

/// If `is_encrypted` is set, encrypts the temporary files below `dir` with a key that exists only
/// in this process's memory. The directory need not exist yet.
pub fn unlock_scratch(dir: &Path, is_encrypted: bool) -> Unlocked {
    Unlocked::new(dir, is_encrypted.then(DataKey::random), String::new())
}

/// Returns the key of the innermost unlocked directory that contains `path`, or `None` if files
/// there are not encrypted.
///
/// # Errors
/// Fails if `path` is in an encrypted directory that is locked, so that nothing is written there
/// unencrypted.
pub fn key_for(path: &Path) -> io::Result<Option<DataKey>> {
    if let Some(directory) = containing(path) {
        return Ok(directory.key.clone());
    }

    for dir in absolute(path).ancestors() {
        if let Ok(Some(Wrapped { key_id, .. })) = Wrapped::read(dir) {
            let dir = dir.into();
            return Err(io::Error::other(Error::Missing { dir, key_id }));
        }
    }
    Ok(None)
}

/// Returns the fingerprint of the master key for `path`, or `None` if files there are not
/// encrypted. It does not access the disk.
pub fn key_id_for(path: &Path) -> Option<String> {
    let key_id = containing(path)?.key_id.lock().clone();
    (!key_id.is_empty()).then_some(key_id)
}

fn containing(path: &Path) -> Option<Arc<Directory>> {
    let path = absolute(path);
    let unlocked = UNLOCKED.lock();
    let directories = unlocked.iter().filter_map(Weak::upgrade);
    let containing = directories.filter(|directory| path.starts_with(&directory.path));
    containing.max_by_key(|directory| directory.path.components().count())
}
