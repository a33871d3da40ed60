//! RDB files, which Redis and Valkey write to disk and send to a replica in a full sync.
//!
//! Invariants: a reader returns the records in order, and reports the end of the file only if the
//! checksum, where present, is correct. It holds one value at a time and reads no byte beyond the
//! file's end. A value that cannot be kept does not stop it. A writer always adds a checksum.

use std::io::{self, Read, Write};

use super::dialect::Family;
use super::input::Input;
use super::output::{put_len, put_string};
use super::{
    Dialect, Error, KEY_METADATA, VERSION, Value, ValueRef, crc64, decode, encode, kind, payload,
};
use crate::types::Limits;

/// Files before this version have no checksum.
const SUMMED_FROM: u32 = 5;

/// Whether these first bytes, at least six, are those of an RDB file.
pub fn is_rdb(head: &[u8]) -> bool {
    family_of(head).is_some()
}

fn family_of(head: &[u8]) -> Option<Family> {
    let mut families = [Family::Redis, Family::Valkey].into_iter();
    families.find(|family| head.starts_with(family.magic().as_bytes()))
}

/// A part of a file.
#[derive(Debug)]
pub enum Item {
    /// A fact about the file, such as "redis-ver", "valkey-ver" or "used-mem".
    About { name: Vec<u8>, value: Vec<u8> },
    /// The code of a function library.
    Function(Vec<u8>),
    /// The start of a database, with estimates of its keys and of those that expire.
    Size { db: u32, keys: u64, expires: u64 },
    /// A key. Its hash fields are all there, including those whose time has passed.
    Key(Key),
    /// A key with an empty collection, which the servers skip too.
    Empty { db: u32, key: Vec<u8> },
    /// A key whose value Pontoon cannot hold.
    Unsupported(Unsupported),
    /// Something that was stored with the preceding key and is not kept.
    Dropped {
        db: u32,
        key: Vec<u8>,
        what: &'static str,
    },
    /// The name of a module that stored data beside the keys.
    ModuleAux(String),
}

/// A key that was stepped over.
#[derive(Debug)]
pub struct Unsupported {
    pub db: u32,
    pub key: Vec<u8>,
    /// When it expires, in milliseconds since 1970; 0 for never.
    pub expire_at: u64,
    /// As TYPE names it at the source.
    pub type_name: String,
    /// The reason, which names the type.
    pub why: String,
}

/// A part of a file, in less detail than an [`Item`].
#[derive(Debug)]
pub enum Record {
    /// Something about the file: "redis-ver", "ctime" (seconds) and the like.
    About { name: Vec<u8>, value: Vec<u8> },
    /// A library of functions, its code.
    Function(Vec<u8>),
    /// A database begins: about this many keys follow, and so many of them expire.
    Size { db: u32, keys: u64, expires: u64 },
    /// A key.
    Key(Key),
    /// A key whose value cannot be kept, and why; the file goes on behind it.
    Skipped { db: u32, key: Vec<u8>, why: String },
    /// What a module wrote beside the keys.
    ModuleAux(String),
}

/// A key of a file.
#[derive(Debug)]
pub struct Key {
    pub db: u32,
    pub key: Vec<u8>,
    pub value: Value,
    /// When it expires, milliseconds since 1970; 0: never.
    pub expire_at: u64,
    /// Seconds that it was not used.
    pub idle: Option<u64>,
    /// Its counter of uses, where LFU counted.
    pub freq: Option<u8>,
}

/// What the opcodes before a key say about it.
#[derive(Default)]
struct KeyPrefix {
    expire_at: u64,
    idle: Option<u64>,
    freq: Option<u8>,
    has_metadata: bool,
}

/// Reads a file from its first byte to its last and no further.
pub struct Reader<R> {
    input: Input<R>,
    family: Family,
    version: u32,
    db: u32,
    stream_db: u32,
    limits: Limits,
    /// The [`Item::Dropped`] that follow the last key: at most two.
    dropped: Vec<Item>,
    done: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the file's head. Values get the encodings that `limits` say.
    ///
    /// # Errors
    /// When these are not the bytes of an RDB file.
    pub fn new(inner: R, limits: Limits) -> Result<Self, Error> {
        let mut input = Input::of_any_size(inner);
        let head: [u8; 9] = input.array()?;
        let family = family_of(&head).ok_or(Error::NotRdb)?;
        let version = std::str::from_utf8(&head[family.magic().len()..])
            .ok()
            .and_then(|v| v.parse().ok());
        Ok(Reader {
            input,
            family,
            version: version.ok_or(Error::NotRdb)?,
            db: 0,
            stream_db: 0,
            limits,
            dropped: Vec::new(),
            done: false,
        })
    }

