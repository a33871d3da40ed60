//! Writes the rows of a checkpoint as an RDB file.
//!
//! No collection is built in memory. In RDB, a collection's length precedes its elements, so one
//! cursor counts the elements and a second one follows and writes them. Collections use RDB's plain
//! encodings, which the loading server converts to compact ones. Short strings are written first.
//! The other keys follow in the order in which their elements are stored (see `owners`), so every
//! cursor only moves forward.
//!
//! Invariants: the same checkpoint and format always give the same bytes. Memory use does not grow
//! with the data set. Only one element, document or filter, or one stream's consumer groups, is
//! held at a time. All but an element are checked against the memory budget.

use std::collections::BTreeMap;
use std::io::{self, Write};

use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::owners::{Owner, Owners, generation_of};
use pontoon_keyspace::rdb::budget::Growth;
use pontoon_keyspace::rdb::hash::ExpiringForm;
use pontoon_keyspace::rdb::module::Piece;
use pontoon_keyspace::rdb::output::{put_len, put_plain, put_string};
use pontoon_keyspace::rdb::target::{Features, Loader, Target};
use pontoon_keyspace::rdb::{Value, ValueRef, Writer, kind, stream};
use pontoon_keyspace::rows::{self, Kind};
use pontoon_keyspace::streams;
use pontoon_keyspace::strings::{Chunk, ChunkReader};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::types::stream::Id;
use pontoon_keyspace::types::{Limits, Stream};

use super::key_file::KeyFile;
use super::modules;
use super::save::{EARLIER_SERVER_FIELD, format_earlier_server};
use super::scan::{Databases, Scan, corrupt, each_key, fixed};
use super::scratch::Scratch;
use super::source::Checkpoint;
use crate::commands::info::REDIS_VERSION;

/// Length in bytes of an RDB file's trailer: the EOF opcode and the checksum.
pub(super) const RDB_END_LEN: usize = 9;
/// Number of bytes that are encoded or checksummed in one step.
const PIECE_LEN: usize = 16 * 1024;

/// The destination of an RDB file that is being written.
pub(super) trait Output: Write {
    /// Called for each row that is read from the checkpoint. It may sleep to throttle the dump, and
    /// returning an error aborts the dump.
    fn step(&mut self) -> io::Result<()>;
}

