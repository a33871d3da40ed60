//! The binary encoding of mutations: a byte for the kind of mutation, followed by its fields.
//! Numbers are LEB128, and byte strings are length-prefixed.
//!
//! If the high bit of the kind byte is set, the database and key are omitted and equal those of the
//! previous mutation. A command that changes many elements of one key therefore stores the key
//! once. A kind's number is never reassigned.

use pontoon_common::limits::ENTRY_LEN_MAX;

use super::{Mutation, kind};
use crate::modules::{self, WHOLE_VALUE};

const SAME_KEY: u8 = 0x80;

/// An error in decoding a mutation.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum Error {
    #[error("unknown mutation kind {0}; upgrade this node")]
    UnknownKind(u8),
    #[error("the mutation is truncated")]
    Short,
    #[error("a number in the mutation exceeds 64 bits")]
    Number,
    #[error("a mutation refers to the previous key, but there is none")]
    NoKeyBefore,
}

/// Appends mutations to one buffer.
#[derive(Debug, Default)]
pub struct Writer {
    buf: Vec<u8>,
    key: Vec<u8>,
    db: u32,
    has_key: bool,
    /// The offsets at which the buffer is split into log entries. The mutation at each offset
    /// spells out its key, so that decoding can start there.
    cuts: Vec<usize>,
    /// The running request checks the memory budget again when the batch grows beyond this many
    /// bytes. `None` disables the checks.
    pub check_at: Option<usize>,
    /// Set when a mutation was refused because it needs a newer cluster version.
    pub version_refused: bool,
}

/// The part of a batch's encoded mutations that goes into one log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece<'a> {
    pub bytes: &'a [u8],
    /// The piece ends in the middle of a mutation, which continues in the next piece.
    pub cut: bool,
}

/// The maximum bytes of mutations in one log entry. The rest is reserved for headers.
pub const PIECE_LEN_MAX: usize = ENTRY_LEN_MAX - 1024;

impl Writer {
    /// Splits the buffer into pieces of at most `max` bytes. An empty buffer gives one empty piece.
    pub fn pieces(&self, max: usize) -> Vec<Piece<'_>> {
        let mut pieces = Vec::with_capacity(self.cuts.len() + 1);
        let inner = self.cuts.iter().filter(|&&cut| cut < self.buf.len());
        let mut from = 0;

