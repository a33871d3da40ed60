//! The expiry times of a slab's keys, indexed by a tree in which each node holds the earliest time
//! below it.
//!
//! The tree finds expired keys, and the key that expires first, in logarithmic time. It costs half
//! a byte per key.
//!
//! Invariants: level 0 holds the expiry times in the order of the slab's slots. Each level is
//! divided into groups of `GROUP` items, and item `i` of the level above is the minimum of group
//! `i`. The top level has at most one item.

use std::ops::ControlFlow;

use crate::types::chunked::Chunked;

/// The tree's fan-out: each item is the minimum of this many expiry times in the level below. Such
/// a group fills two cache lines.
const GROUP: usize = 16;

#[derive(Default)]
pub(crate) struct Times {
    levels: Vec<Chunked<u64>>,
}

impl Times {
    /// Bytes of memory per expiring key: 8 for its time, and 1 for its share of the upper levels.
    pub(crate) const BYTES_PER_KEY: usize = 9;

    #[inline]
    pub(crate) fn at(&self, index: usize) -> &u64 {
        self.levels[0].at(index)
    }

    pub(crate) fn push(&mut self, time: u64) {
        if self.levels.is_empty() {
            self.levels.push(Chunked::default());
        }

        let mut index = self.levels[0].len();
        for level in &mut self.levels {
            if index == level.len() {
                level.push(time);
            } else if time < *level.at(index) {
                *level.at_mut(index) = time;
            } else {
                return;
            }
            index /= GROUP;
        }

        let top = self.levels.len() - 1;
        if self.levels[top].len() > 1 {
            let mut root = Chunked::default();
            root.push(self.group_minimum(top, 0));
            self.levels.push(root);
        }
    }

    pub(crate) fn set(&mut self, mut index: usize, mut time: u64) {
        for level in 0..self.levels.len() {
            let old = std::mem::replace(self.levels[level].at_mut(index), time);
            let Some(above) = self.levels.get(level + 1).filter(|_| old != time) else {
                return;
            };

            index /= GROUP;
            let minimum = *above.at(index);
            if time >= minimum {
                if old != minimum {
                    return;
                }
                time = self.group_minimum(level, index);
            }
        }
    }

    /// Removes the expiry time at `index`, and moves the last expiry time into its place.
    pub(crate) fn swap_remove(&mut self, index: usize) {
        let mut len = self.levels[0].len() - 1;
        self.set(index, *self.at(len));
        self.set(len, u64::MAX);

        for level in &mut self.levels {
            if level.len() == len {
                break;
            }
            level.pop();
            len = len.div_ceil(GROUP);
        }
    }

    pub(crate) fn earliest(&self) -> Option<u64> {
        self.levels.last()?.iter().next().copied()
    }

    /// Visits each index below `end` whose time is at or before `now_ms`, in descending order.
    pub(crate) fn visit_due_below<B>(
        &self,
        end: usize,
        now_ms: u64,
        visit: &mut impl FnMut(usize) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        match self.earliest() {
            Some(_) => self.visit_group((self.levels.len() - 1, 0), end, now_ms, visit),
            None => ControlFlow::Continue(()),
        }
    }

    fn visit_group<B>(
        &self,
        (level, group): (usize, usize),
        end: usize,
        now_ms: u64,
        visit: &mut impl FnMut(usize) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        let times = self.levels[level].group::<GROUP>(group);
        for offset in (0..times.len()).rev().filter(|&i| times[i] <= now_ms) {
            let index = group * GROUP + offset;
            match level {
                _ if index * GROUP.pow(level as u32) >= end => {}
                0 => visit(index)?,
                _ => self.visit_group((level - 1, index), end, now_ms, visit)?,
            }
        }
        ControlFlow::Continue(())
    }

    fn group_minimum(&self, level: usize, group: usize) -> u64 {
        let times = self.levels[level].group::<GROUP>(group);
        times.iter().copied().fold(u64::MAX, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn due_times_match_a_plain_vector_while_it_grows_and_shrinks() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut times = Times::default();
        let mut model: Vec<u64> = Vec::new();

        for step in 0..12_000 {
            let time = rng.random_range(1..5000);
            let push_chance = if step % 6000 < 2000 { 0.7 } else { 0.1 };
            let index = rng.random_range(0..model.len().max(1));
            if model.is_empty() || rng.random_bool(push_chance) {
                times.push(time);
                model.push(time);
            } else if rng.random() {
                times.set(index, time);
                model[index] = time;
            } else {
                times.swap_remove(index);
                model.swap_remove(index);
            }

            let now = rng.random_range(0..500);
            let mut due = Vec::new();
            let _ = times.visit_due_below::<()>(usize::MAX, now, &mut |index| {
                due.push(index);
                ControlFlow::Continue(())
            });
            let expected = (0..model.len()).rev().filter(|&i| model[i] <= now);
            assert!(expected.eq(due), "step {step}");
            assert_eq!(times.earliest(), model.iter().min().copied(), "step {step}");
        }
    }
}
