//! Lookups and expiry of hash fields.
//!
//! Invariants:
//! - An expired field stays stored, but hidden from commands, until a mutation deletes it.
//! - Each lookup or expiry step deletes a bounded number of fields. If all fields have expired, it
//!   deletes the whole key with one mutation.
//! - An expired field is deleted before it is written again, so a Redis replica never applies a
//!   write to the expired value.

use pontoon_keyspace::locks::Locks;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::types::Hash;

use super::Ctx;
use crate::command::CommandError;
use crate::command::hash::LiveHash;
use crate::command::settings::notify;

impl Ctx<'_> {
    /// Returns the cutoff time: this command treats hash fields that expire at or before it as
    /// missing. Returns 0 during an import, and for commands replicated from an external Redis
    /// server.
    pub fn expired_until(&self) -> u64 {
        if self.is_past(self.now) { self.now } else { 0 }
    }

    /// Looks up a hash for reading, and returns a view that hides its expired fields.
    pub(crate) fn live_hash(&mut self, key: &[u8]) -> Result<Option<LiveHash<'_>>, CommandError> {
        let Some(position) = self.locate_for_read(key) else {
            return Ok(None);
        };
        let entry = self.ks.unpack(self.db, position);
        let hash = entry.value().as_hash().ok_or(CommandError::WRONG_TYPE)?;
        let until = if self.has_expired_fields(hash) {
            self.now
        } else {
            0
        };
        Ok(Some(LiveHash::new(hash, until)))
    }

    /// Looks up a hash in order to write `fields`, and deletes those of them that have expired.
    /// Returns whether the key exists.
    pub(crate) fn hash_for_update<'f>(
        &mut self,
        key: &[u8],
        fields: impl IntoIterator<Item = &'f [u8]>,
    ) -> Result<bool, CommandError> {
        let Some(position) = self.locate(key) else {
            return Ok(false);
        };
        let entry = self.ks.unpack(self.db, position);
        let hash = entry.value().as_hash().ok_or(CommandError::WRONG_TYPE)?;

        if self.has_expired_fields(hash) {
            let is_due = |field: &&[u8]| hash.expiry(field).is_some_and(|at| self.is_past(at));
            let mut due: Vec<_> = fields.into_iter().filter(is_due).map(Box::from).collect();
            due.sort_unstable();
            due.dedup();
            self.expire_fields(self.db, key, due);
        }
        Ok(true)
    }

    /// Returns the value and expiry time (0 if none) of an unexpired field. The hash must already
    /// have been looked up.
    pub(crate) fn field(&self, key: &[u8], field: &[u8]) -> Option<(&[u8], u64)> {
        let entry = self.ks.entry_ref(self.db, key)?;
        let (value, at) = entry.value().as_hash()?.get_with_expiry(field)?;
        (!self.is_past(at) && !self.is_past(entry.expire_at)).then_some((value, at))
    }

    #[inline]
    fn has_expired_fields(&self, hash: &Hash) -> bool {
        hash.earliest().is_some_and(|at| self.is_past(at))
    }

    fn stored_hash(&self, db: u32, key: &[u8]) -> Option<&Hash> {
        self.ks.entry_ref(db, key)?.value().as_hash()
    }

    /// Deletes up to `max` expired fields of a hash, or the key if all have expired. Returns the
    /// number of deleted fields.
    pub(crate) fn expire_due_fields(&mut self, db: u32, key: &[u8], max: usize) -> usize {
        let hash = self.stored_hash(db, key);
        let Some(hash) = hash.filter(|hash| self.has_expired_fields(hash)) else {
            return 0;
        };
        if hash.all_due(self.now) {
            let len = hash.len();
            return self.expire_hash(db, key, len);
        }
        let due = hash.due(self.now).take(max).map(Box::from).collect();
        self.expire_fields(db, key, due)
    }

    /// Deletes the given expired fields from a hash that still has an unexpired field. Returns the
    /// number of deleted fields.
    fn expire_fields(&mut self, db: u32, key: &[u8], mut fields: Vec<Box<[u8]>>) -> usize {
        let watched = self
            .stored_hash(db, key)
            .filter(|_| !self.watches.is_empty());
        let latest = watched.and_then(|hash| fields.iter().filter_map(|f| hash.expiry(f)).max());

        self.expires = true;
        fields.retain(|field| self.mutate(Mutation::HashDel { db, key, field }).is_ok());
        self.expires = false;
        if fields.is_empty() {
            return 0;
        }

        if !Locks::of(self.ks).is_tentative {
            if let Some(latest) = latest {
                self.watches.fields_expired(db, key, latest);
            }
            self.tracking.touch(key, self.client, 0);
        }
        if self.record.on {
            self.record.fields_deleted(db, key, &fields);
        }
        self.record.expired_fields += fields.len() as u64;
        self.notify_in(notify::HASH, "hexpired", db, key);
        fields.len()
    }

    /// Deletes a hash whose `len` fields have all expired. Returns the number of deleted fields.
    fn expire_hash(&mut self, db: u32, key: &[u8], len: usize) -> usize {
        self.expires = true;
        let deleted = self.mutate(Mutation::Del { db, key }).is_ok();
        self.expires = false;
        if !deleted {
            return 0;
        }

        // A later write to this key must raise a `new` notification.
        self.deleted = None;
        if self.record.on {
            // Send Redis replicas UNLINK rather than DEL, because the hash can be very large.
            self.record.deleted(db, key, true, true);
        }
        self.record.expired_fields += len as u64;
        self.notify_in(notify::HASH, "hexpired", db, key);
        self.notify_in(notify::GENERIC, "del", db, key);
        len
    }
}
