//! Reads a cold value from the store, with or without the engine's lock, and puts it back in
//! memory.
//!
//! Invariant: a read needs only its [`ColdKey`], and its result has the digest that the key had
//! when that was taken. If the key has changed since, the read may fail, and [`install`] refuses
//! its result in any case.

use std::fmt;
use std::time::Instant;

use smallvec::SmallVec;

use pontoon_common::fault_injection;

use super::encoding::{self, Form};
use super::{ReadError, Summary, ValueKind, ValueStore, has_value_row};
use crate::compact::record::Record;
use crate::compact::table::Handle;
use crate::compact::with_item;
use crate::deltas::{self, KeyDeltas, RowSet};
use crate::load::{add_element_row, empty_value, finish_value};
use crate::rows::{self, Kind};
use crate::types::{Limits, Small, Str};
use crate::value::{Entry, Value};
use crate::{KeyRef, Keyspace, digest, indexing};

/// How often a lookup tries to read a value before the node stops.
const ATTEMPTS: usize = 3;

/// A reference to a cold key. It is valid until its database changes.
#[derive(Clone, Copy)]
pub struct ColdRef<'a> {
    pub(crate) keyspace: &'a Keyspace,
    pub(crate) db: u32,
    pub(crate) handle: Handle,
}

impl fmt::Debug for ColdRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.record().fmt(f)
    }
}

impl<'a> ColdRef<'a> {
    pub(crate) fn record(self) -> Record<'a> {
        match self.keyspace.compact.tables()[self.db as usize].at(self.handle) {
            KeyRef::Record(record) => record,
            _ => unreachable!("a cold key is a record"),
        }
    }

    pub(crate) fn summary(self) -> Summary {
        Summary::of_record(&self.record())
    }

    pub(crate) fn detach(self) -> ColdKey {
        let record = self.record();
        ColdKey {
            slot: self.keyspace.dbs[self.db as usize].slot,
            name: Small::new(record.key),
            expire_at: record.expire_at,
            payload: record.payload.into(),
            deltas: self.keyspace.deltas(self.db, record.key),
            limits: self.keyspace.limits,
        }
    }

    /// Reads the value into a copy that is kept as [`Keyspace::unpack`] describes.
    pub(crate) fn entry(self) -> &'a Entry {
        self.keyspace.unpack(self.db, self.handle)
    }

    /// Reads the value, and blocks meanwhile. Stops the node if that fails repeatedly, because a
    /// lookup has no way to report an error, and must not treat the key as missing.
    #[cold]
    pub(crate) fn read(self) -> Entry {
        let store = super::store(self.keyspace).expect("a key is cold only if there is a store");
        let key = self.detach();
        let started = Instant::now();

        let mut result = key.read(&**store);
        for _ in 1..ATTEMPTS {
            result = result.or_else(|_| key.read(&**store));
        }
        self.keyspace.count_blocking_read(started.elapsed());

        let mut entry = result.unwrap_or_else(|error| store.fail(&error));
        entry.access = self.record().access;
        entry
    }
}

/// All that is needed to read a cold value without access to the keyspace.
#[derive(Clone)]
pub struct ColdKey {
    slot: u32,
    name: Small,
    expire_at: u64,
    /// The payload of the key's record.
    payload: SmallVec<u8, 32>,
    deltas: RowSet,
    limits: Limits,
}

impl ColdKey {
    /// Identifies the key among those of all databases.
    pub fn id(&self) -> (u32, &[u8]) {
        (self.slot, &self.name)
    }

    /// The bytes that the key takes in memory with its value.
    pub fn bytes(&self) -> u64 {
        self.split().0.bytes
    }

    fn split(&self) -> (Summary, &[u8]) {
        Summary::read(&self.payload).expect("a cold record has a summary")
    }

    /// Reads the key with its value. Blocks.
    ///
    /// # Errors
    /// Fails if the store does, or if it does not hold the expected value. That means corruption
    /// only if the key has not changed meanwhile.
    pub fn read(&self, store: &dyn ValueStore) -> Result<Entry, ReadError> {
        let (summary, encoding) = self.split();
        let (form, ranks) = encoding::read(encoding);
        let value = match summary.generation {
            Some(generation) => self.read_elements(store, &summary, generation, (form, &ranks))?,
            None => self.read_bytes(store, &summary, form)?,
        };

        let entry = Entry {
            key: self.name.clone(),
            value,
            expire_at: self.expire_at,
            access: 0,
        };
        if digest::key(&entry) != summary.digest && !fault_injection::is("unchecked-read") {
            return Err(self.corrupt("has the wrong checksum"));
        }
        Ok(entry)
    }

