//! Operations on the keys, values and indexes of a service.
//!
//! Invariants:
//! - Viewers can neither read nor change data.
//! - Viewers can read events, so the event of an edit contains no key name, field or value.

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::browser::edit::{EditResult, KeyEdit, Refusal};
use pontoon_console_service_admin::browser::indexes::{IndexMatches, SearchIndex};
use pontoon_console_service_admin::browser::keys::{DataType, KeyPage, KeySummary};
use pontoon_console_service_admin::browser::memory::{MemoryReport, Sampling};
use pontoon_console_service_admin::browser::values::{KeyContents, Selection};
use pontoon_console_service_admin::hot_keys::HotKeys;

use super::Operations;

impl Operations {
    /// Fails unless the caller may see the data of this service.
    pub fn may_browse(&self, id: &str) -> Result<(), Error> {
        self.authorize_read(id)
    }

    /// Returns one page of the keys that match a pattern and a type.
    pub async fn search_keys(
        &self,
        id: &str,
        db: u32,
        pattern: &str,
        kind: Option<DataType>,
        cursor: &str,
    ) -> Result<KeyPage, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser()
            .search_keys(id, db, pattern, kind, cursor)
            .await
    }

    /// Returns a key's type, size and expiry.
    pub async fn key_summary(&self, id: &str, db: u32, key: &[u8]) -> Result<KeySummary, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser().key_summary(id, db, key).await
    }

    /// Reads one page of a collection's elements, or a byte range of a single value.
    pub async fn read_key(
        &self,
        id: &str,
        db: u32,
        key: &[u8],
        selection: &Selection,
    ) -> Result<KeyContents, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser().read_key(id, db, key, selection).await
    }

    /// Samples a database to find its largest keys and its memory use by key prefix.
    pub async fn sample_memory(
        &self,
        id: &str,
        db: u32,
        sampling: &Sampling,
    ) -> Result<MemoryReport, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser().sample_memory(id, db, sampling).await
    }

    /// Watches the primary's commands to find the most accessed keys of a database.
    pub async fn sample_hot_keys(
        &self,
        id: &str,
        db: u32,
        time_limit_ms: u64,
    ) -> Result<HotKeys, Error> {
        self.authorize_read(id)?;
        let _permit = self.browser().hot_key_permits.try_acquire().map_err(|_| {
            Error::Conflict("too many samples are running; try again in ten seconds".into())
        })?;
        self.browser().sample_hot_keys(id, db, time_limit_ms).await
    }

    /// Lists the search indexes of a database.
    pub async fn indexes(&self, id: &str, db: u32) -> Result<Vec<SearchIndex>, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser().indexes(id, db).await
    }

    /// Returns the definition and statistics of one index.
    pub async fn index(&self, id: &str, db: u32, name: &[u8]) -> Result<SearchIndex, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser().index(id, db, name).await
    }

    /// Returns one page of the keys that match a query.
    pub async fn query_index(
        &self,
        id: &str,
        db: u32,
        name: &[u8],
        query: &str,
        cursor: &str,
    ) -> Result<IndexMatches, Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.browser()
            .query_index(id, db, name, query, cursor)
            .await
    }

    /// Drops an index and records an event, also if the primary did not reply.
    pub async fn drop_index(&self, id: &str, db: u32, name: &[u8]) -> Result<(), Error> {
        let _permit = self.acquire_query_permit(id).await?;
        self.check_not_standby(id, "data")?;
        let result = self.browser().drop_index(id, db, name).await;
        let text = match result {
            Ok(()) => format!("index dropped in database {db}"),
            Err(ref refusal) if refusal.is_uncertain => {
                format!("index drop in database {db} sent, but the primary did not confirm it")
            }
            Err(refusal) => return Err(refusal.error),
        };

        self.note(Some(id), "data", &text);
        result.map_err(|refusal| refusal.error)
    }

    /// Applies an edit to a key and records an event. An event is also recorded if the primary did
    /// not reply, because the edit may have been applied.
    pub async fn edit_key(&self, id: &str, edit: &KeyEdit) -> Result<EditResult, Refusal> {
        let _permit = self.acquire_query_permit(id).await?;
        self.check_not_standby(id, "data")?;
        let result = self.browser().edit_key(id, edit).await;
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
