//! Gives a search command that runs under the engine's lock its access to keys and definitions.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use pontoon_keyspace::KeyRef;
use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::hints::Hints;
use pontoon_keyspace::indexing;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::system::Table;
use pontoon_module::{Error, ScratchCheck};
use pontoon_search::{
    Checkpoint, Cursors, Document, Host, Scan, Slots, Source, TIMED_OUT, Timer, Writer,
};

use super::database::Database;
use super::timer::wall_timer;
use super::{cursor_bytes_max, shards};
use crate::command::modules::{check_scratch, to_module_error};
use crate::command::settings::notify;
use crate::command::table::Spec;
use crate::command::{Args, CommandError, Ctx};

const _: () = assert!(pontoon_search::CLUSTER_VERSION_OF_ADDITIONS == version::INDEX_OPTIONS);

pub(super) struct Request<'a> {
    pub(super) ctx: Ctx<'a>,
    pub(super) spec: &'a Spec,
    pub(super) args: Args<'a>,
    pub(super) slot: u32,
    /// The bytes that count toward `maxmemory`.
    pub(super) used_bytes: u64,
    /// How long the command may hold the lock. TIMEOUT can only lower this.
    pub(super) time_limit: Duration,
    pub(super) is_atomic: bool,
    pub(super) cursors: &'a Cursors,
    pub(super) observed_expiry: bool,
    /// Present for a query that can start again on another thread. Such a query fails at its first
    /// document that is on disk, and sets this.
    pub(super) needs_disk: Option<Rc<Cell<bool>>>,
    /// Present for a query that can continue on another thread.
    pub(super) checkpoints: Option<RefCell<Vec<Checkpoint>>>,
}

impl Request<'_> {
    /// Estimates how many of the database's bytes the eviction policy could free.
    fn evictable_bytes(&self) -> u64 {
        let size = self.ctx.ks.db_size(self.ctx.db);
        match self.ctx.settings.eviction.policy {
            Policy::NoEviction => 0,
            policy if !policy.volatile() => size.bytes,
            _ => size.bytes / size.keys.max(1) as u64 * size.expiring as u64,
        }
    }

    fn database(&self) -> Database<'_> {
        Database {
            keyspace: self.ctx.ks,
            db: self.ctx.db,
        }
    }
}

impl Source for Request<'_> {
    fn read(&self, key: &[u8], visit: &mut dyn FnMut(Document<'_>)) {
        let is_cold = || matches!(self.ctx.ks.key(self.ctx.db, key), Some(KeyRef::Cold(_)));
        match &self.needs_disk {
            Some(needs_disk) if is_cold() => needs_disk.set(true),
            _ => self.database().read(key, visit),
        }
    }
}

impl Scan for Request<'_> {
    fn scan_while(&self, cursor: u64, visit: &mut dyn FnMut(&[u8]) -> bool) -> u64 {
        self.database().scan_while(cursor, visit)
    }

    fn key_count(&self) -> usize {
        self.database().key_count()
    }
}

impl Host for Request<'_> {
    fn now_ms(&self) -> u64 {
        let is_suspended = self.ctx.source || self.ctx.ks.is_expiry_suspended(self.ctx.now);
        if is_suspended { 0 } else { self.ctx.now }
    }

    fn observed_expiry(&mut self) {
        self.observed_expiry = true;
    }

    fn start_timer(&self, requested: Option<Duration>) -> Timer {
        let timer = wall_timer(requested.unwrap_or(Duration::MAX).min(self.time_limit));
        match self.needs_disk.clone() {
            Some(needs_disk) => Box::new(move || {
                if needs_disk.get() {
                    return Err(TIMED_OUT);
                }
                timer()
            }),
            None => timer,
        }
    }

    fn save_checkpoint(&self, checkpoint: Checkpoint) {
        if let Some(checkpoints) = &self.checkpoints {
            checkpoints.borrow_mut().push(checkpoint);
        }
    }

    fn hidden_slots(&self) -> Option<Slots> {
        shards::hidden_slots(self.ctx.ks)
    }

    fn cursors(&self) -> &Cursors {
        self.cursors
    }

    fn cursor_bytes_max(&self) -> usize {
        cursor_bytes_max()
    }

    fn scratch_check(&self) -> ScratchCheck {
        check_scratch
    }

    fn check_access(&mut self, prefix: &[u8], write: bool) -> Result<(), Error> {
        let user = self.ctx.user.as_ref();
        if user
            .is_none_or(|user| user.covers_prefix(self.spec, self.args, self.ctx.db, prefix, write))
        {
            return Ok(());
        }

        let access = if write { "write" } else { "read" };
        Err(Error::text(format!(
            "NOPERM the user needs {access} access to every key under the index's prefixes"
        )))
    }

    fn record_uses(&mut self, keys: &[&[u8]]) {
        Hints::default().prefetch(self.ctx.ks, self.ctx.db, keys.iter().copied());
        for key in keys {
            self.ctx.find_write(key);
        }
    }

    fn writer(&mut self) -> Option<&mut dyn Writer> {
        Some(self)
    }
}

impl Writer for Request<'_> {
    fn is_atomic(&self) -> bool {
        self.is_atomic
    }

    fn check_upgraded(&mut self) -> Result<(), Error> {
        self.ctx
            .require_cluster_version(version::INDEX_OPTIONS)
            .map_err(to_module_error)
    }

    fn supports_quantization(&self) -> bool {
        self.ctx.ks.system.cluster_version() >= version::QUANTIZED_VECTORS
    }

    fn check_room(&self, bytes: usize) -> Result<(), Error> {
        let maxmemory = self.ctx.settings.maxmemory;
        // A cache is always full, so an index may displace up to half of its keys.
        let room = maxmemory.saturating_sub(self.used_bytes) + self.evictable_bytes() / 2;

        if maxmemory == 0 || bytes as u64 <= room {
            return Ok(());
        }
        if self.ctx.source {
            // Replication retries after this error, and would skip the command after any other.
            return Err(to_module_error(CommandError::NO_MEMORY));
        }
        Err(Error::text(format!(
            "OOM the index needs about {bytes} bytes, but maxmemory leaves room for {room}: index \
             fewer fields, delete keys or choose a larger size"
        )))
    }

    fn put_definition(&mut self, name: &[u8], value: &[u8]) -> Result<(), Error> {
        shards::check_room_for_definition(self.ctx.ks, name.len() + value.len())?;

        let mutation = Mutation::SystemPut {
            table: Table::Indexes as u8,
            name: &indexing::entry_name(self.slot, name),
            value,
        };
        self.ctx.mutate(mutation).map_err(to_module_error)
    }

    fn delete_definition(&mut self, name: &[u8]) -> Result<(), Error> {
        let mutation = Mutation::SystemDel {
            table: Table::Indexes as u8,
            name: &indexing::entry_name(self.slot, name),
        };
        self.ctx.mutate(mutation).map_err(to_module_error)
    }

    fn delete_key(&mut self, key: &[u8]) -> Result<(), Error> {
        if self.ctx.delete(key).map_err(to_module_error)? {
            self.ctx.notify(notify::GENERIC, "del", key);
        }
        Ok(())
    }
}
