//! Organizations, accounts and their memberships. Passwords and tokens are stored as hashes.
//!
//! Invariants:
//! - An account's name is unique in the console, and never changes.
//! - A local account exists only while it has a membership.
//! - An organization's administrators cannot set the password of an account that also belongs to
//!   another organization.

pub mod external;
pub mod invitations;
mod organizations;
mod roles;
mod sessions;
#[cfg(test)]
mod tests;
pub mod tokens;

use rusqlite::{Connection, OptionalExtension, Row, params};
use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_provisioning::limits;
use pontoon_control::model::{Member, Organization, Principal, Role};

use crate::store::{Store, select};

/// Sorts an account's memberships so that the first is the one in which a new session starts.
const PREFERRED_FIRST: &str = "ORDER BY chosen_ms DESC, created_ms, org";

/// A member, and how they sign in.
#[derive(Debug, Serialize, ToSchema)]
pub struct DetailedMember {
    #[serde(flatten)]
    pub member: Member,
    /// Whether the member uses single sign-on, and so has no password.
    pub sso: bool,
}

/// Why an account change was refused, as a message for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Denied(pub String);

pub fn no_password(name: &str) -> Denied {
    Denied(format!(
        "{name} uses single sign-on and has no password in this console"
    ))
}

pub fn shared_account(name: &str) -> Denied {
    Denied(format!(
        "{name} also belongs to another organization, so the password can be reset only with \
         the console's token file; ask the console's operator"
    ))
}

/// The outer error is a database failure, and the inner one a refused change.
pub type ChangeResult<T = ()> = anyhow::Result<Result<T, Denied>>;

fn denied<T>(why: impl Into<String>) -> ChangeResult<T> {
    Ok(Err(Denied(why.into())))
}

fn role(row: &Row<'_>, column: &str) -> rusqlite::Result<Role> {
    let name: String = row.get(column)?;
    // An unknown role gets the fewest permissions.
    Ok(Role::of(&name).unwrap_or(Role::Viewer))
}

fn read_principal(row: &Row<'_>) -> rusqlite::Result<Principal> {
    Ok(Principal {
        name: row.get("name")?,
        org: row.get("org")?,
        role: role(row, "role")?,
    })
}

fn read_organization(row: &Row<'_>) -> rusqlite::Result<Organization> {
    Ok(Organization {
        id: row.get("id")?,
        name: row.get("name")?,
    })
}

impl Store {
    /// All organizations, oldest first.
    pub fn organizations(&self) -> anyhow::Result<Vec<Organization>> {
        let sql = "SELECT id, name FROM organizations ORDER BY created_ms, id";
        select(&self.reader.lock(), sql, [], read_organization)
    }

    /// Adds an organization and its first administrator. `password` is a hash.
    pub fn add_organization(
        &self,
        org: &Organization,
        admin: &str,
        password: &str,
        now_ms: i64,
    ) -> ChangeResult {
        self.transact(|db| {
            let count: u32 =
                db.query_row("SELECT count(*) FROM organizations", [], |r| r.get(0))?;
            if count >= limits::ORGANIZATIONS_MAX {
                return denied(format!(
                    "organization limit reached ({count} organizations)"
                ));
            }

            let sql = "INSERT INTO organizations VALUES (?, ?, ?)";
            db.execute(sql, params![org.id, org.name, now_ms])?;
            let member = Member {
                name: admin.into(),
                role: Role::Admin,
            };
            insert_member(db, &org.id, &member, password, now_ms)
        })
    }

    /// The organizations that an account belongs to, sorted by name.
    pub fn organizations_of(&self, name: &str) -> anyhow::Result<Vec<Organization>> {
        let sql = "SELECT o.id, o.name FROM organizations o JOIN memberships m ON m.org = o.id
             WHERE m.name = ? ORDER BY o.name COLLATE NOCASE, o.id";
        select(&self.reader.lock(), sql, [name], read_organization)
    }

    /// Whether any account exists, which is false only in a new database.
    pub fn has_accounts(&self) -> anyhow::Result<bool> {
        let db = self.reader.lock();
        let mut query = db.prepare("SELECT 1 FROM accounts")?;
        Ok(query.exists([])?)
    }

    /// Returns an organization's members, sorted by name.
    pub fn members(&self, org: &str) -> anyhow::Result<Vec<Member>> {
        let all = self.detailed_members(org)?;
        Ok(all.into_iter().map(|detailed| detailed.member).collect())
    }

    /// Like [`Store::members`], with how each member signs in.
    pub fn detailed_members(&self, org: &str) -> anyhow::Result<Vec<DetailedMember>> {
        let sql =
            "SELECT name, role, password IS NULL AS sso FROM memberships JOIN accounts USING (name)
             WHERE org = ? ORDER BY name";
        select(&self.reader.lock(), sql, [org], |row| {
            Ok(DetailedMember {
                member: Member {
                    name: row.get("name")?,
                    role: role(row, "role")?,
                },
                sso: row.get("sso")?,
            })
        })
    }

