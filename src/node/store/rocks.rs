//! The RocksDB backend: its tuning, and the few operations that the store needs.
//!
//! Rows never pass through a memtable. A write buffer is sorted here, written as one SST file and
//! ingested, which adds it to the manifest atomically. RocksDB therefore always holds exactly the
//! data as of one log position, and that data is on disk when `write` returns. Ingestion needs a
//! third of the CPU time of RocksDB's usual write batches and flushes, and no memory for memtables.
//!
//! The store uses RocksDB's universal compaction style, which lets sorted runs accumulate and
//! rarely rewrites a row. That suits rows that are overwritten at random and are read by a full
//! scan at startup instead of by point lookups. A tiered service does look rows up, and gets
//! smaller blocks, Bloom filters and a larger cache for that (`tune_for_point_reads`).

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
    ReadOptions, SliceTransform, SstFileWriter, UniversalCompactOptions, WriteOptions,
    checkpoint::Checkpoint,
};

// A prebuilt RocksDB (cluster/build-env) refers to Zstandard, which this crate supplies.
use zstd as _;

use pontoon_common::incremental_sync::IncrementalSyncWriter;
use pontoon_common::{background, delete_scheduler};

use super::backend::{Backend, Directory, OnRow};
use super::point_reads::{Tuning, end_of_prefix};
use super::reserve::{CompactionGuard, Reserve};
use super::write_buffer::WriteBuffer;
use super::{Error, Position, RowOp, current, error, partition};
use crate::limits;

/// The version of the rows' layout in RocksDB.
pub(crate) const FORMAT: u8 = 1;
/// RocksDB's `format_version`. Pinned, because a newer RocksDB may default to one that the previous
/// release cannot read, and SST files travel between releases in snapshots and backups.
const SST_FORMAT_VERSION: i32 = 7;
/// The key of the row that holds the format version, [`FORMAT`].
pub(crate) const FORMAT_ROW: [u8; 2] = [pontoon_common::write_batch::RESERVED, b'f'];
/// The key of the row that holds the store's encoded [`Position`].
pub(crate) const POSITION_ROW: [u8; 2] = [pontoon_common::write_batch::RESERVED, b'p'];
/// The lowest key that callers may use. Lower keys are reserved for the store's metadata.
pub(crate) const FIRST_ROW: [u8; 1] = [pontoon_common::write_batch::RESERVED + 1];

/// The number of sorted runs that triggers a compaction. More runs make writes cheaper, but slow
/// down loading and use more disk space.
const COMPACTION_TRIGGER: i32 = 20;
/// All sorted runs are compacted into one when the total size of the newer runs reaches this
/// percentage of the oldest run's size.
const AMPLIFICATION_PERCENT: i32 = 150;
/// A compacted run is split into files of this many bytes.
const FILE_BYTES: u64 = 32 * 1024 * 1024;
/// The size of a data block, in bytes. Large blocks suit rows that are only ever scanned.
const BLOCK_BYTES: usize = 16 * 1024;
/// LZ4's acceleration factor, which sets how fast it skips data without matches. At the default of
/// 1, incompressible values cost a fifth of the store's CPU time.
const LZ4_ACCELERATION: i32 = 12;
/// The longest expected delay between RocksDB counting a background error and logging its cause.
const ERROR_REPORT_DELAY: Duration = Duration::from_millis(200);
/// The number of bytes written to an SST file between two syncs.
const SYNC_BYTES: u64 = 1024 * 1024;
/// The readahead for each run during a compaction, in bytes.
const COMPACTION_READAHEAD: usize = 128 * 1024;
/// The readahead for each run during a load, in bytes.
pub(crate) const LOAD_READAHEAD: usize = 512 * 1024;

/// The approximate ratio of an SST file's size to the size of its index, for keys of up to about 50
/// bytes.
const INDEX_SIZE_DIVISOR: u64 = 256;

