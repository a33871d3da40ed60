//! Runs the search commands, and gives them their access to the keys and the definitions.
//!
//! Invariant: a reply waits for the commit of every change that could affect it.

use std::time::Duration;

use pontoon_common::fault_injection;
use pontoon_keyspace::Keys;
use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::indexing;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::system::Table;
use pontoon_module::{Error, ScratchCheck};
use pontoon_resp::ReplyBuffer;
use pontoon_search::{Document, Host, Source};

use super::FIRST_SLICE;
use super::database::Database;
use crate::EngineState;
use crate::command::modules::{check_scratch, to_command_error, to_module_error};
use crate::command::settings::notify;
use crate::command::table::{Runner, Spec};
use crate::command::{Args, CommandError, Ctx};

/// The default of the setting `search-timeout`.
const TIME_LIMIT: Duration = Duration::from_millis(500);

/// Whether [`execute`] runs this command.
#[inline]
pub fn handles(spec: &Spec) -> bool {
    matches!(spec.runner, Some(Runner::Search(_)))
}

/// Whether a command can run now. If it needs an index that is still being built, the caller should
/// release the lock and ask again.
pub fn is_ready(state: &mut EngineState, db: u32, args: &[impl AsRef<[u8]>]) -> bool {
    let is = |at: usize, word: &str| {
        let arg = args.get(at);
        arg.is_some_and(|arg| arg.as_ref().eq_ignore_ascii_case(word.as_bytes()))
    };
    let reads = is(0, "ft.search") || is(0, "ft.aggregate") || is(0, "ft.tagvals");
    let deletes = is(0, "ft.dropindex") && is(2, "dd") || is(0, "ft.drop") && !is(2, "keepdocs");
    let Some(name) = args.get(1).filter(|_| reads || deletes) else {
        return true;
    };

    state.activate_indexes();
    state.update_indexes();
    if state.indexes.worker.is_none() {
        state.indexes.build(&state.ks, FIRST_SLICE);
    }

    let indexes = state.indexes.by_slot.get(&indexing::slot_of(&state.ks, db));
    indexes.is_none_or(|indexes| !indexes.catalog.is_index_building(name.as_ref()))
}

/// Runs a search command. `identify` enters the client and its database in the context. Returns the
/// batch that the reply must wait for, and the result.
pub fn execute(
    state: &mut EngineState,
    identify: impl FnOnce(&mut Ctx<'_>),
    spec: &Spec,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> (u64, Result<(), CommandError>) {
    let Some(Runner::Search(handler)) = spec.runner else {
        unreachable!("{} is not a search command", spec.full_name);
    };

    state.activate_indexes();
    state.update_indexes();
    let used_bytes = state.memory();
    let committed = state.committed;

    // The context borrows the whole state, so the indexes leave it while the command runs. If the
    // command panics, they stay inactive, and the next search builds them again.
    state.indexes.is_active = false;
    let mut by_slot = std::mem::take(&mut state.indexes.by_slot);
    let mut ctx = state.ctx(0);
    identify(&mut ctx);
    let slot = indexing::slot_of(ctx.ks, ctx.db);
    let mut none = Default::default();
    let indexes = by_slot.get_mut(&slot).unwrap_or(&mut none);

    let last_batch = indexes.last_batch;
    ctx.wait = ctx.gate.database(ctx.db);
    if last_batch > committed && !fault_injection::is("search-before-commit") {
        ctx.wait = ctx.wait.max(last_batch);
    }

    let mut request = Request {
        ctx,
        spec,
        args,
        slot,
        used_bytes,
        observed_expiry: false,
    };
    let result = request
        .ctx
        .require_cluster_version(version::MODULES)
        .and_then(|()| {
            handler(&mut indexes.catalog, &mut request, args, out).map_err(to_command_error)
        });

    // A key that the reply treats as expired must not return under the next primary's clock. The
    // commit of a batch with the current time ensures that.
    let mut wait = request.ctx.wait;
    if request.observed_expiry && state.is_primary() {
        wait = state.force_proposal();
    }

    state.indexes.by_slot = by_slot;
    state.indexes.is_active = true;
    state.indexes.recount_bytes();
    (wait, result)
}

/// Drops the indexes and aliases of one database, or of all, as a flush does in Redis.
pub fn drop_definitions(ctx: &mut Ctx<'_>, db: Option<u32>) -> Result<(), CommandError> {
    let names = indexing::entry_names(ctx.ks, db);
    names.iter().try_for_each(|name| {
        let table = Table::Indexes as u8;
        ctx.mutate(Mutation::SystemDel { table, name })
    })
}

struct Request<'a> {
    ctx: Ctx<'a>,
    spec: &'a Spec,
    args: Args<'a>,
    slot: u32,
    /// The bytes that count toward `maxmemory`.
    used_bytes: u64,
    observed_expiry: bool,
}

impl Request<'_> {
    /// Estimates how many of the database's bytes the eviction policy could free.
    fn evictable_bytes(&self) -> u64 {
        let size = self.ctx.ks.db_size(self.ctx.db);
        match self.ctx.settings.eviction.policy {
            Policy::NoEviction => 0,
            Policy::AllKeysLru | Policy::AllKeysLfu | Policy::AllKeysRandom => size.bytes,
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
        self.database().read(key, visit);
    }

    fn scan(&self, cursor: u64, count: usize, visit: &mut dyn FnMut(&[u8])) -> u64 {
        self.database().scan(cursor, count, visit)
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

    fn time_limit(&self) -> Duration {
        let setting = self.ctx.settings.shown.get("search-timeout");
        let ms = setting.and_then(|ms| ms.parse().ok());
        ms.map_or(TIME_LIMIT, Duration::from_millis)
    }

    fn scratch_check(&self) -> ScratchCheck {
        check_scratch
    }

    fn check_access(&mut self, prefix: &[u8], write: bool) -> Result<(), Error> {
        let user = self.ctx.user.as_ref();
        if user.is_none_or(|user| user.covers_prefix(self.spec, self.args, prefix, write)) {
            return Ok(());
        }

        let access = if write { "write" } else { "read" };
        Err(Error::text(format!(
            "NOPERM the user needs {access} access to every key under the index's prefixes"
        )))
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

    fn record_use(&mut self, key: &[u8]) {
        self.ctx.find_write(key);
    }
}