    /// Adds a member with a new local account. `password` is a hash.
    pub fn add_member(
        &self,
        org: &str,
        member: &Member,
        password: &str,
        now_ms: i64,
    ) -> ChangeResult {
        self.transact(|db| insert_member(db, org, member, password, now_ms))
    }

    /// Looks up a local account by name. Returns the membership in which a new session starts, and
    /// the password hash.
    pub fn member(&self, name: &str) -> anyhow::Result<Option<(Principal, String)>> {
        let db = self.writer.lock();
        let mut query = db.prepare(&format!(
            "SELECT name, org, role, password FROM memberships JOIN accounts USING (name)
             WHERE name = ? AND password IS NOT NULL {PREFERRED_FIRST}"
        ))?;
        let found = query.query_row([name], |row| {
            Ok((read_principal(row)?, row.get("password")?))
        });
        Ok(found.optional()?)
    }

    /// Sets a member's password hash and deletes all their sessions except `keep`. If the account
    /// belongs to several organizations, `keep` must be one of its own sessions.
    pub fn set_password(&self, org: &str, name: &str, hash: &str, keep: &str) -> ChangeResult {
        self.transact(|db| {
            if role_in(db, org, name)?.is_none() {
                return denied(format!("member {name:?} not found"));
            }

            let sql = "SELECT 1 FROM memberships WHERE name = ? AND org <> ?";
            let is_shared = db.prepare(sql)?.exists([name, org])?;
            if is_shared && !has_session(db, name, keep)? {
                return Ok(Err(shared_account(name)));
            }
            replace_password(db, name, hash, keep)
        })
    }

    /// Sets an account's password hash, whichever organizations it belongs to, and signs it out.
    pub fn recover_account(&self, name: &str, hash: &str) -> ChangeResult {
        self.transact(|db| replace_password(db, name, hash, ""))
    }

    /// Runs `change` in a transaction, which is rolled back if the change is refused.
    fn transact<T>(&self, change: impl FnOnce(&Connection) -> ChangeResult<T>) -> ChangeResult<T> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let result = change(&tx)?;
        if result.is_ok() {
            tx.commit()?;
        }
        Ok(result)
    }
}

fn role_in(db: &Connection, org: &str, name: &str) -> rusqlite::Result<Option<Role>> {
    let sql = "SELECT role FROM memberships WHERE org = ? AND name = ?";
    db.query_row(sql, [org, name], |row| role(row, "role"))
        .optional()
}

fn is_external(db: &Connection, name: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM accounts WHERE name = ? AND password IS NULL";
    db.prepare(sql)?.exists([name])
}

fn has_session(db: &Connection, name: &str, session: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM sessions WHERE member = ? AND hash = ?";
    db.prepare(sql)?.exists([name, session])
}

/// Whether an account has this name. Letter case is ignored, so that `Ada` cannot pose as `ada`.
fn is_taken(db: &Connection, name: &str) -> rusqlite::Result<bool> {
    let sql = "SELECT 1 FROM accounts WHERE name = ? COLLATE NOCASE";
    db.prepare(sql)?.exists([name])
}

fn replace_password(db: &Connection, name: &str, hash: &str, keep: &str) -> ChangeResult {
    if is_external(db, name)? {
        return Ok(Err(no_password(name)));
    }
    db.execute(
        "UPDATE accounts SET password = ? WHERE name = ?",
        [hash, name],
    )?;
    db.execute(
        "DELETE FROM sessions WHERE member = ? AND hash <> ?",
        [name, keep],
    )?;
    Ok(Ok(()))
}

fn insert_member(
    db: &Connection,
    org: &str,
    member: &Member,
    password: &str,
    now_ms: i64,
) -> ChangeResult {
    let name = member.name.as_str();
    if is_taken(db, name)? {
        return denied(format!(
            "the name {name:?} is already taken; choose another name, or invite that account"
        ));
    }
    db.execute(
        "INSERT INTO accounts (name, password) VALUES (?, ?)",
        [name, password],
    )?;
    insert_membership(db, org, name, member.role, now_ms)
}

fn insert_membership(
    db: &Connection,
    org: &str,
    name: &str,
    role: Role,
    now_ms: i64,
) -> ChangeResult {
    let sql = "SELECT count(*) FROM memberships WHERE org = ?";
    let count: u32 = db.query_row(sql, [org], |row| row.get(0))?;
    if count >= limits::CONSOLE_MEMBERS_MAX {
        return denied(format!(
            "member limit reached ({count} members); remove a member first"
        ));
    }

    let sql = "INSERT INTO memberships (name, org, role, created_ms) VALUES (?, ?, ?, ?)";
    db.execute(sql, params![name, org, role.name(), now_ms])?;
    db.execute(
        "DELETE FROM invitations WHERE org = ? AND name = ?",
        [org, name],
    )?;
    Ok(Ok(()))
}
