//! The full sync of REPLICAOF: the source's data is received and validated completely, and only
//! then replaces the service's data.
//!
//! Invariants: a copy that cannot be loaded is detected before any existing data is deleted. A key
//! whose value Pontoon cannot hold is skipped, and counted as an unapplied change. During the load
//! the data is marked as partial. The last batch clears that mark and records the replication
//! offset. If this node fails before then, the next primary starts the sync again.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use anyhow::{Context, anyhow, ensure};

use pontoon_engine::command::batch::Savepoint;
use pontoon_engine::command::generic;
use pontoon_engine::{EngineState, Guard};
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::rdb::{Item, Reader};
use pontoon_keyspace::types::Limits;
use pontoon_psync::{Change, Source};

use super::State;
use super::follower::{Follower, keep, keep_copying, record_unapplied};
use super::guard::{Hold, failed};
use crate::limits::FOLLOW_PIECE_LEN;

/// Bytes between disk and reader.
const BUFFER: usize = 1024 * 1024;
/// Bytes of a copy after which is told how far it is, and looked whether there is room for more.
const PROGRESS_INTERVAL_BYTES: u64 = 256 * 1024;

impl Follower {
    /// Takes a copy of the source's data, which are about to come, in place of the service's.
    pub fn copy(&mut self, source: &mut Source) -> anyhow::Result<()> {
        let copy = source.copy_begins()?;
        self.hold.note(|link| {
            link.state = State::Sync;
            link.copy = (copy.len, 0);
        });
        // It has no name: whatever becomes of this process, nothing of it stays.
        let mut file = tempfile::tempfile_in(&self.folder).with_context(|| {
            format!(
                "cannot create a temporary file in {}",
                self.folder.display()
            )
        })?;
        let db = receive(&self.hold, source, &file).context("full sync failed")?;
        file.rewind()?;
        source.copy_ends(&copy, db)?;
        if let Err(error) = self.load(source, &file) {
            // A part of it is of use to nobody.
            if let Ok(mut core) = self.hold.engine() {
                super::empty(&mut core.ctx(0)).map_err(failed)?;
            }
            return Err(error.context("cannot load the source's data"));
        }
        source.applied()
    }

    fn load(&mut self, source: &mut Source, file: &File) -> anyhow::Result<()> {
        let hold = self.hold.clone();
        let limits = {
            let mut core = hold.engine()?;
            super::empty(&mut core.ctx(0)).map_err(failed)?;
            keep_copying(&mut core)?;
            // Who reads this service's own stream begins anew, too.
            hold.server.replicas.end();
            core.ks.limits
        };
        let mut reader = Reader::new(BufReader::with_capacity(BUFFER, file), limits)?;
        let mut pen = Pen::new(&hold);
        while let Some(item) = reader.next_item()? {
            source.alive()?;
            match item {
                // Also one whose time has come: the source says when it goes.
                Item::Key(key) => {
                    let at = (key.db, &key.key[..]);
                    generic::build(at, &key.value, key.expire_at, &mut |m| {
                        source.alive()?;
                        pen.write(&m)
                    })?;
                    let core = pen.core()?;
                    generic::used(at, key.idle, key.freq, &mut core.ctx(key.db));
                }
                Item::Function(code) => {
                    let words: [&[u8]; 4] = [b"FUNCTION", b"LOAD", b"REPLACE", &code];
                    let change = Change {
                        db: 0,
                        words: words.map(<[u8]>::to_vec).into(),
                        within: false,
                    };
                    self.change(pen.core()?, &change)?;
                }
                Item::Unsupported(value) => {
                    let why = format!("{} in database {}", value.why, value.db);
                    record_unapplied(pen.piece()?, &[b"key", &value.key], &why);
                }
                Item::Dropped { what, .. } => self.log_dropped(what),
                Item::ModuleAux(name) => {
                    tracing::warn!(module = %name, "skipped a module's auxiliary data");
                }
                Item::About { .. } | Item::Size { .. } | Item::Empty { .. } => {}
            }
        }
        let core = pen.core()?;
        super::forget(&mut core.ctx(0)).map_err(failed)?;
        keep(core, source.place())?;
        pen.end()
    }
}

