//! Stores a [`KeyRing`] in its directory.
//!
//! [`DATA_KEY_FILE`] holds the copy of the main key, in the format that every release reads. While
//! further keys open the directory, [`COPIES_FILE`] holds the whole ring:
//!
//! ```text
//! pontoon-data-key-copies-1 MAIN_KEY_ID CURRENT_KEY_ID
//! KEY_ID WRAPPED confirmed|unconfirmed SUCCESSOR_KEY_ID|-
//! ```
//!
//! Release 0.5.0 ignores that file, so its nodes and supervisors can share a directory with ours.
//!
//! Invariant: the files are replaced atomically, and in such an order that after a crash the
//! directory opens with every key that is in both the old and the new ring.

use std::io::ErrorKind;
use std::path::Path;

use pontoon_common::fs;

use super::{CONFIRMED_MAX, KeyCopy, KeyRing, UNCONFIRMED_MAX};
use crate::data_key::{Wrapped, has_later_format, io_error, read_text};
use crate::keys::parse_id;
use crate::{DATA_KEY_FILE, Error};

const COPIES_FILE: &str = "data-key-copies";
const FORMAT: &str = "pontoon-data-key-copies-1";
/// What the formats of all releases start with.
const FORMAT_PREFIX: &str = "pontoon-data-key-copies-";
const CONFIRMED: &str = "confirmed";
const UNCONFIRMED: &str = "unconfirmed";

impl KeyCopy {
    fn parse(line: &str) -> Option<KeyCopy> {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [key_id, wrapped, state, successor] = fields[..] else {
            return None;
        };

        Some(KeyCopy {
            wrapped: Wrapped::from_fields(key_id, wrapped)?,
            // If the word is corrupt, it is safer to keep the key.
            is_confirmed: state != UNCONFIRMED,
            successor: parse_id(successor),
        })
    }

    fn to_line(&self) -> String {
        let state = if self.is_confirmed {
            CONFIRMED
        } else {
            UNCONFIRMED
        };
        let successor = self.successor.as_deref().unwrap_or("-");
        format!("{} {state} {successor}\n", self.wrapped.to_fields())
    }
}

impl KeyRing {
    /// Reads the ring of `dir`, if that is encrypted.
    pub(crate) fn read(dir: &Path) -> Result<Option<KeyRing>, Error> {
        let Some(main) = Wrapped::read(dir)? else {
            return Ok(None);
        };

        let path = dir.join(COPIES_FILE);
        let text = read_text(&path)?.unwrap_or_default();
        if has_later_format(&text, FORMAT_PREFIX) {
            return Err(Error::Unreadable { path });
        }
        Ok(Some(KeyRing::parse(main, &text)))
    }

    /// Combines the contents of both files. A corrupt line costs only its own copy.
    pub(crate) fn parse(main: Wrapped, text: &str) -> KeyRing {
        let mut ring = KeyRing::new(main.clone());
        let mut copies: Vec<KeyCopy> = Vec::new();
        for copy in text.lines().filter_map(KeyCopy::parse) {
            let is_new = copies.iter().all(|other| other.id() != copy.id());
            if is_new && copies.len() < CONFIRMED_MAX + UNCONFIRMED_MAX {
                copies.push(copy);
            }
        }

        match copies.iter_mut().find(|copy| *copy.id() == ring.main) {
            Some(copy) => {
                copy.wrapped = main;
                copy.is_confirmed = true;
            }
            None => copies.append(&mut ring.copies),
        }
        ring.copies = copies;

        // The main keys of the files differ after a crash, or after a change by release 0.5.0.
        let header: Vec<&str> = text.split_whitespace().take(3).collect();
        if let [FORMAT, main_id, current_id] = header[..]
            && main_id == ring.main
            && ring.copies.iter().any(|copy| copy.id() == current_id)
        {
            ring.current = current_id.into();
        }
        ring
    }

    fn main_text(&self) -> String {
        self.copy(&self.main).wrapped.to_text()
    }

    /// The contents of [`COPIES_FILE`], if the ring needs that file.
    pub(crate) fn copies_text(&self) -> Option<String> {
        let header = format!("{FORMAT} {} {}\n", self.main, self.current);
        let lines: String = self.copies.iter().map(KeyCopy::to_line).collect();
        (self.copies.len() > 1).then(|| header + &lines)
    }

    /// Whether the files of `dir` hold exactly this ring.
    pub(crate) fn is_stored(&self, dir: &Path) -> bool {
        let holds = |name, text| read_text(&dir.join(name)).is_ok_and(|found| found == text);
        holds(DATA_KEY_FILE, Some(self.main_text())) && holds(COPIES_FILE, self.copies_text())
    }

    /// Durably replaces the files of `dir`. The caller holds the directory's lock.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), Error> {
        let replace = |name, text: String| {
            let path = dir.join(name);
            fs::replace(&path, text.as_bytes(), 0o600).map_err(|cause| Error::Io { path, cause })
        };

        if let Some(text) = self.copies_text() {
            replace(COPIES_FILE, text)?;
            return replace(DATA_KEY_FILE, self.main_text());
        }
        replace(DATA_KEY_FILE, self.main_text())?;
        KeyRing::remove_copies(dir)
    }

    /// Durably removes [`COPIES_FILE`], and what a crash has left of its next version.
    pub(crate) fn remove_copies(dir: &Path) -> Result<(), Error> {
        for name in [format!("{COPIES_FILE}.new"), COPIES_FILE.into()] {
            let path = dir.join(name);
            match std::fs::remove_file(&path) {
                Ok(()) => fs::sync_dir(dir).map_err(io_error(dir))?,
                Err(cause) if cause.kind() == ErrorKind::NotFound => {}
                Err(cause) => return Err(Error::Io { path, cause }),
            }
        }
        Ok(())
    }
}
