//! Writes Redis's files, so that the earlier server can start on the current data.
//!
//! Invariant: the identity of a new file is recorded before the file replaces the old one. After a
//! crash at any point, the server therefore recognizes the files as its own.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::Context;

use pontoon_common::fs;
use pontoon_common::incremental_sync::IncrementalSyncWriter;
use pontoon_engine::saves;
use pontoon_keyspace::rdb::target::Loader;
use pontoon_server::commands::config::shown;
use pontoon_server::{Server, dropin};

use crate::directory::{Directory, EarlierServer};
use crate::fork::Child;
use crate::redis_files::{RedisFiles, Source, temporary_name};

const BUFFER_LEN: usize = 256 * 1024;
/// The file is synced after this many bytes, so that the log's syncs never wait long for it.
const SYNC_BYTES: u64 = 4 << 20;

/// What a save needs.
pub(crate) struct Saver {
    pub server: Arc<Server>,
    pub files: RedisFiles,
    /// `None` for a server without a log and a store.
    pub directory: Option<Arc<Directory>>,
    pub earlier_server: EarlierServer,
    /// Aborts the running save.
    pub is_cancelled: AtomicBool,
}

impl Saver {
    /// Saves the data, and blocks until the files are on disk.
    pub(crate) fn save(&self, in_background: bool) -> anyhow::Result<()> {
        let temporary = temporary_name(&self.files.rdb);
        let result = self.write(&temporary, in_background).map_err(Into::into);
        let result = result.and_then(|()| self.publish(&temporary));
        if result.is_err() {
            let _ = std::fs::remove_file(&temporary);
        }
        result.with_context(|| format!("cannot save {}", self.files.rdb.display()))
    }

    fn write(&self, path: &Path, in_background: bool) -> std::io::Result<()> {
        let loader = Loader {
            version: self.earlier_server.rdb_version,
            is_valkey: self.earlier_server.is_valkey,
        };
        let file = File::create(path)?;

        if self.directory.is_some() {
            let synced = IncrementalSyncWriter::new(file.try_clone()?, SYNC_BYTES);
            let mut out = BufWriter::with_capacity(BUFFER_LEN, synced);
            let cancelled = &self.is_cancelled;
            dropin::write_checkpoint(&self.server, loader, &mut out, in_background, cancelled)?;
            out.flush()?;
        } else {
            let mut core = self.server.engine.lock();
            let child = Child::spawn(&file, || {
                let mut out = BufWriter::with_capacity(BUFFER_LEN, &file);
                dropin::write_memory(&core, loader, &mut out)?;
                out.flush()
            })?;
            saves::reset_changes(&mut core);
            drop(core);
            child.wait(&self.is_cancelled)?;
        }
        file.sync_all()
    }

    fn publish(&self, temporary: &Path) -> anyhow::Result<()> {
        let Some(directory) = &self.directory else {
            return Ok(fs::put(temporary, &self.files.rdb)?);
        };

        // Redis ignores the RDB file if it has an append-only file.
        let has_aof = shown(&self.server, &self.server.engine.lock(), "appendonly") == "yes";
        for source in self.files.all_sources() {
            if has_aof || !source.is_append_only {
                directory.keep_if_unknown(&source)?;
            }
        }

        directory.expect_content(Source::file(temporary, false).identity(&[])?)?;
        fs::put(temporary, &self.files.rdb)?;
        if has_aof {
            let is_single_file = self.earlier_server.has_single_aof;
            let published = self.files.publish_as_aof(is_single_file);
            published.context("cannot replace the append-only file")?;
        }

        // Forget the replaced files, so that a backup of them counts as a restore.
        let known = directory.state().known_files;
        let sources = self.files.all_sources();
        let present = sources.iter().flat_map(|source| source.identity(&known));
        directory.record_files(present.filter(|file| file.has_content_of(&known)).collect())
    }
}

/// Whether one of the save points, which are pairs of seconds and changes, has been reached.
pub(crate) fn is_due(save_points: &str, seconds: u64, changes: u64) -> bool {
    let numbers = save_points.split_whitespace().flat_map(str::parse);
    let numbers: Vec<u64> = numbers.collect();
    let mut points = numbers.chunks_exact(2);
    changes > 0 && points.any(|point| seconds >= point[0] && changes >= point[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_save_point_needs_both_its_time_and_its_changes() {
        let points = "3600 1 60 100";
        assert!(is_due(points, 60, 100) && is_due(points, 3600, 1));
        assert!(!is_due(points, 59, 1000) && !is_due(points, 3599, 99));
        assert!(!is_due("1 0", 10, 0) && !is_due("", 10_000, 10_000));
    }
}