/// The options for writing an RDB file.
pub(super) struct Format {
    pub target: Target,
    /// The server to name in the file, if this is a save.
    pub earlier_server: Option<Loader>,
    /// Further auxiliary fields, which a member of a group adds to its saves.
    pub fields: Vec<(&'static str, String)>,
    /// Whether strings are compressed.
    pub compress: bool,
    pub now_ms: u64,
    pub limits: Limits,
}

/// Starts an RDB file that is created at the Unix time `now_ms`.
pub(super) fn start_file<W: io::Write>(
    target: Target,
    out: W,
    now_ms: u64,
    earlier_server: Option<Loader>,
    further: &[(&'static str, String)],
) -> io::Result<Writer<W>> {
    let seconds = (now_ms / 1000).to_string();
    let earlier_server = earlier_server.map(format_earlier_server);
    let mut fields = vec![
        ("redis-ver", REDIS_VERSION),
        ("redis-bits", "64"),
        ("ctime", &seconds),
        ("aof-base", "0"),
    ];
    fields.extend(
        earlier_server
            .iter()
            .map(|text| (EARLIER_SERVER_FIELD, text.as_str())),
    );
    fields.extend(further.iter().map(|(name, value)| (*name, value.as_str())));
    target.start_file(out, &fields)
}

/// A checkpoint to write as an RDB file, with the key counts and key order from a first scan.
pub(super) struct Dump<'a> {
    checkpoint: &'a dyn Checkpoint,
    databases: Databases,
    /// Each database's number of keys and of expiring keys.
    sizes: BTreeMap<u32, (u64, u64)>,
    owners: Owners<KeyFile<'a>>,
    offset: ClockOffset,
    /// The features of the data that old RDB versions lack.
    pub features: Features,
}

impl<'a> Dump<'a> {
    /// Scans the checkpoint's keys to count them per database, sort the keys that have element
    /// rows, and find features that need a newer RDB format. At most `sort_limit` bytes of keys are
    /// sorted in memory.
    pub(super) fn survey(
        checkpoint: &'a dyn Checkpoint,
        scratch: &'a Scratch,
        sort_limit: usize,
        out: &mut dyn Output,
    ) -> io::Result<Dump<'a>> {
        let entry = Scan::of(checkpoint, &[rows::SYSTEM, Table::ClockOffset as u8])?;
        let offset = entry.row().map(|(_, value)| ClockOffset::parse(value));
        drop(entry);

        let mut dump = Dump {
            checkpoint,
            databases: Databases::read(checkpoint)?,
            sizes: BTreeMap::new(),
            owners: Owners::new(sort_limit, KeyFile::new(scratch)),
            offset: offset.unwrap_or_default(),
            features: Features::default(),
        };

        each_key(checkpoint, |name, value| {
            let key = dump.key(name, value)?;
            let size = dump.sizes.entry(key.db).or_default();
            *size = (size.0 + 1, size.1 + u64::from(key.expire_at != 0));
            if let Some(generation) = generation_of(&key.kind) {
                let owner = Owner {
                    generation,
                    row_key: name.to_vec(),
                    row_value: value.to_vec(),
                };
                dump.owners.push(owner)?;
            }
            out.step()
        })?;

        dump.owners.finish();
        dump.features = dump.find_features(out)?;
        Ok(dump)
    }

    fn find_features(&self, out: &mut dyn Output) -> io::Result<Features> {
        let libraries = Scan::of(self.checkpoint, &[rows::SYSTEM, Table::Libraries as u8])?;
        let mut found = Features {
            functions: libraries.row().is_some(),
            ..Features::default()
        };
        drop(libraries);

        let mut times = Scan::new(self.checkpoint);
        let mut elements = Scan::new(self.checkpoint);
        self.owners.each(|owner| {
            match self.key(&owner.row_key, &owner.row_value)?.kind {
                Kind::Hash(generation) if !found.field_expiry => {
                    times.enter_elements(rows::expiry_generation(generation))?;
                    found.field_expiry = times.row().is_some();
                }
                Kind::Stream(generation) => {
                    elements.enter_elements(generation)?;
                    let mut len = 0;
                    let rest = read_stream(&mut elements, &Limits::default(), |entries| {
                        if let Some(entries) = entries {
                            len += entries.len() as u64;
                            found.add_stream_entries(entries);
                        }
                        out.step()
                    })?;
                    found.add_stream_tail(&rest, len);
                }
                _ => {}
            }
            out.step()
        })?;
        Ok(found)
    }

    /// Returns the number of keys.
    pub(super) fn keys(&self) -> u64 {
        self.sizes.values().map(|size| size.0).sum()
    }

    /// Decodes a key's row. `name` is the row's key without the prefix [`rows::KEY`].
    fn key<'r>(&self, name: &'r [u8], value: &'r [u8]) -> io::Result<Key<'r>> {
        let (db, name) = self.databases.split(name)?;
        let (expire_at, kind) = rows::read_key(value).ok_or_else(corrupt)?;
        Ok(Key {
            db,
            name,
            expire_at,
            kind,
        })
    }

    /// Writes the file, and returns its length.
    pub(super) fn write(&self, format: &Format, out: &mut dyn Output) -> io::Result<u64> {
        let fields = &format.fields;
        let earlier_server = format.earlier_server;
        let mut file = Encoder {
            writer: start_file(format.target, out, format.now_ms, earlier_server, fields)?,
            piece: Vec::new(),
            format,
            offset: self.offset,
        };

        let mut libraries = Scan::of(self.checkpoint, &[rows::SYSTEM, Table::Libraries as u8])?;
        while let Some((_, code)) = libraries.row() {
            file.piece.push(kind::FUNCTION);
            file.string(code)?;
            file.flush()?;
            libraries.advance()?;
        }
        drop(libraries);

        self.write_definitions(&mut file)?;
        self.write_strings(&mut file)?;
        let mut elements = Elements {
            ahead: Scan::new(self.checkpoint),
            rows: Scan::new(self.checkpoint),
            times_ahead: Scan::new(self.checkpoint),
            times: Scan::new(self.checkpoint),
        };
        self.owners.each(|owner| {
            let key = self.key(&owner.row_key, &owner.row_value)?;
            elements.write(&key, owner.generation, &mut file)?;
            file.flush()
        })?;

        let len = file.writer.written() + RDB_END_LEN as u64;
        file.writer.finish()?;
        Ok(len)
    }

    /// Whether any database has a search index.
    pub(super) fn has_indexes(&self) -> io::Result<bool> {
        let definitions = Scan::of(self.checkpoint, &[rows::SYSTEM, Table::Indexes as u8])?;
        Ok(definitions.row().is_some())
    }

    /// Writes the definitions of indexes and aliases, for one database at a time.
    fn write_definitions(&self, file: &mut Encoder<'_, '_>) -> io::Result<()> {
        let mut scan = Scan::of(self.checkpoint, &[rows::SYSTEM, Table::Indexes as u8])?;
        while let Some((name, _)) = scan.row() {
            let slot: [u8; 4] = *name.first_chunk().ok_or_else(corrupt)?;
            let mut owned = Vec::new();
            while let Some((name, value)) = scan.row()
                && let Some(name) = name.strip_prefix(&slot)
            {
                owned.push((name.to_vec(), value.to_vec()));
                scan.advance()?;
            }

            let (db, _) = self.databases.split(&slot)?;
            let definitions = owned.iter().map(|(name, value)| (&name[..], &value[..]));
            file.raw(&modules::encode_definitions(
                db,
                &Vec::from_iter(definitions),
            ))?;
        }
        Ok(())
    }

    /// Writes the size of each database, and the string keys whose value is stored directly in the
    /// key's row.
    fn write_strings(&self, file: &mut Encoder<'_, '_>) -> io::Result<()> {
        let mut db = None;
        each_key(self.checkpoint, |name, value| {
            let key = self.key(name, value)?;
            if db.replace(key.db) != Some(key.db) {
                let (len, expires) = self.sizes.get(&key.db).copied().unwrap_or_default();
                file.writer.database(key.db, len, expires)?;
            }
            if let Kind::Str(value) = key.kind {
                file.begin(&key, kind::STRING)?;
                file.string(value)?;
                file.flush()?;
            } else if let Kind::Module(value) = key.kind {
                file.module_value(&key, value.to_vec())?;
                file.flush()?;
            }
            file.step()
        })
    }
}

/// A decoded key row.
struct Key<'a> {
    db: u32,
    name: &'a [u8],
    expire_at: u64,
    kind: Kind<'a>,
}