/// With point reads: the size of a data block, which is read for each value, and the bits for each
/// entry of a Bloom filter. One in 300 filters then causes a needless read.
const POINT_BLOCK_BYTES: usize = 4096;
const FILTER_BITS: f64 = 12.0;
/// With point reads, the cache and a file take the node's memory divided by these. All files of a
/// full service can then stay open.
const POINT_CACHE_SHARE: u64 = 10;
const POINT_FILE_SHARE: u64 = 32;
/// Replaces `AMPLIFICATION_PERCENT` with point reads, because the data is then large for its disk.
const POINT_AMPLIFICATION_PERCENT: i32 = 50;

/// The state that a database shares with its options and callbacks.
struct Context {
    /// The number of compactions that failed for lack of disk space.
    out_of_space_errors: AtomicU64,
    /// RocksDB's message about the first corruption that a compaction found.
    corruption: OnceLock<String>,
    guard: CompactionGuard,
    cache: Cache,
    cache_bytes: usize,
    point_reads: Option<Tuning>,
}

impl Context {
    fn new(point_reads: Option<Tuning>) -> Arc<Context> {
        let wanted = point_reads.map_or(0, |tuning| tuning.memory_bytes / POINT_CACHE_SHARE);
        let cache_bytes = (wanted as usize).max(limits::STORE_CACHE_BYTES);
        let mut cache = LruCacheOptions::default();
        cache.set_capacity(cache_bytes);
        // Use few cache shards. An SST index that is larger than its shard would be read from disk
        // again at every use.
        cache.set_num_shard_bits(if point_reads.is_some() { 2 } else { 0 });

        Arc::new(Context {
            out_of_space_errors: AtomicU64::new(0),
            corruption: OnceLock::new(),
            guard: CompactionGuard::default(),
            cache: Cache::new_lru_cache_opts(&cache),
            cache_bytes,
            point_reads,
        })
    }
}

/// An open RocksDB directory.
pub(crate) struct Db {
    db: Arc<DB>,
    dir: PathBuf,
    options: rocksdb::Options,
    scratch: PathBuf,
    /// Open handles of the large SST files, by name. RocksDB deletes all inputs of a compaction at
    /// once; the handles let the delete scheduler free their space gradually.
    open_files: Mutex<HashMap<OsString, File>>,
    context: Arc<Context>,
    /// Whether automatic compactions are paused.
    compactions_paused: AtomicBool,
}

impl Db {
    /// See [`Backend::create`].
    pub(crate) fn create(dir: &Path) -> Result<(), Error> {
        let mut options = options(Context::new(None));
        options.create_if_missing(true);
        options.set_error_if_exists(true);
        let db = DB::open(&options, dir).map_err(|e| Error::rocks(dir, &e))?;
        let mut unlogged = WriteOptions::default();
        unlogged.disable_wal(true);
        db.put_opt(FORMAT_ROW, [FORMAT], &unlogged)
            .and_then(|()| db.flush())
            .map_err(|e| Error::rocks(dir, &e))
    }

    /// See [`Backend::open`].
    pub(crate) fn open(dir: &Path) -> Result<(Self, Option<Position>), Error> {
        Db::open_tuned(dir, None)
    }

    fn open_tuned(dir: &Path, tuning: Option<Tuning>) -> Result<(Self, Option<Position>), Error> {
        let context = Context::new(tuning);
        let options = options(Arc::clone(&context));
        check_present(dir)?;
        let db = DB::open(&options, dir).map_err(|e| Error::rocks(dir, &e))?;
        Self::from_opened(db, dir, options, context)
    }

    /// Like [`Self::open`], but automatic compactions stay paused until `hold_merges(false)` is
    /// called, and all compactions leave `reserve` free on the disk.
    fn open_with_reserve(
        dir: &Path,
        reserve: Reserve,
        tuning: Option<Tuning>,
    ) -> Result<(Self, Option<Position>), Error> {
        let context = Context::new(tuning);
        let mut options = options(Arc::clone(&context));
        options.set_disable_auto_compactions(true);
        check_present(dir)?;
        let db = DB::open(&options, dir).map_err(|e| Error::rocks(dir, &e))?;

        let (db, position) = Self::from_opened(db, dir, options, context)?;
        db.compactions_paused.store(true, Ordering::Relaxed);
        db.context.guard.enforce(&db.db, reserve);
        Ok((db, position))
    }

