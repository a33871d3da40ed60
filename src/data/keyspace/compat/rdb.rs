//! The released forms of a value outside the keyspace, and the RDB functions that take or return
//! one. Each forwards to its counterpart in [`crate::rdb`].

use std::io::{self, Read, Write};

use super::value::{self as stored, view_string};
use crate::rdb::input::Input;
use crate::rdb::{self as current, Dialect, Error, Unsupported, Writer, payload, stream};
use crate::types::{Hash, Limits, List, Set, Str, Stream, ZSet};

/// A value without a key. A string can also wrap a value of a type that this enum lacks.
#[derive(Debug, Clone)]
pub enum Value {
    Str(Str),
    List(List),
    Set(Set),
    Hash(Hash),
    ZSet(ZSet),
    Stream(Stream),
}

/// A borrowed [`Value`].
#[derive(Debug, Clone, Copy)]
pub enum ValueRef<'a> {
    Str(&'a Str),
    List(&'a List),
    Set(&'a Set),
    Hash(&'a Hash),
    ZSet(&'a ZSet),
    Stream(&'a Stream),
}

impl Value {
    fn from_current(value: current::Value) -> Value {
        match value {
            current::Value::Str(v) => Value::Str(v),
            current::Value::List(v) => Value::List(v),
            current::Value::Set(v) => Value::Set(v),
            current::Value::Hash(v) => Value::Hash(v),
            current::Value::ZSet(v) => Value::ZSet(v),
            current::Value::Stream(v) => Value::Stream(v),
            current::Value::Module(v) => Value::Str(Str::wrap(crate::Value::Module(v))),
        }
    }

    pub fn view(&self) -> ValueRef<'_> {
        match self {
            Value::Str(v) => ValueRef::Str(v),
            Value::List(v) => ValueRef::List(v),
            Value::Set(v) => ValueRef::Set(v),
            Value::Hash(v) => ValueRef::Hash(v),
            Value::ZSet(v) => ValueRef::ZSet(v),
            Value::Stream(v) => ValueRef::Stream(v),
        }
    }

    pub fn is_empty(&self) -> bool {
        !matches!(self, Value::Stream(_)) && to_current(self.view()).elements() == 0
    }

    pub fn remove_due_fields(&mut self, now_ms: u64) -> usize {
        let Value::Hash(hash) = self else {
            return 0;
        };
        let mut value = current::Value::Hash(std::mem::replace(hash, Hash::new()));
        let removed = value.remove_due_fields(now_ms);
        *self = Value::from_current(value);
        removed
    }
}

pub fn to_current(value: ValueRef<'_>) -> current::ValueRef<'_> {
    match value {
        ValueRef::Str(v) => view_string(v),
        ValueRef::List(v) => current::ValueRef::List(v),
        ValueRef::Set(v) => current::ValueRef::Set(v),
        ValueRef::Hash(v) => current::ValueRef::Hash(v),
        ValueRef::ZSet(v) => current::ValueRef::ZSet(v),
        ValueRef::Stream(v) => current::ValueRef::Stream(v),
    }
}

/// Borrows a stored value in the form that the encoder takes.
pub fn view(value: &stored::Value) -> ValueRef<'_> {
    match value {
        stored::Value::Str(string) => ValueRef::Str(string),
        stored::Value::Long(c) => ValueRef::Str(&c.data),
        stored::Value::List(c) => ValueRef::List(&c.data),
        stored::Value::Set(c) => ValueRef::Set(&c.data),
        stored::Value::Hash(c) => ValueRef::Hash(&c.data),
        stored::Value::ZSet(c) => ValueRef::ZSet(&c.data),
        stored::Value::Stream(c) => ValueRef::Stream(&c.data),
    }
}

impl ValueRef<'_> {
    pub fn type_name(&self) -> &'static str {
        to_current(*self).type_name()
    }

    pub fn needs_version_2(&self) -> bool {
        to_current(*self).needs_version_2()
    }

    pub fn fingerprint(&self) -> [u8; 32] {
        to_current(*self).fingerprint()
    }

    pub fn replicated_fingerprint(&self) -> [u8; 32] {
        to_current(*self).replicated_fingerprint()
    }
}

impl Dialect {
    pub fn needed_by(value: ValueRef<'_>) -> Dialect {
        to_current(value).dialect()
    }

    pub fn loss(self, value: ValueRef<'_>) -> Option<&'static str> {
        to_current(value).loss_in(self)
    }
}

pub fn kind(value: ValueRef<'_>) -> u8 {
    current::encode::kind(to_current(value))
}

pub fn kind_as(dialect: Dialect, value: ValueRef<'_>) -> u8 {
    current::encode::kind_as(dialect, to_current(value))
}

/// Appends a value in the RDB encoding whose type byte [`kind`] returns.
pub fn body(value: ValueRef<'_>, limits: &Limits, out: &mut Vec<u8>) {
    body_as(Dialect::needed_by(value), value, limits, out);
}

pub fn body_as(dialect: Dialect, value: ValueRef<'_>, limits: &Limits, out: &mut Vec<u8>) {
    current::encode::body_as(dialect, to_current(value), limits, out);
}

pub fn value<R: Read>(input: &mut Input<R>, kind: u8, limits: &Limits) -> Result<Value, Error> {
    current::decode::value(input, kind, limits).map(Value::from_current)
}

/// Decodes an RDB-encoded stream whose type byte is `kind`.
pub fn decode_stream<R: Read>(
    input: &mut Input<R>,
    kind: u8,
    limits: &Limits,
) -> Result<Stream, Error> {
    let (stream, _) = stream::read(input, kind, limits)?;
    input.take_fault().map_or(Ok(stream), Err)
}

/// Appends a stream in the RDB encoding of Redis 7.2.
pub fn encode_stream(stream: &Stream, limits: &Limits, out: &mut Vec<u8>) {
    stream::encode_as(Dialect::Redis72, stream, limits, out);
}

/// The result of decoding a value.
#[derive(Debug)]
pub struct Decoded {
    pub value: Value,
    pub dropped: Option<&'static str>,
}

impl Decoded {
    fn from_current(decoded: payload::Decoded) -> Decoded {
        Decoded {
            value: Value::from_current(decoded.value),
            dropped: decoded.dropped,
        }
    }
}

pub fn encode(value: ValueRef<'_>, limits: &Limits) -> Vec<u8> {
    payload::encode(to_current(value), limits)
}

pub fn encode_as(dialect: Dialect, value: ValueRef<'_>, limits: &Limits) -> Vec<u8> {
    payload::encode_as(dialect, to_current(value), limits)
}

pub fn decode(body: &[u8], limits: &Limits) -> Result<Value, Error> {
    payload::decode(body, limits).map(Value::from_current)
}

pub fn read(payload: &[u8], limits: &Limits) -> Result<Decoded, Error> {
    payload::read(payload, limits).map(Decoded::from_current)
}

pub fn read_opened(version: u16, body: &[u8], limits: &Limits) -> Result<Decoded, Error> {
    payload::read_body(version, body, limits).map(Decoded::from_current)
}

/// An item read from an RDB file, such as a key, a function library or an auxiliary field.
#[derive(Debug)]
pub enum Item {
    About {
        name: Vec<u8>,
        value: Vec<u8>,
    },
    Function(Vec<u8>),
    Size {
        db: u32,
        keys: u64,
        expires: u64,
    },
    Key(Key),
    Empty {
        db: u32,
        key: Vec<u8>,
    },
    Unsupported(Unsupported),
    Dropped {
        db: u32,
        key: Vec<u8>,
        what: &'static str,
    },
    ModuleAux(String),
}

/// A simplified [`Item`]: it combines empty and unsupported keys, and does not report dropped data.
#[derive(Debug)]
pub enum Record {
    About { name: Vec<u8>, value: Vec<u8> },
    Function(Vec<u8>),
    Size { db: u32, keys: u64, expires: u64 },
    Key(Key),
    Skipped { db: u32, key: Vec<u8>, why: String },
    ModuleAux(String),
}

/// A key read from an RDB file, with its value and metadata.
#[derive(Debug)]
pub struct Key {
    pub db: u32,
    pub key: Vec<u8>,
    pub value: Value,
    pub expire_at: u64,
    pub idle: Option<u64>,
    pub freq: Option<u8>,
}

impl Key {
    fn from_current(key: current::file::Key) -> Key {
        Key {
            db: key.db,
            key: key.key,
            value: Value::from_current(key.value),
            expire_at: key.expire_at,
            idle: key.idle,
            freq: key.freq,
        }
    }
}

/// A streaming reader of an RDB file.
pub struct Reader<R>(current::Reader<R>);

impl<R: Read> Reader<R> {
    pub fn new(inner: R, limits: Limits) -> Result<Self, Error> {
        current::Reader::new(inner, limits).map(Reader)
    }

    pub fn version(&self) -> u32 {
        self.0.version()
    }

    pub fn format(&self) -> String {
        self.0.format()
    }

    pub fn taken(&self) -> u64 {
        self.0.taken()
    }

    pub fn stream_db(&self) -> u32 {
        self.0.stream_db()
    }

    pub fn into_inner(self) -> R {
        self.0.into_inner()
    }

    pub fn next_item(&mut self) -> Result<Option<Item>, Error> {
        Ok(self.0.next_item()?.map(|item| match item {
            current::Item::About { name, value } => Item::About { name, value },
            current::Item::Function(code) => Item::Function(code),
            current::Item::Size { db, keys, expires } => Item::Size { db, keys, expires },
            current::Item::Key(key) => Item::Key(Key::from_current(key)),
            current::Item::Empty { db, key } => Item::Empty { db, key },
            current::Item::Unsupported(key) => Item::Unsupported(key),
            current::Item::Dropped { db, key, what } => Item::Dropped { db, key, what },
            current::Item::ModuleAux(name) => Item::ModuleAux(name),
        }))
    }

    pub fn next_record(&mut self) -> Result<Option<Record>, Error> {
        Ok(self.0.next_record()?.map(|record| match record {
            current::Record::About { name, value } => Record::About { name, value },
            current::Record::Function(code) => Record::Function(code),
            current::Record::Size { db, keys, expires } => Record::Size { db, keys, expires },
            current::Record::Key(key) => Record::Key(Key::from_current(key)),
            current::Record::Skipped { db, key, why } => Record::Skipped { db, key, why },
            current::Record::ModuleAux(name) => Record::ModuleAux(name),
        }))
    }
}

impl<W: Write> Writer<W> {
    /// See [`current::ValueRef::write_to`].
    pub fn key(
        &mut self,
        db: u32,
        key: &[u8],
        value: ValueRef<'_>,
        expire_at: u64,
        limits: &Limits,
    ) -> io::Result<()> {
        to_current(value).write_to(self, db, key, expire_at, limits)
    }
}
