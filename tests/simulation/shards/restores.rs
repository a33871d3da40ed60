//! Replays the shards' logs in the order of their times, as restores to every time would.
//!
//! At any time, each slot's owner by the newest map must have all keys that the service had before.
//! The clients delete none. The target of a move must also be restorable alone, from what its
//! archiver has stored when the source gives up its copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use pontoon_engine::Engine;
use pontoon_engine::command::Settings;
use pontoon_keyspace::mutation::entry::{self, Entry};
use pontoon_keyspace::shard::{Ownership, SlotMap};
use pontoon_keyspace::types::Seed;
use pontoon_resp::slot;

use super::clients::{EXPIRING, fixed_keys};
use crate::node::NodeHandles;

/// The committed log of one shard.
pub(super) struct Archive {
    pub entries: Vec<pontoon_wal::Entry>,
    /// The number of entries that the archiver has stored, and the state after them.
    stored: usize,
    restored: Arc<Engine>,
}

fn new_engine() -> Arc<Engine> {
    Engine::new(
        pontoon_keyspace::Keyspace::new(2, Seed::default()),
        Settings::default(),
    )
}

fn is_normal(entry: &&pontoon_wal::Entry) -> bool {
    entry.kind == pontoon_wal::KIND_NORMAL
}

impl Archive {
    pub(super) fn new() -> Archive {
        Archive {
            entries: Vec::new(),
            stored: 0,
            restored: new_engine(),
        }
    }

    /// Stores the log up to its end, as the shard's archiver would.
    pub(super) fn store(&mut self) -> anyhow::Result<()> {
        let mut core = self.restored.lock();
        for entry in self.entries[self.stored..].iter().filter(is_normal) {
            core.apply(entry.id.index, entry.id.term, &entry.body)?;
        }
        self.stored = self.entries.len();
        Ok(())
    }

    /// Returns a key that `map` gives to shard `number`, and that its stored log lacks.
    pub(super) fn missing_key(&self, number: u16, map: &SlotMap) -> Option<String> {
        let restored = served_by(&self.restored, number, Some(map));
        let is_owned = |key: &String| map.owner(slot::of(key.as_bytes())) == number;
        fixed_keys().find(|key| is_owned(key) && !restored.contains(key))
    }

    /// Adds the entries that a node has applied.
    pub(super) fn extend(&mut self, node: &NodeHandles) {
        let next = self.entries.last().map_or(1, |last| last.id.index + 1);
        let (applied, _) = node.server.engine.lock().applied;
        if applied < next {
            return;
        }
        let entries = node
            .group
            .log
            .read(next..applied + 1, usize::MAX)
            .unwrap_or_default();
        if entries.first().is_some_and(|first| first.id.index == next) {
            self.entries.extend(entries);
        }
    }
}

/// Returns the number of times that were checked: those at which a shard's state of a move changed.
pub(super) fn check(archives: &[Archive], violations: &mut Vec<String>) -> anyhow::Result<u64> {
    let mut all = Vec::new();
    for (shard, archive) in archives.iter().enumerate() {
        let mut time_ms = 0;
        for entry in archive.entries.iter().filter(is_normal) {
            if let Entry::Batch(header, _) = entry::decode(&entry.body)? {
                time_ms = header.time_ms.max(time_ms);
            }
            all.push((time_ms, shard, entry));
        }
    }
    all.sort_by_key(|(time_ms, ..)| *time_ms);

    let engines: Vec<_> = archives.iter().map(|_| new_engine()).collect();
    let states = || -> Vec<_> {
        let state_of = |engine: &Arc<Engine>| Ownership::of(&engine.lock().ks.system).cloned();
        engines.iter().map(state_of).collect()
    };

    let mut keys = BTreeSet::new();
    let mut checked = 0;
    for entries in all.chunk_by(|a, b| a.0 == b.0) {
        let before = states();
        for (_, shard, entry) in entries {
            engines[*shard]
                .lock()
                .apply(entry.id.index, entry.id.term, &entry.body)?;
        }
        let after = states();
        if after == before {
            continue;
        }

        let now = served_keys(&engines, &after);
        if let Some(key) = keys.difference(&now).next() {
            let time_ms = entries[0].0;
            violations.push(format!(
                "restore: the state at {time_ms} lacks the key {key}"
            ));
            break;
        }
        keys = now;
        checked += 1;
    }
    Ok(checked)
}

/// The keys that the restored shards serve once they have exchanged their maps.
fn served_keys(engines: &[Arc<Engine>], states: &[Option<Arc<Ownership>>]) -> BTreeSet<String> {
    let newest = states
        .iter()
        .flatten()
        .map(|own| &own.map)
        .max_by_key(|map| map.epoch);
    (0..)
        .zip(engines)
        .flat_map(|(number, engine)| served_by(engine, number, newest))
        .collect()
}

/// The keys that the restored shard `number` serves once it has adopted the `newest` map.
fn served_by(engine: &Engine, number: u16, newest: Option<&SlotMap>) -> BTreeSet<String> {
    let core = engine.lock();
    let own = Ownership::of(&core.ks.system);
    // Such a shard discards its incomplete copy.
    let is_behind = own
        .zip(newest)
        .is_some_and(|(own, map)| own.missing_slots(map) > 0);
    let serves = |slot: u16| {
        let is_kept = !is_behind || own.is_some_and(|own| own.owns(slot));
        is_kept && newest.map_or(0, |map| map.owner(slot)) == number
    };

    let mut keys = BTreeSet::new();
    let mut cursor = Some(0);
    while let Some(from) = cursor {
        let next = core.ks.scan(0, from, 1000, |key| {
            let name = String::from_utf8_lossy(key.name());
            if serves(slot::of(key.name())) && !name.starts_with(EXPIRING) {
                keys.insert(name.into_owned());
            }
        });
        cursor = Some(next).filter(|next| *next != 0);
    }
    keys
}