        for to in inner.copied().chain([self.buf.len()]) {
            let mut rest = &self.buf[from..to];
            while let Some((bytes, tail)) = rest.split_at_checked(max)
                && !tail.is_empty()
            {
                pieces.push(Piece { bytes, cut: true });
                rest = tail;
            }
            pieces.push(Piece {
                bytes: rest,
                cut: false,
            });
            from = to;
        }
        pieces
    }

    /// Splits the buffer as [`Writer::pieces`] does, and converts each piece with `make`, which
    /// also receives the piece's index and whether more pieces follow. The buffer shrinks after
    /// each piece, so a large batch is never in memory twice.
    pub fn into_pieces<T>(
        mut self,
        max: usize,
        make: impl Fn(usize, bool, Piece<'_>) -> T,
    ) -> Vec<T> {
        let shapes = self.pieces(max).into_iter().map(|p| (p.bytes.len(), p.cut));
        let shapes: Vec<_> = shapes.collect();

        let mut converted = Vec::with_capacity(shapes.len());
        for (number, (len, cut)) in shapes.into_iter().enumerate().rev() {
            let from = self.buf.len() - len;
            let bytes = &self.buf[from..];
            converted.push(make(number, !converted.is_empty(), Piece { bytes, cut }));
            if from > 0 {
                self.buf.truncate(from);
                self.buf.shrink_to_fit();
            }
        }

        converted.reverse();
        converted
    }

    /// Returns the number of bytes that a reallocation would copy if `additional` bytes were
    /// appended, or 0 if they fit in the current capacity.
    pub fn copied_by(&self, additional: usize) -> usize {
        if self.buf.capacity() - self.buf.len() < additional {
            self.buf.len()
        } else {
            0
        }
    }

    pub fn reserve(&mut self, additional: usize) {
        self.buf.reserve(additional);
    }

    /// The encoded mutations.
    pub fn bytes(&self) -> &[u8] {
        &self.buf
    }

    pub fn len(&self) -> usize {
        self.buf.len()
    }

    pub fn is_empty(&self) -> bool {
        self.buf.is_empty()
    }

    /// Removes all mutations, but keeps the allocation.
    pub fn clear(&mut self) {
        self.buf.clear();
        self.cuts.clear();
        self.has_key = false;
    }

    /// Discards the mutations after the first `len` bytes. This is used when a command is rolled
    /// back before its batch is proposed to Raft.
    pub fn truncate(&mut self, len: usize) {
        self.buf.truncate(len);
        if self.buf.capacity() - self.buf.len() > ENTRY_LEN_MAX {
            self.buf.shrink_to_fit();
        }
        self.cuts.retain(|&cut| cut <= len);
        self.has_key = false;
    }

    /// Makes the next mutation encode its key in full instead of referring to the previous one, so
    /// that decoding can start there.
    pub fn restart(&mut self) {
        self.has_key = false;
    }

    /// Appends one mutation.
    pub fn push(&mut self, mutation: &Mutation<'_>) {
        pontoon_common::prefetch::prefetch_spare(&mut self.buf);
        let start = self.buf.len();
        self.encode(mutation);

        let cut = self.cuts.last().copied().unwrap_or(0);
        if self.buf.len() - cut > PIECE_LEN_MAX && start > cut {
            // The mutation does not fit in the current log entry. Encode it again, with its full
            // key, as the start of the next entry.
            self.buf.truncate(start);
            self.cuts.push(start);
            self.has_key = false;
            self.encode(mutation);
        }
    }

    fn encode(&mut self, mutation: &Mutation<'_>) {
        use Mutation::*;
        let kind = kind_of(mutation);
        match mutation.key() {
            Some((db, key)) => {
                if self.has_key && self.db == db && self.key == key {
                    self.buf.push(kind | SAME_KEY);
                } else {
                    self.buf.push(kind);
                    put_u64(&mut self.buf, db.into());
                    put_bytes(&mut self.buf, key);
                    self.db = db;
                    self.key.clear();
                    self.key.extend_from_slice(key);
                    self.has_key = true;
                }
            }
            None => self.buf.push(kind),
        }

        let buf = &mut self.buf;
        match *mutation {
            StrSet {
                value, expire_at, ..
            } => {
                put_u64(buf, expire_at);
                put_bytes(buf, value);
            }
            StrRange {
                offset: WHOLE_VALUE,
                bytes,
                ..
            } => put_bytes(buf, bytes),
            StrRange { offset, bytes, .. } => {
                put_u64(buf, offset);
                put_bytes(buf, bytes);
            }
            Del { .. } => {}
            Expire { at, .. } => put_u64(buf, at),
            Rename { to_db, to, .. } | Copy { to_db, to, .. } => {
                put_u64(buf, to_db.into());
                put_bytes(buf, to);
            }
            FlushDb { db } => put_u64(buf, db.into()),
            SwapDb { a, b } => {
                put_u64(buf, a.into());
                put_u64(buf, b.into());
            }
            HashSet { field, value, .. } => {
                put_bytes(buf, field);
                put_bytes(buf, value);
            }
            HashDel { field, .. } => put_bytes(buf, field),
            HashExpire { field, at, .. } => {
                put_bytes(buf, field);
                put_u64(buf, at);
            }
            SetAdd { member, .. } | SetDel { member, .. } | ZSetDel { member, .. } => {
                put_bytes(buf, member)
            }
            ZSetAdd { member, score, .. } => {
                buf.extend_from_slice(&score.to_bits().to_be_bytes());
                put_bytes(buf, member);
            }
            ListPush { front, value, .. } => {
                buf.push(front.into());
                put_bytes(buf, value);
            }
            ListPop { front, count, .. } => {
                buf.push(front.into());
                put_u64(buf, count);
            }
            ListSet { index, value, .. } | ListInsert { index, value, .. } => {
                put_u64(buf, index);
                put_bytes(buf, value);
            }
            ListRemove { index, .. } => put_u64(buf, index),
            StreamAdd { id, fields, .. } => {
                put_id(buf, id);
                put_bytes(buf, fields);
            }
            StreamDel { id, .. } => put_id(buf, id),
            StreamTrim { count, .. } => put_u64(buf, count),
            StreamSet {
                last,
                max_deleted,
                added,
                ..
            } => {
                put_id(buf, last);
                put_id(buf, max_deleted);
                put_u64(buf, added);
            }
            StreamGroup {
                group, last, read, ..
            } => {
                put_bytes(buf, group);
                put_id(buf, last);
                put_option(buf, read);
            }
            StreamGroupDel { group, .. } => put_bytes(buf, group),
            StreamConsumer {
                group,
                consumer,
                seen,
                active,
                ..
            } => {
                put_bytes(buf, group);
                put_bytes(buf, consumer);
                put_u64(buf, seen);
                put_option(buf, active);
            }
            StreamConsumerDel {
                group, consumer, ..
            } => {
                put_bytes(buf, group);
                put_bytes(buf, consumer);
            }
            StreamPending {
                group,
                consumer,
                id,
                time,
                count,
                ..
            } => {
                put_bytes(buf, group);
                put_bytes(buf, consumer);
                put_id(buf, id);
                put_u64(buf, time);
                put_u64(buf, count);
            }
            StreamAck { group, id, .. } => {
                put_bytes(buf, group);
                put_id(buf, id);
            }
            StreamNack {
                group, id, count, ..
            } => {
                put_bytes(buf, group);
                put_id(buf, id);
                put_u64(buf, count);
            }
            SystemPut { table, name, value } => {
                buf.push(table);
                put_bytes(buf, name);
                put_bytes(buf, value);
            }
            SystemDel { table, name } => {
                buf.push(table);
                put_bytes(buf, name);
            }
        }
    }
}

