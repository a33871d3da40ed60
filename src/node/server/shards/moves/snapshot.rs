//! Turns the moving keys in a checkpoint of the store into the mutations that create them.
//!
//! Invariant: no value is built in memory, apart from the consumer groups of one stream. A key of
//! any size therefore leaves in small chunks, without the engine's lock.

use std::io;
use std::sync::Arc;

use anyhow::{Context, ensure};
use tokio::sync::{mpsc, oneshot};

use pontoon_common::background;
use pontoon_engine::EngineState;
use pontoon_engine::shard::build_stream;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::Writer;
use pontoon_keyspace::owners::{Owner, Owners, generation_of};
use pontoon_keyspace::rdb::budget::Growth;
use pontoon_keyspace::rows::{self, Kind};
use pontoon_keyspace::streams;
use pontoon_keyspace::strings::{self, ChunkReader};
use pontoon_keyspace::types::{Limits, Stream};

use super::backlog::{CHUNK_LEN, CODE_TABLES, Chunk, Filter};
use crate::Server;
use crate::limits::REPLICA_SORT_MAX;
use crate::replicas::scan::{Databases, Scan, corrupt, each_key, fixed};
use crate::replicas::{Checkpoint, KeyFile, Scratch};

/// The chunks that may wait between the reading thread and the link.
const QUEUE_LEN: usize = 16;

/// The chunks of a checkpoint that another thread is reading. It stops when this is dropped.
pub(super) struct Snapshot {
    chunks: mpsc::Receiver<Chunk>,
    result: tokio::task::JoinHandle<anyhow::Result<()>>,
}

impl Snapshot {
    /// Starts a checkpoint of exactly the batches that `core` has committed.
    pub(super) fn begin(
        server: &Server,
        core: &EngineState,
        scratch: Arc<Scratch>,
        filter: Filter,
    ) -> anyhow::Result<Snapshot> {
        let source = server.replicas.source()?;
        let (_, committed) = core.committed_digest();
        let (done, digest) = oneshot::channel();
        source.checkpoints.begin(
            &scratch.checkpoint(),
            Box::new(|digest| drop(done.send(digest))),
        );

        // The simulation has no threads, so it reads everything at once.
        let queue_len = if background::one_thread() {
            u32::MAX as usize
        } else {
            QUEUE_LEN
        };
        let (sender, chunks) = mpsc::channel(queue_len);
        let result = tokio::spawn(async move {
            ensure!(
                digest.await?? == committed,
                "the checkpoint is not of the committed data"
            );
            let read = move || {
                let mut encoder = Encoder {
                    filter,
                    writer: Writer::default(),
                    sender,
                };
                let checkpoint = source.checkpoints.open(&scratch.checkpoint())?;
                let result = encoder.write_all(&*checkpoint, &scratch);
                drop(checkpoint);
                scratch.remove_checkpoint();
                result
            };
            background::blocking(read)
                .await?
                .context("cannot read the checkpoint")
        });
        Ok(Snapshot { chunks, result })
    }

    /// Returns `None` after the last chunk. This is cancel safe.
    pub(super) async fn next(&mut self) -> anyhow::Result<Option<Chunk>> {
        match self.chunks.recv().await {
            Some(chunk) => Ok(Some(chunk)),
            None => (&mut self.result).await?.map(|()| None),
        }
    }
}

struct Encoder {
    filter: Filter,
    writer: Writer,
    sender: mpsc::Sender<Chunk>,
}

impl Encoder {
    fn put(&mut self, mutation: Mutation<'_>) -> io::Result<()> {
        self.filter
            .shift
            .mutation_to_cluster(mutation)
            .append_to(&mut self.writer);
        self.flush(CHUNK_LEN)
    }

    fn flush(&mut self, len_min: usize) -> io::Result<()> {
        let Some(chunk) = Chunk::take(&mut self.writer, len_min) else {
            return Ok(());
        };
        let is_sent = match self.sender.try_send(chunk) {
            Err(mpsc::error::TrySendError::Full(chunk)) => self.sender.blocking_send(chunk).is_ok(),
            sent => sent.is_ok(),
        };
        is_sent.then_some(()).ok_or_else(aborted)
    }

    fn write_all(&mut self, checkpoint: &dyn Checkpoint, scratch: &Scratch) -> io::Result<()> {
        for table in CODE_TABLES {
            let mut entries = Scan::of(checkpoint, &[rows::SYSTEM, table])?;
            while let Some((name, value)) = entries.row() {
                self.put(Mutation::SystemPut { table, name, value })?;
                entries.advance()?;
            }
        }

        let databases = Databases::read(checkpoint)?;

        // Keys with elements are sorted into the order of those, so that all cursors move forward.
        let mut owners = Owners::new(REPLICA_SORT_MAX, KeyFile::new(scratch));
        each_key(checkpoint, |name, row| {
            background::step();
            let (db, key) = databases.split(name)?;
            if self.sender.is_closed() {
                return Err(aborted());
            }
            if !self.filter.includes(key) {
                return Ok(());
            }

            let (expire_at, kind) = rows::read_key(row).ok_or_else(corrupt)?;
            match generation_of(&kind) {
                Some(generation) => owners.push(Owner {
                    generation,
                    row_key: name.to_vec(),
                    row_value: row.to_vec(),
                }),
                None => self.write_short_value(db, key, &kind, expire_at),
            }
        })?;
        owners.finish();

        let mut elements = Scan::new(checkpoint);
        let mut times = Scan::new(checkpoint);
        owners.each(|owner| {
            scratch.check_space()?;
            elements.enter_elements(owner.generation)?;
            let (expire_at, kind) = rows::read_key(&owner.row_value).ok_or_else(corrupt)?;
            let (db, key) = databases.split(&owner.row_key)?;

            self.write_elements(db, key, &kind, &mut elements)?;
            if let Kind::Hash(generation) = kind {
                times.enter_elements(rows::expiry_generation(generation))?;
                self.write_field_expiries(db, key, &mut times)?;
            }
            self.write_expiry(db, key, expire_at)
        })?;
        self.flush(1)
    }

