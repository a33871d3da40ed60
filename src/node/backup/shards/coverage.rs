//! Checks that restored shards fit together, and finds the number of them that the service needs.
//!
//! Invariant: a restore of a whole service succeeds only if each slot's owner, by the newest of the
//! restored maps, has the slot's keys. The shards then finish or repeat an interrupted move.

use std::sync::Arc;

use anyhow::ensure;

use pontoon_common::time::stamp;
use pontoon_keyspace::shard::{FIRST_EPOCH, Ownership, Phase, SlotMap};
use pontoon_keyspace::transactions::Stamp;

/// The warning for a restore or recovery of one shard among several.
pub const SINGLE_SHARD_WARNING: &str = "the other shards keep their parts of later transactions \
    across shards, so those are incomplete";

/// What the restored data of one shard says about its slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredShard {
    pub own: Option<Arc<Ownership>>,
    pub has_keys: bool,
    /// The cluster time of the last restored log entry.
    pub time_ms: u64,
    /// The index of that entry.
    pub index: u64,
    /// See [`pontoon_keyspace::transactions::dependencies`].
    pub dependencies: Vec<(u16, Stamp)>,
    /// The data is a standby region's. The time and the index then refer to its source's log, as
    /// the dependencies do.
    pub is_standby: bool,
}

/// The shards that a restored service needs.
#[derive(Debug, PartialEq, Eq)]
pub struct Layout {
    pub count: u16,
    /// The number of shards that an unfinished change leads to.
    pub goal: Option<u16>,
}

impl RestoredShard {
    /// The form in which a pod reports this to the operator.
    pub fn encode(&self) -> String {
        let mut bytes = self.time_ms.to_be_bytes().to_vec();
        bytes.push(self.has_keys.into());
        bytes.extend(self.own.iter().flat_map(|own| own.encode()));

        let mut positions = self.index.to_be_bytes().to_vec();
        for (shard, stamp) in &self.dependencies {
            positions.extend(shard.to_be_bytes());
            positions.extend(stamp.encode());
        }
        format!("{}.{}", hex::encode(bytes), hex::encode(positions))
    }

    /// Returns `None` if `text` is malformed.
    pub fn decode(text: &str) -> Option<RestoredShard> {
        // A pod of release 0.4.0 reports no positions.
        let (text, positions) = text.split_once('.').unwrap_or((text, ""));
        let positions = hex::decode(positions).ok()?;
        let (index, dependencies) = positions.split_first_chunk().unwrap_or((&[0; 8], &[]));
        let dependencies = dependencies.chunks(2 + Stamp::LEN).map(|entry| {
            let (shard, stamp) = entry.split_first_chunk()?;
            Some((u16::from_be_bytes(*shard), Stamp::decode(stamp)?))
        });

        let bytes = hex::decode(text).ok()?;
        let (time, rest) = bytes.split_first_chunk()?;
        let (has_keys, own) = rest.split_first()?;
        Some(RestoredShard {
            own: (!own.is_empty()).then(|| Arc::new(Ownership::decode(own))),
            has_keys: *has_keys != 0,
            time_ms: u64::from_be_bytes(*time),
            index: u64::from_be_bytes(*index),
            dependencies: dependencies.collect::<Option<_>>()?,
            is_standby: false,
        })
    }

    fn map(&self) -> Option<&SlotMap> {
        self.own.as_ref().map(|own| &own.map)
    }
}

