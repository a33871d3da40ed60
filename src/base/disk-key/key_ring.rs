//! Decides which master keys open a directory, as the administrator's list of keys changes.
//!
//! A list may be wrong, old or partly written, so its content alone never locks a key out. A list
//! is *related* to the directory if it lists or retires a *confirmed* key: the one with which the
//! directory was created, or the current key of an earlier related list.
//!
//! Invariants:
//! - The current key of the last list opens the directory, even if that list is unrelated. This is
//!   how a running node survives the loss of its key.
//! - A confirmed key stops opening the directory only if a list retires it by its fingerprint, or
//!   if it was listed below another key, and a later list has that other key without it.
//! - An unconfirmed key stops opening the directory as soon as a related list lacks it.

mod files;

use std::path::Path;

use pontoon_common::fault_injection;

use crate::data_key::Wrapped;
use crate::keys::KEYS_MAX;
use crate::{DATA_KEY_FILE, DataKey, Error, KeyIds, Keys, MasterKey};

/// Beyond this number, a new key stays unconfirmed, because no confirmed key may make room for it.
pub(crate) const CONFIRMED_MAX: usize = KEYS_MAX;
pub(crate) const UNCONFIRMED_MAX: usize = 16;

/// The copies of a directory's data key, each wrapped by another master key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyRing {
    /// The oldest copy comes first.
    copies: Vec<KeyCopy>,
    /// The fingerprint of the confirmed key that was most recently the current one.
    main: String,
    /// The fingerprint of the current key of the last list.
    current: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct KeyCopy {
    wrapped: Wrapped,
    is_confirmed: bool,
    /// The current key of the last list that had this key as a previous one.
    successor: Option<String>,
}

impl KeyCopy {
    fn new(wrapped: Wrapped, is_confirmed: bool) -> KeyCopy {
        KeyCopy {
            wrapped,
            is_confirmed,
            successor: None,
        }
    }

    fn id(&self) -> &String {
        &self.wrapped.key_id
    }
}

impl KeyRing {
    /// The ring of a directory that only the master key of `wrapped` opens.
    pub(crate) fn new(wrapped: Wrapped) -> KeyRing {
        KeyRing {
            main: wrapped.key_id.clone(),
            current: wrapped.key_id.clone(),
            copies: vec![KeyCopy::new(wrapped, true)],
        }
    }

    pub(crate) fn ids(&self) -> KeyIds {
        let mut ids = KeyIds {
            current: self.current.clone(),
            ..KeyIds::default()
        };
        for copy in self.copies.iter().filter(|copy| *copy.id() != self.current) {
            if copy.successor.as_ref() == Some(&self.current) {
                ids.previous.push(copy.id().clone());
            } else {
                ids.missing.push(copy.id().clone());
            }
        }
        ids
    }

    /// Decrypts the data key of `dir` with any of `keys`. All are tried on each copy, in case a
    /// fingerprint is corrupt, which is then corrected.
    pub(crate) fn open(&mut self, dir: &Path, keys: &Keys) -> Result<DataKey, Error> {
        // The file `data-key` decides which data key the directory has, so its copy goes first.
        let mut copies: Vec<&KeyCopy> = self.copies.iter().collect();
        copies.sort_by_key(|copy| *copy.id() != self.main);
        let opened = copies.into_iter().find_map(|copy| {
            let open = |master: &MasterKey| Some((copy.wrapped.open(master)?, master.id()));
            let (key, actual_id) = keys.iter().find_map(open)?;
            Some((key, copy.id().clone(), actual_id))
        });
        if let Some((key, stored_id, actual_id)) = opened {
            self.correct_id(&stored_id, &actual_id);
            return Ok(key);
        }

        let given = keys.ids();
        if given.contains(&self.main) {
            let path = dir.join(DATA_KEY_FILE);
            return Err(Error::Lost { path });
        }
        Err(Error::Wrong {
            dir: dir.into(),
            key_id: self.ids().alternatives(),
            given,
        })
    }

