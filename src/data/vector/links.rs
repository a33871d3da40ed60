//! The links of one node on all of its levels, in one allocation of a fixed size.
//!
//! Level 0 has `2 * m` slots and every other level has `m`. A level's vacant slots come last.

use std::ops::Range;

use pontoon_common::prefetch::prefetch;

const VACANT: u32 = u32::MAX;

pub(crate) struct Links {
    slots: Box<[u32]>,
    m: u16,
    top_level: u8,
    /// The number of links on level 0 that removals have cut since the last repair.
    pub(crate) lost: u16,
}

impl Links {
    pub(crate) fn new(m: usize, top_level: usize) -> Self {
        Self {
            slots: vec![VACANT; (top_level + 2) * m].into(),
            m: m as u16,
            top_level: top_level as u8,
            lost: 0,
        }
    }

    pub(crate) fn top_level(&self) -> usize {
        self.top_level.into()
    }

    /// The neighbors on a level. There are none above the top level.
    pub(crate) fn neighbors(&self, level: usize) -> &[u32] {
        let slots = &self.slots[self.range(level)];
        let len = slots.iter().take_while(|&&id| id != VACANT).count();
        &slots[..len]
    }

    pub(crate) fn prefetch(&self, level: usize) {
        prefetch(&self.slots[self.range(level)]);
    }

    pub(crate) fn is_full(&self, level: usize) -> bool {
        self.slots[self.range(level)].last() != Some(&VACANT)
    }

    /// Adds a link to a level that is not full.
    pub(crate) fn add(&mut self, level: usize, id: u32) {
        debug_assert!(!self.is_full(level));
        self.slots[self.range(level).start + self.neighbors(level).len()] = id;
    }

    pub(crate) fn remove(&mut self, level: usize, id: u32) {
        let range = self.range(level);
        let slots = &mut self.slots[range];
        if let Some(at) = slots.iter().position(|&other| other == id) {
            slots[at] = VACANT;
            slots[at..].rotate_left(1);
        }
    }

    fn range(&self, level: usize) -> Range<usize> {
        let m = usize::from(self.m);
        match level {
            0 => 0..2 * m,
            _ if level > self.top_level() => 0..0,
            _ => (level + 1) * m..(level + 2) * m,
        }
    }
}
