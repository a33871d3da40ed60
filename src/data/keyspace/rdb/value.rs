//! A value outside the keyspace: the result of decoding and the input of encoding.

use sha2::{Digest, Sha256};

use super::Dialect;
use super::module::{self, Piece};
use crate::modules::ModuleValue;
use crate::types::{Hash, List, Set, Str, Stream, ZSet};
use crate::value::ValueRef;

/// A value without a key.
#[derive(Debug, Clone)]
pub enum Value {
    Str(Str),
    Module(ModuleValue),
    List(List),
    Set(Set),
    Hash(Hash),
    ZSet(ZSet),
    Stream(Stream),
}

impl Value {
    /// Borrows the value.
    pub fn view(&self) -> ValueRef<'_> {
        match self {
            Value::Str(v) => ValueRef::Str(v),
            Value::Module(v) => ValueRef::Module(v),
            Value::List(v) => ValueRef::List(v),
            Value::Set(v) => ValueRef::Set(v),
            Value::Hash(v) => ValueRef::Hash(v),
            Value::ZSet(v) => ValueRef::ZSet(v),
            Value::Stream(v) => ValueRef::Stream(v),
        }
    }

    /// Whether the value is an empty list, set, hash or sorted set. Such a value cannot be stored
    /// in a key.
    pub fn is_empty(&self) -> bool {
        !matches!(self, Value::Stream(_)) && self.view().elements() == 0
    }

    /// Removes the fields of a hash that expire at or before `now_ms`, and returns their count.
    pub fn remove_due_fields(&mut self, now_ms: u64) -> usize {
        let Value::Hash(hash) = self else {
            return 0;
        };
        let due: Vec<Box<[u8]>> = hash.due(now_ms).map(Box::from).collect();
        for field in &due {
            hash.remove(field);
        }
        due.len()
    }
}

impl ValueRef<'_> {
    /// Copies the value with all its elements.
    pub fn to_value(self) -> Value {
        match self {
            ValueRef::Str(v) => Value::Str(v.clone()),
            ValueRef::Module(v) => Value::Module(v.clone()),
            ValueRef::List(v) => Value::List(v.clone()),
            ValueRef::Set(v) => Value::Set(v.clone()),
            ValueRef::Hash(v) => Value::Hash(v.clone()),
            ValueRef::ZSet(v) => Value::ZSet(v.clone()),
            ValueRef::Stream(v) => Value::Stream(v.clone()),
        }
    }

    /// Whether storing this value needs cluster version 2. That is the case for a hash with
    /// expiring fields, and for a stream with pending entries that have no consumer.
    pub fn needs_version_2(&self) -> bool {
        self.dialect() != Dialect::Redis72
    }

    /// A hash of the value's contents, independent of its encoding and its order in memory.
    pub fn fingerprint(&self) -> [u8; 32] {
        self.fingerprint_with(stream_parts)
    }

    /// Like [`Self::fingerprint`], but omits the stream state that Redis does not replicate
    /// exactly. It is therefore equal for a source's value and a replicated copy.
    pub fn replicated_fingerprint(&self) -> [u8; 32] {
        self.fingerprint_with(replicated_parts)
    }

    fn fingerprint_with(&self, stream_parts: fn(&Stream) -> Vec<Vec<u8>>) -> [u8; 32] {
        let mut hasher = Sha256::new();
        hasher.update(self.type_name());

        let mut parts: Vec<[u8; 32]> = Vec::new();
        let part = |bytes: &[&[u8]]| {
            let mut hasher = Sha256::new();
            for bytes in bytes {
                hasher.update((bytes.len() as u64).to_le_bytes());
                hasher.update(bytes);
            }
            hasher.finalize().into()
        };

        match *self {
            ValueRef::Str(v) => parts.push(part(&[&v.as_bytes()])),
            ValueRef::Module(v) => {
                module::for_each_piece(v, |(Piece::Encoded(bytes) | Piece::String(bytes))| {
                    parts.push(part(&[bytes]));
                });
            }
            ValueRef::List(v) => parts.extend(v.iter().map(|e| part(&[e]))),
            ValueRef::Set(v) => parts.extend(v.iter().map(|m| part(&[&m]))),
            ValueRef::Hash(v) => parts.extend(v.iter_with_expiry().map(|(f, v, at)| match at {
                0 => part(&[f, v]),
                at => part(&[f, v, &at.to_le_bytes()]),
            })),
            // Adding 0.0 turns -0 into 0, because Redis treats the two as the same score.
            ValueRef::ZSet(v) => parts.extend(v.iter().map(|(m, s)| {
                let score = (s + 0.0).to_bits().to_le_bytes();
                part(&[m, &score])
            })),
            ValueRef::Stream(v) => parts.extend(stream_parts(v).iter().map(|p| part(&[p]))),
        }
        if matches!(
            self,
            ValueRef::Set(_) | ValueRef::Hash(_) | ValueRef::ZSet(_)
        ) {
            parts.sort_unstable();
        }

        parts.iter().for_each(|part| hasher.update(part));
        hasher.finalize().into()
    }
}

/// The contents of a stream in a canonical order. The times when consumers were last seen are
/// omitted, because they differ on a replica.
fn stream_parts(stream: &Stream) -> Vec<Vec<u8>> {
    let header = stream.header;
    let mut parts = vec![
        [header.last, header.max_deleted, header.added.into()]
            .map(u128::to_be_bytes)
            .concat(),
    ];
    parts.extend(
        stream
            .iter()
            .map(|(id, fields)| [&id.to_be_bytes(), fields].concat()),
    );

    for (name, group) in stream.groups() {
        let read = group.read.map_or(u128::MAX, u128::from);
        let position = [group.last, read].map(u128::to_be_bytes).concat();
        parts.push([name, &position].concat());
        parts.extend(group.consumers.keys().map(|name| name.to_vec()));
        parts.extend(group.pending.iter().map(|(id, p)| {
            let delivery = [*id, p.time.into(), p.count.into()]
                .map(u128::to_be_bytes)
                .concat();
            [&delivery, &*p.consumer].concat()
        }));
        parts.extend(released_parts(stream, name));
    }
    parts
}

/// Serializes the parts of a stream that Redis replicates exactly. Redis does not replicate every
/// read and every new consumer, and before 7.0 it does not count added and deleted entries.
fn replicated_parts(stream: &Stream) -> Vec<Vec<u8>> {
    let mut parts = vec![stream.header.last.to_be_bytes().to_vec()];
    parts.extend(
        stream
            .iter()
            .map(|(id, fields)| [&id.to_be_bytes(), fields].concat()),
    );

    for (name, group) in stream.groups() {
        parts.push([name, &group.last.to_be_bytes()].concat());
        let pending = group.pending.iter();
        parts.extend(pending.map(|(id, p)| [&id.to_be_bytes(), &*p.consumer].concat()));
        parts.extend(released_parts(stream, name));
    }
    parts
}

/// Serializes the IDs of a group's pending entries that have no consumer (after XNACK), in the
/// order in which they will be delivered again.
fn released_parts(stream: &Stream, group: &[u8]) -> Vec<Vec<u8>> {
    let released = stream.released(group);
    released.map(|id| id.to_be_bytes().to_vec()).collect()
}
