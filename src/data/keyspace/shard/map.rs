//! The slot map: which shard serves each hash slot, and which move comes next.
//!
//! The maps of a service form one sequence, numbered by their epochs. Each map names its *holder*,
//! the only shard that may create the next one. A shard therefore adopts any map with a higher
//! epoch than its own, whoever sends it.
//!
//! Invariant: a slot changes its owner only in a map that the previous owner has created.

use std::sync::Arc;

use pontoon_resp::slot::{self, COUNT, SHARDS_MAX};

use crate::mutation::codec::{get_u64, put_u64};

/// A move of all slots up to `last` that `source` owns, and that `target` is to own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Move {
    pub source: u16,
    pub target: u16,
    pub last: u16,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotMap {
    pub epoch: u64,
    /// The epoch in which a slot last changed its owner.
    pub version: u64,
    /// The number of shards that the service has, or is being changed to.
    pub goal: u16,
    /// Whether a move waits for the target's archive to contain the copied keys.
    pub awaits_archive: bool,
    /// Whether a target may evict keys to make room for those of a move.
    pub may_evict: bool,
    /// The number of slots that were misplaced when the goal was set, or 0 if that is unknown.
    pub slots_planned: u16,
    /// The move that is being attempted. Each attempt has an epoch of its own.
    pub moving: Option<Move>,
    owners: Arc<[u8]>,
}

impl SlotMap {
    /// The first map of a service with `count` shards.
    pub fn even(count: u16, epoch: u64) -> SlotMap {
        SlotMap {
            epoch,
            version: epoch,
            goal: count,
            awaits_archive: false,
            may_evict: false,
            slots_planned: 0,
            moving: None,
            owners: slot::layout(count).into(),
        }
    }

    #[inline]
    pub fn owner(&self, slot: u16) -> u16 {
        self.owners[usize::from(slot)].into()
    }

    /// The owner of each slot.
    pub fn owners(&self) -> &[u8] {
        &self.owners
    }

    /// The number of slots of each shard, up to the last one that has or will get any.
    pub fn slot_counts(&self) -> Vec<u16> {
        let mut counts = vec![0; self.goal.into()];
        for (range, owner) in slot::runs(&self.owners) {
            let owner = usize::from(owner);
            counts.resize(counts.len().max(owner + 1), 0);
            counts[owner] += range.len() as u16;
        }
        counts
    }

    /// The shards that own slots, in ascending order.
    pub fn members(&self) -> Vec<u16> {
        let counts = (0..).zip(self.slot_counts());
        counts
            .filter_map(|(number, slots)| (slots > 0).then_some(number))
            .collect()
    }

    /// Whether all slots are where the goal needs them.
    pub fn is_settled(&self) -> bool {
        *self.owners == *slot::layout(self.goal)
    }

    /// The only shard that may create the next map.
    pub fn holder(&self) -> u16 {
        self.moving
            .or_else(|| self.next_move())
            .map_or(0, |next| next.source)
    }

    /// The move of the lowest misplaced slot, and of all others that go the same way.
    pub fn next_move(&self) -> Option<Move> {
        let mut pairs = self.owners.iter().zip(slot::layout(self.goal));
        let (source, target) = pairs.find(|(owner, wanted)| owner != wanted)?;
        Some(Move {
            source: (*source).into(),
            target: (*target).into(),
            last: COUNT - 1,
        })
    }

    #[inline]
    fn includes(&self, planned: Move, slot: u16) -> bool {
        slot <= planned.last
            && self.owner(slot) == planned.source
            && slot::shard_of(slot, self.goal) == planned.target
    }

    /// The slots of a move, in ascending order.
    pub fn slots_of(&self, planned: Move) -> impl Iterator<Item = u16> {
        (0..COUNT).filter(move |slot| self.includes(planned, *slot))
    }

    /// Whether `slot` is part of the move that is being attempted.
    #[inline]
    pub fn is_moving(&self, slot: u16) -> bool {
        self.moving
            .is_some_and(|moving| self.includes(moving, slot))
    }

