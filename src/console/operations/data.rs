//! Operations on the keys and values of a service.
//!
//! Invariants:
//! - Viewers can neither read nor change data.
//! - Viewers can read events, so the event of an edit contains no key name, field or value.

use super::Operations;
use crate::Error;
use crate::service_admin::browser::edit::{EditResult, KeyEdit, Refusal};
use crate::service_admin::browser::keys::{KeyPage, KeySummary};
use crate::service_admin::browser::memory::{MemoryReport, Sampling};
use crate::service_admin::browser::values::{KeyContents, Selection};

impl Operations {
    /// Fails unless the caller may see the data of this service.
    pub(crate) fn may_browse(&self, id: &str) -> Result<(), Error> {
        self.authorize_read(id)
    }

    /// Returns one page of the keys that match a pattern.
    pub(crate) async fn search_keys(
        &self,
        id: &str,
        db: u32,
        pattern: &str,
        cursor: &str,
    ) -> Result<KeyPage, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.console.search_keys(id, db, pattern, cursor).await
    }

    /// Returns a key's type, size and expiry.
    pub(crate) async fn key_summary(
        &self,
        id: &str,
        db: u32,
        key: &[u8],
    ) -> Result<KeySummary, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.console.key_summary(id, db, key).await
    }

    /// Reads one page of a collection's elements, or a byte range of a single value.
    pub(crate) async fn read_key(
        &self,
        id: &str,
        db: u32,
        key: &[u8],
        selection: &Selection,
    ) -> Result<KeyContents, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.console.read_key(id, db, key, selection).await
    }

    /// Samples a database to find its largest keys and its memory use by key prefix.
    pub(crate) async fn sample_memory(
        &self,
        id: &str,
        db: u32,
        sampling: &Sampling,
    ) -> Result<MemoryReport, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.console.sample_memory(id, db, sampling).await
    }

    /// Applies an edit to a key and records an event. An event is also recorded if the primary did
    /// not reply, because the edit may have been applied.
    pub(crate) async fn edit_key(&self, id: &str, edit: &KeyEdit) -> Result<EditResult, Refusal> {
        let _permit = self.acquire_query_permit(id).await?;
        let result = self.console.edit_key(id, edit).await;
        let db = edit.db;
        let text = match &result {
            Ok(done) => format!("{} in database {db} ({})", done.outcome, done.kind.name()),
            Err(refusal) if refusal.is_uncertain => {
                format!("edit in database {db} sent, but the primary did not confirm it")
            }
            Err(_) => return result,
        };
        self.note(Some(id), "data", &text);
        result
    }
}
