//! The undo log: before-images with which the primary rolls back mutations that it executed but
//! Raft did not commit.

pub mod retained;

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::types::{INLINE_MAX, Small, Str};

use super::compact::record::{Kind, Record};
use super::edits::{ElementLog, KeyEdit};
use super::entries::Contents;
use super::value::{Entry, Value};
use super::{Keyspace, lazyfree, streams, strings};

/// Once the buffer of old values (`Undos::images`) holds this many bytes, further packed records
/// are saved in separate allocations, because growing the buffer would double its capacity.
const IMAGES_LEN_MAX: usize = 1 << 20;

/// The key name in an undo step for one element. A long name is reference-counted, because one
/// command can record a million steps for the same key.
pub enum Key {
    Short(Small),
    Long(Arc<[u8]>),
}

impl Key {
    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Key::Short(key) => key.as_bytes(),
            Key::Long(key) => key,
        }
    }
}

/// The information needed to undo one change. Undoing a batch's steps in reverse order restores the
/// data and the digest exactly. The caller restores the generation counter, with
/// [`Keyspace::set_next_gen`].
pub(crate) enum Undo {
    /// A key was created. Its name is the last `len` bytes of `Undos::images`.
    Created {
        db: u32,
        len: usize,
    },
    /// A packed record or a cold key was replaced or deleted. The old record is the last `len`
    /// bytes of `Undos::images`.
    Record {
        db: u32,
        expire_at: u64,
        len: usize,
    },
    /// A part of a value was changed; see `edits`.
    Edit(KeyEdit),
    /// The key's previous entry, or `None` if the key did not exist.
    Entry {
        db: u32,
        key: Small,
        entry: Option<Box<Entry>>,
    },
    /// A short string was overwritten in place. Its old value is the last `len` bytes of
    /// `Undos::images`.
    StrBytes {
        db: u32,
        key: Small,
        expire_at: u64,
        len: usize,
    },
    /// A short string was replaced by another.
    Str {
        db: u32,
        key: Small,
        expire_at: u64,
        was: Str,
    },
    /// A key was renamed. `replaced` is the previous entry at the destination.
    Rename {
        db: u32,
        key: Small,
        to_db: u32,
        to: Small,
        replaced: Option<Box<Entry>>,
    },
    /// A range of a string was written. `was` holds the overwritten bytes at `offset`, and
    /// `old_len` is the string's previous length.
    LongRange {
        db: u32,
        key: Small,
        offset: usize,
        was: Box<[u8]>,
        old_len: usize,
    },
    Expire {
        db: u32,
        key: Small,
        at: u64,
    },
    /// A database was flushed.
    Flushed {
        db: u32,
        was: Box<Contents>,
    },
    SwapDb {
        a: u32,
        b: u32,
    },
    HashField {
        db: u32,
        key: Key,
        field: Small,
        was: Option<Box<[u8]>>,
    },
    SetMember {
        db: u32,
        key: Key,
        member: Small,
        was: bool,
    },
    ZSetMember {
        db: u32,
        key: Key,
        member: Small,
        was: Option<f64>,
    },
    /// An element was pushed onto a list.
    ListPushed {
        db: u32,
        key: Key,
        front: bool,
    },
    /// This value was popped from a list.
    ListPopped {
        db: u32,
        key: Key,
        front: bool,
        value: Box<[u8]>,
    },
    ListSet {
        db: u32,
        key: Key,
        index: usize,
        was: Box<[u8]>,
    },
    ListInserted {
        db: u32,
        key: Key,
        index: usize,
        first_pos: i64,
    },
    ListRemoved {
        db: u32,
        key: Key,
        index: usize,
        was: Box<[u8]>,
        first_pos: i64,
    },
    /// A change to a stream. It is boxed so that it does not enlarge all other steps.
    Stream {
        db: u32,
        key: Key,
        step: Box<streams::Step>,
    },
    /// The previous value of a system table entry, or `None` if it did not exist.
    System {
        table: u8,
        name: Box<[u8]>,
        was: Option<bytes::Bytes>,
    },
    /// The previous expiry time of a hash field, or 0 if it had none.
    FieldExpiry {
        db: u32,
        key: Key,
        field: Small,
        at: u64,
    },
    /// The index of hashes with expiring fields that a database had before it was flushed.
    ExpiringHashes {
        db: u32,
        was: BTreeSet<(u64, Small)>,
    },
}

impl Undo {
    fn objects(&self) -> u64 {
        match self {
            Undo::Entry {
                entry: Some(was), ..
            }
            | Undo::Rename {
                replaced: Some(was),
                ..
            } => lazyfree::count_lazy_objects(was),
            // As in Redis, every flushed key counts as a lazily freed object.
            Undo::Flushed { was, .. } => was.keys() as u64,
            _ => 0,
        }
    }
}