pub(super) fn kind_of(mutation: &Mutation<'_>) -> u8 {
    use Mutation::*;
    match mutation {
        StrSet { .. } => kind::STR_SET,
        StrRange {
            offset: WHOLE_VALUE,
            ..
        } => kind::MODULE_SET,
        StrRange { .. } => kind::STR_RANGE,
        Del { .. } => kind::DEL,
        Expire { .. } => kind::EXPIRE,
        Rename { .. } => kind::RENAME,
        Copy { .. } => kind::COPY,
        FlushDb { .. } => kind::FLUSH_DB,
        SwapDb { .. } => kind::SWAP_DB,
        HashSet { .. } => kind::HASH_SET,
        HashDel { .. } => kind::HASH_DEL,
        SetAdd { .. } => kind::SET_ADD,
        SetDel { .. } => kind::SET_DEL,
        ZSetAdd { .. } => kind::ZSET_ADD,
        ZSetDel { .. } => kind::ZSET_DEL,
        ListPush { .. } => kind::LIST_PUSH,
        ListPop { .. } => kind::LIST_POP,
        ListSet { .. } => kind::LIST_SET,
        ListInsert { .. } => kind::LIST_INSERT,
        ListRemove { .. } => kind::LIST_REMOVE,
        StreamAdd { .. } => kind::STREAM_ADD,
        StreamDel { .. } => kind::STREAM_DEL,
        StreamTrim { .. } => kind::STREAM_TRIM,
        StreamSet { .. } => kind::STREAM_SET,
        StreamGroup { .. } => kind::STREAM_GROUP,
        StreamGroupDel { .. } => kind::STREAM_GROUP_DEL,
        StreamConsumer { .. } => kind::STREAM_CONSUMER,
        StreamConsumerDel { .. } => kind::STREAM_CONSUMER_DEL,
        StreamPending { .. } => kind::STREAM_PENDING,
        StreamAck { .. } => kind::STREAM_ACK,
        HashExpire { .. } => kind::HASH_EXPIRE,
        StreamNack { .. } => kind::STREAM_NACK,
        SystemPut { .. } => kind::SYSTEM_PUT,
        SystemDel { .. } => kind::SYSTEM_DEL,
    }
}

