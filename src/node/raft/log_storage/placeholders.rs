//! Keeps committed entries out of memory until they are applied.
//!
//! openraft reads up to 1,024 entries ahead of the state machine, whatever their size. A standby
//! that waits for its store would hold them all, which can exceed its memory limit. So openraft
//! gets placeholders, and the state machine reads each entry when its turn comes.
//!
//! Invariant: a placeholder is replaced only by the entry with the same log id.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;

use super::LogStorage;
use crate::limits;
use crate::types::{Entry, LogId, Payload};

/// Returns the placeholder for one of the engine's entries. Other entries are small and stay as
/// they are, because openraft reads the membership from them.
pub(super) fn of(mut entry: Entry) -> Entry {
    if let EntryPayload::Normal(Payload(body)) = &mut entry.payload {
        *body = Bytes::new();
    }
    entry
}

/// Returns the placeholder for the engine's entry with this id.
pub(super) fn at(log_id: LogId) -> Entry {
    let payload = EntryPayload::Normal(Payload::default());
    Entry { log_id, payload }
}

/// The engine's own entries are never empty.
pub(super) fn is_placeholder(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(Payload(body)) if body.is_empty())
}

/// Replaces consecutive placeholders with their entries, which it reads `APPEND_LEN` bytes at a
/// time.
pub(crate) struct Resolver {
    storage: LogStorage,
    ahead: std::vec::IntoIter<Entry>,
}

impl Resolver {
    pub(crate) fn new(storage: LogStorage) -> Resolver {
        Resolver {
            storage,
            ahead: Vec::new().into_iter(),
        }
    }

    /// Returns the entry for a placeholder, and any other entry as it is. `following` is the number
    /// of committed entries after it, which may be read ahead.
    pub(crate) async fn resolve(&mut self, entry: Entry, following: usize) -> io::Result<Entry> {
        if !is_placeholder(&entry) {
            return Ok(entry);
        }

        let id = entry.log_id;
        if self.ahead.as_slice().first().map(|next| next.log_id) != Some(id) {
            let range = id.index..id.index + 1 + following as u64;
            let entries = self.storage.read(range, limits::APPEND_LEN).await?;
            self.ahead = entries.into_iter();
        }

        let found = self.ahead.next().filter(|found| found.log_id == id);
        found.ok_or_else(|| {
            let why = format!("entry {} left the log before it was applied", id.index);
            io::Error::new(io::ErrorKind::NotFound, why)
        })
    }
}
