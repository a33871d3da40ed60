//! The RocksDB backend: its tuning, and the few operations that the store needs.
//!
//! Rows never pass through a memtable. A write buffer is sorted here, written as one SST file and
//! ingested, which adds it to the manifest atomically. RocksDB therefore always holds exactly the
//! state that some `Position` describes, and that state is on disk when `write` returns. This takes
//! a third of the CPU time of write batches and flushes, and no memory for memtables.
//!
//! Compaction is universal. Rows are overwritten at random, are never looked up individually and
//! are read in full only once, so runs may accumulate and each row is rarely rewritten.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use rocksdb::{
    BlockBasedOptions, Cache, ChecksumType, CompactionDecision, DB, DBCompactionStyle,
    DBCompressionType, InfoLogger, IngestExternalFileOptions, LogLevel, LruCacheOptions,
    ReadOptions, SstFileWriter, UniversalCompactOptions, WriteOptions, checkpoint::Checkpoint,
};

// A prebuilt RocksDB (cluster/build-env) refers to Zstandard, which this crate supplies.
use zstd as _;

use pontoon_common::incremental_sync::IncrementalSyncWriter;
use pontoon_common::{background, delete_scheduler};

use super::backend::{Backend, Directory, OnRow};
use super::reserve::{CompactionGuard, Reserve};
use super::write_buffer::WriteBuffer;
use super::{Error, Position, RowOp, current, error, partition};
use crate::limits;

/// The version of the rows' layout in RocksDB.
pub const FORMAT: u8 = 1;
/// RocksDB's `format_version`. Pinned, because a newer RocksDB may default to one that the previous
/// release cannot read, and SST files travel between releases in snapshots and backups.
const SST_FORMAT_VERSION: i32 = 7;
/// The row that holds [`FORMAT`].
pub const FORMAT_ROW: [u8; 2] = [pontoon_common::write_batch::RESERVED, b'f'];
/// The row that holds the position.
pub const POSITION_ROW: [u8; 2] = [pontoon_common::write_batch::RESERVED, b'p'];
/// The first key that can be a caller's.
pub const FIRST_ROW: [u8; 1] = [pontoon_common::write_batch::RESERVED + 1];

/// Runs that may gather before they are merged. More make writing cheaper, and loading and disk use dearer.
const RUNS_TO_MERGE: i32 = 12;
/// The data that newer runs may hold in percent of the oldest before all are merged into one.
const AMPLIFICATION_PERCENT: i32 = 150;
/// A merged run is split into files of this size, bytes.
const FILE_BYTES: u64 = 32 * 1024 * 1024;
/// What is read at once, bytes. Rows are only ever scanned.
const BLOCK_BYTES: usize = 16 * 1024;
/// How fast LZ4 skips data without matches. At the default of 1, values that do not compress cost a
/// fifth of the store's CPU time.
const LZ4_ACCELERATION: i32 = 12;
/// How long after it counted an error RocksDB has said which, at the latest.
const ERROR_REPORT_DELAY: Duration = Duration::from_millis(200);
/// What a file that is written leaves unsynced, bytes.
const SYNC_BYTES: u64 = 1024 * 1024;
/// Read ahead of each run while merging, bytes.
const MERGE_READAHEAD: usize = 256 * 1024;
/// Read ahead of each run while loading, bytes.
pub const LOAD_READAHEAD: usize = 512 * 1024;

/// The size of an index as a fraction of its file, for keys of up to about 50 bytes.
const INDEX_SIZE_DIVISOR: u64 = 256;

/// The state that a database shares with its options and callbacks.
struct Context {
    /// The number of compactions that failed for lack of disk space.
    crowded_out: AtomicU64,
    /// The corruption that a compaction found.
    damage: OnceLock<String>,
    guard: CompactionGuard,
    cache: Cache,
}

impl Default for Context {
    fn default() -> Context {
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(limits::STORE_CACHE_BYTES);
        // An index that is larger than its shard would be read again at every use.
        cache.set_num_shard_bits(0);

        Context {
            crowded_out: AtomicU64::new(0),
            damage: OnceLock::new(),
            guard: CompactionGuard::default(),
            cache: Cache::new_lru_cache_opts(&cache),
        }
    }
}

/// An open RocksDB directory.
pub struct Db {
    db: Arc<DB>,
    dir: PathBuf,
    options: rocksdb::Options,
    scratch: PathBuf,
    /// Its large files, by name: RocksDB removes those of a merge all at once.
    held: Mutex<HashMap<OsString, File>>,
    context: Arc<Context>,
    /// RocksDB begins no merge of its own accord.
    merges_held: AtomicBool,
}