/// Reads the mutations of a buffer in order, borrowing from it.
pub struct Reader<'a> {
    rest: &'a [u8],
    key: Option<(u32, &'a [u8])>,
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader {
            rest: bytes,
            key: None,
        }
    }

    fn read_byte(&mut self) -> Result<u8, Error> {
        let (&first, rest) = self.rest.split_first().ok_or(Error::Short)?;
        self.rest = rest;
        Ok(first)
    }

    fn read_u64(&mut self) -> Result<u64, Error> {
        get_u64(&mut self.rest)
    }

    fn read_db(&mut self) -> Result<u32, Error> {
        u32::try_from(self.read_u64()?).map_err(|_| Error::Number)
    }

    fn read_bytes(&mut self) -> Result<&'a [u8], Error> {
        get_bytes(&mut self.rest)
    }

    fn next_mutation(&mut self) -> Result<Mutation<'a>, Error> {
        let tag = self.read_byte()?;
        let kind = tag & !SAME_KEY;

        if kind == kind::FLUSH_DB {
            return Ok(Mutation::FlushDb {
                db: self.read_db()?,
            });
        }
        if kind == kind::SWAP_DB {
            return Ok(Mutation::SwapDb {
                a: self.read_db()?,
                b: self.read_db()?,
            });
        }
        if kind == kind::SYSTEM_PUT {
            return Ok(Mutation::SystemPut {
                table: self.read_byte()?,
                name: self.read_bytes()?,
                value: self.read_bytes()?,
            });
        }
        if kind == kind::SYSTEM_DEL {
            return Ok(Mutation::SystemDel {
                table: self.read_byte()?,
                name: self.read_bytes()?,
            });
        }
        if !(kind::STR_SET..=kind::MODULE_SET).contains(&kind) {
            return Err(Error::UnknownKind(tag));
        }

        let (db, key) = if tag & SAME_KEY != 0 {
            self.key.ok_or(Error::NoKeyBefore)?
        } else {
            let named = (self.read_db()?, self.read_bytes()?);
            self.key = Some(named);
            named
        };

        Ok(match kind {
            kind::STR_SET => {
                let expire_at = self.read_u64()?;
                Mutation::StrSet {
                    db,
                    key,
                    value: self.read_bytes()?,
                    expire_at,
                }
            }
            kind::STR_RANGE => {
                let offset = self.read_u64()?;
                Mutation::StrRange {
                    db,
                    key,
                    offset,
                    bytes: self.read_bytes()?,
                }
            }
            kind::MODULE_SET => modules::set(db, key, self.read_bytes()?),
            kind::DEL => Mutation::Del { db, key },
            kind::EXPIRE => Mutation::Expire {
                db,
                key,
                at: self.read_u64()?,
            },
            kind::RENAME => Mutation::Rename {
                db,
                key,
                to_db: self.read_db()?,
                to: self.read_bytes()?,
            },
            kind::COPY => Mutation::Copy {
                db,
                key,
                to_db: self.read_db()?,
                to: self.read_bytes()?,
            },
            kind::HASH_SET => Mutation::HashSet {
                db,
                key,
                field: self.read_bytes()?,
                value: self.read_bytes()?,
            },
            kind::HASH_DEL => Mutation::HashDel {
                db,
                key,
                field: self.read_bytes()?,
            },
            kind::SET_ADD => Mutation::SetAdd {
                db,
                key,
                member: self.read_bytes()?,
            },
            kind::SET_DEL => Mutation::SetDel {
                db,
                key,
                member: self.read_bytes()?,
            },
            kind::ZSET_ADD => {
                let (bits, rest) = self.rest.split_first_chunk::<8>().ok_or(Error::Short)?;
                self.rest = rest;
                let score = f64::from_bits(u64::from_be_bytes(*bits));
                Mutation::ZSetAdd {
                    db,
                    key,
                    member: self.read_bytes()?,
                    score,
                }
            }
            kind::ZSET_DEL => Mutation::ZSetDel {
                db,
                key,
                member: self.read_bytes()?,
            },
            kind::LIST_PUSH => {
                let front = self.read_byte()? != 0;
                Mutation::ListPush {
                    db,
                    key,
                    front,
                    value: self.read_bytes()?,
                }
            }
            kind::LIST_POP => {
                let front = self.read_byte()? != 0;
                Mutation::ListPop {
                    db,
                    key,
                    front,
                    count: self.read_u64()?,
                }
            }
            kind::LIST_SET => {
                let index = self.read_u64()?;
                Mutation::ListSet {
                    db,
                    key,
                    index,
                    value: self.read_bytes()?,
                }
            }
            kind::LIST_INSERT => {
                let index = self.read_u64()?;
                Mutation::ListInsert {
                    db,
                    key,
                    index,
                    value: self.read_bytes()?,
                }
            }
            kind::LIST_REMOVE => Mutation::ListRemove {
                db,
                key,
                index: self.read_u64()?,
            },
            kind::HASH_EXPIRE => Mutation::HashExpire {
                db,
                key,
                field: self.read_bytes()?,
                at: self.read_u64()?,
            },
            _ => self.read_stream_mutation(kind, db, key)?,
        })
    }

    /// Decodes the fields of a stream mutation.
    fn read_stream_mutation(
        &mut self,
        kind: u8,
        db: u32,
        key: &'a [u8],
    ) -> Result<Mutation<'a>, Error> {
        Ok(match kind {
            kind::STREAM_ADD => Mutation::StreamAdd {
                db,
                key,
                id: get_id(&mut self.rest)?,
                fields: self.read_bytes()?,
            },
            kind::STREAM_DEL => Mutation::StreamDel {
                db,
                key,
                id: get_id(&mut self.rest)?,
            },
            kind::STREAM_TRIM => Mutation::StreamTrim {
                db,
                key,
                count: self.read_u64()?,
            },
            kind::STREAM_SET => Mutation::StreamSet {
                db,
                key,
                last: get_id(&mut self.rest)?,
                max_deleted: get_id(&mut self.rest)?,
                added: self.read_u64()?,
            },
            kind::STREAM_GROUP => Mutation::StreamGroup {
                db,
                key,
                group: self.read_bytes()?,
                last: get_id(&mut self.rest)?,
                read: get_option(&mut self.rest)?,
            },
            kind::STREAM_GROUP_DEL => Mutation::StreamGroupDel {
                db,
                key,
                group: self.read_bytes()?,
            },
            kind::STREAM_CONSUMER => Mutation::StreamConsumer {
                db,
                key,
                group: self.read_bytes()?,
                consumer: self.read_bytes()?,
                seen: self.read_u64()?,
                active: get_option(&mut self.rest)?,
            },
            kind::STREAM_CONSUMER_DEL => Mutation::StreamConsumerDel {
                db,
                key,
                group: self.read_bytes()?,
                consumer: self.read_bytes()?,
            },
            kind::STREAM_PENDING => Mutation::StreamPending {
                db,
                key,
                group: self.read_bytes()?,
                consumer: self.read_bytes()?,
                id: get_id(&mut self.rest)?,
                time: self.read_u64()?,
                count: self.read_u64()?,
            },
            kind::STREAM_NACK => Mutation::StreamNack {
                db,
                key,
                group: self.read_bytes()?,
                id: get_id(&mut self.rest)?,
                count: self.read_u64()?,
            },
            _ => Mutation::StreamAck {
                db,
                key,
                group: self.read_bytes()?,
                id: get_id(&mut self.rest)?,
            },
        })
    }
}

