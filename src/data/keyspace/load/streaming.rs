//! Loads a data set into the compact layout, in little more memory than the result takes.
//!
//! The first pass reads the rows of keys. It stores short strings immediately, and groups the other
//! keys into *bins* by their generation (the ID that prefixes their element rows). The second pass
//! reads the element rows of a few bins at a time, and stores the finished collections. Both passes
//! use several threads. The hash indexes are built last.
//!
//! If the rows are in the tiered layout, every value that can be cooled starts cold. One whose key
//! row has a summary is not read at all.
//!
//! Invariants: element rows are added to their collections as they are read, without buffering.
//! Each thread holds a bounded number of keys that are not yet in their compact form.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use pontoon_common::background::{NICENESS, lower_priority};
use pontoon_common::write_batch::RESERVED;

use super::{Error, Metadata, Recorded, malformed};
use crate::compact::record::Record;
use crate::compact::slab::Item;
use crate::compact::table::{CompactTable, Handle};
use crate::compact::with_item;
use crate::deltas::{DELTA, KeyDeltas};
use crate::owners::generation_of;
use crate::rows::{self, Kind};
use crate::tiering::{self, Tier, ValueStore};
use crate::types::{Limits, Small, Table, hash_table, packed};
use crate::value::Entry;
use crate::{KeyRef, Keyspace, digest, field_expiry};

/// Number of consecutive generations (collection IDs) whose key rows are grouped in one [`Bin`].
const BIN_GENERATIONS: u64 = if cfg!(test) { 4 } else { 8192 };
/// Minimum number of collections whose elements one scan of the store reads, because each scan has
/// a fixed cost. A thread combines bins until it has this many.
const SCAN_KEYS_MIN: usize = BIN_GENERATIONS as usize / 2;
/// Number of keys that a thread buffers before it adds them to the shared result, provided that the
/// result's lock is free.
const BATCH_KEYS_MIN: usize = 128;
/// Maximum number of keys that a thread buffers. At this size, it waits for the lock on the shared
/// result.
const BATCH_KEYS_MAX: usize = 512;
/// After this many bytes of other values' rows, a scan of a tiered store seeks to the next value
/// that it needs. A seek reads about as much.
const SKIPPED_BYTES_MAX: usize = if cfg!(test) { 64 } else { 64 * 1024 };

/// Receives a row's key and value.
pub type OnRow<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), Error> + 'a;

/// The rows of a store.
pub trait RowSource: Sync {
    /// Visits the rows with keys in `from..to`, in ascending order. `None` means no upper bound.
    fn scan(&self, from: &[u8], to: Option<&[u8]>, on_row: &mut OnRow<'_>) -> anyhow::Result<()>;
}

/// The source and the options of a load.
pub struct Load<'a> {
    pub source: &'a dyn RowSource,
    /// The same rows, for short reads. The loaded keyspace reads its cold values from there.
    pub values: Arc<dyn ValueStore>,
    /// Ascending row keys that divide the rows into parts of similar size.
    pub cuts: &'a [Vec<u8>],
    pub threads: usize,
    pub recorded: Recorded,
    pub limits: Limits,
    /// The initial eviction state (`Entry::access`) of every loaded key.
    pub access: u32,
}

/// The data loaded so far, which all loading threads share.
#[derive(Default)]
struct Loaded {
    is_tiered: bool,
    by_slot: BTreeMap<u32, Database>,
    bins: BTreeMap<u64, Bin>,
}

/// A database that is being loaded. Its hash index is built last.
#[derive(Default)]
struct Database {
    table: CompactTable,
    /// The hash and slot of each key, partitioned by [`Table::part`], for building the index.
    parts: Vec<Vec<(u64, Handle)>>,
    digest: u128,
    generations: usize,
    expiring_hashes: field_expiry::Hashes,
}

/// The key rows of collections whose elements are not loaded yet. `rows` holds length-prefixed row
/// keys and values, alternating.
#[derive(Default)]
struct Bin {
    rows: Vec<u8>,
    keys: usize,
}