    /// The version of the file's format.
    pub fn version(&self) -> u32 {
        self.version
    }

    /// The format in words, such as "Valkey RDB version 80".
    pub fn format(&self) -> String {
        format!("{:?} RDB version {}", self.family, self.version)
    }

    /// Bytes read so far.
    pub fn taken(&self) -> u64 {
        self.input.taken()
    }

    /// The database that the replication stream behind the file is about until it selects one.
    pub fn stream_db(&self) -> u32 {
        self.stream_db
    }

    /// What is behind the file.
    pub fn into_inner(self) -> R {
        self.input.into_inner()
    }

    /// The next part, as [`Reader::next_item`] reads it.
    ///
    /// # Errors
    /// As with [`Reader::next_item`].
    pub fn next_record(&mut self) -> Result<Option<Record>, Error> {
        while let Some(item) = self.next_item()? {
            return Ok(Some(match item {
                Item::About { name, value } => Record::About { name, value },
                Item::Function(code) => Record::Function(code),
                Item::Size { db, keys, expires } => Record::Size { db, keys, expires },
                Item::Key(key) => Record::Key(key),
                Item::Empty { db, key } => Record::Skipped {
                    db,
                    key,
                    why: Error::Empty.to_string(),
                },
                Item::Unsupported(Unsupported { db, key, why, .. }) => {
                    Record::Skipped { db, key, why }
                }
                Item::ModuleAux(name) => Record::ModuleAux(name),
                Item::Dropped { .. } => continue,
            }));
        }
        Ok(None)
    }

    /// The next part; `None` after the last.
    ///
    /// # Errors
    /// When the file is truncated or corrupt, or has a part whose end cannot be found because its
    /// type is unknown. It cannot be read further.
    pub fn next_item(&mut self) -> Result<Option<Item>, Error> {
        if self.done || !self.dropped.is_empty() {
            return Ok(self.dropped.pop());
        }
        self.input.next_value();
        let mut prefix = KeyPrefix::default();
        loop {
            match self.input.byte()? {
                kind::SELECT_DB => {
                    let db = self.input.count()?;
                    self.db =
                        u32::try_from(db).map_err(|_| Error::Corrupt("invalid database number"))?;
                }
                kind::EXPIRE_S => {
                    let seconds = u32::from_le_bytes(self.input.array()?);
                    prefix.expire_at = (u64::from(seconds) * 1000).max(1);
                }
                kind::EXPIRE_MS => {
                    prefix.expire_at = match i64::from_le_bytes(self.input.array()?) {
                        // Redis's own mark of a key that does not expire.
                        -1 => 0,
                        at => at.max(1) as u64,
                    };
                }
                kind::IDLE => prefix.idle = Some(self.input.count()?),
                kind::FREQ => prefix.freq = Some(self.input.byte()?),
                kind::ENTERPRISE_RAM_LRU => self.input.skip_counts(1)?,
                // A slot, and how many keys and expiring keys it has.
                kind::SLOT_INFO => self.input.skip_counts(3)?,
                kind::VALKEY_SLOT_IMPORT if self.family == Family::Valkey => {
                    // The name of a running slot migration, and its ranges of slots.
                    self.input.skip_string()?;
                    for _ in 0..self.input.count()? {
                        self.input.skip_counts(2)?;
                    }
                }
                kind::KEY_METADATA => {
                    prefix.has_metadata = decode::skip_key_metadata(&mut self.input)?;
                }
                kind::EOF => {
                    self.check_sum()?;
                    self.done = true;
                    return Ok(None);
                }
                kind => return self.item(kind, &prefix).map(Some),
            }
        }
    }