impl Db {
    /// Fills the empty directory `dir` with a store without rows, durably.
    pub fn create(dir: &Path) -> Result<(), Error> {
        let mut options = options(Arc::default());
        options.create_if_missing(true);
        options.set_error_if_exists(true);
        let db = DB::open(&options, dir).map_err(|e| Error::rocks(dir, &e))?;
        let mut unlogged = WriteOptions::default();
        unlogged.disable_wal(true);
        db.put_opt(FORMAT_ROW, [FORMAT], &unlogged)
            .and_then(|()| db.flush())
            .map_err(|e| Error::rocks(dir, &e))
    }

    /// Opens `dir` for writing. Also the position that it holds, none if no window was ever written.
    pub fn open(dir: &Path) -> Result<(Self, Option<Position>), Error> {
        let context: Arc<Context> = Arc::default();
        let options = options(Arc::clone(&context));
        check_present(dir)?;
        let db = DB::open(&options, dir).map_err(|e| Error::rocks(dir, &e))?;
        Self::checked(db, dir, options, context)
    }

    /// Like [`Self::open`], but compactions wait for `hold_merges(false)` and leave `reserve` free.
    fn open_with_reserve(dir: &Path, reserve: Reserve) -> Result<(Self, Option<Position>), Error> {
        let context: Arc<Context> = Arc::default();
        let mut options = options(Arc::clone(&context));
        options.set_disable_auto_compactions(true);
        check_present(dir)?;
        let db = DB::open(&options, dir).map_err(|e| Error::rocks(dir, &e))?;

        let (db, position) = Self::checked(db, dir, options, context)?;
        db.merges_held.store(true, Ordering::Relaxed);
        db.context.guard.enforce(&db.db, reserve);
        Ok((db, position))
    }

