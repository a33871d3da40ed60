//! A hash as clients see it: without the fields that have expired but are not deleted yet.
//!
//! Invariant: if no field has expired, every method is as fast as that of the underlying hash.

use std::borrow::Cow;

use rand::Rng;

use pontoon_keyspace::types::hash_table::below;
use pontoon_keyspace::types::{Hash, Limits};

/// A view of a hash that hides its expired fields.
#[derive(Clone, Copy)]
pub struct LiveHash<'a> {
    hash: &'a Hash,
    /// Fields that expire at or before this time are hidden; 0 if no field has expired.
    until: u64,
}

impl<'a> LiveHash<'a> {
    /// Creates a view that hides the fields that expire at or before `until`.
    #[inline]
    pub fn new(hash: &'a Hash, until: u64) -> Self {
        let hides = until != 0 && hash.earliest().is_some_and(|at| at <= until);
        let until = if hides { until } else { 0 };
        LiveHash { hash, until }
    }

    /// Whether any field is hidden.
    pub(crate) fn has_expired(self) -> bool {
        self.until != 0
    }

    fn is_live(self, at: u64) -> bool {
        at == 0 || at > self.until
    }

    /// Returns the number of unexpired fields.
    pub fn len(self) -> usize {
        if self.has_expired() {
            self.hash.len() - self.hash.count_due(self.until)
        } else {
            self.hash.len()
        }
    }

    /// Like [`LiveHash::len`], but runs in bounded time. The result can be too high for a very
    /// large hash that mixes many expired fields with fields that expire later; see
    /// [`Hash::count_due_bounded`].
    pub(crate) fn len_bounded(self) -> usize {
        if self.has_expired() {
            self.hash.len() - self.hash.count_due_bounded(self.until)
        } else {
            self.hash.len()
        }
    }

    /// Whether the hash has no unexpired field.
    pub fn is_empty(self) -> bool {
        self.hash.is_empty() || self.hash.all_due(self.until)
    }

    /// Returns the value of a field, unless it is missing or expired.
    #[inline]
    pub fn get(self, field: &[u8]) -> Option<&'a [u8]> {
        if !self.has_expired() {
            return self.hash.get(field);
        }
        let (value, at) = self.hash.get_with_expiry(field)?;
        self.is_live(at).then_some(value)
    }

    /// The expiry time of a field: 0 if it has none, `None` if the field is missing.
    pub(crate) fn expiry(self, field: &[u8]) -> Option<u64> {
        self.hash.expiry(field).filter(|at| self.is_live(*at))
    }

    /// Iterates over the unexpired fields as (field, value, expiry time).
    pub fn iter(self) -> impl Iterator<Item = (&'a [u8], &'a [u8], u64)> {
        let all = self.hash.iter_with_expiry();
        all.filter(move |(_, _, at)| self.is_live(*at))
    }

    /// Iterates over the unexpired fields as (field, value).
    pub fn pairs(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        self.iter().map(|(field, value, _)| (field, value))
    }

    /// Runs one step of HSCAN; see [`Hash::scan_with_expiry`]. Expired fields are skipped, but
    /// count towards `count`.
    pub(crate) fn scan(
        self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8], &[u8]),
    ) -> u64 {
        self.hash
            .scan_with_expiry(cursor, count, |field, value, at| {
                if self.is_live(at) {
                    visit(field, value);
                }
            })
    }

    /// Returns a uniformly random unexpired field and its value.
    pub(crate) fn random(self, rng: &mut impl Rng) -> Option<(&'a [u8], &'a [u8])> {
        // Draw random fields until one is unexpired. A draw costs as much as iterating over several
        // fields, so limit the attempts and then fall back to iterating.
        for _ in 0..=self.hash.len() / 8 {
            let (field, value, at) = self.hash.random_with_expiry(rng)?;
            if self.is_live(at) {
                return Some((field, value));
            }
        }
        self.pairs().nth(below(rng, self.len().max(1)))
    }

    /// Returns a hash of only the unexpired fields. Makes a copy only if a field has expired.
    pub fn to_hash(self, limits: &Limits) -> Cow<'a, Hash> {
        if !self.has_expired() {
            return Cow::Borrowed(self.hash);
        }
        let mut copy = Hash::new();
        for (field, value, at) in self.iter() {
            copy.set(field, value, limits);
            if at != 0 {
                copy.set_expiry(field, at);
            }
        }
        Cow::Owned(copy)
    }
}
