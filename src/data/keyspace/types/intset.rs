//! Redis's intset encoding: a sorted array of integers, each stored in as many bytes as the largest
//! one needs.
//!
//! Invariants: the integers strictly ascend. The width never decreases, as in Redis.

use std::fmt;

use super::size::{reserve_class, shrink_class, vec_bytes};

/// A set of integers, stored as a sorted array of 16-, 32- or 64-bit values.
#[derive(Clone)]
pub(crate) struct IntSet(Repr);

#[derive(Clone)]
enum Repr {
    I16(Vec<i16>),
    I32(Vec<i32>),
    I64(Vec<i64>),
}

impl Default for IntSet {
    fn default() -> Self {
        Self(Repr::I16(Vec::new()))
    }
}

impl fmt::Debug for IntSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

impl IntSet {
    pub(crate) fn len(&self) -> usize {
        match &self.0 {
            Repr::I16(v) => v.len(),
            Repr::I32(v) => v.len(),
            Repr::I64(v) => v.len(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn contains(&self, value: i64) -> bool {
        self.search(value).is_ok()
    }

    /// Adds `value`. Returns whether it was new.
    pub(crate) fn insert(&mut self, value: i64) -> bool {
        self.widen(value);
        let Err(at) = self.search(value) else {
            return false;
        };
        match &mut self.0 {
            Repr::I16(v) => insert(v, at, value as i16),
            Repr::I32(v) => insert(v, at, value as i32),
            Repr::I64(v) => insert(v, at, value),
        }
        true
    }

    /// Removes `value`. Returns whether it was present.
    pub(crate) fn remove(&mut self, value: i64) -> bool {
        let Ok(at) = self.search(value) else {
            return false;
        };
        match &mut self.0 {
            Repr::I16(v) => remove(v, at),
            Repr::I32(v) => remove(v, at),
            Repr::I64(v) => remove(v, at),
        }
        true
    }

    /// The integer at `index` in ascending order.
    pub(crate) fn get(&self, index: usize) -> Option<i64> {
        match &self.0 {
            Repr::I16(v) => v.get(index).map(|&i| i.into()),
            Repr::I32(v) => v.get(index).map(|&i| i.into()),
            Repr::I64(v) => v.get(index).copied(),
        }
    }

    /// All integers, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = i64> {
        (0..self.len()).map_while(|index| self.get(index))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        match &self.0 {
            Repr::I16(v) => vec_bytes(v),
            Repr::I32(v) => vec_bytes(v),
            Repr::I64(v) => vec_bytes(v),
        }
    }

    /// Returns the number of bytes in which each integer is stored.
    pub(super) fn width(&self) -> usize {
        match &self.0 {
            Repr::I16(_) => 2,
            Repr::I32(_) => 4,
            Repr::I64(_) => 8,
        }
    }

    pub(super) fn write_bytes(&self, out: &mut Vec<u8>) {
        match &self.0 {
            Repr::I16(v) => out.extend(v.iter().flat_map(|i| i.to_le_bytes())),
            Repr::I32(v) => out.extend(v.iter().flat_map(|i| i.to_le_bytes())),
            Repr::I64(v) => out.extend(v.iter().flat_map(|i| i.to_le_bytes())),
        }
    }

    /// Reverses [`IntSet::write_bytes`].
    pub(super) fn from_bytes(width: usize, bytes: &[u8]) -> Self {
        fn read<const N: usize, T>(bytes: &[u8], decode: impl Fn([u8; N]) -> T) -> Vec<T> {
            bytes.as_chunks().0.iter().copied().map(decode).collect()
        }

        Self(match width {
            2 => Repr::I16(read(bytes, i16::from_le_bytes)),
            4 => Repr::I32(read(bytes, i32::from_le_bytes)),
            _ => Repr::I64(read(bytes, i64::from_le_bytes)),
        })
    }

    fn search(&self, value: i64) -> Result<usize, usize> {
        match &self.0 {
            Repr::I16(v) => v.binary_search_by(|&i| i64::from(i).cmp(&value)),
            Repr::I32(v) => v.binary_search_by(|&i| i64::from(i).cmp(&value)),
            Repr::I64(v) => v.binary_search(&value),
        }
    }

    fn widen(&mut self, value: i64) {
        if matches!(self.0, Repr::I16(_)) && i16::try_from(value).is_err() {
            self.0 = Repr::I32(self.iter().map(|i| i as i32).collect());
        }
        if matches!(self.0, Repr::I32(_)) && i32::try_from(value).is_err() {
            self.0 = Repr::I64(self.iter().collect());
        }
    }
}

fn insert<T>(v: &mut Vec<T>, at: usize, value: T) {
    reserve_class(v, 1);
    v.insert(at, value);
}

fn remove<T>(v: &mut Vec<T>, at: usize) {
    v.remove(at);
    shrink_class(v);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::IntSet;

    #[test]
    fn behaves_as_a_sorted_set() {
        let mut rng = StdRng::seed_from_u64(1);
        for bits in [6, 15, 16, 31, 32, 63] {
            let mut ours = IntSet::default();
            let mut model = BTreeSet::new();
            for step in 0..5000 {
                // Insert large values only later, so that the set is not empty when it switches to
                // a wider integer type.
                let shift = if step < 2000 {
                    63 - bits.min(6)
                } else {
                    63 - bits
                };
                let value = rng.random::<i64>() >> shift;

                if rng.random_bool(0.6) {
                    assert_eq!(ours.insert(value), model.insert(value));
                } else {
                    assert_eq!(ours.remove(value), model.remove(&value));
                }
                assert_eq!(ours.contains(value), model.contains(&value));
            }
            assert!(ours.iter().eq(model.iter().copied()));
            assert_eq!(ours.len(), model.len());
        }

        for value in [i64::MIN, i64::MAX, i64::from(i32::MIN), -1, 0] {
            let mut ours = IntSet::default();
            assert!(ours.insert(value) && !ours.insert(value));
            assert_eq!(ours.get(0), Some(value));
        }
    }
}