/// The undo log of a batch: its steps in the order of execution.
#[derive(Default)]
pub struct Undos {
    steps: Vec<Undo>,
    /// The old values and key names that steps refer to, concatenated in step order, so that a step
    /// needs no allocation of its own.
    images: Vec<u8>,
    pub(super) elements: ElementLog,
    /// See [`Undos::objects`].
    objects: u64,
    /// The bytes of old data that the steps own.
    retained: usize,
    /// The bytes of long key names that the steps have copied.
    names: usize,
    /// The most recently recorded key name that is too long to be stored inline. Further steps for
    /// that key share this allocation.
    last_long_key: Option<Arc<[u8]>>,
}

impl Undos {
    /// Returns an empty undo log, with enough capacity for a batch of the same size as this one.
    pub fn of_same_size(&self) -> Undos {
        Undos {
            steps: Vec::with_capacity(self.steps.len()),
            images: Vec::with_capacity(self.images.len()),
            ..Undos::default()
        }
    }

    /// The number of changes, which serves as a savepoint for [`Keyspace::undo_down_to`].
    pub fn len(&self) -> usize {
        self.steps.len() + self.elements.shared
    }

    /// Returns the size in bytes of the steps and the element log. It excludes `images` and the old
    /// values that steps own, which [`retained::retained_bytes`] counts.
    pub(super) fn weight(&self) -> usize {
        self.steps.len() * size_of::<Undo>() + self.elements.bytes() + self.names
    }