/// Returns the layout of a service whose shards, by number, are the `restored` ones.
///
/// # Errors
/// Fails if the keys of some slots are in none of them, or if they belong to a standby region and
/// have only a part of a transaction.
pub fn check(restored: &[RestoredShard]) -> anyhow::Result<Layout> {
    if let Some(tear) = Tear::find(restored) {
        ensure!(
            !restored[usize::from(tear.shard)].is_standby,
            "the backup of shard {} of this standby region ends before its part of a transaction \
             that another shard has; run `pontoon backup archive` and restore the latest state, or \
             choose a time after the first full backups of all shards",
            tear.shard
        );
    }

    let maps = restored.iter().filter_map(RestoredShard::map);
    let Some(newest) = maps.max_by_key(|map| map.epoch) else {
        // These shards had no slot map yet.
        let count = match restored {
            [first, ..] if first.has_keys => 1,
            _ => restored.len().try_into()?,
        };
        return Ok(Layout { count, goal: None });
    };
    if has_lost_its_shards(restored, newest) {
        return Ok(Layout {
            count: 1,
            goal: None,
        });
    }

    let count = needed_count(restored, newest)?;
    let members = newest.members();
    let earliest = restored.iter().map(|shard| shard.time_ms).min();
    for (number, shard) in (0..).zip(restored) {
        let is_whole = match &shard.own {
            Some(own) => own.number == number && own.missing_slots(newest) == 0,
            None => newest.version == FIRST_EPOCH || !members.contains(&number),
        };
        ensure!(
            is_whole,
            "the archive of shard {number} ends before slots moved to it; archive it, or restore \
             all shards to the time {}",
            stamp(earliest.unwrap_or(0))
        );
    }

    let is_finished = newest.is_settled() && count == newest.goal;
    Ok(Layout {
        count,
        goal: (!is_finished).then_some(newest.goal),
    })
}

/// Returns a warning if a shard was given slots of which it has only the first copy. The source has
/// released them, so the writes between that copy and the handover are in no restored shard.
pub fn stale_copy_warning(restored: &[RestoredShard]) -> Option<String> {
    let maps = restored.iter().filter_map(RestoredShard::map);
    let newest = maps.max_by_key(|map| map.epoch)?;

    let warnings = restored.iter().filter_map(|shard| {
        let own = shard.own.as_ref()?;
        (own.phase == Phase::Copied && own.keeps_copy(newest)).then(|| {
            format!(
                "the data of shard {} ends during a move of slots to it, so the last writes to \
                 those slots may be missing; for a consistent state, restore all shards to the \
                 time {}",
                own.number,
                stamp(shard.time_ms)
            )
        })
    });
    let warnings = Vec::from_iter(warnings);
    (!warnings.is_empty()).then(|| warnings.join("; "))
}

/// A shard whose data ends before its part of a transaction that another shard has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tear {
    pub shard: u16,
    /// A restore of all shards to this time has each transaction completely or not at all.
    pub consistent_ms: u64,
}

impl Tear {
    /// Returns the earliest tear among the `restored` shards, which are listed by number.
    pub fn find(restored: &[RestoredShard]) -> Option<Tear> {
        let dependencies = restored.iter().flat_map(|shard| &shard.dependencies);
        let tears = dependencies.filter_map(|&(shard, needed)| {
            let &RestoredShard { time_ms, index, .. } = restored.get(usize::from(shard))?;
            // Further entries of the last millisecond may be missing.
            let consistent_ms = time_ms.saturating_sub(1);
            let end = Stamp { time_ms, index };
            end.precedes(needed).then_some(Tear {
                shard,
                consistent_ms,
            })
        });
        tears.min_by_key(|tear| tear.consistent_ms)
    }

    /// The message of a restore that goes back to [`Tear::consistent_ms`].
    pub fn notice(self) -> String {
        format!(
            "the data of shard {} ends before its part of a transaction across shards, so all shards \
             are restored to {}; to keep their later writes instead, restore each shard alone",
            self.shard,
            stamp(self.consistent_ms)
        )
    }

    /// The message of a restore that cannot go back.
    pub fn warning(self) -> String {
        format!(
            "the data of shard {} ends before that of others, so the transactions across shards \
             after {} may be incomplete; restore all shards to a time that all archives cover",
            self.shard,
            stamp(self.consistent_ms)
        )
    }
}

/// Whether shard 0 has all slots and no map, while the archives of removed shards still have one.
fn has_lost_its_shards(restored: &[RestoredShard], newest: &SlotMap) -> bool {
    let first = &restored[0];
    let is_latest = restored.iter().all(|shard| shard.time_ms <= first.time_ms);
    match first.own {
        Some(_) => false,
        // In a service that is created with shards, no key precedes the first map.
        None if newest.version == FIRST_EPOCH => first.has_keys,
        None => is_latest || newest.members() == [0],
    }
}

