//! Applies mutations. This is the only code that changes the data set.
//!
//! Each step keeps the data, the digest, the byte count and the expiry index consistent. It also
//! records the rows to write to the store and how to undo the step.

use pontoon_common::write_batch::{RowOp, WriteBatch};

use crate::mutation::Mutation;
use crate::types::{Hash, List, Set, Small, Str, Stream, ZSet};

use super::entries::Contents;
use super::rows;
use super::undo::Undo;
use super::value::{Coll, Entry, STR_ROW_MAX, Value};
use super::{Effects, Keys, Keyspace, lazyfree};

/// Values of more bytes than this are freed in the background.
const GARBAGE_BYTES: u64 = 64 * 1024;
/// A collection within these limits deletes its rows one by one. RocksDB keeps range tombstones in
/// memory, and a cache that evicts small collections would write millions.
const ROW_DELETES_MAX: usize = 16;
const ROW_DELETE_BYTES_MAX: usize = 4096;

/// A mutation that cannot apply to this data: the node's data is not what its peers have. It must stop.
#[derive(Debug, thiserror::Error)]
#[error(
    "the data set differs from the primary's: cannot apply a mutation ({what}) to key {key:?} in database {db}"
)]
pub struct Diverged {
    what: &'static str,
    db: u32,
    key: String,
}

fn diverged(what: &'static str, m: &Mutation<'_>) -> Diverged {
    let (db, key) = m.key().unwrap_or((0, b""));
    Diverged {
        what,
        db,
        key: String::from_utf8_lossy(key).into_owned(),
    }
}

impl Keyspace {
    /// Applies one mutation. An error means that this node's data has diverged; nothing was changed.
    pub fn apply(&mut self, m: &Mutation<'_>, fx: &mut Effects) -> Result<(), Diverged> {
        if self.usage.observes_changes() {
            return self.apply_observed(m, fx);
        }
        self.apply_unobserved(m, fx)
    }

    pub(crate) fn apply_unobserved(
        &mut self,
        m: &Mutation<'_>,
        fx: &mut Effects,
    ) -> Result<(), Diverged> {
        self.dispatch(m, fx)?;
        self.delete_stale_deltas(m, fx);
        Ok(())
    }

