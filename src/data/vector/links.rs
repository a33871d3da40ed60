//! The links of the nodes. Those on level 0 are in a node's row, after its 8-bit copy.
//!
//! Level 0 has `2 * m` slots and every other level has `m`. A level's vacant slots come last.

use crate::store::Store;

pub(crate) const VACANT: u32 = u32::MAX;

impl Store {
    /// A node's neighbors on a level. It has none above its top level, or after it was freed.
    pub(crate) fn neighbors(&self, id: u32, level: usize) -> &[u32] {
        let slots = self.slots(id, level).unwrap_or_default();
        &slots[..slots.partition_point(|&id| id != VACANT)]
    }

    pub(crate) fn is_full(&self, id: u32, level: usize) -> bool {
        self.slots(id, level).and_then(<[u32]>::last) != Some(&VACANT)
    }

    /// Adds one direction of a link to a level that is not full.
    pub(crate) fn add_link(&mut self, from: u32, level: usize, to: u32) {
        let len = self.neighbors(from, level).len();
        self.slots_mut(from, level)[len] = to;
    }

    pub(crate) fn remove_link(&mut self, from: u32, level: usize, to: u32) {
        if let Some(at) = self.neighbors(from, level).iter().position(|&id| id == to) {
            let slots = self.slots_mut(from, level);
            slots[at] = VACANT;
            slots[at..].rotate_left(1);
        }
    }

    pub(crate) fn slots(&self, id: u32, level: usize) -> Option<&[u32]> {
        if level == 0 {
            return Some(&self.rows.get(id)?[self.copy_words..]);
        }
        let range = (level - 1) * self.m..level * self.m;
        self.nodes.get(id)?.upper_links.get(range)
    }

    fn slots_mut(&mut self, id: u32, level: usize) -> &mut [u32] {
        if level == 0 {
            return &mut self.rows.get_mut(id)[self.copy_words..];
        }
        let range = (level - 1) * self.m..level * self.m;
        &mut self.node_mut(id).upper_links[range]
    }
}