/// A collection whose element rows are being loaded.
struct Collection {
    generation: u64,
    slot: u32,
    entry: Entry,
}

impl Load<'_> {
    /// Loads the data set and verifies its digest.
    ///
    /// # Errors
    /// Fails if the source cannot be read, and with [`Error`] if a row is malformed or the digest
    /// does not match.
    pub fn run(&self) -> anyhow::Result<Keyspace> {
        let mut keyspace = self.read_metadata()?;
        tiering::attach(&mut keyspace, self.values.clone());
        let loaded = Mutex::new(Loaded {
            is_tiered: tiering::has_tiered_rows(&keyspace),
            ..Loaded::default()
        });

        let ranges = Mutex::new(self.key_ranges());
        self.in_parallel(
            || ranges.lock().pop(),
            |(from, to)| self.read_keys(from, to, &loaded),
        )?;
        self.in_parallel(
            || loaded.lock().next_bins(),
            |bins| self.read_elements(bins, &keyspace.limits, &loaded),
        )?;

        let numbers = super::databases_by_slot(&keyspace);
        for (slot, database) in loaded.into_inner().by_slot {
            let db = super::database_of(&mut keyspace, &numbers, slot)?;
            database.install(&mut keyspace, db);
        }

        self.read_deltas(&mut keyspace)?;
        super::check_digest(&keyspace, &self.recorded)?;
        Ok(keyspace)
    }

    /// Reads the database slots and the system tables into a new keyspace, which has no keys yet.
    fn read_metadata(&self) -> anyhow::Result<Keyspace> {
        let ranges: [(u8, Option<&[u8]>); 5] = [
            (RESERVED + 1, Some(&[DELTA])),
            (rows::ELEMENT + 1, Some(&[rows::DEAD])),
            (rows::DEAD + 1, Some(&[rows::KEY])),
            (rows::KEY + 1, Some(&[rows::VALUE])),
            (rows::VALUE + 1, None),
        ];
        let mut metadata = Metadata::default();
        for (from, to) in ranges {
            let mut on_row = |key: &[u8], value: &[u8]| metadata.add_row(key, value);
            self.source.scan(&[from], to, &mut on_row)?;
        }

        Ok(super::without_keys(metadata, &self.recorded, self.limits)?)
    }

    /// Reads the delta rows, and applies each key's deltas as soon as all of them have been read.
    fn read_deltas(&self, keyspace: &mut Keyspace) -> anyhow::Result<()> {
        let mut current: Option<KeyDeltas> = None;
        self.source
            .scan(&[DELTA], Some(&[DELTA + 1]), &mut |key, value| {
                if current.as_mut().is_some_and(|same| same.add(key, value)) {
                    return Ok(());
                }
                let next = KeyDeltas::new(key, value).ok_or_else(|| malformed(key))?;
                super::apply_deltas(keyspace, current.replace(next))
            })?;

        Ok(super::apply_deltas(keyspace, current)?)
    }

    fn key_ranges(&self) -> Vec<(&[u8], &[u8])> {
        let mut bounds: Vec<&[u8]> = vec![&[rows::KEY]];
        let cuts = self.cuts.iter().map(Vec::as_slice);
        bounds.extend(cuts.filter(|cut| matches!(cut, [rows::KEY, _, ..])));
        bounds.push(&[rows::KEY + 1]);

        bounds.windows(2).map(|pair| (pair[0], pair[1])).collect()
    }

    fn read_keys(&self, from: &[u8], to: &[u8], loaded: &Mutex<Loaded>) -> anyhow::Result<()> {
        let mut batch = Batch::new(self, loaded);
        self.source.scan(from, Some(to), &mut |key, value| {
            let (slot, name) = split_key_row(key)?;
            if batch.is_tiered
                && let Some((expire_at, summary)) = rows::read_summary(value)
            {
                batch.add_cold(slot, name, expire_at, &summary);
                return Ok(());
            }

            let (expire_at, kind) = rows::read_key(value).ok_or_else(|| malformed(key))?;
            if let Some(generation) = generation_of(&kind) {
                batch.set_aside(generation, key, value);
            } else if let Kind::Str(string) = kind
                && let Some(record) = Record::from_string(name, string, expire_at, self.access)
            {
                batch.add_string(slot, record);
            } else {
                batch.add_entry(slot, super::empty_entry(key, value, self.access)?);
            }
            Ok(())
        })?;

        batch.flush();
        Ok(())
    }

    fn read_elements(
        &self,
        bins: Vec<Bin>,
        limits: &Limits,
        loaded: &Mutex<Loaded>,
    ) -> anyhow::Result<()> {
        let mut collections = self.empty_collections(bins)?;
        let mut batch = Batch::new(self, loaded);

        // Scan twice: first the elements, then the expiry times of hash fields, whose rows have
        // `EXPIRY_BIT` set in their generation.
        for bit in [0, rows::EXPIRY_BIT] {
            let mut reader = ElementReader {
                rest: &mut collections[..],
                bit,
                limits,
                skipped_bytes: 0,
            };
            if batch.is_tiered {
                reader.read_hot_rows(&*self.values)?;
            } else {
                reader.read_all_rows(self.source)?;
            }
        }

        for mut collection in collections {
            super::finish_value(&mut collection.entry.value);
            batch.add_entry(collection.slot, collection.entry);
        }
        batch.flush();
        Ok(())
    }

    /// Creates an empty collection for each key row in `bins`, sorted by generation.
    fn empty_collections(&self, bins: Vec<Bin>) -> Result<Vec<Collection>, Error> {
        let mut collections = Vec::with_capacity(bins.iter().map(|bin| bin.keys).sum());
        for bin in bins {
            let mut at = 0;
            while at < bin.rows.len() {
                let (key, value_at) = packed::get(&bin.rows, at);
                let (value, end) = packed::get(&bin.rows, value_at);
                at = end;

                let entry = super::empty_entry(key, value, self.access)?;
                collections.push(Collection {
                    generation: entry.value.generation().ok_or_else(|| malformed(key))?,
                    slot: split_key_row(key)?.0,
                    entry,
                });
            }
        }

        collections.sort_unstable_by_key(|collection| collection.generation);
        Ok(collections)
    }

    /// Runs the jobs that `next` returns. After a failure, the remaining jobs are discarded.
    fn in_parallel<J>(
        &self,
        next: impl Fn() -> Option<J> + Sync,
        run: impl Fn(J) -> anyhow::Result<()> + Sync,
    ) -> anyhow::Result<()> {
        let work = || {
            // Loading must not slow down another node that serves clients on the same cores.
            lower_priority(NICENESS);
            let result = std::iter::from_fn(&next).try_for_each(&run);
            while next().is_some() {}
            result
        };

        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..self.threads.max(1))
                .map(|_| scope.spawn(work))
                .collect();
            workers.into_iter().try_for_each(|worker| {
                let result = worker.join();
                result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        })
    }
}

