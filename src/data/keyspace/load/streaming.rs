//! Loads a data set into the compact layout, in little more memory than the result takes.
//!
//! The first pass reads the rows of keys. It stores short strings immediately, and groups the other
//! keys into *bins* by their generation (the ID that prefixes their element rows). The second pass
//! reads the element rows of a few bins at a time, and stores the finished collections. Both passes
//! use several threads. The hash indexes are built last.
//!
//! Invariants: element rows are added to their collections as they are read, without buffering.
//! Each thread holds a bounded number of keys that are not yet in their compact form.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use pontoon_common::background::{NICENESS, lower_priority};
use pontoon_common::write_batch::RESERVED;

use super::{Error, Part, Recorded, malformed};
use crate::compact::record::Record;
use crate::compact::slab::Item;
use crate::compact::table::{CompactTable, Handle};
use crate::compact::with_item;
use crate::deltas::DELTA;
use crate::keys::Layout;
use crate::owners::generation_of;
use crate::rows::{self, Kind};
use crate::types::{Limits, Small, Table, hash_table, packed};
use crate::value::{Entry, Value};
use crate::{Keyspace, digest, field_expiry};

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
        let loaded = Mutex::new(Loaded::default());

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
        let ranges: [(u8, Option<&[u8]>); 3] = [
            (RESERVED + 1, Some(&[DELTA])),
            (rows::ELEMENT + 1, Some(&[rows::KEY])),
            (rows::KEY + 1, None),
        ];
        let mut part = Part::new(self.recorded.seed);
        for (from, to) in ranges {
            let mut on_row = |key: &[u8], value: &[u8]| part.row(key, value, self.access);
            self.source.scan(&[from], to, &mut on_row)?;
        }

        let parts = &mut [part];
        Ok(super::without_keys(
            Layout::Compact,
            parts,
            &self.recorded,
            self.limits,
        )?)
    }

    /// Reads the delta rows, and applies each key's deltas as soon as all of them have been read.
    fn read_deltas(&self, keyspace: &mut Keyspace) -> anyhow::Result<()> {
        let mut part = Part::new(self.recorded.seed);
        self.source
            .scan(&[DELTA], Some(&[DELTA + 1]), &mut |key, value| {
                part.row(key, value, self.access)?;
                let complete = part.deltas.len() - 1;
                super::apply_deltas(keyspace, part.deltas.drain(..complete))
            })?;

        Ok(super::apply_deltas(keyspace, part.deltas.into_iter())?)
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
        let first = collections.first().map_or(0, |c| c.generation);
        let last = collections.last().map_or(0, |c| c.generation);

        // Scan twice: first the elements, then the expiry times of hash fields, whose rows have
        // `EXPIRY_BIT` set in their generation.
        for bit in [0, rows::EXPIRY_BIT] {
            let from = rows::element_row(first | bit, &[]);
            let to = rows::element_row((last | bit).saturating_add(1), &[]);
            let mut rest = collections.iter_mut().peekable();
            self.source.scan(&from, Some(&to), &mut |key, value| {
                let (stored, name) = super::split_element_row(key).ok_or_else(|| malformed(key))?;
                let generation = stored & !bit;
                while rest.next_if(|c| c.generation < generation).is_some() {}

                // Ignore element rows that match no key: they belong to a deleted collection.
                let Some(owner) = rest.peek_mut().filter(|c| c.generation == generation) else {
                    return Ok(());
                };
                super::add_element_row(&mut owner.entry.value, stored, name, value, limits)
                    .ok_or_else(|| malformed(&owner.entry.key))
            })?;
        }

        let mut batch = Batch::new(self, loaded);
        for mut collection in collections {
            if let Value::ZSet(zset) = &mut collection.entry.value {
                zset.data.fill_nodes();
            }
            collection.entry.value.recompute_sum();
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

    fn store(&mut self, summary: &Summary, item: Item<'_>) {
        let database = self.by_slot.entry(summary.slot).or_default();
        database.digest = database.digest.wrapping_add(summary.digest);
        database.generations += usize::from(summary.has_generation);
        if let Some(at) = item.view().earliest_field_expiry() {
            let name = Small::new(item.view().name());
            database.expiring_hashes.insert((at, name));
        }

        let handle = database.table.store(item);
        database.parts.resize_with(hash_table::PARTS, Vec::new);
        database.parts[Table::<Small>::part(summary.hash)].push((summary.hash, handle));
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
struct Summary {
    slot: u32,
    hash: u64,
    digest: u128,
    has_generation: bool,
}

/// A key that is buffered in a [`Batch`]. The contents of the `Record` and `KeyRow` variants are
/// concatenated in `Batch::bytes`.
enum Pending {
    Record { summary: Summary, expire_at: u64 },
    Entry { summary: Summary, entry: Entry },
    KeyRow { bin: u64, len: usize },
}

/// The keys that one thread has decoded but not yet added to the shared result.
struct Batch<'a> {
    load: &'a Load<'a>,
    loaded: &'a Mutex<Loaded>,
    keys: Vec<Pending>,
    bytes: Vec<u8>,
    payload: Vec<u8>,
}

impl<'a> Batch<'a> {
    fn new(load: &'a Load<'a>, loaded: &'a Mutex<Loaded>) -> Self {
        Batch {
            load,
            loaded,
            keys: Vec::new(),
            bytes: Vec::new(),
            payload: Vec::new(),
        }
    }

    fn add_string(&mut self, slot: u32, record: Record<'_>) {
        let expire_at = record.expire_at;
        let summary = Summary {
            slot,
            hash: self.load.recorded.seed.hash(record.key),
            digest: digest::string(record.key, record.payload, expire_at),
            has_generation: false,
        };

        record.append_to(&mut self.bytes);
        self.push(Pending::Record { summary, expire_at });
    }

    fn add_entry(&mut self, slot: u32, entry: Entry) {
        let expire_at = entry.expire_at;
        let summary = Summary {
            slot,
            hash: self.load.recorded.seed.hash(&entry.key),
            digest: digest::key(entry.view()),
            has_generation: entry.value.generation().is_some(),
        };

        let pending = with_item(entry, &mut self.payload, |item| match item {
            Item::Entry(entry) => Pending::Entry { summary, entry },
            Item::Record(record) => {
                record.append_to(&mut self.bytes);
                Pending::Record { summary, expire_at }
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
                Pending::Entry { summary, entry } => loaded.store(&summary, Item::Entry(entry)),
                Pending::Record { summary, expire_at } => {
                    let record = Record::read(bytes, expire_at);
                    loaded.store(&summary, Item::Record(record));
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
