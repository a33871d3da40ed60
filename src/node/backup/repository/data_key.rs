//! Stores an archive's data key, wrapped by the master key, in `key` and `copy/key`.
//!
//! Invariants: the archive opens if either file does. A key is created only if neither exists.
//! After a rotation, neither opens with the old master key, and new objects have a new data key.

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

use super::conditional;
use super::copies::{self, Side, split_damage};
use crate::Error;
use crate::key::{DataKey, MasterKey};

pub(super) const NAME: &str = "key";

/// The only one of the two files that the master key opens.
pub(super) struct LastKey {
    pub side: Side,
    pub wrapped: Bytes,
    /// False if the archive merely lacks the copy, as those of earlier releases do.
    pub is_other_damaged: bool,
}

/// The key files of one archive.
pub(super) struct KeyFiles<'a> {
    pub store: &'a dyn ObjectStore,
    pub root: &'a Path,
    pub service: &'a str,
}

impl KeyFiles<'_> {
    /// Returns the data key, and what a repair needs; `None` if there is no archive.
    pub(super) async fn open(
        &self,
        master: &MasterKey,
    ) -> Result<Option<(DataKey, Option<LastKey>)>, Error> {
        self.open_sides(master, false).await
    }

    /// With `is_strict`, a failure of the store for one file is an error even if the other opens.
    async fn open_sides(
        &self,
        master: &MasterKey,
        is_strict: bool,
    ) -> Result<Option<(DataKey, Option<LastKey>)>, Error> {
        let mut opened = Vec::new();
        let mut store_failure = None;
        let mut failure = None;
        for side in Side::BOTH {
            let read = match split_damage(copies::get(self.store, self.root, side, NAME).await) {
                Ok(read) => read,
                Err(error) if is_strict => return Err(error),
                Err(error) => {
                    store_failure = Some(error);
                    continue;
                }
            };
            match read.and_then(|wrapped| Ok((master.unwrap(&wrapped, self.service)?, wrapped))) {
                Ok((key, wrapped)) => opened.push((key, side, wrapped)),
                Err(Error::Missing(_)) => {}
                Err(error) => failure = Some(error),
            }
        }

        // A file that the store did not return may be intact, so it is not repaired.
        let is_last = opened.len() == 1 && store_failure.is_none();
        let Some((key, side, wrapped)) = opened.into_iter().next() else {
            return store_failure.or(failure).map_or(Ok(None), Err);
        };
        let last = LastKey {
            side,
            wrapped,
            is_other_damaged: side == Side::Copy || failure.is_some(),
        };
        Ok(Some((key, is_last.then_some(last))))
    }

    pub(super) async fn create(&self, master: &MasterKey) -> Result<DataKey, Error> {
        let key = DataKey::fresh();
        let wrapped = master.wrap(&key, self.service)?;

        // Never overwrite a key that another process has created meanwhile.
        let original = Side::Original.path(self.root, NAME);
        conditional::create(self.store, &original, wrapped.clone().into()).await?;
        self.put(Side::Copy, wrapped).await?;
        Ok(key)
    }

    /// Replaces the data key, and wraps it with `new` in both files. Returns false if there is no
    /// archive.
    pub(super) async fn rewrap(&self, old: &MasterKey, new: &MasterKey) -> Result<bool, Error> {
        let opened = match self.open_sides(new, true).await {
            Ok(Some((_, None))) => return Ok(true),
            Err(error @ Error::Store(_)) => return Err(error),
            Err(_) => {
                let opened = self.open_sides(old, true).await?;
                opened.map(|(key, last)| (key.rotated(), last))
            }
            // An interrupted rotation has already replaced the data key in one file.
            Ok(opened) => opened,
        };
        let Some((key, last)) = opened else {
            return Ok(false);
        };

        // The only intact file is replaced after the other.
        let wrapped = new.wrap(&key, self.service)?;
        let second = last.map_or(Side::Copy, |last| last.side);
        self.put(second.other(), wrapped.clone()).await?;
        self.put(second, wrapped).await?;
        Ok(true)
    }

    async fn put(&self, side: Side, wrapped: Vec<u8>) -> Result<(), Error> {
        let location = side.path(self.root, NAME);
        self.store.put(&location, wrapped.into()).await?;
        Ok(())
    }
}
