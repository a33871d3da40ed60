//! Tracks the store's current directory through a pointer file that is replaced atomically.
//!
//! The root contains `live` (the pointer) and `data-N` (a RocksDB directory). It can also briefly
//! contain `new` (the first directory, while it is being created) or a replacement that is not
//! current yet.
//!
//! Invariant: the pointer names a complete directory. After a crash at any point, the root opens in
//! either its old or its new state.
//!
//! To create the first directory: complete `new`, point to `data-1`, and rename `new` to `data-1`.
//! If the pointer's directory is missing at startup, the rename is completed if `new` exists;
//! otherwise the store is corrupt. To replace the directory: sync the received files, rename them
//! to `data-N`, point to it, and delete the old directory.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pontoon_common::delete_scheduler;
use pontoon_common::fs::{exists, sync_dir, sync_dir_and_name};

use super::Error;

const POINTER: &str = "live";
const POINTER_NEXT: &str = "live.next";
const NEW: &str = "new";
const PREFIX: &str = "data-";

/// Returns the current directory under `root`, or `None` if no store was ever created. Completes or
/// cleans up any step that a crash interrupted.
pub(crate) fn find(root: &Path) -> Result<Option<PathBuf>, Error> {
    fs::create_dir_all(root).map_err(|e| Error::io(root, "create the directory", &e))?;
    let pointer = match fs::read_to_string(root.join(POINTER)) {
        Ok(text) => Some(text),
        Err(e) if e.kind() == ErrorKind::NotFound => None,
        Err(e) => return Err(Error::io(root, "read the file \"live\"", &e)),
    };

    let found = match pointer {
        None => {
            // The root directory may be new. Sync it now, because it must be durable before the log
            // purges entries whose changes then exist only in the store.
            sync_dir_and_name(root).map_err(|e| Error::io(root, "sync the directory", &e))?;
            if let Some(other) = list_data_dirs(root)?.first() {
                return Err(Error::damage(
                    root,
                    format!(
                        "the file \"live\" is missing, but {} exists",
                        other.display()
                    ),
                ));
            }
            None
        }
        Some(text) => {
            let name = text
                .strip_suffix('\n')
                .filter(|name| parse_dir_number(name).is_some());
            let Some(name) = name else {
                return Err(Error::damage(
                    root,
                    format!("the file \"live\" contains an invalid directory name: {text:?}"),
                ));
            };

            let dir = root.join(name);
            // A failure to look must not mark the data as corrupt.
            let is_dir = |path: &Path| match exists(path) {
                Ok(exists) => Ok(exists && path.is_dir()),
                Err(e) => Err(Error::io(root, "find the data directory", &e)),
            };
            if !is_dir(&dir)? {
                let new = root.join(NEW);
                if !is_dir(&new)? {
                    return Err(Error::damage(
                        root,
                        format!("the file \"live\" names {name}, which is missing"),
                    ));
                }
                rename(root, &new, &dir)?;
            }
            Some(dir)
        }
    };

    let mut leftovers = list_data_dirs(root)?;
    leftovers.retain(|dir| Some(dir) != found.as_ref());
    if !leftovers.is_empty() {
        // A killed process may have replaced the pointer without a sync. A power failure must not
        // revert it to a directory that is deleted below.
        sync_dir(root).map_err(|e| Error::io(root, "sync the directory", &e))?;
    }
    for leftover in leftovers
        .into_iter()
        .chain([root.join(NEW), root.join(POINTER_NEXT)])
    {
        remove(root, &leftover)?;
    }
    Ok(found)
}

/// Creates the store's first data directory, `data-1`. `initialize` must fill it completely and
/// durably.
pub(crate) fn create(
    root: &Path,
    initialize: impl FnOnce(&Path) -> Result<(), Error>,
) -> Result<PathBuf, Error> {
    create_in_steps(root, initialize, |_| Ok(()))
}