    fn correct_id(&mut self, stored_id: &str, actual_id: &str) {
        if stored_id == actual_id {
            return;
        }

        self.copies.retain(|copy| copy.id() != actual_id);
        let copy_ids = self.copies.iter_mut().map(|copy| &mut copy.wrapped.key_id);
        for id in copy_ids.chain([&mut self.main, &mut self.current]) {
            if id == stored_id {
                *id = actual_id.into();
            }
        }
    }

    /// Returns the ring of the data key `key` after the list `keys` has been seen.
    pub(crate) fn following(&self, key: &DataKey, keys: &Keys) -> KeyRing {
        let mut ring = self.clone();
        ring.wrap_with_current(key, keys.current());
        if fault_injection::is("adopt-any-key") {
            return KeyRing::new(ring.copy(&ring.current).wrapped.clone());
        }

        let listed = keys.ids();
        let is_retired = |id: &String| keys.retired().contains(id);
        let is_named = |id: &String| listed.contains(id) || is_retired(id);
        let is_related = self
            .copies
            .iter()
            .any(|c| c.is_confirmed && is_named(c.id()));

        ring.copies.retain(|copy| {
            let has_successor = copy.successor.as_ref().is_some_and(is_named);
            let is_given_up = if copy.is_confirmed {
                is_related && has_successor
            } else {
                is_related || has_successor
            };
            !is_retired(copy.id()) && (listed.contains(copy.id()) || !is_given_up)
        });
        if is_related {
            ring.confirm_current();
        }

        ring.note_previous(&listed);
        ring.limit_unconfirmed();
        ring
    }

    fn copy(&self, id: &str) -> &KeyCopy {
        let found = self.copies.iter().find(|copy| copy.id() == id);
        found.expect("the main and the current key have a copy")
    }

    fn count(&self, is_confirmed: bool) -> usize {
        let copies = self.copies.iter();
        copies.filter(|c| c.is_confirmed == is_confirmed).count()
    }

    /// Makes `master` the current key, and gives it an intact copy.
    fn wrap_with_current(&mut self, key: &DataKey, master: &MasterKey) {
        self.current = master.id();
        let Some(copy) = self.copies.iter_mut().find(|c| *c.id() == self.current) else {
            let wrapped = Wrapped::new(key, master);
            self.copies.push(KeyCopy::new(wrapped, false));
            return;
        };

        copy.successor = None;
        if copy.wrapped.open(master).as_ref() != Some(key) {
            copy.wrapped = Wrapped::new(key, master);
        }
    }

    /// Makes the current key the main one, if there is room. There is if the main key was retired.
    fn confirm_current(&mut self) {
        let has_room = self.count(true) < CONFIRMED_MAX;
        for copy in &mut self.copies {
            if *copy.id() == self.current && (copy.is_confirmed || has_room) {
                copy.is_confirmed = true;
                self.main.clone_from(&self.current);
            }
        }
    }

    /// Records which keys are `listed` below the current one, so that their removal retires them.
    fn note_previous(&mut self, listed: &[String]) {
        let is_current_confirmed = self.main == self.current;
        for copy in &mut self.copies {
            let is_previous = *copy.id() != self.current && listed.contains(copy.id());
            if is_previous && (is_current_confirmed || !copy.is_confirmed) {
                copy.successor = Some(self.current.clone());
            }
        }
    }

    /// Drops the newest unconfirmed keys other than the current one. The oldest stay, so that a
    /// stream of new keys does not displace one that has replaced a lost key.
    fn limit_unconfirmed(&mut self) {
        while self.count(false) > UNCONFIRMED_MAX {
            let is_spare = |copy: &KeyCopy| !copy.is_confirmed && *copy.id() != self.current;
            let newest = self.copies.iter().rposition(is_spare);
            self.copies.remove(newest.expect("only one key is current"));
        }
    }
}