    #[inline]
    fn dispatch(&mut self, m: &Mutation<'_>, fx: &mut Effects) -> Result<(), Diverged> {
        use Mutation::*;
        if let Some((db, _)) = m.key()
            && !self.room_for(db)
        {
            return Err(diverged("unknown database", m));
        }
        match *m {
            StrSet {
                db,
                key,
                value,
                expire_at,
            } => self.str_set(db, key, value, expire_at, fx),
            StrRange {
                db,
                key,
                offset,
                bytes,
            } => {
                let offset = usize::try_from(offset).map_err(|_| diverged("range", m))?;
                return self
                    .str_range(db, key, offset, bytes, fx)
                    .ok_or_else(|| diverged("string", m));
            }
            Del { db, key } => {
                return self
                    .delete(db, key, fx)
                    .ok_or_else(|| diverged("deletion", m));
            }
            Expire { db, key, at } => {
                let was = self
                    .entry(db, key)
                    .ok_or_else(|| diverged("expiry", m))?
                    .expire_at;
                self.set_expiry(db, key, at);
                self.put_expiry_row(db, key, fx);
                fx.undo_by(|| Undo::Expire {
                    db,
                    key: Small::new(key),
                    at: was,
                });
            }
            Rename { db, key, to_db, to } => {
                return self
                    .rename(db, key, to_db, to, fx)
                    .ok_or_else(|| diverged("renaming", m));
            }
            Copy { db, key, to_db, to } => {
                return self
                    .copy(db, key, to_db, to, fx)
                    .ok_or_else(|| diverged("copying", m));
            }
            FlushDb { db } => {
                if !self.room_for(db) {
                    return Err(diverged("flush", m));
                }
                self.flush(db, fx);
            }
            SwapDb { a, b } => {
                if !self.room_for(a.max(b)) {
                    return Err(diverged("swap", m));
                }
                self.swap_databases(a, b);
                for db in [a, b] {
                    rows::put_slot(db, self.dbs[db as usize].slot, &mut fx.rows);
                }
                fx.undo_by(|| Undo::SwapDb { a, b });
            }
            SystemPut { table, name, value } => {
                self.system_set(table, name, Some(value), fx);
            }
            SystemDel { table, name } => {
                return self
                    .system_set(table, name, None, fx)
                    .ok_or_else(|| diverged("system table entry", m));
            }
            HashSet {
                db,
                key,
                field,
                value,
            } => {
                let empty = |g| Value::Hash(Box::new(Coll::new(g, Hash::new())));
                let step = |ks: &mut Self, fx: &mut Effects| {
                    ks.hash_change(db, key, field, Some(value), fx)
                };
                return self
                    .add_element(db, key, empty, fx, step)
                    .ok_or_else(|| diverged("hash", m));
            }
            HashDel { db, key, field } => {
                self.hash_change(db, key, field, None, fx)
                    .ok_or_else(|| diverged("hash", m))?;
                self.drop_if_empty(db, key, fx);
            }
            HashExpire { db, key, field, at } => {
                return self
                    .hash_expire(db, key, field, at, fx)
                    .ok_or_else(|| diverged("field expiry", m));
            }
            SetAdd { db, key, member } => {
                let empty = |g| Value::Set(Box::new(Coll::new(g, Set::new())));
                let step =
                    |ks: &mut Self, fx: &mut Effects| ks.set_change(db, key, member, true, fx);
                return self
                    .add_element(db, key, empty, fx, step)
                    .ok_or_else(|| diverged("set", m));
            }
            SetDel { db, key, member } => {
                self.set_change(db, key, member, false, fx)
                    .ok_or_else(|| diverged("set", m))?;
                self.drop_if_empty(db, key, fx);
            }
            ZSetAdd {
                db,
                key,
                member,
                score,
            } => {
                let empty = |g| Value::ZSet(Box::new(Coll::new(g, ZSet::new())));
                let step = |ks: &mut Self, fx: &mut Effects| {
                    ks.zset_change(db, key, member, Some(score), fx)
                };
                return self
                    .add_element(db, key, empty, fx, step)
                    .ok_or_else(|| diverged("sorted set", m));
            }
            ZSetDel { db, key, member } => {
                self.zset_change(db, key, member, None, fx)
                    .ok_or_else(|| diverged("sorted set", m))?;
                self.drop_if_empty(db, key, fx);
            }
            ListPush {
                db,
                key,
                front,
                value,
            } => {
                let empty = |g| Value::List(Box::new(Coll::new(g, List::new())));
                let step =
                    |ks: &mut Self, fx: &mut Effects| ks.list_push(db, key, front, value, fx);
                return self
                    .add_element(db, key, empty, fx, step)
                    .ok_or_else(|| diverged("list", m));
            }
            ListPop {
                db,
                key,
                front,
                count,
            } => {
                let count = usize::try_from(count).map_err(|_| diverged("list", m))?;
                self.list_pop(db, key, front, count, fx)
                    .ok_or_else(|| diverged("list", m))?;
                self.drop_if_empty(db, key, fx);
            }
            ListSet {
                db,
                key,
                index,
                value,
            } => {
                let index = usize::try_from(index).map_err(|_| diverged("list", m))?;
                return self
                    .list_set(db, key, index, value, fx)
                    .ok_or_else(|| diverged("list", m));
            }
            ListInsert {
                db,
                key,
                index,
                value,
            } => {
                let index = usize::try_from(index).map_err(|_| diverged("list", m))?;
                return self
                    .list_insert(db, key, index, value, fx)
                    .ok_or_else(|| diverged("list", m));
            }
            ListRemove { db, key, index } => {
                let index = usize::try_from(index).map_err(|_| diverged("list", m))?;
                self.list_remove(db, key, index, fx)
                    .ok_or_else(|| diverged("list", m))?;
                self.drop_if_empty(db, key, fx);
            }
            StreamAdd { .. }
            | StreamDel { .. }
            | StreamTrim { .. }
            | StreamSet { .. }
            | StreamGroup { .. }
            | StreamGroupDel { .. }
            | StreamConsumer { .. }
            | StreamConsumerDel { .. }
            | StreamPending { .. }
            | StreamNack { .. }
            | StreamAck { .. } => {
                if let StreamAdd {
                    db, key, id: 1.., ..
                }
                | StreamSet { db, key, .. } = *m
                {
                    let empty = |g| Value::Stream(Box::new(Coll::new(g, Stream::new())));
                    self.ensure(db, key, empty, fx);
                }
                return self
                    .stream_change(m, fx)
                    .ok_or_else(|| diverged("stream", m));
            }
        }
        Ok(())
    }

