//! Removes deleted secrets from the database's files.
//!
//! SQLite leaves a row's earlier content in free pages and in its write-ahead log. The connection
//! overwrites what it deletes, but earlier releases did not.

use anyhow::ensure;

use crate::Store;

/// The setting that marks the files as clean. It is absent while they may contain a deleted secret.
pub(crate) const ERASED: &str = "remains-erased";

impl Store {
    /// Replaces the value of a setting that holds a secret in the clear. Its remains stay in the
    /// files until [`Store::erase_remains`] has succeeded, even if that takes another start.
    pub fn replace_secret(&self, name: &str, value: &str) -> anyhow::Result<()> {
        self.unset(ERASED)?;
        self.set(name, value)
    }

    /// Rewrites the database and empties its log, if they may hold the remains of a secret.
    pub fn erase_remains(&self) -> anyhow::Result<()> {
        if self.setting(ERASED)?.is_some() {
            return Ok(());
        }

        {
            let db = self.writer.lock();
            db.execute_batch("VACUUM")?;
            let sql = "PRAGMA wal_checkpoint(TRUNCATE)";
            let is_busy: bool = db.query_row(sql, [], |row| row.get(0))?;
            ensure!(!is_busy, "another process is reading the database");
        }
        self.set(ERASED, "")
    }
}
