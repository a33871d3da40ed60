//! Unlocks a node's data directory, and follows changes of its master key.
//!
//! Invariant: the key is checked before any data is read, so that a missing or wrong key is never
//! mistaken for corruption.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use pontoon_common::background;
use pontoon_common::data_dir::CORRUPT_MARKER;
use pontoon_config as config;
use pontoon_disk_key::file::Reader;
use pontoon_disk_key::{self as disk_key, Source, Unlocked, Watcher};

/// Keeps the data directory unlocked, and its data key wrapped by the current master key.
pub(crate) struct Encryption {
    _directory: Unlocked,
    _watcher: Option<Watcher>,
}

/// Removes the corruption marker that release 0.4.0 leaves when it is started on encrypted data, if
/// the file that it has failed to read is intact.
fn remove_false_marker(data_dir: &Path) {
    let marker = data_dir.join(CORRUPT_MARKER);
    if !std::fs::read_to_string(&marker).is_ok_and(|what| what.contains("CURRENT file")) {
        return;
    }

    let is_intact = |path: &PathBuf| {
        let text = Reader::open(path).and_then(std::io::read_to_string);
        text.is_ok_and(|name| name.ends_with('\n') && path.with_file_name(name.trim()).is_file())
    };
    let files = disk_key::current_files(data_dir);
    if !files.is_empty() && files.iter().all(is_intact) && std::fs::remove_file(marker).is_ok() {
        tracing::warn!("removed a corruption marker that a release without encryption has left");
    }
}

/// Unlocks `data_dir` with the configured key.
pub(crate) async fn unlock(data_dir: &Path, config: &config::Node) -> anyhow::Result<Encryption> {
    let Some(source) = Source::from_settings(&config.disk_key, &config.disk_key_command) else {
        return Ok(Encryption {
            _directory: disk_key::unlock(data_dir, None)?,
            _watcher: None,
        });
    };

    let directory = {
        let dir = data_dir.to_owned();
        let source = source.clone();
        background::blocking(move || disk_key::unlock(&dir, Some(&source))).await??
    };
    remove_false_marker(data_dir);
    let watcher = Watcher::start(directory.clone(), source).context("cannot start a thread")?;

    // Blocking tasks may still read and write the directory after the node has stopped.
    std::mem::forget(directory.clone());

    let key_id = disk_key::key_ids_for(data_dir).map(|ids| ids.current);
    tracing::info!(key_id, "the data directory is encrypted");
    Ok(Encryption {
        _directory: directory,
        _watcher: Some(watcher),
    })
}