    /// Opens `dir` without changing anything in it, and checks that no file is missing or
    /// truncated.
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
        Self::from_opened(db, dir, rocksdb::Options::default(), Context::new(None))
    }

    /// Checks the format of a newly opened database, and reads its position.
    fn from_opened(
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
            Some(bytes) => {
                let position = Position::try_from(&bytes[..]);
                Some(position.map_err(|error| Error::damage(dir, error.to_string()))?)
            }
        };

        let db = Self {
            db: Arc::new(db),
            dir: dir.to_path_buf(),
            options,
            // RocksDB ignores a file with this name. The next write replaces any leftover.
            scratch: dir.join("window.next"),
            open_files: Mutex::default(),
            context,
            compactions_paused: AtomicBool::new(false),
        };
        Ok((db, position))
    }

    /// Like [`Self::open_read_only`], but fails if `dir` has no position record.
    fn open_complete(dir: &Path) -> Result<(Self, Position), Error> {
        let (db, position) = Self::open_read_only(dir)?;
        let position =
            position.ok_or_else(|| Error::damage(dir, "the position record is missing"))?;
        Ok((db, position))
    }

    /// Verifies every checksum of every file in `dir`, including those of overwritten and deleted
    /// rows.
    pub(crate) fn verify(dir: &Path) -> Result<Position, Error> {
        let (db, position) = Self::open_complete(dir)?;
        let mut read_options = db.scan_options();
        // The option is deprecated as an optimization, but is needed here to read the deleted rows.
        #[allow(deprecated)]
        read_options.set_ignore_range_deletions(true);

        let mut rows = db.db.raw_iterator_opt(read_options);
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
        buffer: &WriteBuffer,
        position: &Position,
        throttle: &dyn Fn(),
    ) -> Result<(), rocksdb::Error> {
        // RocksDB ingests the scratch file by hard-linking it and then removing the scratch name. A
        // process killed in between leaves both links, and overwriting the scratch file would then
        // corrupt a live SST file.
        let _ = std::fs::remove_file(&self.scratch);
        let mut run = SstFileWriter::create(&self.options);
        run.open(&self.scratch)?;
        // Sync the file incrementally. RocksDB would sync it all at once, and the log's syncs would
        // wait behind that.
        let mut file = File::open(&self.scratch)
            .ok()
            .map(|f| IncrementalSyncWriter::new(f, SYNC_BYTES));

        run.put(POSITION_ROW, position.encode())?;
        buffer.drain(|op| match op {
            RowOp::Put { key, value } => {
                // A sync error can be ignored here, because RocksDB also gets it on its own
                // descriptor.
                let synced = file.as_mut().map(|f| f.wrote(key.len() + value.len()));
                if let Some(Ok(true)) = synced {
                    throttle();
                }
                run.put(key, value)
            }
            RowOp::Delete { key } => run.delete(key),
            // Range deletions affect only older runs, and may be added in any order.
            RowOp::DeleteRange { from, to } => run.delete_range(from, to),
        })?;
        run.finish()?;
        drop(run);

        let mut ingest = IngestExternalFileOptions::default();
        ingest.set_move_files(true);
        // Memtables should always be empty. If one is not, fail instead of flushing it, because the
        // stored log position would not cover its rows.
        ingest.set_allow_blocking_flush(false);
        self.db
            .ingest_external_file_opts(&ingest, vec![&self.scratch])
    }

    /// Opens a handle to each new large SST file, and passes the handles of files that RocksDB has
    /// unlinked to the delete scheduler, which frees their space gradually. The space of a file
    /// that is created and unlinked between two calls is freed all at once.
    fn track_files(&self) {
        let open_files = &mut *self.open_files.lock();
        for (_, file) in open_files.extract_if(|_, file| delete_scheduler::is_nameless(file)) {
            delete_scheduler::give_back(file);
        }

        let Ok(entries) = std::fs::read_dir(&self.dir) else {
            return;
        };
        for entry in entries.flatten() {
            if open_files.len() >= limits::REMAINS_MAX {
                return;
            }
            let name = entry.file_name();
            if Path::new(&name).extension().is_some_and(|e| e == "sst")
                && !open_files.contains_key(&name)
                && let Some(file) = delete_scheduler::hold(&entry.path())
            {
                open_files.insert(name, file);
            }
        }
    }

    /// Options for a full scan: verify checksums, bypass the cache and read far ahead.
    fn scan_options(&self) -> ReadOptions {
        let mut read_options = ReadOptions::default();
        read_options.set_verify_checksums(true);
        read_options.fill_cache(false);
        read_options.set_readahead_size(LOAD_READAHEAD);
        read_options.set_total_order_seek(true);
        read_options
    }

    /// Visits the rows from `from` up to but excluding `to`. Calls `step` after each.
    fn scan_with(
        &self,
        mut read_options: ReadOptions,
        (from, to): (&[u8], Option<&[u8]>),
        on_row: &mut OnRow<'_>,
        step: fn(),
    ) -> Result<(), Error> {
        read_options.set_iterate_lower_bound(from);
        if let Some(to) = to {
            read_options.set_iterate_upper_bound(to);
        }

        let mut rows = self.db.raw_iterator_opt(read_options);
        rows.seek(from);
        while let Some((key, value)) = rows.item() {
            if !on_row(key, value).map_err(Error::Row)? {
                return Ok(());
            }
            step();
            rows.next();
        }
        rows.status().map_err(|e| Error::rocks(&self.dir, &e))
    }

    fn int_property(&self, property: &str) -> u64 {
        self.db
            .property_int_value(property)
            .ok()
            .flatten()
            .unwrap_or(0)
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        // Stop background work first: a compaction that dropped the last reference to the database
        // would deadlock. See `CompactionGuard::enforce`.
        self.cancel();
    }
}