impl<'a> Iterator for Reader<'a> {
    type Item = Result<Mutation<'a>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let next = self.next_mutation();
        if next.is_err() {
            self.rest = &[];
        }
        Some(next)
    }
}

/// Appends a number as LEB128.
pub fn put_u64(buf: &mut Vec<u8>, mut n: u64) {
    while n >= 0x80 {
        buf.push(n as u8 | 0x80);
        n >>= 7;
    }
    buf.push(n as u8);
}

/// Appends a stream ID.
pub fn put_id(buf: &mut Vec<u8>, id: u128) {
    put_u64(buf, (id >> 64) as u64);
    put_u64(buf, id as u64);
}

/// Reads a stream ID and advances `rest`.
pub fn get_id(rest: &mut &[u8]) -> Result<u128, Error> {
    Ok(u128::from(get_u64(rest)?) << 64 | u128::from(get_u64(rest)?))
}

/// Appends a number that may be absent.
pub fn put_option(buf: &mut Vec<u8>, n: Option<u64>) {
    buf.push(n.is_some().into());
    if let Some(n) = n {
        put_u64(buf, n);
    }
}

/// Reads an optional number and advances `rest`.
pub fn get_option(rest: &mut &[u8]) -> Result<Option<u64>, Error> {
    match get_u64(rest)? {
        0 => Ok(None),
        _ => Ok(Some(get_u64(rest)?)),
    }
}

/// Appends a length-prefixed byte string.
pub fn put_bytes(buf: &mut Vec<u8>, bytes: &[u8]) {
    put_u64(buf, bytes.len() as u64);
    buf.extend_from_slice(bytes);
}

/// Reads a LEB128 number and advances `rest`.
pub fn get_u64(rest: &mut &[u8]) -> Result<u64, Error> {
    let mut n = 0u64;
    for shift in (0..64).step_by(7) {
        let (&b, tail) = rest.split_first().ok_or(Error::Short)?;
        *rest = tail;
        if shift == 63 && b > 1 {
            return Err(Error::Number);
        }
        n |= u64::from(b & 0x7f) << shift;
        if b < 0x80 {
            return Ok(n);
        }
    }
    Err(Error::Number)
}