    pub(super) fn last_edit(&mut self) -> Option<&mut KeyEdit> {
        match self.steps.last_mut()? {
            Undo::Edit(edit) => Some(edit),
            _ => None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// The number of large values that the steps own, for the lazy-free counters.
    fn objects(&self) -> u64 {
        self.objects
    }

    /// Returns an owned copy of a key name for an undo step. A long name shares the allocation of
    /// the previous long name if the two are equal.
    pub(super) fn key(&mut self, key: &[u8]) -> Key {
        if key.len() <= INLINE_MAX {
            return Key::Short(Small::new(key));
        }
        let known = self.last_long_key.take().filter(|known| **known == *key);
        let key = known.unwrap_or_else(|| key.into());
        self.last_long_key = Some(key.clone());
        Key::Long(key)
    }

    #[inline]
    pub(super) fn push(&mut self, step: Undo) {
        self.objects += step.objects();
        self.retained += step.retained();
        self.names += step.name_bytes();
        self.steps.push(step);
    }

    pub(super) fn push_created(&mut self, db: u32, key: &[u8]) {
        self.images.extend_from_slice(key);
        self.push(Undo::Created { db, len: key.len() });
    }

    /// Saves a record that is about to be replaced or deleted.
    pub(super) fn push_record(&mut self, db: u32, record: &Record<'_>) {
        if self.images.len() >= IMAGES_LEN_MAX && record.kind != Kind::Cold {
            return self.push(Undo::Entry {
                db,
                key: Small::new(record.key),
                entry: Some(Box::new(record.unpack())),
            });
        }

        pontoon_common::prefetch::prefetch_spare(&mut self.images);
        record.append_to(&mut self.images);
        self.push(Undo::Record {
            db,
            expire_at: record.expire_at,
            len: record.encoded_len(),
        });
    }

    pub(super) fn push_flushed(&mut self, db: u32, was: Box<Contents>) {
        self.push(Undo::Flushed { db, was });
    }

    /// Saves the bytes of a string that is about to be overwritten.
    pub(super) fn push_bytes(&mut self, db: u32, key: &[u8], expire_at: u64, bytes: &[u8]) {
        self.images.extend_from_slice(bytes);
        self.push(Undo::StrBytes {
            db,
            key: Small::new(key),
            expire_at,
            len: bytes.len(),
        });
    }
}

impl Keyspace {
    /// Undoes all steps of a batch, in reverse order.
    pub fn undo(&mut self, mut steps: Undos) {
        self.undo_down_to(&mut steps, 0);
    }

    /// Undoes the latest steps of a batch until only `len` remain.
    pub fn undo_down_to(&mut self, undos: &mut Undos, len: usize) {
        while undos.len() > len
            && let Some(step) = undos.steps.pop()
        {
            undos.objects -= step.objects();
            undos.retained -= step.retained();
            undos.names -= step.name_bytes();
            self.undo_step(step, undos);
        }

        if undos.is_empty() {
            debug_assert_eq!((undos.objects, undos.retained, undos.names), (0, 0, 0));
            debug_assert_eq!((undos.images.len(), undos.elements.bytes()), (0, 0));
        }
    }

    fn undo_step(&mut self, step: Undo, undos: &mut Undos) {
        let images = &mut undos.images;
        match step {
            Undo::Edit(edit) => {
                let rest = self.undo_edit(edit, &mut undos.elements);
                undos.steps.extend(rest.map(Undo::Edit));
            }
            Undo::Created { db, len } => {
                let start = images.len() - len;
                self.take_entry(db, &images[start..]);
                images.truncate(start);
            }
            Undo::Record { db, expire_at, len } => {
                let start = images.len() - len;
                let record = Record::read(&images[start..], expire_at);
                self.take_entry(db, record.key);
                match record.kind {
                    Kind::Cold => self.restore_cold(db, &record),
                    _ => self.put_entry(db, Box::new(record.unpack())),
                }
                images.truncate(start);
            }
            Undo::Flushed { db, was } => drop(self.replace_database(db, *was)),
            Undo::StrBytes {
                db,
                key,
                expire_at,
                len,
            } => {
                let from = images.len() - len;
                self.restore_str(db, &key, expire_at, |str| {
                    str.overwrite(&images[from..]);
                });
                images.truncate(from);
            }
            Undo::Str {
                db,
                key,
                expire_at,
                was,
            } => {
                self.restore_str(db, &key, expire_at, |str| *str = was);
            }
            Undo::Entry { db, key, entry } => {
                self.take_entry(db, key.as_bytes());
                if let Some(entry) = entry {
                    self.put_entry(db, entry);
                }
            }
            Undo::Rename {
                db,
                key,
                to_db,
                to,
                replaced,
            } => {
                if let Some(mut entry) = self.take_entry(to_db, to.as_bytes()) {
                    entry.key = key;
                    self.put_entry(db, entry);
                }
                if let Some(entry) = replaced {
                    self.put_entry(to_db, entry);
                }
            }
            Undo::LongRange {
                db,
                key,
                offset,
                was,
                old_len,
            } => {
                self.change(db, key.as_bytes(), |entry| {
                    strings::restore(&mut entry.value, offset, &was, old_len);
                });
            }
            Undo::Expire { db, key, at } => self.set_expiry(db, key.as_bytes(), at),
            Undo::SwapDb { a, b } => self.swap_databases(a, b),
            Undo::System { table, name, was } => {
                self.change_log.record_system_change(table);
                self.system.set(table, &name, was);
            }
            Undo::HashField {
                db,
                key,
                field,
                was,
            } => {
                let limits = self.limits;
                self.change_hash(db, key.as_bytes(), |hash| {
                    Some(hash.set_field(&field, was.as_deref(), &limits))
                });
            }
            Undo::FieldExpiry { db, key, field, at } => {
                self.change_hash(db, key.as_bytes(), |hash| hash.set_field_expiry(&field, at));
            }
            Undo::ExpiringHashes { db, was } => *self.indexed_hashes_mut(db) = was,
            Undo::SetMember {
                db,
                key,
                member,
                was,
            } => self.restore_member(db, key.as_bytes(), &member, was),
            Undo::ZSetMember {
                db,
                key,
                member,
                was,
            } => self.restore_score(db, key.as_bytes(), &member, was),
            Undo::Stream { db, key, step } => {
                let limits = self.limits;
                self.change(db, key.as_bytes(), |entry| {
                    if let Value::Stream(stream) = &mut entry.value {
                        step.undo(stream, &limits);
                    }
                });
            }
            Undo::ListPushed { db, key, front } => {
                self.change_list(db, key.as_bytes(), |list, limits| list.pop(front, limits));
            }
            Undo::ListPopped {
                db,
                key,
                front,
                value,
            } => {
                self.change_list(db, key.as_bytes(), |list, limits| {
                    Some(list.push(front, &value, limits))
                });
            }
            Undo::ListSet {
                db,
                key,
                index,
                was,
            } => {
                self.change_list(db, key.as_bytes(), |list, limits| {
                    list.set(index, &was, limits)
                });
            }
            Undo::ListInserted {
                db,
                key,
                index,
                first_pos,
            } => {
                self.change_list(db, key.as_bytes(), |list, limits| {
                    list.remove_shifting(index, first_pos, limits)
                });
            }
            Undo::ListRemoved {
                db,
                key,
                index,
                was,
                first_pos,
            } => {
                self.change_list(db, key.as_bytes(), |list, limits| {
                    Some(list.insert_shifting(index, &was, first_pos, limits))
                });
            }
        }
    }

    fn restore_str(
        &mut self,
        db: u32,
        key: &Small,
        expire_at: u64,
        restore: impl FnOnce(&mut Str),
    ) {
        self.change(db, key.as_bytes(), |entry| {
            if let Value::Str(str) = &mut entry.value {
                restore(str);
            }
        });
        self.set_expiry(db, key.as_bytes(), expire_at);
    }
}