    /// Reads the part that begins with this opcode or type byte.
    fn item(&mut self, kind: u8, prefix: &KeyPrefix) -> Result<Item, Error> {
        Ok(match kind {
            kind::AUX => {
                let name = self.input.string()?;
                let value = self.input.string()?;
                if name == b"repl-stream-db" {
                    let db = std::str::from_utf8(&value).ok();
                    self.stream_db = db.and_then(|db| db.parse().ok()).unwrap_or(0);
                }
                Item::About { name, value }
            }
            kind::RESIZE_DB => Item::Size {
                db: self.db,
                keys: self.input.count()?,
                expires: self.input.count()?,
            },
            kind::FUNCTION => Item::Function(self.input.string()?),
            kind::FUNCTION_OLD => Item::Function(self.old_function()?),
            kind::MODULE_AUX => Item::ModuleAux(decode::module_aux(&mut self.input)?),
            // What follows an unknown byte need not be a key's name.
            _ if kind > kind::ARRAY => return Err(Error::Unknown(kind)),
            _ => self.key(kind, prefix)?,
        })
    }

    /// A library as the release candidates of Redis 7.0 wrote it, with the first line it now needs.
    fn old_function(&mut self) -> Result<Vec<u8>, Error> {
        let name = self.input.string()?;
        let engine = self.input.string()?;
        let has_description = self.input.count()? != 0;
        if has_description {
            self.input.skip_string()?;
        }
        let engine = engine.to_ascii_lowercase();
        let code = self.input.string()?;
        Ok([&b"#!"[..], &engine, b" name=", &name, b"\n", &code].concat())
    }

    fn key(&mut self, kind: u8, prefix: &KeyPrefix) -> Result<Item, Error> {
        let db = self.db;
        let key = self.input.string()?;
        let expire_at = prefix.expire_at;
        let decoded = match decode::read(&mut self.input, self.family, kind, &self.limits)? {
            Ok(decoded) => decoded,
            Err(Error::Empty) => return Ok(Item::Empty { db, key }),
            Err(error) => {
                let (type_name, why) = match error.unsupported_type() {
                    Some(name) => (name, error.to_string()),
                    None => {
                        let name = decode::type_name(kind).unwrap_or_default();
                        (name.into(), format!("{name}: {error}"))
                    }
                };
                return Ok(Item::Unsupported(Unsupported {
                    db,
                    key,
                    expire_at,
                    type_name,
                    why,
                }));
            }
        };
        let metadata = prefix.has_metadata.then_some(KEY_METADATA);
        for what in [metadata, decoded.dropped].into_iter().flatten() {
            let key = key.clone();
            self.dropped.push(Item::Dropped { db, key, what });
        }
        Ok(Item::Key(Key {
            db,
            key,
            value: decoded.value,
            expire_at,
            idle: prefix.idle,
            freq: prefix.freq,
        }))
    }

    fn check_sum(&mut self) -> Result<(), Error> {
        if self.version < SUMMED_FROM {
            return Ok(());
        }
        let sum = self.input.checksum();
        // Zero: written with rdbchecksum no.
        match self.input.u64()? {
            0 => Ok(()),
            written if written == sum => Ok(()),
            _ => Err(Error::Checksum),
        }
    }
}

/// Writes a file.
pub struct Writer<W> {
    out: W,
    dialect: Dialect,
    checksum: u64,
    written: u64,
    /// The database whose keys are being written.
    db: Option<u32>,
    piece: Vec<u8>,
}

impl<W: Write> Writer<W> {
    /// Writes the head of a file in Redis 7.2's dialect, with these facts about it.
    ///
    /// # Errors
    /// When it cannot be written; so with the others.
    pub fn new(out: W, about: &[(&str, &str)]) -> io::Result<Self> {
        Writer::with_dialect(out, Dialect::Redis72, about)
    }

    /// Writes the head of a file in a dialect, with these facts about it.
    pub fn with_dialect(out: W, dialect: Dialect, about: &[(&str, &str)]) -> io::Result<Self> {
        let mut writer = Writer {
            out,
            dialect,
            checksum: 0,
            written: 0,
            db: None,
            piece: dialect.header().into_bytes(),
        };
        for (name, value) in about {
            writer.piece.push(kind::AUX);
            put_string(&mut writer.piece, name.as_bytes());
            put_string(&mut writer.piece, value.as_bytes());
        }
        writer.flush_piece()?;
        Ok(writer)
    }