    fn write_short_value(
        &mut self,
        db: u32,
        key: &[u8],
        kind: &Kind<'_>,
        expire_at: u64,
    ) -> io::Result<()> {
        match *kind {
            Kind::Str(value) => self.put(Mutation::StrSet {
                db,
                key,
                expire_at,
                value,
            }),
            Kind::Module(value) => {
                self.put(Mutation::ModuleSet { db, key, value })?;
                self.write_expiry(db, key, expire_at)
            }
            _ => Err(corrupt()),
        }
    }

    fn write_expiry(&mut self, db: u32, key: &[u8], at: u64) -> io::Result<()> {
        match at {
            0 => Ok(()),
            _ => self.put(Mutation::Expire { db, key, at }),
        }
    }

    fn write_elements(
        &mut self,
        db: u32,
        key: &[u8],
        kind: &Kind<'_>,
        rows: &mut Scan<'_>,
    ) -> io::Result<()> {
        match *kind {
            Kind::Long { len, .. } => return self.write_long_value(db, key, len, false, rows),
            Kind::LongModule { len, .. } => return self.write_long_value(db, key, len, true, rows),
            Kind::Stream(_) => return self.write_stream(db, key, rows),
            // An empty collection is never stored.
            _ if rows.row().is_none() => return Err(corrupt()),
            _ => {}
        }

        while let Some((name, value)) = rows.row() {
            self.put(match kind {
                Kind::List(_) => Mutation::ListPush {
                    db,
                    key,
                    front: false,
                    value,
                },
                Kind::Set(_) => Mutation::SetAdd {
                    db,
                    key,
                    member: name,
                },
                Kind::Hash(_) => Mutation::HashSet {
                    db,
                    key,
                    field: name,
                    value,
                },
                _ => Mutation::ZSetAdd {
                    db,
                    key,
                    score: f64::from_be_bytes(fixed(value)?),
                    member: name,
                },
            })?;
            background::step();
            rows.advance()?;
        }
        Ok(())
    }

    fn write_field_expiries(&mut self, db: u32, key: &[u8], rows: &mut Scan<'_>) -> io::Result<()> {
        while let Some((field, at)) = rows.row() {
            let at = u64::from_be_bytes(fixed(at)?);
            self.put(Mutation::HashExpire { db, key, field, at })?;
            rows.advance()?;
        }
        Ok(())
    }

    /// Writes a string, document or filter that is stored in chunks, which omit zeros.
    fn write_long_value(
        &mut self,
        db: u32,
        key: &[u8],
        len: u64,
        is_module: bool,
        rows: &mut Scan<'_>,
    ) -> io::Result<()> {
        // The value gets its full length first, so that it is not copied as it grows.
        let last_byte = Mutation::StrRange {
            db,
            key,
            offset: len - 1,
            bytes: &[0],
        };
        if !is_module {
            self.put(last_byte)?;
        }

        let mut write = |chunk: Option<strings::Chunk>| match chunk {
            // The first byte of a module's value names its type.
            Some(strings::Chunk { start: 0, bytes }) if is_module => {
                self.put(Mutation::ModuleSet {
                    db,
                    key,
                    value: &bytes,
                })?;
                self.put(last_byte)
            }
            Some(strings::Chunk { start, bytes }) => self.put(Mutation::StrRange {
                db,
                key,
                offset: start as u64,
                bytes: &bytes,
            }),
            None => Ok(()),
        };

        let mut chunks = ChunkReader::new(len as usize);
        while let Some((name, value)) = rows.row() {
            write(chunks.row(name, value).map_err(|_| corrupt())?)?;
            rows.advance()?;
        }
        write(chunks.finish())
    }

    fn write_stream(&mut self, db: u32, key: &[u8], rows: &mut Scan<'_>) -> io::Result<()> {
        let limits = Limits::default();
        let mut stream = Stream::new();
        let mut growth = Growth::default();
        while let Some((name, value)) = rows.row() {
            if name.first() >= Some(&streams::GROUP) {
                growth.add(name.len() + value.len())?;
            }
            streams::load_row(&mut stream, name, value, &limits).ok_or_else(corrupt)?;

            // An entry leaves at once. Only the header and the groups stay for the end.
            if let Some(id) = stream.first() {
                let fields = stream.remove(id).ok_or_else(corrupt)?;
                self.put(Mutation::StreamAdd {
                    db,
                    key,
                    id,
                    fields: &fields,
                })?;
            }
            rows.advance()?;
        }
        build_stream((db, key), &stream, &mut |mutation| self.put(mutation))
    }
}

fn aborted() -> io::Error {
    io::Error::other("the move was aborted")
}