/// Adds element rows to the collections that they belong to.
struct ElementReader<'a> {
    /// The collections that may get more rows, sorted by generation.
    rest: &'a mut [Collection],
    /// The bit that is set in the generations of the rows.
    bit: u64,
    limits: &'a Limits,
    /// The bytes of the rows that belonged to no collection, since the last one that did.
    skipped_bytes: usize,
}

impl ElementReader<'_> {
    /// The generations of the first and the last row that are still needed.
    fn bounds(&self) -> Option<[u64; 2]> {
        let ends = [self.rest.first()?, self.rest.last()?];
        Some(ends.map(|collection| collection.generation | self.bit))
    }

    fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let (stored, name) = super::split_element_row(key).ok_or_else(|| malformed(key))?;
        let generation = stored & !self.bit;
        while self.rest.first().is_some_and(|c| c.generation < generation) {
            self.rest.split_off_first_mut();
        }

        // The other rows belong to a value that is deleted or stays cold.
        let Some(owner) = self.rest.first_mut().filter(|c| c.generation == generation) else {
            self.skipped_bytes += key.len() + value.len();
            return Ok(());
        };
        self.skipped_bytes = 0;
        super::add_element_row(&mut owner.entry.value, stored, name, value, self.limits)
            .ok_or_else(|| malformed(&owner.entry.key))
    }

    fn read_all_rows(&mut self, source: &dyn RowSource) -> anyhow::Result<()> {
        let Some([first, last]) = self.bounds() else {
            return Ok(());
        };
        let from = rows::element_row(first, &[]);
        let to = rows::element_row(last.saturating_add(1), &[]);
        source.scan(&from, Some(&to), &mut |key, value| self.add(key, value))
    }

    /// Like [`Self::read_all_rows`], but seeks past the rows of cold values.
    fn read_hot_rows(&mut self, store: &dyn ValueStore) -> anyhow::Result<()> {
        while let Some(bounds) = self.bounds() {
            let [first, last] = bounds.map(|generation| rows::element_row(generation, &[]));
            let mut added = Ok(());
            self.skipped_bytes = 0;
            store.scan(&first, &last, &mut |key, value| {
                added = self.add(key, value);
                added.is_ok() && self.skipped_bytes <= SKIPPED_BYTES_MAX
            })?;

            added?;
            if self.skipped_bytes <= SKIPPED_BYTES_MAX {
                break;
            }
        }
        Ok(())
    }
}