/// Writes the copy to a file as it comes, and reads it through; the database that the stream behind it begins in.
fn receive(hold: &Hold, source: &mut Source, file: &File) -> anyhow::Result<u32> {
    let databases = hold.engine()?.ks.selectable();
    let mut tee = Tee {
        hold,
        source,
        file: BufWriter::with_capacity(BUFFER, file),
        len: 0,
        looked: 0,
    };
    let mut reader = Reader::new(&mut tee, Limits::default())?;
    let mut needs_version_2 = false;
    while let Some(item) = reader.next_item()? {
        if let Item::Key(key) = item {
            ensure!(
                key.db < databases,
                "the source uses database {}, but the service has only {databases}; raise that with CONFIG SET databases",
                key.db
            );
            needs_version_2 |= key.value.view().needs_version_2();
        }
    }
    if needs_version_2 {
        let needed = version::FIELD_EXPIRY.max(version::UNOWNED_PENDING);
        let in_force = hold.engine()?.ctx(0).require_cluster_version(needed);
        in_force
            .map_err(failed)
            .context("the source has expiring hash fields or pending entries without a consumer")?;
    }
    let db = reader.stream_db();
    tee.file.flush()?;
    Ok(db)
}

/// Gives what the source sends, and writes it down.
struct Tee<'a> {
    hold: &'a Hold,
    source: &'a mut Source,
    file: BufWriter<&'a File>,
    len: u64,
    looked: u64,
}

impl Read for Tee<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(out)?;
        self.file.write_all(&out[..count])?;
        self.len += count as u64;
        let counters = &self.hold.server.counters;
        counters.source_bytes.fetch_add(count as u64, Relaxed);
        if self.len - self.looked >= PROGRESS_INTERVAL_BYTES {
            self.looked = self.len;
            let disk = self.hold.disk();
            disk.map_err(io::Error::other)?;
            self.hold.note(|link| {
                link.copy.1 = self.len;
                link.heard = Some(Instant::now());
            });
        }
        Ok(count)
    }
}

/// Writes to the engine piece by piece, each a batch of its own, while the one before is committed.
struct Pen<'a> {
    hold: &'a Hold,
    core: Option<(Guard<'a>, Savepoint)>,
    /// The last piece.
    before: u64,
}

impl<'a> Pen<'a> {
    fn new(hold: &'a Hold) -> Pen<'a> {
        Pen {
            hold,
            core: None,
            before: 0,
        }
    }

    /// The engine, to write one thing more.
    fn core(&mut self) -> anyhow::Result<&mut EngineState> {
        if self.core.is_none() {
            self.hold.wait_for_memory(3 * FOLLOW_PIECE_LEN)?;
            let core = self.hold.engine()?;
            self.hold.room(&core)?;
            let mark = core.mark();
            self.core = Some((core, mark));
        }
        let (core, _) = self
            .core
            .as_mut()
            .ok_or_else(|| anyhow!("the engine lock is not held"))?;
        Ok(core)
    }

    fn write(&mut self, m: &Mutation<'_>) -> anyhow::Result<()> {
        let apply = |core: &mut EngineState| core.ctx(0).apply(*m);
        self.piece()?.within_budget(apply).map_err(failed)
    }

    /// The engine, in a new piece if the current one is full.
    fn piece(&mut self) -> anyhow::Result<&mut EngineState> {
        if let Some((core, mark)) = &self.core
            && core.bytes_since(mark) >= FOLLOW_PIECE_LEN
        {
            let batch = core.batch();
            self.core = None;
            self.hold
                .committed(std::mem::replace(&mut self.before, batch))?;
        }
        self.core()
    }

    /// All is written: returns when it is committed.
    fn end(mut self) -> anyhow::Result<()> {
        let last = self
            .core
            .take()
            .map_or(self.before, |(core, _)| core.batch());
        self.hold.committed(last)
    }
}