    /// Opens `dir` without changing anything in it, and checks that no file is missing or truncated.
    fn open_read_only(dir: &Path) -> Result<(Self, Option<Position>), Error> {
        let db = open_checkpoint(dir)?;

        for file in db.live_files().map_err(|e| Error::rocks(dir, &e))? {
            let name = file.name.trim_start_matches('/');
            match std::fs::metadata(dir.join(name)) {
                Ok(found) if found.len() == file.size as u64 => {}
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(Error::io(dir, &format!("read {name}"), &e));
                }
                _ => {
                    let what = format!("{name} is missing or does not have {} bytes", file.size);
                    return Err(Error::damage(dir, what));
                }
            }
        }
        Self::checked(db, dir, rocksdb::Options::default(), Arc::default())
    }

    fn checked(
        db: DB,
        dir: &Path,
        options: rocksdb::Options,
        context: Arc<Context>,
    ) -> Result<(Self, Option<Position>), Error> {
        let get = |key| db.get(key).map_err(|e| Error::rocks(dir, &e));
        match get(FORMAT_ROW)?.as_deref() {
            Some([FORMAT]) => {}
            Some([found, ..]) => {
                return Err(Error::Format {
                    dir: dir.to_path_buf(),
                    found: *found,
                    expected: FORMAT,
                });
            }
            _ => return Err(Error::damage(dir, "the format record is missing")),
        }
        let position = match get(POSITION_ROW)? {
            None => None,
            Some(bytes) => Some(Position::decode(&bytes).map_err(|what| Error::damage(dir, what))?),
        };
        let db = Self {
            db: Arc::new(db),
            dir: dir.to_path_buf(),
            options,
            // RocksDB ignores files that are not named as its own; the next window overwrites it.
            scratch: dir.join("window.next"),
            held: Mutex::default(),
            context,
            merges_held: AtomicBool::new(false),
        };
        Ok((db, position))
    }

    /// Opens `dir` as [`Self::open_read_only`]; it must hold a position.
    fn open_complete(dir: &Path) -> Result<(Self, Position), Error> {
        let (db, position) = Self::open_read_only(dir)?;
        let position =
            position.ok_or_else(|| Error::damage(dir, "the position record is missing"))?;
        Ok((db, position))
    }

    /// Reads the whole of `dir` and checks every checksum of every file, also of rows that a newer one hides.
    pub fn verify(dir: &Path) -> Result<Position, Error> {
        let (db, position) = Self::open_complete(dir)?;
        let mut read = db.scan_options();
        // Deprecated since it no longer saves time; that it shows removed rows is what is wanted here.
        #[allow(deprecated)]
        read.set_ignore_range_deletions(true);
        let mut rows = db.db.raw_iterator_opt(read);
        rows.seek_to_first();
        while rows.valid() {
            background::step();
            rows.next();
        }
        rows.status().map_err(|e| Error::rocks(dir, &e))?;
        Ok(position)
    }

    fn write_rows(
        &self,
        window: &WriteBuffer,
        at: &Position,
        rest: &dyn Fn(),
    ) -> Result<(), rocksdb::Error> {
        // RocksDB takes a run by a second link to it, and removes this name once it is in the manifest. A process that was killed
        // in between left both: to write over this name would write over the run.
        let _ = std::fs::remove_file(&self.scratch);
        let mut run = SstFileWriter::create(&self.options);
        run.open(&self.scratch)?;
        // RocksDB would leave the whole run to one sync, and the log's would wait behind it.
        let mut file = File::open(&self.scratch)
            .ok()
            .map(|f| IncrementalSyncWriter::new(f, SYNC_BYTES));
        run.put(POSITION_ROW, at.encode())?;
        window.drain(|op| match op {
            RowOp::Put { key, value } => {
                // An error is told to RocksDB as well, when it syncs by its own descriptor.
                let synced = file.as_mut().map(|f| f.wrote(key.len() + value.len()));
                if let Some(Ok(true)) = synced {
                    rest();
                }
                run.put(key, value)
            }
            RowOp::Delete { key } => run.delete(key),
            // In a run this removes only what is in older runs, and may come in any order.
            RowOp::DeleteRange { from, to } => run.delete_range(from, to),
        })?;
        run.finish()?;
        drop(run);
        let mut ingest = IngestExternalFileOptions::default();
        ingest.set_move_files(true);
        // Memtables are always empty; if one were not, its rows would not be where the position says.
        ingest.set_allow_blocking_flush(false);
        self.db
            .ingest_external_file_opts(&ingest, vec![&self.scratch])
    }

    /// Holds new files open, and hands those that RocksDB removed to the delete scheduler. A file
    /// that is created and removed between two calls is freed at once.
    fn look_at_files(&self) {
        let held = &mut *self.held.lock();
        for (_, file) in held.extract_if(|_, file| delete_scheduler::is_nameless(file)) {
            delete_scheduler::give_back(file);
        }
        let Ok(entries) = std::fs::read_dir(&self.dir) else {
            return;
        };
        for entry in entries.flatten() {
            if held.len() >= limits::REMAINS_MAX {
                return;
            }
            let name = entry.file_name();
            if Path::new(&name).extension().is_some_and(|e| e == "sst")
                && !held.contains_key(&name)
                && let Some(file) = delete_scheduler::hold(&entry.path())
            {
                held.insert(name, file);
            }
        }
    }

    /// How to read all rows: in long strides, past the cache, with checksums.
    fn scan_options(&self) -> ReadOptions {
        let mut read = ReadOptions::default();
        read.set_verify_checksums(true);
        read.fill_cache(false);
        read.set_readahead_size(LOAD_READAHEAD);
        read
    }

    fn number(&self, property: &str) -> u64 {
        self.db
            .property_int_value(property)
            .ok()
            .flatten()
            .unwrap_or(0)
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        // See `CompactionGuard::enforce`.
        self.cancel();
    }
}

/// RocksDB.
pub struct Rocks;

impl Backend for Rocks {
    fn create(&self, dir: &Path) -> Result<(), Error> {
        Db::create(dir)
    }

    fn open(&self, dir: &Path) -> Result<(Arc<dyn Directory>, Option<Position>), Error> {
        let (db, position) = Db::open(dir)?;
        Ok((Arc::new(db), position))
    }

    fn position(&self, dir: &Path) -> Result<Position, Error> {
        Ok(Db::open_complete(dir)?.1)
    }

    fn verify(&self, dir: &Path) -> Result<Position, Error> {
        Db::verify(dir)
    }
}

/// RocksDB with compactions that leave a reserve of disk space free.
pub struct RocksWithReserve(pub Reserve);

impl Backend for RocksWithReserve {
    fn create(&self, dir: &Path) -> Result<(), Error> {
        Rocks.create(dir)
    }

    fn open(&self, dir: &Path) -> Result<(Arc<dyn Directory>, Option<Position>), Error> {
        let (db, position) = Db::open_with_reserve(dir, self.0.clone())?;
        Ok((Arc::new(db), position))
    }

    fn position(&self, dir: &Path) -> Result<Position, Error> {
        Rocks.position(dir)
    }

