//! Writes the keys of a copy or a file to the engine, in batches of limited size. It fills one batch
//! while the previous one commits.
//!
//! Invariant: whoever gets the engine from a [`BatchWriter`] sees all keys that it has been given.

use anyhow::anyhow;

use pontoon_engine::command::batch::Savepoint;
use pontoon_engine::command::generic;
use pontoon_engine::{EngineState, Guard};
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::evict;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::rdb::file::Key;
use pontoon_keyspace::whole::{self, NewKeys};

use super::guard::{EngineAccess, to_anyhow};
use crate::limits::FOLLOW_PIECE_LEN;

pub(super) struct BatchWriter<'a> {
    access: &'a EngineAccess,
    core: Option<(Guard<'a>, Savepoint)>,
    /// The number of the previous batch.
    previous_batch: u64,
    /// The keys that are not in the engine yet, and their size when the engine was last locked.
    new_keys: Option<(NewKeys, u64)>,
}

impl<'a> BatchWriter<'a> {
    pub(super) fn new(access: &'a EngineAccess) -> BatchWriter<'a> {
        BatchWriter {
            access,
            core: None,
            previous_batch: 0,
            new_keys: None,
        }
    }

    /// Creates a key whose value was decoded with the keyspace's limits. A large value takes
    /// several batches, during which `keep_alive` is called.
    pub(super) fn put_key(
        &mut self,
        key: Key,
        mut keep_alive: impl FnMut() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if !matches!(&self.new_keys, Some((keys, _)) if keys.db() == key.db) {
            let core = self.core_with_room()?;
            // The limit would not see the keys before they are installed.
            let keys = NewKeys::for_database(&core.ks, key.db);
            let keys = keys.filter(|_| core.settings.maxmemory == 0);
            self.new_keys = keys.map(|keys| (keys, 0));
        }
        if self.new_keys.is_some() {
            return self.collect(key);
        }

        let at = (key.db, &key.key[..]);
        let value = key.value.view();
        let is_new = self.core()?.ks.key(key.db, &key.key).is_none();
        if is_new && whole::can_put(value) && value.data_bytes() <= FOLLOW_PIECE_LEN {
            let put = |core: &mut EngineState| {
                let mut ctx = core.ctx(key.db);
                ctx.put_value(&key.key, key.value, key.expire_at)
            };
            self.core()?.within_budget(put).map_err(to_anyhow)?;
        } else {
            generic::build(at, value, key.expire_at, &mut |mutation| {
                keep_alive()?;
                self.write(&mutation)
            })?;
        }
        generic::used(at, key.idle, key.freq, &mut self.core()?.ctx(key.db));
        Ok(())
    }

    /// Adds a key to `new_keys`.
    fn collect(&mut self, key: Key) -> anyhow::Result<()> {
        let ctx = self.lock()?.ctx(key.db);
        let access = generic::access_of(key.idle, key.freq, &ctx)
            .unwrap_or_else(|| evict::initial_access(ctx.now, &ctx.settings.eviction));
        drop(ctx);

        if let Some((keys, bytes_at_lock)) = &mut self.new_keys {
            keys.add(&key.key, key.value, key.expire_at, access);
            if keys.bytes() > *bytes_at_lock + FOLLOW_PIECE_LEN as u64 {
                *bytes_at_lock = keys.bytes();
                self.core = None;
            }
        }
        Ok(())
    }

    /// Returns the locked engine state.
    pub(super) fn core(&mut self) -> anyhow::Result<&mut EngineState> {
        let new_keys = self.new_keys.take();
        let core = self.lock()?;
        if let Some((keys, _)) = new_keys {
            core.ctx(0).install(keys)?;
            core.force_proposal();
        }
        Ok(core)
    }

    /// If this writer does not hold the engine's lock yet, takes it and checks that there is enough
    /// memory and disk space.
    fn lock(&mut self) -> anyhow::Result<&mut EngineState> {
        if self.core.is_none() {
            self.access.wait_for_memory(3 * FOLLOW_PIECE_LEN)?;
            let core = self.access.engine()?;
            self.access.check_capacity(&core)?;
            let mark = core.savepoint();
            self.core = Some((core, mark));
        }

        let (core, _) = self
            .core
            .as_mut()
            .ok_or_else(|| anyhow!("the engine lock is not held"))?;
        Ok(core)
    }

    fn write(&mut self, mutation: &Mutation<'_>) -> anyhow::Result<()> {
        let apply = |core: &mut EngineState| {
            let mutation = ClockOffset::of(&core.ks).mutation_to_internal(*mutation);
            core.ctx(0).mutate(mutation)
        };
        self.core_with_room()?
            .within_budget(apply)
            .map_err(to_anyhow)
    }

    /// Like `core`, but starts a new batch if the current one is full.
    pub(super) fn core_with_room(&mut self) -> anyhow::Result<&mut EngineState> {
        if let Some((core, mark)) = &self.core
            && core.bytes_since(mark) >= FOLLOW_PIECE_LEN
        {
            let batch = core.batch();
            self.core = None;
            self.access
                .wait_for_commit(std::mem::replace(&mut self.previous_batch, batch))?;
        }
        self.core()
    }

    /// Releases the engine and waits for the commit of the last batch.
    pub(super) fn finish(mut self) -> anyhow::Result<()> {
        if self.new_keys.is_some() {
            self.core()?;
        }
        let last = self
            .core
            .take()
            .map_or(self.previous_batch, |(core, _)| core.batch());
        self.access.wait_for_commit(last)
    }
}
