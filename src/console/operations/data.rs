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

    /// A page of the keys that match a pattern.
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

    /// A key's type, size and expiry.
    pub(crate) async fn key_summary(
        &self,
        id: &str,
        db: u32,
        key: &[u8],
    ) -> Result<KeySummary, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.console.key_summary(id, db, key).await
    }

    /// A page of a key's elements, or a part of one value.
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

    /// The largest keys of a database, and its memory by prefix.
    pub(crate) async fn sample_memory(
        &self,
        id: &str,
        db: u32,
        sampling: &Sampling,
    ) -> Result<MemoryReport, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.console.sample_memory(id, db, sampling).await
    }

    /// Changes a key and records an event, also if the outcome is unknown.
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