impl Loaded {
    fn next_bins(&mut self) -> Option<Vec<Bin>> {
        let mut bins = Vec::new();
        let mut keys = 0;
        while keys < SCAN_KEYS_MIN
            && let Some((_, bin)) = self.bins.pop_first()
        {
            keys += bin.keys;
            bins.push(bin);
        }
        (keys > 0).then_some(bins)
    }

    fn store(&mut self, key: &KeyFacts, item: Item<'_>) {
        let database = self.by_slot.entry(key.slot).or_default();
        database.digest = database.digest.wrapping_add(key.digest);
        database.generations += usize::from(key.has_generation);
        if let Some(at) = item.view().earliest_field_expiry() {
            let name = Small::new(item.view().name());
            database.expiring_hashes.insert((at, name));
        }

        let handle = database.table.store(item);
        database.parts.resize_with(hash_table::PARTS, Vec::new);
        database.parts[Table::<Small>::part(key.hash)].push((key.hash, handle));
    }
}

impl Database {
    fn install(mut self, keyspace: &mut Keyspace, db: u32) {
        self.table.build_index(self.parts);

        let totals = &mut keyspace.dbs[db as usize];
        totals.digest = self.digest;
        totals.generations = self.generations;
        totals.bytes = self.table.bytes();

        *keyspace.compact.table_mut(db) = self.table;
        *keyspace.indexed_hashes_mut(db) = self.expiring_hashes;
    }
}

/// The properties of a key that a thread computes before it locks the shared result.
struct KeyFacts {
    slot: u32,
    hash: u64,
    digest: u128,
    has_generation: bool,
}

/// A key that is buffered in a [`Batch`]. The contents of the `Record` and `KeyRow` variants are
/// concatenated in `Batch::bytes`.
enum Pending {
    Record { facts: KeyFacts, expire_at: u64 },
    Entry { facts: KeyFacts, entry: Entry },
    KeyRow { bin: u64, len: usize },
}

/// The keys that one thread has decoded but not yet added to the shared result.
struct Batch<'a> {
    load: &'a Load<'a>,
    loaded: &'a Mutex<Loaded>,
    is_tiered: bool,
    keys: Vec<Pending>,
    bytes: Vec<u8>,
    payload: Vec<u8>,
}

impl<'a> Batch<'a> {
    fn new(load: &'a Load<'a>, loaded: &'a Mutex<Loaded>) -> Self {
        Batch {
            load,
            loaded,
            is_tiered: loaded.lock().is_tiered,
            keys: Vec::new(),
            bytes: Vec::new(),
            payload: Vec::new(),
        }
    }