    /// The next map, which starts an attempt or, for `None`, only aborts the current one.
    pub fn attempting(&self, moving: Option<Move>) -> SlotMap {
        SlotMap {
            epoch: self.epoch + 1,
            moving,
            ..self.clone()
        }
    }

    /// The next map, in which the target owns the moving slots.
    pub fn released(&self) -> SlotMap {
        let new_owner = |slot: u16| match self.moving {
            Some(moving) if self.includes(moving, slot) => moving.target as u8,
            _ => self.owners[usize::from(slot)],
        };
        SlotMap {
            version: self.epoch + 1,
            owners: (0..COUNT).map(new_owner).collect(),
            ..self.attempting(None)
        }
    }

    /// The next map, which has another goal.
    pub fn with_goal(&self, goal: u16, awaits_archive: bool) -> SlotMap {
        let slots_planned = if goal == self.goal {
            self.slots_planned
        } else {
            slot::misplaced(&self.owners, goal)
        };
        SlotMap {
            goal,
            may_evict: false,
            slots_planned,
            awaits_archive,
            ..self.attempting(None)
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut fields = vec![self.epoch, self.version, self.goal.into()];
        fields.extend([self.awaits_archive, self.moving.is_some()].map(u64::from));
        if let Some(moving) = self.moving {
            fields.extend([moving.source, moving.target, moving.last].map(u64::from));
        }
        for (range, owner) in slot::runs(&self.owners) {
            fields.extend([range.len() as u64, owner.into()]);
        }
        // Release 0.4.0 ignores these fields, and omits them.
        if self.may_evict || self.slots_planned > 0 {
            fields.extend([u64::from(self.may_evict), self.slots_planned.into()]);
        }

        let mut bytes = Vec::new();
        fields
            .into_iter()
            .for_each(|field| put_u64(&mut bytes, field));
        bytes
    }

    /// Returns `None` if `bytes` are malformed.
    pub fn decode(mut bytes: &[u8]) -> Option<SlotMap> {
        let epoch = get_u64(&mut bytes).ok()?;
        let version = get_u64(&mut bytes).ok()?;
        let mut below = |end: u16| {
            let field = u16::try_from(get_u64(&mut bytes).ok()?).ok()?;
            (field < end).then_some(field)
        };

        let goal = below(SHARDS_MAX + 1).filter(|goal| *goal > 0)?;
        let awaits_archive = below(2)? == 1;
        let moving = match below(2)? {
            0 => None,
            _ => Some(Move {
                source: below(SHARDS_MAX)?,
                target: below(SHARDS_MAX)?,
                last: below(COUNT)?,
            }),
        };

        let mut owners = Vec::with_capacity(COUNT.into());
        while owners.len() < COUNT.into() {
            let len = below(COUNT - owners.len() as u16 + 1)?;
            owners.resize(owners.len() + usize::from(len), below(SHARDS_MAX)? as u8);
        }
        Some(SlotMap {
            epoch,
            version,
            goal,
            awaits_archive,
            may_evict: below(2) == Some(1),
            slots_planned: below(COUNT + 1).unwrap_or(0),
            moving,
            owners: owners.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_reach_any_goal_and_each_is_made_by_the_holder() {
        for (from, to) in [(1, 3), (3, 1), (2, 16), (16, 5), (15, 16)] {
            let mut map = SlotMap::even(from, 1).with_goal(to, false);
            map.may_evict = to < from;
            while let Some(next) = map.next_move() {
                assert_eq!(map.holder(), next.source);
                assert!(next.target >= from || next.source >= to, "a needless move");

                map = map.attempting(Some(next));
                assert_eq!(SlotMap::decode(&map.encode()).as_ref(), Some(&map));
                map = map.released();
            }
            assert_eq!((map.holder(), map.members().len()), (0, to.into()));
        }
    }

    #[test]
    fn a_truncated_map_is_refused() {
        let bytes = SlotMap::even(3, 7).encode();
        assert!((0..bytes.len()).all(|len| SlotMap::decode(&bytes[..len]).is_none()));
    }
}