    fn verify(&self, dir: &Path) -> Result<Position, Error> {
        Rocks.verify(dir)
    }
}

impl Directory for Db {
    fn write(&self, window: &WriteBuffer, at: &Position, rest: &dyn Fn()) -> Result<(), Error> {
        let written = self.write_rows(window, at, rest);
        if written.is_err() {
            // Where the disk is full, what there is of the run takes the room of the deletes that are to make some.
            let _ = std::fs::remove_file(&self.scratch);
        }
        // Then above all: what a merge removed takes its room for as long as it is held here.
        self.look_at_files();
        written.map_err(|e| Error::rocks(&self.dir, &e))
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, on_row: &mut OnRow<'_>) -> Result<(), Error> {
        let mut read = self.scan_options();
        read.set_iterate_lower_bound(from);
        if let Some(to) = to {
            read.set_iterate_upper_bound(to);
        }
        let mut rows = self.db.raw_iterator_opt(read);
        rows.seek(from);
        while let Some((key, value)) = rows.item() {
            if !on_row(key, value).map_err(Error::Row)? {
                return Ok(());
            }
            background::step();
            rows.next();
        }
        rows.status().map_err(|e| Error::rocks(&self.dir, &e))
    }

    /// A consistent copy in the new directory `to`, by hard links where `to` is on the same file system;
    /// on disk on return.
    fn checkpoint(&self, to: &Path) -> Result<(), Error> {
        // Memtables are always empty, and a flush would fail once compactions are cancelled.
        Checkpoint::new(&*self.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint_with_log_size(to, u64::MAX))
            .map_err(|e| Error::rocks(to, &e))?;
        current::sync_checkpoint(to)
    }

    fn cuts(&self) -> Result<Vec<Vec<u8>>, Error> {
        // Each estimate reads an index of every run. No data is loaded yet, so they all have room.
        let mut cache = self.context.cache.clone();
        let indexes = (self.disk_bytes() / INDEX_SIZE_DIVISOR) as usize;
        cache.set_capacity(indexes.max(limits::STORE_CACHE_BYTES));

        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let mut cuts = partition::cuts(self.disk_bytes(), threads, |key| {
            let before = rocksdb::Range::new(&[0], key);
            self.db.get_approximate_sizes(&[before]).iter().sum()
        });
        cache.set_capacity(limits::STORE_CACHE_BYTES);

        cuts.retain(|key| key.as_slice() > FIRST_ROW.as_slice());
        Ok(cuts)
    }

    /// The directory.
    fn dir(&self) -> &Path {
        &self.dir
    }

    /// Runs that wait to be merged.
    fn runs(&self) -> u64 {
        self.number("rocksdb.num-files-at-level0")
    }

    /// Size of all live files, bytes.
    fn disk_bytes(&self) -> u64 {
        self.number("rocksdb.live-sst-files-size")
    }

    /// Whether so much of what the files hold was removed since that merging all of it frees room. `data` is what the
    /// rows stand for, bytes. Merges of their own come by what is added, so that after a great removal none may come.
    fn worth_merging(&self, data: u64) -> bool {
        let files = self.db.live_files().unwrap_or_default();
        let removed: u64 = files.iter().map(|file| file.num_deletions).sum();
        let rows: u64 = files.iter().map(|file| file.num_entries).sum();
        // One removal of a range can stand for any number of rows.
        removed * 4 > rows || (removed > 0 && self.disk_bytes() > 2 * data + FILE_BYTES)
    }

    /// Merges all runs into one without what was removed. Takes as much disk as it leaves until it is done. Blocks.
    fn merge_all(&self) {
        let compact = || self.db.compact_range::<&[u8], &[u8]>(None, None);
        self.context.guard.run_requested(compact);
    }

    fn hold_merges(&self, held: bool) {
        if self.merges_held.swap(held, Ordering::Relaxed) != held {
            let value = held.to_string();
            // It holds at once; what may fail on a full disk is that RocksDB writes it down, for people.
            let options = [("disable_auto_compactions", value.as_str())];
            if let Err(error) = self.db.set_options(&options) {
                tracing::debug!(%error, "cannot save the RocksDB options");
            }
        }
    }

    fn lacked_room(&self) -> bool {
        self.context.crowded_out.load(Ordering::Relaxed) > 0 || self.context.guard.has_cancelled()
    }