/// The RocksDB backend.
pub struct Rocks;

impl Backend for Rocks {
    fn create(&self, dir: &Path) -> Result<(), Error> {
        Db::create(dir)
    }

    fn open(&self, dir: &Path) -> Result<(Arc<dyn Directory>, Option<Position>), Error> {
        let (db, position) = Db::open(dir)?;
        Ok((Arc::new(db), position))
    }

    fn open_for_point_reads(
        &self,
        dir: &Path,
        tuning: Tuning,
    ) -> Result<(Arc<dyn Directory>, Option<Position>), Error> {
        let (db, position) = Db::open_tuned(dir, Some(tuning))?;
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
        let (db, position) = Db::open_with_reserve(dir, self.0.clone(), None)?;
        Ok((Arc::new(db), position))
    }

    fn open_for_point_reads(
        &self,
        dir: &Path,
        tuning: Tuning,
    ) -> Result<(Arc<dyn Directory>, Option<Position>), Error> {
        let (db, position) = Db::open_with_reserve(dir, self.0.clone(), Some(tuning))?;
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
    fn write(
        &self,
        buffer: &WriteBuffer,
        position: &Position,
        throttle: &dyn Fn(),
    ) -> Result<(), Error> {
        let written = self.write_rows(buffer, position, throttle);
        if written.is_err() {
            // On a full disk, the partial run would occupy the space that deletes need.
            let _ = std::fs::remove_file(&self.scratch);
        }
        // Release the handles of deleted files even if the write failed: the disk may be full, and
        // deleted files occupy space for as long as they are open.
        self.track_files();
        written.map_err(|e| Error::rocks(&self.dir, &e))
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, on_row: &mut OnRow<'_>) -> Result<(), Error> {
        self.scan_with(self.scan_options(), (from, to), on_row, background::step)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.db.get(key).map_err(|e| Error::rocks(&self.dir, &e))
    }

    fn scan_prefixes(
        &self,
        first: &[u8],
        last: &[u8],
        on_row: &mut OnRow<'_>,
    ) -> Result<(), Error> {
        let mut read_options = ReadOptions::default();
        // The filters can exclude a sorted run only if one prefix is wanted.
        read_options.set_total_order_seek(first != last);
        let to = end_of_prefix(last);
        // A client may be waiting, so this does not yield the CPU.
        self.scan_with(read_options, (first, to.as_deref()), on_row, || {})
    }

    fn is_tuned_for_point_reads(&self) -> bool {
        self.context.point_reads.is_some()
    }

    /// Creates a RocksDB checkpoint, with hard links if `to` is on the same file system.
    fn checkpoint(&self, to: &Path) -> Result<(), Error> {
        // `u64::MAX` makes the checkpoint skip the memtable flush. Memtables are always empty, and
        // a flush would fail once background work has been cancelled.
        Checkpoint::new(&*self.db)
            .and_then(|checkpoint| checkpoint.create_checkpoint_with_log_size(to, u64::MAX))
            .map_err(|e| Error::rocks(to, &e))?;
        current::sync_checkpoint(to)
    }

    fn cuts(&self) -> Result<Vec<Vec<u8>>, Error> {
        // Each size estimate reads an index of every sorted run, so enlarge the cache to hold all
        // indexes. There is enough memory, because no data is loaded yet.
        let mut cache = self.context.cache.clone();
        let indexes = (self.disk_bytes() / INDEX_SIZE_DIVISOR) as usize;
        cache.set_capacity(indexes.max(self.context.cache_bytes));

        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let mut cuts = partition::cuts(self.disk_bytes(), threads, |key| {
            let before = rocksdb::Range::new(&[0], key);
            self.db.get_approximate_sizes(&[before]).iter().sum()
        });
        cache.set_capacity(self.context.cache_bytes);

        cuts.retain(|key| key.as_slice() > FIRST_ROW.as_slice());
        Ok(cuts)
    }

    fn dir(&self) -> &Path {
        &self.dir
    }

    fn runs(&self) -> u64 {
        self.int_property("rocksdb.num-files-at-level0")
    }

    fn disk_bytes(&self) -> u64 {
        self.int_property("rocksdb.live-sst-files-size")
    }

    /// Returns whether a large share of the rows is deleted. Only new data triggers automatic
    /// compactions, so a mass deletion may need a manual one.
    fn worth_merging(&self, data_bytes: u64) -> bool {
        let files = self.db.live_files().unwrap_or_default();
        let removed: u64 = files.iter().map(|file| file.num_deletions).sum();
        let rows: u64 = files.iter().map(|file| file.num_entries).sum();
        // A single range deletion can cover any number of rows, so compare the sizes too.
        removed * 4 > rows || (removed > 0 && self.disk_bytes() > 2 * data_bytes + FILE_BYTES)
    }

    /// Compacts all sorted runs into one. Needs temporary disk space as large as the output.
    fn merge_all(&self) {
        let compact = || self.db.compact_range::<&[u8], &[u8]>(None, None);
        self.context.guard.run_requested(compact);
    }

    fn hold_merges(&self, held: bool) {
        if self.compactions_paused.swap(held, Ordering::Relaxed) != held {
            let value = held.to_string();
            // The setting takes effect even if a full disk prevents RocksDB from saving its OPTIONS
            // file, which is only informational.
            let options = [("disable_auto_compactions", value.as_str())];
            if let Err(error) = self.db.set_options(&options) {
                tracing::debug!(%error, "cannot save the RocksDB options");
            }
        }
    }

    fn lacked_room(&self) -> bool {
        self.context.out_of_space_errors.load(Ordering::Relaxed) > 0
            || self.context.guard.has_cancelled()
    }

    /// Fails if a background compaction has failed. RocksDB then accepts no more writes, and only
    /// this check reveals the failure. A compaction that ran out of disk space is ignored, because
    /// it changed nothing.
    fn health(&self) -> Result<(), Error> {
        self.context.guard.poll(&self.db);
        self.track_files();

        let failed = || {
            let all = self.int_property("rocksdb.background-errors");
            all.saturating_sub(self.context.out_of_space_errors.load(Ordering::Relaxed))
        };
        if failed() > 0 {
            // RocksDB counts an error shortly before it logs the cause.
            std::thread::sleep(ERROR_REPORT_DELAY);
        }

        match (failed(), self.context.corruption.get()) {
            (0, _) => Ok(()),
            // Report the corruption now, because a restart might miss it: loading skips the deleted
            // rows that a compaction reads.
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

    /// Cancels background work, so that closing the database does not wait for a long compaction.
    fn cancel(&self) {
        self.db.cancel_all_background_work(true);
    }
}

/// Opens a checkpoint for reading, with a block cache of its own and few open files.
pub(super) fn open_checkpoint(dir: &Path) -> Result<DB, Error> {
    let mut options = options(Context::new(None));
    options.set_max_open_files(limits::READER_OPEN_FILES_MAX);
    options.set_max_file_opening_threads(1);
    check_present(dir)?;
    DB::open_for_read_only(&options, dir, false).map_err(|e| Error::rocks(dir, &e))
}

/// Fails if `dir` holds no database. RocksDB would treat an empty directory as a new one.
fn check_present(dir: &Path) -> Result<(), Error> {
    if dir.join("CURRENT").is_file() {
        Ok(())
    } else {
        Err(Error::damage(dir, "the file CURRENT is missing"))
    }
}

fn options(context: Arc<Context>) -> rocksdb::Options {
    // With fallocate, a compaction would allocate a whole file in one step and bypass the
    // free-space checks of `CompactionGuard`.
    let mut options = rocksdb::Options::default()
        .get_options_from_string("allow_fallocate=false")
        .expect("a valid option");
    options.set_paranoid_checks(true);

    let cache = context.cache.clone();
    let point_reads = context.point_reads;
    let filter_context = Arc::clone(&context);
    options.set_info_logger(InfoLogger::new_callback_logger(
        LogLevel::Warn,
        move |level, text| {
            if reports_no_space(text) {
                context.out_of_space_errors.fetch_add(1, Ordering::Relaxed);
            }
            if let Some(what) = reported_corruption(text) {
                let _ = context.corruption.set(what.to_owned());
            }
            forward_log_line(level, text);
        },
    ));

    options.set_compaction_style(DBCompactionStyle::Universal);
    let mut universal = UniversalCompactOptions::default();
    universal.set_max_size_amplification_percent(AMPLIFICATION_PERCENT);
    options.set_universal_compaction_options(&universal);
    options.set_level_zero_file_num_compaction_trigger(COMPACTION_TRIGGER);
    // The writer applies its own backpressure (`limits::STORE_RUNS_MAX`), so disable RocksDB's.
    options.set_level_zero_slowdown_writes_trigger(i32::MAX);
    options.set_level_zero_stop_writes_trigger(i32::MAX);
    options.set_soft_pending_compaction_bytes_limit(0);
    options.set_hard_pending_compaction_bytes_limit(0);
    options.set_target_file_size_base(FILE_BYTES);
    options.set_compaction_readahead_size(COMPACTION_READAHEAD);
    // Allow one flush job and two compaction jobs. During a long compaction of all data, a second
    // compaction must merge the new runs, or writes would stop at `STORE_RUNS_MAX`.
    options.set_max_background_jobs(3);
    options.set_max_subcompactions(1);
    // This compaction filter keeps every row. It is used to check the free space and to yield the
    // CPU, because it is the only hook that a compaction calls between rows.
    options.set_compaction_filter("gives-way", move |_: u32, key: &[u8], value: &[u8]| {
        filter_context.guard.before_row(key.len() + value.len());
        background::step();
        CompactionDecision::Keep
    });

    // Do not compress intermediate runs, because they are soon rewritten. RocksDB applies the
    // bottommost compression to newly written runs as well.
    options.set_compression_type(DBCompressionType::None);
    options.set_bottommost_compression_type(DBCompressionType::Lz4);
    options.set_bottommost_compression_options(0, -LZ4_ACCELERATION, 0, 0, true);

    let mut table = BlockBasedOptions::default();
    table.set_format_version(SST_FORMAT_VERSION);
    table.set_block_size(BLOCK_BYTES);
    table.set_checksum_type(ChecksumType::XXH3);
    table.set_block_cache(&cache);
    table.set_cache_index_and_filter_blocks(true);

    // Keep the memtable small: only the format row passes through it, when the store is created.
    options.set_write_buffer_size(256 * 1024);
    // Leave a margin for the files that are open briefly while a run is written or compacted.
    options.set_max_open_files(limits::STORE_OPEN_FILES_MAX as i32 - 128);
    // Use a single table cache shard, because each shard rounds its share of the open-file limit
    // up.
    options.set_table_cache_num_shard_bits(0);
    // Every checkpoint copies the manifest, which would otherwise grow without limit.
    options.set_max_manifest_file_size(4 * 1024 * 1024);
    // Sync incrementally, so that a compaction does not leave many dirty pages to its final sync.
    options.set_bytes_per_sync(SYNC_BYTES);
    options.set_writable_file_max_buffer_size(256 * 1024);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    // Never skip overwritten versions by seeking, because `verify` must read them.
    options.set_max_sequential_skip_in_iterations(u64::MAX);

    if let Some(tuning) = point_reads {
        tune_for_point_reads(&mut options, &mut table, tuning);
    }
    options.set_block_based_table_factory(&table);
    options
}

fn tune_for_point_reads(
    options: &mut rocksdb::Options,
    table: &mut BlockBasedOptions,
    tuning: Tuning,
) {
    table.set_block_size(POINT_BLOCK_BYTES);
    // Filter by prefix only. An entry for each small element would not fit in the cache.
    table.set_bloom_filter(FILTER_BITS, false);
    table.set_whole_key_filtering(false);
    let prefix = SliceTransform::create("pontoon.LookupPrefix", tuning.prefix, None);
    options.set_prefix_extractor(prefix);

    let mut universal = UniversalCompactOptions::default();
    universal.set_max_size_amplification_percent(POINT_AMPLIFICATION_PERCENT);
    options.set_universal_compaction_options(&universal);
    options.set_target_file_size_base((tuning.memory_bytes / POINT_FILE_SHARE).max(FILE_BYTES));
    options.set_max_open_files(limits::TIERED_OPEN_FILES_MAX);
}

/// Whether this RocksDB log line reports a compaction that ran out of disk space or was too large
/// to start. Each such line matches one count of `rocksdb.background-errors`.
fn reports_no_space(text: &str) -> bool {
    text.contains("background compaction error")
        && (text.contains(error::NO_SPACE) || text.contains("Compaction too large"))
}

/// If this RocksDB log line reports that a compaction found a corrupt or missing file, returns the
/// cause.
fn reported_corruption(text: &str) -> Option<&str> {
    let (_, what) = text.split_once("background compaction error: ")?;
    let (what, _) = what.split_once(", Accumulated").unwrap_or((what, ""));
    (what.starts_with("Corruption") || what.contains("No such file")).then_some(what)
}

/// Warnings that RocksDB logs for every ingested file. They require no action.
const HARMLESS_WARNINGS: [&str; 2] = ["Tail prefetch size", "opened without unique ID"];

fn forward_log_line(level: LogLevel, text: &str) {
    let text = text.trim_end();
    let is_harmless = HARMLESS_WARNINGS.iter().any(|note| text.contains(note));
    match level {
        LogLevel::Error | LogLevel::Fatal => tracing::error!(target: "rocksdb", "{text}"),
        LogLevel::Warn if !is_harmless => tracing::warn!(target: "rocksdb", "{text}"),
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
        let mut options = options(Context::new(None));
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
        let (db, _) = Db::from_opened(db, temp.path(), options, Context::new(None)).unwrap();
        // This guard must be dropped before the database, whose drop waits for the blocked
        // compaction.
        let _closed = gate.lock();

        // The format row already forms one run, so the first compaction needs one write fewer.
        for (key, runs) in [
            (b"old", COMPACTION_TRIGGER - 1),
            (b"new", COMPACTION_TRIGGER + 4),
        ] {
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
    fn compaction_errors_are_classified_from_log_lines() {
        let log_line = |why: &str| {
            format!(
                "[/db_impl.cc:1] Waiting after background compaction error: {why}, Accumulated \
                 background error counts: 1"
            )
        };
        let cause = "Corruption: block checksum mismatch in /d/000012.sst offset 0 size 9";
        assert_eq!(reported_corruption(&log_line(cause)), Some(cause));
        let full = log_line("IO error: No space left on device: While appending to /d/000013.sst");
        assert!(reports_no_space(&full) && reported_corruption(&full).is_none());
        assert_eq!(reported_corruption("Corruption of another kind"), None);
    }
}