/// Reads a length-prefixed byte string and advances `rest`.
pub fn get_bytes<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], Error> {
    let len = usize::try_from(get_u64(rest)?).map_err(|_| Error::Number)?;
    if len > rest.len() {
        return Err(Error::Short);
    }
    let (bytes, tail) = rest.split_at(len);
    *rest = tail;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<Mutation<'static>> {
        use Mutation::*;
        let db = 3;
        let key = &b"key"[..];

        vec![
            StrSet {
                db,
                key,
                value: b"v",
                expire_at: 1 << 42,
            },
            StrRange {
                db,
                key,
                offset: 7,
                bytes: b"xyz",
            },
            Del { db, key },
            Expire { db: 4, key, at: 0 },
            Rename {
                db,
                key,
                to_db: 1,
                to: b"other",
            },
            Copy {
                db,
                key,
                to_db: 1,
                to: b"",
            },
            FlushDb { db: 9 },
            SwapDb { a: 0, b: 300 },
            HashSet {
                db,
                key,
                field: b"f",
                value: b"",
            },
            HashDel {
                db,
                key,
                field: b"f",
            },
            SetAdd {
                db,
                key,
                member: b"m",
            },
            SetDel {
                db,
                key: b"k2",
                member: b"m",
            },
            ZSetAdd {
                db,
                key,
                member: b"m",
                score: f64::NEG_INFINITY,
            },
            ZSetDel {
                db,
                key,
                member: b"m",
            },
            ListPush {
                db,
                key,
                front: true,
                value: b"e",
            },
            ListPop {
                db,
                key,
                front: false,
                count: u64::MAX,
            },
            ListSet {
                db,
                key,
                index: 5,
                value: b"e",
            },
            ListInsert {
                db,
                key,
                index: 0,
                value: b"e",
            },
            ListRemove { db, key, index: 1 },
            HashExpire {
                db,
                key,
                field: b"f",
                at: 1 << 42,
            },
            StreamNack {
                db,
                key,
                group: b"g",
                id: 7 << 64 | 1,
                count: 2,
            },
        ]
    }

    #[test]
    fn mutations_round_trip() {
        let mut writer = Writer::default();
        for mutation in samples() {
            writer.push(&mutation);
        }
        let read: Vec<_> = Reader::new(writer.bytes()).map(Result::unwrap).collect();
        assert_eq!(read, samples());
    }

    /// Checks that rarely used mutations still decode from the bytes that release 0.1.0 wrote. The
    /// log fixtures of that release may not contain these mutations.
    #[test]
    fn the_rarer_kinds_of_version_1_keep_their_encoding() {
        use Mutation::*;
        let db = 3;
        let key = &b"k"[..];
        let group = &b"g"[..];
        let consumer = &b"c"[..];
        let expected = [
            StreamSet {
                db,
                key,
                last: 5 << 64 | 1,
                max_deleted: 2,
                added: 9,
            },
            StreamConsumerDel {
                db,
                key,
                group,
                consumer,
            },
            StreamGroupDel { db, key, group },
            SystemDel {
                table: 2,
                name: b"n",
            },
        ];

        let bytes = b"\x17\x03\x01k\x05\x01\x00\x02\x09\x9b\x01g\x01c\x99\x01g\x65\x02\x01n";
        let read: Vec<_> = Reader::new(bytes).map(Result::unwrap).collect();
        assert_eq!(read, expected);
    }

    #[test]
    fn a_truncated_buffer_decodes_to_a_prefix() {
        let mut writer = Writer::default();
        for mutation in samples() {
            writer.push(&mutation);
        }

        for cut in 0..writer.len() {
            let whole: Vec<_> = Reader::new(&writer.bytes()[..cut])
                .take_while(Result::is_ok)
                .map(Result::unwrap)
                .collect();
            assert_eq!(whole[..], samples()[..whole.len()]);
            assert!(whole.len() < samples().len());
        }
    }

    #[test]
    fn an_unknown_kind_is_named() {
        assert_eq!(Reader::new(&[99]).next(), Some(Err(Error::UnknownKind(99))));
        assert_eq!(
            Reader::new(&[0x80 | 3]).next(),
            Some(Err(Error::NoKeyBefore))
        );
    }
}
