//! Deletes large files gradually.
//!
//! A file system that discards freed blocks (ext4 with `discard`) does so for a whole deleted file
//! at once, which stalls a concurrent fsync of the log: about 100 ms for the 200 MB that one
//! compaction deletes. Instead, the file is unlinked but kept open. Unless it has another hard
//! link, a background thread then truncates it in steps, and syncs after each step. After a crash,
//! the file system frees the remaining blocks.
//!
//! The simulation tests are single-threaded, so they delete files in one step.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};

use super::limits;

/// Number of bytes by which each step truncates a file.
const STEP_BYTES: u64 = 4 * 1024 * 1024;
/// The pause after each step, which limits the rate to 200 MiB/s.
const STEP_DELAY: Duration = Duration::from_millis(20);

/// Opens `path` if it is large enough to need gradual deletion. Pass the handle to [`give_back`]
/// after unlinking the file.
pub fn hold(path: &Path) -> Option<File> {
    let file = File::options().write(true).open(path).ok()?;
    let meta = file.metadata().ok()?;
    (meta.is_file() && meta.len() > STEP_BYTES).then_some(file)
}

/// Whether the file has been unlinked and has no other hard link.
pub fn is_nameless(file: &File) -> bool {
    file.metadata().is_ok_and(|meta| meta.nlink() == 0)
}

/// Unlinks the file `path` immediately. The disk space of a large file is freed gradually.
pub fn remove_file(path: &Path) -> io::Result<()> {
    let held = hold(path);
    fs::remove_file(path)?;
    held.into_iter().for_each(give_back);
    Ok(())
}

/// Removes the directory `dir` and its contents.
pub fn remove_dir_all(dir: &Path) -> io::Result<()> {
    let held: Vec<File> = match fs::read_dir(dir) {
        Ok(entries) => entries
            .flatten()
            // Skip files with another hard link, so that they do not count toward `REMAINS_MAX`.
            // Most files of a checkpoint are still linked in the store.
            .filter(|entry| entry.metadata().is_ok_and(|meta| meta.nlink() == 1))
            .filter_map(|entry| hold(&entry.path()))
            .take(limits::REMAINS_MAX)
            .collect(),
        Err(_) => Vec::new(),
    };
    fs::remove_dir_all(dir)?;
    held.into_iter().for_each(give_back);
    Ok(())
}

/// Frees the file's disk space gradually in the background, unless it still has a hard link.
pub fn give_back(file: File) {
    static THREAD: OnceLock<Option<SyncSender<File>>> = OnceLock::new();
    if Handle::try_current().is_ok_and(|h| h.runtime_flavor() == RuntimeFlavor::CurrentThread) {
        return;
    }

    let thread = THREAD.get_or_init(|| {
        let (sender, receiver) = sync_channel::<File>(limits::REMAINS_MAX);
        let thread = std::thread::Builder::new().name("remains".into());
        let run = move || receiver.iter().for_each(|file| truncate_gradually(&file));
        thread.spawn(run).ok().map(|_| sender)
    });

    if let Some(sender) = thread {
        // If the queue is full, the handle is dropped and the file is freed in one step.
        let _ = sender.try_send(file);
    }
}

/// Truncates an unlinked file in steps. After an error, closing the file frees the rest.
fn truncate_gradually(file: &File) {
    let Ok(meta) = file.metadata() else { return };
    let mut len = meta.len();
    while len > 0 && is_nameless(file) {
        len = len.saturating_sub(STEP_BYTES);
        if file.set_len(len).and_then(|()| file.sync_data()).is_err() {
            return;
        }
        std::thread::sleep(STEP_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_another_link_is_not_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let a = dir.path().join("a");
        let b = dir.path().join("b");
        fs::write(&a, vec![1; 2 * STEP_BYTES as usize]).unwrap();
        fs::hard_link(&a, &b).unwrap();

        let file = hold(&a).unwrap();
        remove_file(&a).unwrap();
        assert!(!a.exists() && !is_nameless(&file));
        truncate_gradually(&file);
        assert_eq!(fs::metadata(&b).unwrap().len(), 2 * STEP_BYTES);

        remove_file(&b).unwrap();
        assert!(is_nameless(&file));
        truncate_gradually(&file);
        assert_eq!(file.metadata().unwrap().len(), 0);
    }

    #[test]
    fn small_files_are_removed_directly_and_missing_ones_fail() {
        let dir = tempfile::tempdir().unwrap();
        let inner = dir.path().join("inner");
        fs::create_dir_all(inner.join("deep")).unwrap();
        fs::write(inner.join("small"), b"x").unwrap();
        assert!(hold(&inner.join("small")).is_none());

        remove_dir_all(&inner).unwrap();
        assert!(!inner.exists());
        assert_eq!(
            remove_file(&inner).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
        assert_eq!(
            remove_dir_all(&inner).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }
}