/// Starts replacing the store's directory: syncs `received` and renames it to the next `data-N`.
/// Returns the new path, which is not the current directory yet.
pub(crate) fn adopt(root: &Path, received: &Path, live: &Path) -> Result<PathBuf, Error> {
    sync_tree(received)?;
    let next = live
        .file_name()
        .and_then(|name| name.to_str())
        .and_then(parse_dir_number)
        .unwrap_or(0)
        + 1;
    let dir = root.join(format!("{PREFIX}{next}"));
    // An earlier attempt may have left this directory, if it failed before updating the pointer.
    remove(root, &dir)?;
    rename(root, received, &dir)?;
    Ok(dir)
}

/// Makes `dir`, which is directly under `root`, the current directory.
pub(crate) fn set_pointer(root: &Path, dir: &Path) -> Result<(), Error> {
    let name = dir
        .file_name()
        .and_then(|name| name.to_str())
        .ok_or_else(|| Error::damage(root, format!("{} has no name", dir.display())))?;

    let next = root.join(POINTER_NEXT);
    let write = || -> std::io::Result<()> {
        let mut file = File::create(&next)?;
        file.write_all(format!("{name}\n").as_bytes())?;
        file.sync_all()
    };
    write().map_err(|e| Error::io(root, "write the file \"live.next\"", &e))?;
    rename(root, &next, &root.join(POINTER))
}

/// Removes a file or a directory tree, if it exists.
pub(crate) fn remove(root: &Path, path: &Path) -> Result<(), Error> {
    let result = if path.is_dir() {
        delete_scheduler::remove_dir_all(path)
    } else {
        delete_scheduler::remove_file(path)
    };
    match result {
        Err(e) if e.kind() != ErrorKind::NotFound => {
            Err(Error::io(root, &format!("remove {}", path.display()), &e))
        }
        _ => Ok(()),
    }
}

/// Syncs every file in `dir`, the directory itself, and its entry in its parent.
pub(crate) fn sync_tree(dir: &Path) -> Result<(), Error> {
    sync_files(dir, |_| true)
}

/// Like [`sync_tree`], but skips hard links to the store's files. Those are already on disk, and a
/// large store has thousands.
pub(crate) fn sync_checkpoint(dir: &Path) -> Result<(), Error> {
    sync_files(dir, |file| file.nlink() == 1)
}

fn sync_files(dir: &Path, needs_sync: impl Fn(&fs::Metadata) -> bool) -> Result<(), Error> {
    let sync = || -> std::io::Result<()> {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_file() && needs_sync(&metadata) {
                File::open(entry.path())?.sync_all()?;
            }
        }
        sync_dir(dir)?;
        match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => sync_dir(parent),
            _ => Ok(()),
        }
    };
    sync().map_err(|e| Error::io(dir, "sync the directory", &e))
}

fn create_in_steps(
    root: &Path,
    initialize: impl FnOnce(&Path) -> Result<(), Error>,
    mut step: impl FnMut(u32) -> Result<(), Error>,
) -> Result<PathBuf, Error> {
    let new = root.join(NEW);
    let dir = root.join(format!("{PREFIX}1"));
    fs::create_dir(&new).map_err(|e| Error::io(root, "create the directory \"new\"", &e))?;
    step(1)?;
    initialize(&new)?;
    sync_tree(&new)?;
    step(2)?;
    set_pointer(root, &dir)?;
    step(3)?;
    rename(root, &new, &dir)?;
    Ok(dir)
}

/// Renames within `root` and syncs `root`, so that the new name survives a power failure.
fn rename(root: &Path, from: &Path, to: &Path) -> Result<(), Error> {
    fs::rename(from, to)
        .and_then(|()| sync_dir(root))
        .map_err(|e| {
            Error::io(
                root,
                &format!("rename {} to {}", from.display(), to.display()),
                &e,
            )
        })
}

fn parse_dir_number(name: &str) -> Option<u64> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