    /// Fails if merging in the background has failed: RocksDB then takes nothing more, and says so here only. A merge that found no
    /// room has changed nothing, and RocksDB goes on.
    fn health(&self) -> Result<(), Error> {
        self.context.guard.poll(&self.db);
        self.look_at_files();
        let failed = || {
            let all = self.number("rocksdb.background-errors");
            all.saturating_sub(self.context.crowded_out.load(Ordering::Relaxed))
        };
        if failed() > 0 {
            // It counts an error a moment before it says which.
            std::thread::sleep(ERROR_REPORT_DELAY);
        }
        match (failed(), self.context.damage.get()) {
            (0, _) => Ok(()),
            // A load need not find it: it passes over what was removed, and a merge reads that.
            (_, Some(what)) => Err(Error::damage(&self.dir, what.clone())),
            (count, None) => Err(Error::Io {
                dir: self.dir.clone(),
                what: format!(
                    "{count} background compactions failed; check the disk and the log lines with \
                     the target rocksdb"
                ),
            }),
        }
    }

    /// Ends background work, so that closing does not wait for a long merge.
    fn cancel(&self) {
        self.db.cancel_all_background_work(true);
    }
}

/// Opens a checkpoint for reading, with a block cache of its own and few open files.
pub(super) fn open_checkpoint(dir: &Path) -> Result<DB, Error> {
    let mut options = options(Arc::default());
    options.set_max_open_files(limits::READER_OPEN_FILES_MAX);
    options.set_max_file_opening_threads(1);
    check_present(dir)?;
    DB::open_for_read_only(&options, dir, false).map_err(|e| Error::rocks(dir, &e))
}

/// RocksDB would take an empty directory for a new database.
fn check_present(dir: &Path) -> Result<(), Error> {
    if dir.join("CURRENT").is_file() {
        Ok(())
    } else {
        Err(Error::damage(dir, "the file CURRENT is missing"))
    }
}

fn options(context: Arc<Context>) -> rocksdb::Options {
    // A compaction would otherwise allocate a whole file in one step, past the guard's checks.
    let mut options = rocksdb::Options::default()
        .get_options_from_string("allow_fallocate=false")
        .expect("a valid option");
    options.set_paranoid_checks(true);

    let cache = context.cache.clone();
    let filter_context = Arc::clone(&context);
    options.set_info_logger(InfoLogger::new_callback_logger(
        LogLevel::Warn,
        move |level, text| {
            if lacks_room(text) {
                context.crowded_out.fetch_add(1, Ordering::Relaxed);
            }
            if let Some(what) = damage_in(text) {
                let _ = context.damage.set(what.to_owned());
            }
            report(level, text);
        },
    ));

    options.set_compaction_style(DBCompactionStyle::Universal);
    let mut universal = UniversalCompactOptions::default();
    universal.set_max_size_amplification_percent(AMPLIFICATION_PERCENT);
    options.set_universal_compaction_options(&universal);
    options.set_level_zero_file_num_compaction_trigger(RUNS_TO_MERGE);
    // The writer itself waits for merges (`limits::STORE_RUNS_MAX`); RocksDB has nothing to slow down.
    options.set_level_zero_slowdown_writes_trigger(i32::MAX);
    options.set_level_zero_stop_writes_trigger(i32::MAX);
    options.set_soft_pending_compaction_bytes_limit(0);
    options.set_hard_pending_compaction_bytes_limit(0);
    options.set_target_file_size_base(FILE_BYTES);
    options.set_compaction_readahead_size(MERGE_READAHEAD);
    // One flush and two compactions. A compaction of all data takes longer the more there is, so a
    // second one must merge the new runs meanwhile, or writes would stop at `STORE_RUNS_MAX`.
    options.set_max_background_jobs(3);
    options.set_max_subcompactions(1);
    // The one place at which a merge calls us between its rows.
    options.set_compaction_filter("gives-way", move |_: u32, key: &[u8], value: &[u8]| {
        filter_context.guard.before_row(key.len() + value.len());
        background::step();
        CompactionDecision::Keep
    });

    // Intermediate runs are soon rewritten. RocksDB also applies the bottommost setting to new runs.
    options.set_compression_type(DBCompressionType::None);
    options.set_bottommost_compression_type(DBCompressionType::Lz4);
    options.set_bottommost_compression_options(0, -LZ4_ACCELERATION, 0, 0, true);

    let mut table = BlockBasedOptions::default();
    table.set_format_version(SST_FORMAT_VERSION);
    table.set_block_size(BLOCK_BYTES);
    table.set_checksum_type(ChecksumType::XXH3);
    table.set_block_cache(&cache);
    table.set_cache_index_and_filter_blocks(true);
    options.set_block_based_table_factory(&table);

    // Memtables hold the format row once and then nothing.
    options.set_write_buffer_size(256 * 1024);
    // A few more are open for a moment while a run is written or merged.
    options.set_max_open_files(limits::STORE_OPEN_FILES_MAX as i32 - 128);
    // Each shard would round its share of that limit up.
    options.set_table_cache_num_shard_bits(0);
    // A checkpoint copies the manifest, which else would only ever grow.
    options.set_max_manifest_file_size(4 * 1024 * 1024);
    // Writes once in a while anyway; a merge should not leave a second's worth of dirty pages to one sync.
    options.set_bytes_per_sync(SYNC_BYTES);
    options.set_writable_file_max_buffer_size(256 * 1024);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    // Hidden versions are read one after the other, never skipped by seeking: `verify` is to see them.
    options.set_max_sequential_skip_in_iterations(u64::MAX);
    options
}

