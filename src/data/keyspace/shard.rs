//! Records which shard of a service the data belongs to, and which hash slots it serves.
//!
//! The entry holds no address, so a copy of the data cannot lead a node to the original's shards.
//!
//! Invariant: a key whose slot the shard does not own is *hidden*. Only a move of slots creates,
//! changes or deletes such a key; see `server/shards/moves.rs`.

mod map;

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use pontoon_common::fault_injection;
use pontoon_resp::number::parse_u64;
use pontoon_resp::slot;

pub use self::map::{Move, SlotMap};
use crate::clock_offset::ClockOffset;
use crate::locks::Locks;
use crate::mutation::codec::{get_u64, put_u64};
use crate::mutation::version;
use crate::system::Table;
use crate::tiering::{Summary, Tier, ValueKind};
use crate::value::STR_ROW_MAX;
use crate::{KeyRef, Keyspace, System, digest};

/// The name of the [`Ownership`] in [`Table::Shard`].
pub const NAME: &[u8] = b"shard";
/// The name of the [`Hidden`] entry. It is in [`Table::Source`], because every reply waits for a
/// change of any other table.
pub const HIDDEN: &[u8] = b"hidden-keys";
/// The name of the [`service_version`] in [`Table::Shard`].
pub const SERVICE_VERSION: &[u8] = b"service-version";
/// The epoch of the first map of a service that is created with shards.
pub const FIRST_EPOCH: u64 = 1;

/// One of `count` shards. Numbers start at 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard {
    pub number: u16,
    pub count: u16,
}

/// A shard's part in the move that its map names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Idle = 0,
    /// The source has stopped changing the slots.
    Frozen = 1,
    /// The target receives keys.
    Importing = 2,
    /// The target has all keys, but not their latest changes.
    Copied = 3,
    /// The target has everything, and keeps it until the source has decided.
    Prepared = 4,
}

const PHASES: [Phase; 5] = [
    Phase::Idle,
    Phase::Frozen,
    Phase::Importing,
    Phase::Copied,
    Phase::Prepared,
];

/// What a shard knows about itself and the service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ownership {
    pub number: u16,
    /// The [`cluster_hash`] of the Raft group that last confirmed the map. A restore or recovery
    /// creates another group, whose map may be outdated.
    pub cluster: u64,
    pub map: SlotMap,
    pub phase: Phase,
    /// Hidden keys of a finished or aborted move wait to be deleted.
    pub has_leftovers: bool,
}

/// Shortens a cluster ID for [`Ownership::cluster`].
pub fn cluster_hash(cluster_id: &str) -> u64 {
    xxh3_64(cluster_id.as_bytes())
}

impl Ownership {
    /// Returns `None` if the service has no shards, or this one has not served yet.
    #[inline]
    pub fn of(system: &System) -> Option<&Arc<Ownership>> {
        system.ownership.as_ref()
    }

    #[inline]
    pub fn owns(&self, slot: u16) -> bool {
        self.map.owner(slot) == self.number
    }

    /// Whether some keys may be hidden or frozen.
    #[inline]
    pub fn is_moving(&self) -> bool {
        self.phase != Phase::Idle || self.has_leftovers
    }

    #[inline]
    fn hides(&self, key: &[u8]) -> bool {
        self.is_moving() && !self.owns(slot::of(key))
    }

    /// Whether a key is hidden or frozen, so that no command, expiry or eviction may change it.
    #[inline]
    fn protects(&self, key: &[u8]) -> bool {
        if fault_injection::is("hidden-keys-expire") {
            return false;
        }
        self.is_moving() && {
            let slot = slot::of(key);
            !self.owns(slot) || self.phase == Phase::Frozen && self.map.is_moving(slot)
        }
    }

    /// Whether a move is about to be decided, so that the database must not be flushed.
    pub fn is_deciding(&self) -> bool {
        matches!(self.phase, Phase::Frozen | Phase::Prepared)
    }

    /// Whether this shard has all keys of the move that it is the target of, and `newer` gives it
    /// those slots.
    pub fn keeps_copy(&self, newer: &SlotMap) -> bool {
        let copied = self
            .map
            .moving
            .filter(|_| matches!(self.phase, Phase::Copied | Phase::Prepared));
        copied.is_some_and(|moving| {
            self.map
                .slots_of(moving)
                .all(|slot| newer.owner(slot) == self.number)
        })
    }

    /// The number of slots that a `newer` map gives to this shard, and whose keys it lacks. There
    /// are none, unless the data was restored to an earlier time than that of the other shards.
    pub fn missing_slots(&self, newer: &SlotMap) -> usize {
        let keeps_copy = self.keeps_copy(newer);
        let has_keys = |slot: u16| self.owns(slot) || keeps_copy && self.map.is_moving(slot);
        (0..slot::COUNT)
            .filter(|slot| newer.owner(*slot) == self.number && !has_keys(*slot))
            .count()
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut entry = Vec::new();
        for field in [
            self.number.into(),
            self.cluster,
            self.phase as u64,
            self.has_leftovers.into(),
        ] {
            put_u64(&mut entry, field);
        }
        entry.extend(self.map.encode());
        entry
    }