fn list_data_dirs(root: &Path) -> Result<Vec<PathBuf>, Error> {
    let read = || -> std::io::Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(root)? {
            let entry = entry?;
            if entry
                .file_name()
                .to_str()
                .and_then(parse_dir_number)
                .is_some()
            {
                found.push(entry.path());
            }
        }
        found.sort();
        Ok(found)
    };
    read().map_err(|e| Error::io(root, "list the directory", &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(dir: &Path, text: &str) -> Result<(), Error> {
        fs::write(dir.join("content"), text).map_err(|e| Error::io(dir, "fill", &e))
    }

    fn content(dir: &Path) -> String {
        fs::read_to_string(dir.join("content")).unwrap()
    }

    fn crash() -> Error {
        Error::Stopped("crash".into())
    }

    #[test]
    fn creation_survives_a_crash_at_each_step() {
        for crash_at in 1..=4 {
            let temp = tempfile::tempdir().unwrap();
            let root = temp.path();
            assert_eq!(find(root).unwrap(), None);

            let created = create_in_steps(
                root,
                |dir| fill(dir, "first"),
                |step| {
                    if step == crash_at {
                        Err(crash())
                    } else {
                        Ok(())
                    }
                },
            );
            assert_eq!(created.is_ok(), crash_at == 4);

            match find(root).unwrap() {
                // The pointer was written, so its directory is complete.
                Some(dir) => {
                    assert!(crash_at >= 3);
                    assert_eq!(content(&dir), "first");
                }
                None => {
                    assert!(crash_at < 3);
                    let dir = create(root, |dir| fill(dir, "again")).unwrap();
                    assert_eq!(find(root).unwrap(), Some(dir.clone()));
                    assert_eq!(content(&dir), "again");
                }
            }
        }
    }

    #[test]
    fn replacing_survives_a_crash_at_each_step() {
        for crash_at in 1..=4 {
            let temp = tempfile::tempdir().unwrap();
            let root = temp.path();
            let old = create(root, |dir| fill(dir, "old")).unwrap();
            let received = root.join("received");
            fs::create_dir(&received).unwrap();
            fill(&received, "new").unwrap();

            let replace = || -> Result<(), Error> {
                let step = |at: u32| if at == crash_at { Err(crash()) } else { Ok(()) };
                step(1)?;
                let dir = adopt(root, &received, &old)?;
                step(2)?;
                set_pointer(root, &dir)?;
                step(3)?;
                remove(root, &old)
            };
            assert_eq!(replace().is_ok(), crash_at == 4);

            let live = find(root).unwrap().unwrap();
            assert_eq!(content(&live), if crash_at < 3 { "old" } else { "new" });
            assert_eq!(list_data_dirs(root).unwrap(), [live], "crash at {crash_at}");
        }
    }

    #[test]
    fn a_missing_or_invalid_pointer_is_corruption() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        let dir = create(root, |dir| fill(dir, "first")).unwrap();

        fs::remove_file(root.join(POINTER)).unwrap();
        assert!(find(root).unwrap_err().is_damage());
        fs::write(root.join(POINTER), "../elsewhere\n").unwrap();
        assert!(find(root).unwrap_err().is_damage());
        fs::write(root.join(POINTER), "data-").unwrap();
        assert!(find(root).unwrap_err().is_damage());

        fs::write(root.join(POINTER), "data-1\n").unwrap();
        assert_eq!(find(root).unwrap(), Some(dir.clone()));
        fs::remove_dir_all(dir).unwrap();
        assert!(find(root).unwrap_err().is_damage());
    }

    #[test]
    fn a_pointer_half_written_beside_the_old_one_is_cleared() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path();
        let dir = create(root, |dir| fill(dir, "first")).unwrap();
        fs::write(root.join(POINTER_NEXT), "dat").unwrap();
        assert_eq!(find(root).unwrap(), Some(dir));
        assert!(!root.join(POINTER_NEXT).exists());
    }
}