/// Whether RocksDB says that a merge ended for want of room: it found none, or did not begin since it needs more than there is. Said
/// once for each that `rocksdb.background-errors` counts.
fn lacks_room(text: &str) -> bool {
    text.contains("background compaction error")
        && (text.contains(error::NO_SPACE) || text.contains("Compaction too large"))
}

/// What RocksDB says of a merge that ended since a file is damaged or missing.
fn damage_in(text: &str) -> Option<&str> {
    let (_, what) = text.split_once("background compaction error: ")?;
    let (what, _) = what.split_once(", Accumulated").unwrap_or((what, ""));
    (what.starts_with("Corruption") || what.contains("No such file")).then_some(what)
}

/// What RocksDB warns of for files that it takes in, which all of ours are: nothing is wrong, and nothing to be done.
const HARMLESS_WARNINGS: [&str; 2] = ["Tail prefetch size", "opened without unique ID"];

fn report(level: LogLevel, text: &str) {
    let text = text.trim_end();
    let usual = HARMLESS_WARNINGS.iter().any(|note| text.contains(note));
    match level {
        LogLevel::Error | LogLevel::Fatal => tracing::error!(target: "rocksdb", "{text}"),
        LogLevel::Warn if !usual => tracing::warn!(target: "rocksdb", "{text}"),
        _ => tracing::debug!(target: "rocksdb", "{text}"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::WriteBatch;

    #[test]
    fn new_runs_are_merged_during_a_long_compaction() {
        const TIMEOUT: Duration = Duration::from_secs(30);
        let temp = tempfile::tempdir().unwrap();
        Db::create(temp.path()).unwrap();
        let gate = Arc::new(Mutex::new(()));
        let (report, compacted) = mpsc::channel();
        let mut options = options(Arc::default());
        let filter_gate = gate.clone();
        options.set_compaction_filter("gate", move |_: u32, key: &[u8], _: &[u8]| {
            if key == b"old" || key == b"new" {
                let _ = report.send(key.to_vec());
            }
            if key == b"old" {
                drop(filter_gate.lock());
            }
            CompactionDecision::Keep
        });
        let db = DB::open(&options, temp.path()).unwrap();
        let (db, _) = Db::checked(db, temp.path(), options, Arc::default()).unwrap();
        // Dropped before the database, which waits for its compactions.
        let _closed = gate.lock();
        // The format record is a run too.
        for (key, runs) in [(b"old", RUNS_TO_MERGE - 1), (b"new", RUNS_TO_MERGE + 4)] {
            for _ in 0..runs {
                let mut rows = WriteBatch::new();
                let mut buffer = WriteBuffer::default();
                rows.put(key, b"value");
                buffer.push(rows);
                db.write(&buffer, &Position::default(), &|| ()).unwrap();
            }
            assert_eq!(compacted.recv_timeout(TIMEOUT), Ok(key.to_vec()));
        }
    }

    #[test]
    fn a_merge_that_met_damage_says_where() {
        let said = |why: &str| {
            format!(
                "[/db_impl.cc:1] Waiting after background compaction error: {why}, Accumulated \
                 background error counts: 1"
            )
        };
        let bit = "Corruption: block checksum mismatch in /d/000012.sst offset 0 size 9";
        assert_eq!(damage_in(&said(bit)), Some(bit));
        let full = said("IO error: No space left on device: While appending to /d/000013.sst");
        assert!(lacks_room(&full) && damage_in(&full).is_none());
        assert_eq!(damage_in("Corruption of another kind"), None);
    }
}