    /// Delays the expiry of every key of one slice, and of its hash fields.
    ///
    /// # Errors
    /// When a mutation does not fit.
    pub fn shift_expiry(
        &mut self,
        by_ms: u64,
        (slice, of): (u64, u64),
        fx: &mut Effects,
    ) -> Result<(), Diverged> {
        let seed = self.seed;
        let mine = |key: &[u8]| of <= 1 || seed.hash(key) % of == slice;
        for db in 0..self.databases() {
            let keys = self
                .keys(db)
                .filter(|k| k.expire_at() != 0 && mine(k.name()));
            let keys: Vec<_> = keys
                .map(|k| (k.expire_at(), Small::new(k.name())))
                .collect();
            for (at, key) in keys {
                let key = key.as_bytes();
                let at = at.saturating_add(by_ms);
                self.apply(&Mutation::Expire { db, key, at }, fx)?;
            }
            self.shift_field_expiry(db, by_ms, mine, fx)?;
        }
        Ok(())
    }

    /// Adds an element to a collection by `step`, which changes nothing where it fails. The key is nearly always there: an empty
    /// collection is made once the step has failed, which saves a look at the key.
    fn add_element(
        &mut self,
        db: u32,
        key: &[u8],
        empty: impl FnOnce(u64) -> Value,
        fx: &mut Effects,
        step: impl Fn(&mut Self, &mut Effects) -> Option<()>,
    ) -> Option<()> {
        step(self, fx).or_else(|| {
            self.ensure(db, key, empty, fx);
            step(self, fx)
        })
    }

    /// Makes the key hold an empty collection where it is absent.
    fn ensure(&mut self, db: u32, key: &[u8], empty: impl FnOnce(u64) -> Value, fx: &mut Effects) {
        if self.key(db, key).is_some() {
            return;
        }
        let generation = self.new_generation();
        let entry = Box::new(Entry {
            key: Small::new(key),
            value: empty(generation),
            expire_at: 0,
            access: fx.access,
        });
        rows::put_key(self.dbs[db as usize].slot, &entry, &mut fx.rows);
        self.put_entry(db, entry);
        Self::replaced(db, key, None, fx);
    }

    pub(super) fn new_generation(&mut self) -> u64 {
        let generation = self.next_gen;
        self.next_gen += 1;
        generation
    }

    fn drop_if_empty(&mut self, db: u32, key: &[u8], fx: &mut Effects) {
        if self.entry(db, key).is_some_and(|e| e.value.elements() == 0)
            && let Some(entry) = self.take_entry(db, key)
        {
            fx.rows
                .delete(&rows::key_row(self.dbs[db as usize].slot, key));
            fx.undo_by(|| Undo::Entry {
                db,
                key: entry.key.clone(),
                entry: Some(entry),
            });
        }
    }

    fn delete(&mut self, db: u32, key: &[u8], fx: &mut Effects) -> Option<()> {
        if self.delete_packed_string(db, key, fx).is_some() {
            return Some(());
        }

        let gone = self.take_entry(db, key)?;
        fx.rows
            .delete(&rows::key_row(self.dbs[db as usize].slot, key));
        delete_element_rows(&gone, &mut fx.rows);
        Self::replaced(db, key, Some(gone), fx);
        Some(())
    }

    /// Frees what nothing will be undone to: here, or elsewhere where it is large.
    fn discard(was: Box<Entry>, fx: &mut Effects) {
        if was.bytes() > GARBAGE_BYTES {
            let objects = lazyfree::objects_of(&was);
            fx.garbage.push(was, objects);
        }
    }