/// The file that is being written.
struct Encoder<'a, 'o> {
    writer: Writer<&'a mut (dyn Output + 'o)>,
    /// Encoded bytes that have not been passed to the writer yet.
    piece: Vec<u8>,
    format: &'a Format,
    /// Converts the rows' times to the cluster time that the file holds.
    offset: ClockOffset,
}

impl Encoder<'_, '_> {
    fn begin(&mut self, key: &Key<'_>, kind: u8) -> io::Result<()> {
        let expire_at = self.offset.to_cluster(key.expire_at);
        self.writer.begin_key(key.db, kind, key.name, expire_at)
    }

    fn step(&mut self) -> io::Result<()> {
        if self.piece.len() >= PIECE_LEN {
            self.flush()?;
        }
        self.writer.get_mut().step()
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut parts = self.piece.chunks(PIECE_LEN);
        parts.try_for_each(|part| self.writer.raw(part))?;
        self.piece.clear();
        self.piece.shrink_to(4 * PIECE_LEN);
        Ok(())
    }

    fn raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.flush()?;
        let mut parts = bytes.chunks(PIECE_LEN);
        parts.try_for_each(|part| self.writer.raw(part))
    }

    fn string(&mut self, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > PIECE_LEN {
            put_len(&mut self.piece, bytes.len() as u64);
            return self.raw(bytes);
        }
        if self.format.compress {
            put_string(&mut self.piece, bytes);
        } else {
            put_plain(&mut self.piece, bytes);
        }
        Ok(())
    }

    /// Writes a key that holds a document or a filter, given its stored bytes.
    fn module_value(&mut self, key: &Key<'_>, stored: Vec<u8>) -> io::Result<()> {
        self.begin(key, kind::MODULE)?;
        modules::encode_value(stored, |piece| match piece {
            Piece::Encoded(bytes) => self.raw(bytes),
            Piece::String(bytes) => self.string(bytes),
        })
    }

    fn zeros(&mut self, len: u64) -> io::Result<()> {
        static ZEROS: [u8; PIECE_LEN] = [0; PIECE_LEN];
        let mut starts = (0..len).step_by(PIECE_LEN);
        starts.try_for_each(|from| self.raw(&ZEROS[..(len - from).min(PIECE_LEN as u64) as usize]))
    }
}

