//! Accounts that use single sign-on, whose memberships follow the identity provider.
//!
//! Invariants:
//! - An account is found by its issuer and subject, never by its name.
//! - After a sign-in, each role is the lower of the provider's grant and any restriction. This
//!   holds even for an organization's last administrator: the provider can appoint another.

use std::collections::BTreeMap;

use rusqlite::{Connection, OptionalExtension, Row, params};
use serde::Serialize;
use utoipa::ToSchema;

use pontoon_common::input;
use pontoon_control::model::Role;

use super::roles::change_membership;
use super::tokens::TokenPolicy;
use super::{ChangeResult, Denied, denied, insert_membership, is_taken, role_in};
use crate::store::{Store, select};

/// Maximum number of single sign-on accounts. The first sign-in of a further user is refused.
const EXTERNAL_ACCOUNTS_MAX: u32 = 20_000;
/// Maximum number of characters kept of the name that a provider reports.
const NAME_LEN_MAX: usize = 64;

/// A user whom an identity provider has authenticated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalIdentity {
    pub issuer: String,
    /// The provider's permanent ID for the user.
    pub subject: String,
    /// The name for a new account, usually an email address.
    pub name: String,
}

/// An administrator's removal or demotion of a member who uses single sign-on.
#[derive(Debug, Serialize, ToSchema)]
pub struct MemberRestriction {
    /// The account's name.
    pub name: String,
    /// The highest role that a sign-in can grant; null if the member was removed.
    pub max_role: Option<Role>,
}

/// An account about which the identity provider can be asked without the user.
#[derive(PartialEq, Eq)]
pub struct RefreshableAccount {
    pub name: String,
    pub subject: String,
    pub refresh_token: String,
}

/// The result of applying a provider's grants to an account.
pub struct Synchronized {
    /// The account's name.
    pub name: String,
    /// The IDs of the organizations that the account now belongs to.
    pub organizations: Vec<String>,
    /// The memberships that changed: an organization's ID and a description.
    pub changes: Vec<(String, String)>,
    /// The grants that gave no access: an organization's ID and the reason.
    pub refusals: Vec<(String, String)>,
}

impl Store {
    /// Makes the memberships of `identity` match `grants`, which has an entry for the ID of every
    /// organization. Creates the account if it is new and is granted a role.
    pub fn synchronize_account(
        &self,
        identity: &ExternalIdentity,
        grants: &BTreeMap<String, Option<Role>>,
        now_ms: i64,
    ) -> ChangeResult<Synchronized> {
        self.transact(|db| {
            let sql = "SELECT name FROM accounts WHERE issuer = ? AND subject = ?";
            let key = [&identity.issuer, &identity.subject];
            let known: Option<String> = db.query_row(sql, key, |row| row.get(0)).optional()?;
            let name = match known {
                Some(name) => name,
                None if grants.values().all(Option::is_none) => {
                    return Ok(Ok(Synchronized::new(free_name(db, &identity.name)?)));
                }
                None => match create_account(db, identity)? {
                    Ok(name) => name,
                    Err(why) => return Ok(Err(why)),
                },
            };

            let mut account = Synchronized::new(name);
            for (org, granted) in grants {
                account.apply_grant(db, org, *granted, now_ms)?;
            }
            Ok(Ok(account))
        })
    }

    /// Records that the provider vouches for the account `name` until `until_ms`.
    pub fn confirm_account(&self, name: &str, until_ms: i64) -> anyhow::Result<()> {
        let sql = "UPDATE accounts SET confirmed_until_ms = ? WHERE name = ?";
        self.execute(sql, params![until_ms, name])
    }

    /// Stores the token with which the provider is next asked about the account `name`.
    pub fn set_refresh_token(&self, name: &str, token: &str) -> anyhow::Result<()> {
        let sql = "UPDATE accounts SET refresh_token = ? WHERE name = ?";
        self.execute(sql, params![self.encrypt(token)?, name])
    }

    /// Ends an account's sessions, and refuses its tokens until its next sign-in.
    pub fn suspend_account(&self, name: &str) -> anyhow::Result<()> {
        let mut db = self.writer.lock();
        let tx = db.transaction()?;
        let sql = "UPDATE accounts SET confirmed_until_ms = 0, refresh_token = NULL WHERE name = ?";
        tx.execute(sql, [name])?;
        tx.execute("DELETE FROM sessions WHERE member = ?", [name])?;
        Ok(tx.commit()?)
    }

    /// Whether any account has a refresh token.
    pub fn has_refresh_tokens(&self) -> anyhow::Result<bool> {
        let sql = "SELECT count(refresh_token) > 0 FROM accounts";
        Ok(self.reader.lock().query_row(sql, [], |row| row.get(0))?)
    }