    fn read_bytes(
        &self,
        store: &dyn ValueStore,
        summary: &Summary,
        form: Form,
    ) -> Result<Value, ReadError> {
        let in_value_row = if has_value_row(&self.name, summary.len as usize) {
            store.get(&rows::value_row(self.slot, &self.name))?
        } else {
            None
        };
        let bytes = in_value_row.map_or_else(|| self.read_key_row(store), Ok)?;

        Ok(match (summary.kind, form) {
            (ValueKind::Module(_), _) => Value::Module(crate::modules::ModuleValue::new(bytes)),
            (_, Form::Large) => Value::Str(Str::buffer(bytes)),
            _ => Value::Str(Str::new(&bytes)),
        })
    }

    /// Reads a value that has not been written since the service became tiered, or is very short.
    fn read_key_row(&self, store: &dyn ValueStore) -> Result<Vec<u8>, ReadError> {
        let get = |row: &[u8]| store.get(row)?.ok_or_else(|| self.corrupt("is missing"));

        let mut value = get(&rows::key_row(self.slot, &self.name))?;
        for row in deltas::row_keys(self.slot, &self.name, self.deltas) {
            let merged = KeyDeltas::new(&row, &get(&row)?).and_then(|delta| delta.merge(&value));
            value = merged.ok_or_else(|| self.corrupt("is malformed"))?;
        }

        match rows::read_key(&value) {
            Some((_, Kind::Str(bytes) | Kind::Module(bytes))) => Ok(bytes.to_vec()),
            _ => Err(self.corrupt("is malformed")),
        }
    }

    fn read_elements(
        &self,
        store: &dyn ValueStore,
        summary: &Summary,
        generation: u64,
        (form, ranks): (Form, &[usize]),
    ) -> Result<Value, ReadError> {
        let len = summary.len;
        let kind = match summary.kind {
            ValueKind::String => Kind::Long { generation, len },
            ValueKind::Module(_) => Kind::LongModule { generation, len },
            ValueKind::List => Kind::List(generation),
            ValueKind::Set => Kind::Set(generation),
            ValueKind::Hash => Kind::Hash(generation),
            ValueKind::ZSet => Kind::ZSet(generation),
        };
        let mut value = empty_value(&kind).ok_or_else(|| self.corrupt("is malformed"))?;
        let limits = form.limits(&self.limits);
        let mut is_valid = true;
        let mut add = |name: &[u8], element: &[u8]| {
            is_valid &= add_element_row(&mut value, generation, name, element, &limits).is_some();
        };

        let prefix = rows::element_row(generation, &[]);
        let mut unordered = Vec::new();
        store.scan(&prefix, &prefix, &mut |row, element| {
            let name = &row[prefix.len()..];
            match ranks {
                [] => add(name, element),
                _ => unordered.push((Small::new(name), Small::new(element))),
            }
            true
        })?;
        for (name, element) in ranks.iter().filter_map(|rank| unordered.get(*rank)) {
            add(name, element);
        }
        if !is_valid {
            return Err(self.corrupt("is malformed"));
        }

        if let Value::List(list) = &mut value
            && form != Form::Default
        {
            list.data.set_quicklist(form == Form::Large);
        }
        finish_value(&mut value);
        Ok(value)
    }

    fn corrupt(&self, what: &str) -> ReadError {
        let name = String::from_utf8_lossy(&self.name);
        ReadError::Corrupt(format!("the stored value of the key {name:?} {what}"))
    }
}

/// Puts a value that was read for `key` in memory. Returns false, and changes nothing, if the key
/// is no longer cold with that value.
pub fn install(keyspace: &mut Keyspace, key: &ColdKey, entry: Entry) -> bool {
    let db = indexing::database_in(keyspace, key.slot);
    let handle = match (keyspace.key(db, &key.name), keyspace.locate(db, &key.name)) {
        (Some(KeyRef::Cold(cold)), _) if cold.record().payload == &key.payload[..] => cold.handle,
        (_, Some(handle)) if fault_injection::is("install-outdated-read") => handle,
        _ => return false,
    };

    keyspace.warm_at(db, handle, entry);
    true
}

/// Makes sure that a key's value is in memory, and blocks while it is read.
pub fn warm(keyspace: &mut Keyspace, key: &ColdKey) {
    keyspace.warm(indexing::database_in(keyspace, key.slot), &key.name);
}

impl Keyspace {
    /// Makes sure that a key's value is in memory, and blocks while it is read.
    pub(crate) fn warm(&mut self, db: u32, name: &[u8]) {
        let Some(KeyRef::Cold(ColdRef { handle, .. })) = self.key(db, name) else {
            return;
        };

        // The lookup that precedes a mutation has usually read the value already.
        let copy = self.compact.take_copy(db, handle);
        let entry = copy.unwrap_or_else(|| self.key_at(db, handle).to_entry());
        self.warm_at(db, handle, entry);
    }

    fn warm_at(&mut self, db: u32, handle: Handle, mut entry: Entry) {
        let hash = self.seed.hash(&entry.key);
        let (table, buffer) = self.compact.table_and_buffer(db);
        entry.access = table.at(handle).access();

        with_item(entry, buffer, |item| {
            table.replace(hash, handle, item, &self.seed);
        });
        self.dbs[db as usize].bytes = table.bytes();
    }
}