    /// What a key held before, or nothing: kept for the undo, else freed.
    fn replaced(db: u32, key: &[u8], was: Option<Box<Entry>>, fx: &mut Effects) {
        match (&mut fx.undo, was) {
            (Some(undo), entry) => undo.push(Undo::Entry {
                db,
                key: Small::new(key),
                entry,
            }),
            (None, Some(was)) => Self::discard(was, fx),
            (None, _) => {}
        }
    }

    // ---- keys -----------------------------------------------------------------------------------

    fn str_set(&mut self, db: u32, key: &[u8], value: &[u8], expire_at: u64, fx: &mut Effects) {
        if self
            .set_packed_string(db, key, value, expire_at, fx)
            .is_some()
        {
            return;
        }
        if value.len() <= STR_ROW_MAX && self.str_replace(db, key, value, expire_at, fx) {
            return;
        }
        let value = if value.len() <= STR_ROW_MAX {
            Value::Str(Str::new(value))
        } else {
            self.long_string(Str::new(value), 0)
        };
        let entry = Box::new(Entry {
            key: Small::new(key),
            value,
            expire_at,
            access: fx.access,
        });
        let old = self.replace_entry(db, entry, fx);
        Self::replaced(db, key, old, fx);
    }

    /// SET where a short string takes the place of another, which is most of what a cache does: the entry stays where it
    /// is, and with strings of one length so does the block of its bytes. Says whether it did.
    fn str_replace(
        &mut self,
        db: u32,
        key: &[u8],
        value: &[u8],
        expire_at: u64,
        fx: &mut Effects,
    ) -> bool {
        let slot = self.dbs[db as usize].slot;
        let replaced = self.change(db, key, |entry| {
            let Value::Str(was) = &mut entry.value else {
                return None;
            };
            let expired_at = std::mem::replace(&mut entry.expire_at, expire_at);
            if was.takes(value) {
                if let Some(undo) = &mut fx.undo {
                    undo.push_bytes(db, key, expired_at, &was.as_bytes());
                }
                was.overwrite(value);
            } else {
                let was = std::mem::replace(was, Str::new(value));
                fx.undo_by(|| Undo::Str {
                    db,
                    key: Small::new(key),
                    expire_at: expired_at,
                    was,
                });
            }
            rows::put_key(slot, entry, &mut fx.rows);
            Some(())
        });
        replaced.flatten().is_some()
    }

    /// Stores an entry and writes its rows. It inherits the access word of the entry it replaces.
    fn replace_entry(
        &mut self,
        db: u32,
        mut entry: Box<Entry>,
        fx: &mut Effects,
    ) -> Option<Box<Entry>> {
        let old = self.take_entry(db, &entry.key);
        if let Some(old) = &old {
            entry.access = old.access;
            delete_element_rows(old, &mut fx.rows);
        }

        rows::put_all(self.dbs[db as usize].slot, &entry, &mut fx.rows);
        self.put_entry(db, entry);
        old
    }

    /// Writes a range of a string, in place if possible and otherwise by replacing the key.
    fn str_range(
        &mut self,
        db: u32,
        key: &[u8],
        offset: usize,
        bytes: &[u8],
        fx: &mut Effects,
    ) -> Option<()> {
        let end = offset.checked_add(bytes.len())?;
        if self.write_in_place(db, key, offset, bytes, fx).is_some() {
            return Some(());
        }

        let was = self.take_entry(db, key);
        let mut string = match was.as_ref().map(|e| &e.value) {
            None => Str::new(b""),
            Some(Value::Str(s)) => s.clone(),
            Some(_) => {
                was.into_iter().for_each(|e| self.put_entry(db, e));
                return None;
            }
        };
        string.set_range(offset, bytes);
        let value = if string.len().max(end) > STR_ROW_MAX {
            self.long_string(string, if was.is_none() { offset } else { 0 })
        } else {
            Value::Str(string)
        };
        let entry = Box::new(Entry {
            key: Small::new(key),
            value,
            expire_at: was.as_ref().map_or(0, |e| e.expire_at),
            access: was.as_ref().map_or(fx.access, |e| e.access),
        });
        rows::put_all(self.dbs[db as usize].slot, &entry, &mut fx.rows);
        self.put_entry(db, entry);
        Self::replaced(db, key, was, fx);
        self.delete_deltas(db, key, fx);
        Some(())
    }