/// The number of shards to keep. A shard that has just given up its last slots is among them until
/// the others know that, because they wait for every owner in their own maps.
fn needed_count(restored: &[RestoredShard], newest: &SlotMap) -> anyhow::Result<u16> {
    let owners_end = |map: &SlotMap| map.members().last().map_or(1, |last| last + 1);
    let available = u16::try_from(restored.len())?;

    let mut count = owners_end(newest).max(newest.goal.min(available));
    for (number, shard) in (0..).zip(restored) {
        if let Some(map) = shard.map().filter(|_| number < count) {
            count = count.max(owners_end(map));
        }
    }

    ensure!(
        count <= available || available > 1,
        "the service had {count} shards at that time, but only one shard's backup was found; if \
         the archive has lost the files `shards` and `copy/shards`, back up the service again or \
         restore the latest state from another shard's archive; otherwise choose a time before \
         shard 1 was added, or after its first full backup"
    );
    ensure!(
        count <= available,
        "the service had {count} shards at that time, but shard {available} has no backup that \
         reaches it; choose a time before that shard was added, or after its first full backup"
    );
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(number: u16, map: &SlotMap, phase: Phase) -> RestoredShard {
        let own = Ownership {
            number,
            cluster: 7,
            map: map.clone(),
            phase,
            has_leftovers: false,
        };
        RestoredShard {
            own: Some(Arc::new(own)),
            has_keys: true,
            time_ms: 1000,
            index: 10,
            dependencies: Vec::new(),
            is_standby: false,
        }
    }

    #[test]
    fn each_handover_needs_its_source_and_the_keys_at_its_target() {
        for (from, to) in [(3, 1), (3, 2), (1, 3), (2, 5), (5, 2)] {
            let mut map = SlotMap::even(from, 5).with_goal(to, true);
            while let Some(next) = map.next_move() {
                let attempt = map.attempting(Some(next));
                map = attempt.released();

                // Only the source knows of its decision.
                let with_target = |phase| {
                    let state = |number| match number {
                        _ if number == next.source => shard(number, &map, Phase::Idle),
                        _ if number == next.target => shard(number, &attempt, phase),
                        _ => shard(number, &attempt, Phase::Idle),
                    };
                    Vec::from_iter((0..from.max(to)).map(state))
                };

                let all = with_target(Phase::Prepared);
                let layout = check(&all).unwrap();
                let last = next.source.max(next.target);
                assert!(layout.count > last, "{from} to {to}: {layout:?}");
                assert_eq!(layout.goal.unwrap_or(layout.count), to);

                assert!(check(&all[..last.into()]).is_err());
                assert!(check(&with_target(Phase::Importing)).is_err());
                assert_eq!(stale_copy_warning(&all), None);
                assert!(stale_copy_warning(&with_target(Phase::Copied)).is_some());
            }
        }
    }

    #[test]
    fn a_transaction_is_torn_if_a_log_ends_before_its_step() {
        let map = SlotMap::even(2, 5);
        let needing = |time_ms, index| {
            let mut restored = [0, 1].map(|number| shard(number, &map, Phase::Idle));
            restored[0].dependencies.push((1, Stamp { time_ms, index }));
            Tear::find(&restored).map(|tear| (tear.shard, tear.consistent_ms))
        };

        assert_eq!(needing(1000, 10), None);
        assert_eq!(needing(1000, 11), Some((1, 999)));
        // Shard 1 was restored alone since, and its log has other entries now.
        assert_eq!(needing(500, 99), None);
    }

    #[test]
    fn the_report_of_an_older_pod_is_understood() {
        let old = RestoredShard::decode("000000000000000301").unwrap();
        assert!(old.time_ms == 3 && old.has_keys && old.dependencies.is_empty());
    }

    #[test]
    fn removed_shards_are_left_out_once_shard_0_has_no_map() {
        let alone = |time_ms| RestoredShard {
            own: None,
            has_keys: true,
            time_ms,
            index: 10,
            dependencies: vec![(1, Stamp::default())],
            is_standby: false,
        };
        let emptied = shard(1, &SlotMap::even(1, 9), Phase::Idle);
        assert_eq!(check(&[alone(900), emptied]).unwrap().count, 1);

        let owner = shard(1, &SlotMap::even(2, 9), Phase::Idle);
        assert_eq!(check(&[alone(5000), owner.clone()]).unwrap().count, 1);
        assert!(check(&[alone(900), owner.clone()]).is_err());

        for shard in [owner, alone(3)] {
            assert_eq!(RestoredShard::decode(&shard.encode()), Some(shard));
        }
    }
}