    /// Decodes an entry. A malformed one yields a shard that no node is configured for.
    pub fn decode(mut entry: &[u8]) -> Ownership {
        let mut decode = || {
            let mut field = || get_u64(&mut entry).ok();
            Some(Ownership {
                number: field()?.try_into().ok()?,
                cluster: field()?,
                phase: *PHASES.get(usize::try_from(field()?).ok()?)?,
                has_leftovers: field()? != 0,
                map: SlotMap::decode(entry)?,
            })
        };
        decode().unwrap_or_else(|| Ownership {
            number: u16::MAX,
            cluster: 0,
            map: SlotMap::even(1, 0),
            phase: Phase::Idle,
            has_leftovers: false,
        })
    }
}

/// A cluster version that all shards of the service are known to have. It is recorded from version
/// 6 on, and is 0 until then.
#[inline]
pub fn service_version(system: &System) -> u32 {
    system.service_version
}

/// Whether clients may use other databases than 0.
#[inline]
pub fn has_databases(system: &System) -> bool {
    Ownership::of(system).is_none() || service_version(system) >= version::SHARDED_DATABASES
}

/// The counts of hidden keys, and how much of an import has arrived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hidden {
    /// The count for each database that has hidden keys.
    keys: BTreeMap<u32, u64>,
    pub chunks: u64,
}

impl Hidden {
    pub fn of(system: &System) -> Hidden {
        let entry = system.table(Table::Source).get(HIDDEN);
        entry.map(|entry| Hidden::decode(entry)).unwrap_or_default()
    }

    pub fn decode(entry: &[u8]) -> Hidden {
        let mut numbers = entry.split(|byte| *byte == b' ').filter_map(parse_u64);
        let mut hidden = Hidden::default();
        hidden.set(0, numbers.next().unwrap_or(0));
        hidden.chunks = numbers.next().unwrap_or(0);

        while let Some((db, keys)) = numbers.next().zip(numbers.next()) {
            hidden.set(db as u32, keys);
        }
        hidden
    }

    /// The other databases come last, so that release 0.5.0 can read an entry without them.
    pub fn encode(&self) -> String {
        let mut entry = format!("{} {}", self.count(0), self.chunks);
        for (db, keys) in self.keys.range(1..) {
            entry += &format!(" {db} {keys}");
        }
        entry
    }

    pub fn count(&self, db: u32) -> u64 {
        self.keys.get(&db).copied().unwrap_or(0)
    }

    pub fn total(&self) -> u64 {
        self.keys.values().sum()
    }

    pub fn set(&mut self, db: u32, count: u64) {
        match count {
            0 => self.keys.remove(&db),
            _ => self.keys.insert(db, count),
        };
    }

    /// The number of a database's keys that are not hidden.
    pub fn visible_keys(&self, keyspace: &Keyspace, db: u32) -> usize {
        let keys = keyspace.db_size(db).keys;
        keys.saturating_sub(self.count(db) as usize)
    }
}

/// Whether a key belongs to a slot of another shard.
#[inline]
pub fn is_hidden(keyspace: &Keyspace, key: &[u8]) -> bool {
    Ownership::of(&keyspace.system).is_some_and(|own| own.hides(key))
}

/// Whether [`is_protected`] may hold for some key.
#[inline]
pub fn has_protected_keys(keyspace: &Keyspace) -> bool {
    Ownership::of(&keyspace.system).is_some_and(|own| own.is_moving())
        || !Locks::of(keyspace).is_empty()
}

/// Whether a key is hidden, frozen or locked, so that no command, expiry or eviction may change it.
#[inline]
pub fn is_protected(keyspace: &Keyspace, key: &[u8]) -> bool {
    Ownership::of(&keyspace.system).is_some_and(|own| own.protects(key))
        || Locks::of(keyspace).contains(key) && !fault_injection::is("locked-key-expires")
}

/// The number of keys in all databases that are not hidden.
pub fn visible_keys(keyspace: &Keyspace) -> u64 {
    (keyspace.len() as u64).saturating_sub(Hidden::of(&keyspace.system).total())
}

/// Estimates the part of [`KeyRef::bytes`] that cannot leave the memory of a tiered target.
pub fn resident_bytes(key: KeyRef<'_>) -> u64 {
    /// A cold record's header and summary, and its share of the hash index.
    const COLD_OVERHEAD: u64 = 48;

    match Tier::of(key) {
        Tier::Resident => key.bytes(),
        _ => key.name().len() as u64 + COLD_OVERHEAD,
    }
}

/// Returns a checksum of a key that is equal on both sides of a move, without reading a cold value.
///
/// It covers the whole value, except for a list or a long string, whose digest depends on how it
/// was written, and for shards whose clock offsets differ by `shift`. It then covers the length.
pub fn fingerprint(key: KeyRef<'_>, shift: Option<ClockOffset>) -> u64 {
    let is_stream = key.type_name() == "stream";
    let (len, digest) = if is_stream {
        key.with_entry(|entry| (entry.value().elements() as u64, Some(digest::key(entry))))
    } else {
        let summary = match key {
            KeyRef::Cold(cold) => cold.summary(),
            _ => Summary::of(key),
        };
        let is_long = summary.byte_len().is_some_and(|len| len > STR_ROW_MAX);
        let is_portable = !is_long && summary.kind != ValueKind::List;
        (summary.len, is_portable.then_some(summary.digest))
    };

    match (digest, shift) {
        (Some(digest), None) => digest as u64,
        _ => {
            let expire_at = shift.unwrap_or_default().to_cluster(key.expire_at());
            let type_name = key.type_name().as_bytes();
            digest::element(&[type_name, &len.to_le_bytes(), &expire_at.to_le_bytes()])
        }
    }
}
