//! Browser sessions, and the addresses from which members have signed in.
//!
//! Invariants:
//! - A session acts in one organization at a time, with the member's current role there.
//! - Switching organization replaces the CSRF token, so a form never acts on another organization
//!   than the one that its page showed.

use rusqlite::{OptionalExtension, params};

use pontoon_common::secret;
use pontoon_console_provisioning::limits;
use pontoon_control::model::Principal;

use super::{PREFERRED_FIRST, read_principal};
use crate::store::Store;

impl Store {
    /// Records the address from which a member signed in. Only the most recent addresses are kept.
    pub fn signed_in(&self, name: &str, from: &str, now_ms: i64) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let sql = "INSERT OR REPLACE INTO addresses VALUES (?, ?, ?)";
        tx.execute(sql, params![name, from, now_ms])?;
        tx.execute(
            "DELETE FROM addresses WHERE member = ?1 AND address NOT IN
             (SELECT address FROM addresses WHERE member = ?1 ORDER BY at_ms DESC LIMIT ?2)",
            params![name, limits::MEMBER_ADDRESSES_MAX],
        )?;
        Ok(tx.commit()?)
    }

    /// Whether a member signed in from an address before.
    pub fn knows(&self, name: &str, from: &str) -> anyhow::Result<bool> {
        let db = self.writer.lock();
        let mut query = db.prepare("SELECT 1 FROM addresses WHERE member = ? AND address = ?")?;
        Ok(query.exists([name, from])?)
    }

    /// Adds a browser session. Deletes expired sessions, and the member's oldest ones beyond the
    /// limit.
    pub fn add_session(
        &self,
        hash: &str,
        csrf: &str,
        member: &str,
        now_ms: i64,
        until_ms: i64,
    ) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        tx.execute("DELETE FROM sessions WHERE expires_ms <= ?", [now_ms])?;
        tx.execute(
            "DELETE FROM sessions WHERE hash IN
             (SELECT hash FROM sessions WHERE member = ? ORDER BY expires_ms DESC LIMIT -1 OFFSET ?)",
            params![member, limits::SESSIONS_MAX - 1],
        )?;

        let sql = format!(
            "INSERT INTO sessions (hash, csrf, expires_ms, member, org)
             SELECT ?, ?, ?, name, org FROM memberships WHERE name = ? {PREFERRED_FIRST} LIMIT 1"
        );
        tx.execute(&sql, params![hash, csrf, until_ms, member])?;
        Ok(tx.commit()?)
    }

    /// Returns the member and CSRF token of the session with this hash, if it is valid at `now_ms`.
    pub fn session(&self, hash: &str, now_ms: i64) -> anyhow::Result<Option<(Principal, String)>> {
        let db = self.reader.lock();
        let mut query = db.prepare(
            "SELECT m.name, m.org, m.role, s.csrf
             FROM sessions s JOIN memberships m ON m.name = s.member AND m.org = s.org
             WHERE s.hash = ? AND s.expires_ms > ?",
        )?;
        let found = query.query_row(params![hash, now_ms], |row| {
            Ok((read_principal(row)?, row.get("csrf")?))
        });
        Ok(found.optional()?)
    }

    /// Moves a session to `org`. Returns false if its member does not belong to that organization.
    pub fn switch_session(&self, hash: &str, org: &str, now_ms: i64) -> anyhow::Result<bool> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let sql = "UPDATE memberships SET chosen_ms = ?
                   WHERE org = ? AND name = (SELECT member FROM sessions WHERE hash = ?)";
        if tx.execute(sql, params![now_ms, org, hash])? == 0 {
            return Ok(false);
        }

        let sql = "UPDATE sessions SET org = ?, csrf = ? WHERE hash = ?";
        tx.execute(sql, params![org, secret::make(), hash])?;
        tx.commit()?;
        Ok(true)
    }

    /// Deletes a session.
    pub fn end_session(&self, hash: &str) -> anyhow::Result<()> {
        self.execute("DELETE FROM sessions WHERE hash = ?", [hash])
    }
}