    fn add_cold(&mut self, slot: u32, name: &[u8], expire_at: u64, summary: &tiering::Summary) {
        let facts = KeyFacts {
            slot,
            hash: self.load.recorded.seed.hash(name),
            digest: summary.digest,
            has_generation: summary.generation.is_some(),
        };

        self.payload.clear();
        summary.write(&mut self.payload);
        let record = tiering::cold_record(name, &self.payload, expire_at, self.load.access);
        record.append_to(&mut self.bytes);
        self.push(Pending::Record { facts, expire_at });
    }

    /// Adds a key without its value, if that can be cooled. Returns whether it did.
    fn try_add_cold(&mut self, slot: u32, key: KeyRef<'_>) -> bool {
        let is_cold = self.is_tiered && Tier::of(key) == Tier::Coolable;
        if is_cold {
            self.add_cold(
                slot,
                key.name(),
                key.expire_at(),
                &tiering::Summary::of(key),
            );
        }
        is_cold
    }

    fn add_string(&mut self, slot: u32, record: Record<'_>) {
        if self.try_add_cold(slot, KeyRef::Record(record)) {
            return;
        }

        let expire_at = record.expire_at;
        let facts = KeyFacts {
            slot,
            hash: self.load.recorded.seed.hash(record.key),
            digest: digest::string(record.key, record.payload, expire_at),
            has_generation: false,
        };

        record.append_to(&mut self.bytes);
        self.push(Pending::Record { facts, expire_at });
    }

    fn add_entry(&mut self, slot: u32, entry: Entry) {
        // A small collection is judged by its packed size, as it is once it is stored.
        let mut buffer = Vec::new();
        if self.is_tiered {
            let record = Record::pack(&entry, &mut buffer).map(KeyRef::Record);
            if self.try_add_cold(slot, record.unwrap_or(KeyRef::Entry(&entry))) {
                return;
            }
        }

        let expire_at = entry.expire_at;
        let facts = KeyFacts {
            slot,
            hash: self.load.recorded.seed.hash(&entry.key),
            digest: digest::key(&entry),
            has_generation: entry.value.generation().is_some(),
        };

        let pending = with_item(entry, &mut self.payload, |item| match item {
            Item::Entry(entry) => Pending::Entry { facts, entry },
            Item::Record(record) => {
                record.append_to(&mut self.bytes);
                Pending::Record { facts, expire_at }
            }
        });
        self.push(pending);
    }

    fn set_aside(&mut self, generation: u64, key: &[u8], value: &[u8]) {
        let start = self.bytes.len();
        packed::put(&mut self.bytes, key);
        packed::put(&mut self.bytes, value);

        self.push(Pending::KeyRow {
            bin: generation / BIN_GENERATIONS,
            len: self.bytes.len() - start,
        });
    }

    fn push(&mut self, key: Pending) {
        self.keys.push(key);
        let keys = self.keys.len();
        if keys == BATCH_KEYS_MAX || keys >= BATCH_KEYS_MIN && !self.loaded.is_locked() {
            self.flush();
        }
    }

    fn flush(&mut self) {
        let mut loaded = self.loaded.lock();
        let mut bytes = &self.bytes[..];
        for key in self.keys.drain(..) {
            match key {
                Pending::Entry { facts, entry } => loaded.store(&facts, Item::Entry(entry)),
                Pending::Record { facts, expire_at } => {
                    let record = Record::read(bytes, expire_at);
                    loaded.store(&facts, Item::Record(record));
                    bytes = &bytes[record.encoded_len()..];
                }
                Pending::KeyRow { bin, len } => {
                    let bin = loaded.bins.entry(bin).or_default();
                    bin.rows.extend_from_slice(&bytes[..len]);
                    bin.keys += 1;
                    bytes = &bytes[len..];
                }
            }
        }

        self.bytes.clear();
    }
}

/// Splits a row key into the database's slot and the Redis key's name.
fn split_key_row(row: &[u8]) -> Result<(u32, &[u8]), Error> {
    let (slot, name) = row[1..].split_first_chunk().ok_or_else(|| malformed(row))?;
    Ok((u32::from_be_bytes(*slot), name))
}