/// The cursors over the element rows, and over the rows of hash fields' expiry times.
struct Elements<'a> {
    ahead: Scan<'a>,
    rows: Scan<'a>,
    times_ahead: Scan<'a>,
    times: Scan<'a>,
}

impl Elements<'_> {
    fn write(
        &mut self,
        key: &Key<'_>,
        generation: u64,
        file: &mut Encoder<'_, '_>,
    ) -> io::Result<()> {
        self.rows.enter_elements(generation)?;
        let kind = match key.kind {
            Kind::Str(_) | Kind::Module(_) => return Err(corrupt()),
            Kind::LongModule { len, .. } => {
                return self.write_long_module_value(key, len as usize, file);
            }
            Kind::Long { len, .. } => return self.write_long_string(key, len, file),
            Kind::Stream(_) => return self.write_stream(key, generation, file),
            Kind::List(_) => kind::LIST,
            Kind::Set(_) => kind::SET,
            Kind::Hash(_) => kind::HASH,
            Kind::ZSet(_) => kind::ZSET_2,
        };

        let len = self.count(generation, file)?;
        if kind == kind::HASH
            && let Some(earliest) = self.earliest_time(generation, file)?
        {
            let form =
                ExpiringForm::new(file.format.target.dialect, file.offset.to_cluster(earliest));
            file.begin(key, form.kind())?;
            form.put_head(&mut file.piece, len);
            return self.write_expiring_fields(form, generation, file);
        }

        file.begin(key, kind)?;
        put_len(&mut file.piece, len);
        while let Some((name, value)) = self.rows.row() {
            match kind {
                kind::LIST => file.string(value)?,
                kind::SET => file.string(name)?,
                kind::HASH => {
                    file.string(name)?;
                    file.string(value)?;
                }
                _ => {
                    file.string(name)?;
                    let score = u64::from_be_bytes(fixed(value)?);
                    file.piece.extend_from_slice(&score.to_le_bytes());
                }
            }
            file.step()?;
            self.rows.advance()?;
        }
        Ok(())
    }

    fn count(&mut self, generation: u64, file: &mut Encoder<'_, '_>) -> io::Result<u64> {
        self.ahead.enter_elements(generation)?;
        let mut len = 0;
        while self.ahead.row().is_some() {
            len += 1;
            file.step()?;
            self.ahead.advance()?;
        }
        // Empty collections are never stored, so this is corruption. Report it here, because a
        // server that loads the file would silently skip the key.
        if len == 0 { Err(corrupt()) } else { Ok(len) }
    }

    fn earliest_time(
        &mut self,
        generation: u64,
        file: &mut Encoder<'_, '_>,
    ) -> io::Result<Option<u64>> {
        let times = &mut self.times_ahead;
        times.enter_elements(rows::expiry_generation(generation))?;
        let mut earliest = None;
        while let Some((_, at)) = times.row() {
            let at = u64::from_be_bytes(fixed(at)?);
            earliest = Some(at.min(earliest.unwrap_or(at)));
            file.step()?;
            times.advance()?;
        }
        Ok(earliest)
    }

    fn write_expiring_fields(
        &mut self,
        form: ExpiringForm,
        generation: u64,
        file: &mut Encoder<'_, '_>,
    ) -> io::Result<()> {
        let times = &mut self.times;
        times.enter_elements(rows::expiry_generation(generation))?;
        while let Some((field, value)) = self.rows.row() {
            times.skip_to(field)?;
            let at = match times.row() {
                Some((name, at)) if name == field => u64::from_be_bytes(fixed(at)?),
                _ => 0,
            };
            form.put_field(&mut file.piece, field, value, file.offset.to_cluster(at));
            file.step()?;
            self.rows.advance()?;
        }
        Ok(())
    }

    /// Writes a string that is stored in chunks. The rows omit trailing zeros, and a chunk of only
    /// zeros may have no row.
    fn write_long_string(
        &mut self,
        key: &Key<'_>,
        len: u64,
        file: &mut Encoder<'_, '_>,
    ) -> io::Result<()> {
        file.begin(key, kind::STRING)?;
        put_len(&mut file.piece, len);

        let mut written = 0;
        let mut write = |chunk: Option<Chunk>| {
            if let Some(Chunk { start, bytes }) = chunk {
                file.zeros(start as u64 - written)?;
                file.raw(&bytes)?;
                written = (start + bytes.len()) as u64;
            }
            file.step()
        };

        let mut chunks = ChunkReader::new(len as usize);
        while let Some((name, value)) = self.rows.row() {
            write(chunks.row(name, value).map_err(|_| corrupt())?)?;
            self.rows.advance()?;
        }
        write(chunks.finish())?;
        file.zeros(len - written)
    }

    /// Writes a document or a filter that is stored in chunks. It can only be converted as a whole.
    fn write_long_module_value(
        &mut self,
        key: &Key<'_>,
        len: usize,
        file: &mut Encoder<'_, '_>,
    ) -> io::Result<()> {
        modules::require_memory(len)?;
        let mut stored = vec![0; len];
        let mut copy = |chunk: Option<Chunk>| {
            if let Some(Chunk { start, bytes }) = chunk {
                let range = stored.get_mut(start..start + bytes.len());
                range.ok_or_else(corrupt)?.copy_from_slice(&bytes);
            }
            file.step()
        };

        let mut chunks = ChunkReader::new(len);
        while let Some((name, value)) = self.rows.row() {
            copy(chunks.row(name, value).map_err(|_| corrupt())?)?;
            self.rows.advance()?;
        }
        copy(chunks.finish())?;
        file.module_value(key, stored)
    }

    /// Writes a stream. Its listpack nodes are encoded twice, first only to count them, because RDB
    /// stores the number of nodes before the nodes.
    fn write_stream(
        &mut self,
        key: &Key<'_>,
        generation: u64,
        file: &mut Encoder<'_, '_>,
    ) -> io::Result<()> {
        let target = file.format.target;
        let dialect = target.dialect;
        let limits = file.format.limits;

        self.ahead.enter_elements(generation)?;
        let mut nodes = 0;
        read_stream(&mut self.ahead, &limits, |entries| {
            if let Some(entries) = entries {
                nodes += stream::put_nodes(entries, dialect, &limits, &mut Vec::new());
            }
            file.step()
        })?;

        file.begin(key, target.stream_kind())?;
        put_len(&mut file.piece, nodes);
        let mut len = 0;
        let mut first = None::<Id>;
        let rest = read_stream(&mut self.rows, &limits, |entries| {
            if let Some(entries) = entries {
                len += entries.len() as u64;
                first = first.or(entries.first());
                stream::put_nodes(entries, dialect, &limits, &mut file.piece);
            }
            file.step()
        })?;

        let rest = match file.offset.value_to_cluster(ValueRef::Stream(&rest)) {
            Some(Value::Stream(converted)) => converted,
            _ => rest,
        };
        stream::put_tail_for(target, &rest, len, first.unwrap_or(0), &mut file.piece);
        Ok(())
    }
}

/// Reads a stream's rows. Calls `step` with `None` after each row, and with a few entries at a
/// time. The returned `Stream` has the header and consumer groups, but only the last few entries.
fn read_stream(
    rows: &mut Scan<'_>,
    limits: &Limits,
    mut step: impl FnMut(Option<&Stream>) -> io::Result<()>,
) -> io::Result<Stream> {
    let mut stream = Stream::new();
    let mut bytes = 0;
    let mut growth = Growth::default();

    while let Some((name, value)) = rows.row() {
        // Pass on the entries read so far and start a new `Stream`. This loses no consumer groups,
        // because their rows come after the last entry.
        if name.first() == Some(&streams::ENTRY) && bytes >= PIECE_LEN {
            step(Some(&stream))?;
            let header = stream.header;
            stream = Stream::new();
            bytes = 0;
            stream.header = header;
        }

        if name.first() >= Some(&streams::GROUP) {
            growth.add(name.len() + value.len())?;
        }
        streams::load_row(&mut stream, name, value, limits).ok_or_else(corrupt)?;
        bytes += name.len() + value.len();
        step(None)?;
        rows.advance()?;
    }

    step(Some(&stream))?;
    Ok(stream)
}