    fn rename(
        &mut self,
        db: u32,
        key: &[u8],
        to_db: u32,
        to: &[u8],
        fx: &mut Effects,
    ) -> Option<()> {
        if !self.room_for(to_db) || (db == to_db && key == to) {
            return None;
        }
        let mut entry = self.take_entry(db, key)?;
        let replaced = self.take_entry(to_db, to);
        let slots = (self.dbs[db as usize].slot, self.dbs[to_db as usize].slot);
        fx.rows.delete(&rows::key_row(slots.0, key));
        if let Some(replaced) = &replaced {
            delete_element_rows(replaced, &mut fx.rows);
        }
        entry.key = Small::new(to);
        // As in Redis, a key that is renamed or moved is a new one to eviction.
        entry.access = fx.access;
        rows::put_key(slots.1, &entry, &mut fx.rows);
        self.put_entry(to_db, entry);
        match &mut fx.undo {
            Some(undo) => {
                undo.push(Undo::Rename {
                    db,
                    key: Small::new(key),
                    to_db,
                    to: Small::new(to),
                    replaced,
                });
            }
            None => {
                if let Some(was) = replaced {
                    Self::discard(was, fx);
                }
            }
        }
        Some(())
    }

    fn copy(&mut self, db: u32, key: &[u8], to_db: u32, to: &[u8], fx: &mut Effects) -> Option<()> {
        if !self.room_for(to_db) || (db == to_db && key == to) {
            return None;
        }
        let mut entry = Box::new(self.entry(db, key)?.clone());
        entry.key = Small::new(to);
        entry.access = fx.access;
        if entry.value.generation().is_some() {
            let generation = self.new_generation();
            entry.value.set_generation(generation);
        }
        let old = self.take_entry(to_db, to);
        if let Some(old) = &old {
            delete_element_rows(old, &mut fx.rows);
        }
        rows::put_all(self.dbs[to_db as usize].slot, &entry, &mut fx.rows);
        self.put_entry(to_db, entry);
        Self::replaced(to_db, to, old, fx);
        Some(())
    }

    fn flush(&mut self, db: u32, fx: &mut Effects) {
        let slot = self.dbs[db as usize].slot;
        rows::delete_slot(slot, &mut fx.rows);

        // Visiting ten million keys takes a second, so it is done only to spare other databases' rows.
        let own = self.dbs[db as usize].generations;
        let others = self.dbs.iter().map(|db| db.generations).sum::<usize>() > own;
        match own {
            0 => {}
            _ if others => rows::delete_generations(
                self.keys(db).flat_map(|key| key.row_generations()),
                &mut fx.rows,
            ),
            _ => rows::delete_generations_before(self.next_gen, &mut fx.rows),
        }
        if self.expiring_hashes(db) > 0 {
            if !others {
                rows::delete_field_expiries(self.next_gen, &mut fx.rows);
            }
            let was = std::mem::take(self.listed_hashes_mut(db));
            match &mut fx.undo {
                Some(undo) => undo.push(Undo::ExpiringHashes { db, was }),
                None => fx.garbage.push(Box::new(was), 0),
            }
        }

        let was = Box::new(self.replace_database(db, Contents::empty(slot)));
        match &mut fx.undo {
            Some(undo) => undo.push_flushed(db, was),
            None => {
                let objects = was.keys() as u64;
                fx.garbage.push(was, objects);
            }
        }
    }
}

fn delete_element_rows(gone: &Entry, batch: &mut WriteBatch) {
    let value = &gone.value;
    let is_small = matches!(
        value,
        Value::List(_) | Value::Set(_) | Value::Hash(_) | Value::ZSet(_)
    ) && value.elements() <= ROW_DELETES_MAX
        && value.heap_bytes() <= ROW_DELETE_BYTES_MAX;
    if !is_small {
        return rows::delete_generations(value.row_generations(), batch);
    }

    let mut stored = WriteBatch::with_capacity(ROW_DELETE_BYTES_MAX);
    rows::put_all(0, gone, &mut stored);
    for row in stored.iter() {
        if let RowOp::Put {
            key: key @ [rows::ELEMENT, ..],
            ..
        } = row
        {
            batch.delete(key);
        }
    }
}