    /// The accounts of `issuer` that have a refresh token, and a valid session or API token. With
    /// `only`, just the account of that name.
    pub fn refreshable_accounts(
        &self,
        issuer: &str,
        only: Option<&str>,
        now_ms: i64,
    ) -> anyhow::Result<Vec<RefreshableAccount>> {
        let sql = "SELECT name, subject, refresh_token FROM accounts
            WHERE issuer = ?1 AND (?2 IS NULL OR name = ?2) AND refresh_token IS NOT NULL
            AND name IN (
                SELECT member FROM sessions WHERE expires_ms > ?3 UNION
                SELECT owner FROM tokens WHERE expires_ms IS NULL OR expires_ms > ?3
            )";
        let values = params![issuer, only, now_ms];
        let rows: Vec<(String, String, String)> =
            select(&self.reader.lock(), sql, values, |row| row.try_into())?;

        let mut accounts = Vec::new();
        for (name, subject, stored) in rows {
            if let Some(refresh_token) = self.decrypt(&stored)? {
                accounts.push(RefreshableAccount {
                    name,
                    subject,
                    refresh_token,
                });
            }
        }
        Ok(accounts)
    }

    /// An organization's restrictions, sorted by name.
    pub fn member_restrictions(&self, org: &str) -> anyhow::Result<Vec<MemberRestriction>> {
        let sql = "SELECT * FROM member_restrictions WHERE org = ? ORDER BY name";
        select(&self.reader.lock(), sql, [org], read_restriction)
    }

    /// Removes a restriction and returns whether it existed.
    pub fn lift_restriction(&self, org: &str, name: &str) -> anyhow::Result<bool> {
        let sql = "DELETE FROM member_restrictions WHERE org = ? AND name = ? COLLATE NOCASE";
        Ok(self.writer.lock().execute(sql, [org, name])? > 0)
    }
}

impl Synchronized {
    fn new(name: String) -> Synchronized {
        Synchronized {
            name,
            organizations: Vec::new(),
            changes: Vec::new(),
            refusals: Vec::new(),
        }
    }

    fn apply_grant(
        &mut self,
        db: &Connection,
        org: &str,
        granted: Option<Role>,
        now_ms: i64,
    ) -> anyhow::Result<()> {
        let name = self.name.as_str();
        let sql = "SELECT * FROM member_restrictions WHERE org = ? AND name = ?";
        let restriction = db
            .query_row(sql, [org, name], read_restriction)
            .optional()?;
        let role = restriction.map_or(granted, |limit| granted.min(limit.max_role));
        if granted.is_some() && role.is_none() {
            self.refusals
                .push((org.into(), "removed by an administrator".into()));
        }

        match (role_in(db, org, name)?, role) {
            (before, _) if before == role => {}
            (None, Some(role)) => {
                if let Err(Denied(why)) = insert_membership(db, org, name, role, now_ms)? {
                    self.refusals.push((org.into(), why));
                    return Ok(());
                }
                let text = format!("member {name} added with role {}", role.name());
                self.changes.push((org.into(), text));
            }
            _ => {
                let tokens = change_membership(db, org, name, role, TokenPolicy::Revoke)?.clause();
                let text = match role {
                    Some(role) => format!("member {name} now has role {}{tokens}", role.name()),
                    None => format!("member {name} removed{tokens}"),
                };
                self.changes.push((org.into(), text));
            }
        }

        if role.is_some() {
            self.organizations.push(org.into());
        }
        Ok(())
    }
}

/// Creates an account and returns its name. Deletes the accounts that nothing refers to any more.
fn create_account(db: &Connection, identity: &ExternalIdentity) -> ChangeResult<String> {
    let sql = "DELETE FROM accounts WHERE name NOT IN
               (SELECT name FROM memberships UNION SELECT name FROM member_restrictions)";
    db.execute(sql, [])?;
    let count: u32 = db.query_row("SELECT count(issuer) FROM accounts", [], |row| row.get(0))?;
    if count >= EXTERNAL_ACCOUNTS_MAX {
        return denied(format!(
            "the console has reached its limit of {count} single sign-on accounts"
        ));
    }

    let name = free_name(db, &identity.name)?;
    let sql = "INSERT INTO accounts (name, issuer, subject) VALUES (?, ?, ?)";
    db.execute(sql, [&name, &identity.issuer, &identity.subject])?;
    Ok(Ok(name))
}

/// Derives an unused account name from the one that a provider reports. A name that is taken gets
/// a suffix such as `~2`, which no local account can have.
fn free_name(db: &Connection, reported: &str) -> rusqlite::Result<String> {
    let visible = |c: char| {
        if c.is_alphanumeric() || c.is_ascii_graphic() {
            c
        } else {
            '_'
        }
    };
    let mut base: String = input::trim(reported)
        .chars()
        .take(NAME_LEN_MAX)
        .map(visible)
        .collect();
    // An empty name, `.` and `..` could not be used in the path of an API request.
    if base.chars().all(|c| c == '.') {
        base = "user".into();
    }

    let mut name = base.clone();
    let mut number = 1;
    while is_taken(db, &name)? {
        number += 1;
        name = format!("{base}~{number}");
    }
    Ok(name)
}

fn read_restriction(row: &Row<'_>) -> rusqlite::Result<MemberRestriction> {
    let max_role: Option<String> = row.get("max_role")?;
    Ok(MemberRestriction {
        name: row.get("name")?,
        max_role: max_role.as_deref().and_then(Role::of),
    })
}
