//! Invitations, with which a local account joins a further organization.
//!
//! A name does not identify a person: any organization's administrator can create an account with
//! any free name, and knows the password that they hand out.
//!
//! Invariants:
//! - Joining needs both a session of the invited account and a code, which works once.
//! - Joining replaces the account's password and ends its other sessions.

use rusqlite::{OptionalExtension, params};
use serde::Serialize;
use utoipa::ToSchema;

use pontoon_control::model::{Principal, Role};

use super::tokens::{ACCESS_ENDED, Credential, owner_of};
use super::{
    ChangeResult, denied, has_session, insert_membership, read_principal, replace_password, role,
};
use crate::store::{Store, select};

/// Maximum number of pending invitations per organization. Creating another is refused.
const INVITATIONS_MAX: u32 = 200;

/// A pending invitation, without its code.
#[derive(Debug, Serialize, ToSchema)]
pub struct Invitation {
    /// The name of the invited account.
    pub name: String,
    /// The role that the account gets.
    pub role: Role,
    /// Expiry time, in Unix milliseconds.
    pub expires_ms: i64,
}

impl Store {
    /// An organization's pending invitations, sorted by name.
    pub fn invitations(&self, org: &str, now_ms: i64) -> anyhow::Result<Vec<Invitation>> {
        let sql = "SELECT * FROM invitations WHERE org = ? AND expires_ms > ? ORDER BY name";
        select(&self.reader.lock(), sql, params![org, now_ms], |row| {
            Ok(Invitation {
                name: row.get("name")?,
                role: role(row, "role")?,
                expires_ms: row.get("expires_ms")?,
            })
        })
    }

    /// Adds an invitation with the hash of its code. It replaces an earlier one for the same name.
    pub fn add_invitation(
        &self,
        credential: &Credential,
        by: &Principal,
        invitation: &Invitation,
        hash: &str,
        now_ms: i64,
    ) -> ChangeResult {
        let Invitation {
            name,
            role,
            expires_ms,
        } = invitation;
        self.transact(|db| {
            let sql = "SELECT 1 FROM memberships WHERE org = ? AND name = ? COLLATE NOCASE";
            if db.prepare(sql)?.exists([&by.org, name])? {
                return denied(format!("{name} is already a member"));
            }

            db.execute("DELETE FROM invitations WHERE expires_ms <= ?", [now_ms])?;
            let sql = "SELECT count(*) FROM invitations WHERE org = ? AND name <> ?";
            let count: u32 = db.query_row(sql, [&by.org, name], |row| row.get(0))?;
            if count >= INVITATIONS_MAX {
                return denied(format!(
                    "invitation limit reached ({count} invitations); cancel one first"
                ));
            }

            let Some(owner) = owner_of(db, credential, &by.org, &by.name)? else {
                return denied(ACCESS_ENDED);
            };
            let sql = "INSERT OR REPLACE INTO invitations VALUES (?, ?, ?, ?, ?, ?)";
            db.execute(
                sql,
                params![name, by.org, role.name(), hash, owner.name, expires_ms],
            )?;
            Ok(Ok(()))
        })
    }

    /// Removes an invitation and returns whether it existed.
    pub fn remove_invitation(&self, org: &str, name: &str) -> anyhow::Result<bool> {
        let sql = "DELETE FROM invitations WHERE org = ? AND name = ?";
        Ok(self.writer.lock().execute(sql, [org, name])? > 0)
    }

    /// Accepts an invitation and returns the new membership. `session`, `code` and the new
    /// `password` are hashes.
    pub fn accept_invitation(
        &self,
        name: &str,
        session: &str,
        code: &str,
        password: &str,
        now_ms: i64,
    ) -> ChangeResult<Principal> {
        self.transact(|db| {
            if !has_session(db, name, session)? {
                return denied(ACCESS_ENDED);
            }

            let sql = "SELECT * FROM invitations WHERE hash = ? AND name = ? AND expires_ms > ?";
            let found = db.query_row(sql, params![code, name, now_ms], read_principal);
            let Some(invited) = found.optional()? else {
                return denied(
                    "this invitation code is incorrect, has expired or is for another account; \
                     ask for a new one",
                );
            };

            if let Err(why) = replace_password(db, name, password, session)? {
                return Ok(Err(why));
            }
            let joined = insert_membership(db, &invited.org, name, invited.role, now_ms)?;
            Ok(joined.map(|()| invited))
        })
    }
}