    /// Bytes written so far.
    pub fn written(&self) -> u64 {
        self.written
    }

    /// The destination, which has everything that was written so far.
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }

    /// A database's keys follow: about so many, of which so many expire.
    pub fn database(&mut self, db: u32, keys: u64, expires: u64) -> io::Result<()> {
        self.select(db);
        self.piece.push(kind::RESIZE_DB);
        put_len(&mut self.piece, keys);
        put_len(&mut self.piece, expires);
        self.flush_piece()
    }

    /// Parts as they stand in an opened payload of FUNCTION DUMP.
    pub fn functions(&mut self, parts: &[u8]) -> io::Result<()> {
        self.raw(parts)
    }

    /// A key with its value, without the [`Dialect::loss`]; `expire_at` 0: it never expires.
    pub fn key(
        &mut self,
        db: u32,
        key: &[u8],
        value: ValueRef<'_>,
        expire_at: u64,
        limits: &Limits,
    ) -> io::Result<()> {
        self.head(db, encode::kind_as(self.dialect, value), key, expire_at);
        encode::body_as(self.dialect, value, limits, &mut self.piece);
        self.flush_piece()
    }

    /// A key with its value as a whole DUMP payload, which is converted unless it is in the file's
    /// dialect. Returns the [`Dialect::loss`].
    ///
    /// # Errors
    /// Also when the payload is invalid.
    pub fn key_payload(
        &mut self,
        db: u32,
        key: &[u8],
        payload: &[u8],
        expire_at: u64,
        limits: &Limits,
    ) -> Result<Option<&'static str>, Error> {
        let (version, body) = payload::open_any(payload).ok_or(Error::Checksum)?;
        // Streams are the only values in which DUMP leaves a listpack that not every server reads.
        let is_portable = version <= VERSION && body.first() != Some(&kind::STREAM_3);
        if is_portable || version == self.dialect.version() {
            self.key_opened(db, key, body, expire_at)?;
            return Ok(None);
        }
        let value = payload::read_opened(version, body, limits)?.value;
        self.key(db, key, value.view(), expire_at, limits)?;
        Ok(self.dialect.loss(value.view()))
    }

    /// A key whose value, of the type `kind`, follows in calls of [`Writer::raw`].
    pub fn begin_key(&mut self, db: u32, kind: u8, key: &[u8], expire_at: u64) -> io::Result<()> {
        self.head(db, kind, key, expire_at);
        self.flush_piece()
    }

    /// Bytes that are already encoded.
    pub fn raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum = crc64::extend(self.checksum, bytes);
        self.written += bytes.len() as u64;
        self.out.write_all(bytes)
    }

    /// A key with its value as an opened DUMP payload, which must suit the file's dialect.
    pub fn key_opened(
        &mut self,
        db: u32,
        key: &[u8],
        opened: &[u8],
        expire_at: u64,
    ) -> io::Result<()> {
        let (&kind, body) = opened.split_first().ok_or(io::ErrorKind::InvalidData)?;
        self.begin_key(db, kind, key, expire_at)?;
        self.raw(body)
    }

    /// Writes the end with the checksum; gives back what was written to.
    pub fn finish(mut self) -> io::Result<W> {
        self.piece.push(kind::EOF);
        self.flush_piece()?;
        self.out.write_all(&self.checksum.to_le_bytes())?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn select(&mut self, db: u32) {
        if self.db != Some(db) {
            self.db = Some(db);
            self.piece.push(kind::SELECT_DB);
            put_len(&mut self.piece, db.into());
        }
    }

    fn head(&mut self, db: u32, kind: u8, key: &[u8], expire_at: u64) {
        self.select(db);
        if expire_at != 0 {
            self.piece.push(kind::EXPIRE_MS);
            self.piece.extend_from_slice(&expire_at.to_le_bytes());
        }
        self.piece.push(kind);
        put_string(&mut self.piece, key);
    }

    fn flush_piece(&mut self) -> io::Result<()> {
        self.checksum = crc64::extend(self.checksum, &self.piece);
        self.written += self.piece.len() as u64;
        self.out.write_all(&self.piece)?;
        self.piece.clear();
        Ok(())
    }
}
