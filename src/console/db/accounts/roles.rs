//! Changes and removes memberships. A role of `None` means no access, and sorts below all others.
//!
//! Invariants:
//! - An administrator cannot remove or demote an organization's last administrator.
//! - The transaction that reduces a member's access also ends their sessions, cancels the
//!   invitations that they issued and revokes their tokens. A demoted member may keep them.

use rusqlite::{Connection, params};

use pontoon_control::model::Role;

use super::tokens::{TokenOutcome, TokenPolicy, apply_policy, owned_by};
use super::{ChangeResult, denied, is_external, role_in};
use crate::store::Store;

impl Store {
    /// Sets a member's role. A demotion ends their sessions and revokes their tokens.
    pub fn set_role(&self, org: &str, name: &str, role: Role) -> ChangeResult {
        let changed = self.set_access(org, name, Some(role), TokenPolicy::Revoke)?;
        Ok(changed.map(drop))
    }

    /// Removes a member with their sessions and tokens.
    pub fn remove_member(&self, org: &str, name: &str) -> ChangeResult {
        let removed = self.set_access(org, name, None, TokenPolicy::Revoke)?;
        Ok(removed.map(drop))
    }

    /// Changes a member's role or removes them, at an administrator's request.
    pub fn set_access(
        &self,
        org: &str,
        name: &str,
        role: Option<Role>,
        policy: TokenPolicy,
    ) -> ChangeResult<TokenOutcome> {
        self.transact(|db| {
            let before = role_in(db, org, name)?;
            if before.is_none() {
                return denied(format!("member {name:?} not found"));
            }
            if role == before {
                return Ok(Ok(TokenOutcome::default()));
            }

            let sql = "SELECT 1 FROM memberships WHERE org = ? AND role = 'admin' AND name <> ?";
            if before == Some(Role::Admin) && !db.prepare(sql)?.exists([org, name])? {
                return denied(format!(
                    "{name} is the only administrator; add another administrator first"
                ));
            }

            let wants_tokens = role.is_none() && policy == TokenPolicy::Keep;
            if wants_tokens && !owned_by(db, org, name)?.is_empty() {
                return denied(format!(
                    "{name} cannot keep API tokens after a removal; replace those that are still \
                     needed, and remove the member without keeping them"
                ));
            }

            if is_external(db, name)? {
                if role > before {
                    return denied(format!(
                        "the role of {name} comes from single sign-on; to raise it, change their \
                         groups at the identity provider and lift any restriction"
                    ));
                }
                // Without a restriction, the next sign-in would undo this change.
                let sql = "INSERT OR REPLACE INTO member_restrictions VALUES (?, ?, ?)";
                db.execute(sql, params![name, org, role.map(Role::name)])?;
            }
            Ok(Ok(change_membership(db, org, name, role, policy)?))
        })
    }
}

/// Changes or removes an existing membership. `policy` applies only if access is reduced.
pub(super) fn change_membership(
    db: &Connection,
    org: &str,
    name: &str,
    role: Option<Role>,
    policy: TokenPolicy,
) -> rusqlite::Result<TokenOutcome> {
    let outcome = if role < role_in(db, org, name)? {
        db.execute("DELETE FROM sessions WHERE member = ?", [name])?;
        db.execute(
            "DELETE FROM invitations WHERE org = ? AND owner = ?",
            [org, name],
        )?;
        apply_policy(db, org, name, role, policy)?
    } else {
        TokenOutcome::default()
    };

    if let Some(role) = role {
        let sql = "UPDATE memberships SET role = ? WHERE org = ? AND name = ?";
        db.execute(sql, [role.name(), org, name])?;
    } else {
        delete_membership(db, org, name)?;
    }
    Ok(outcome)
}

fn delete_membership(db: &Connection, org: &str, name: &str) -> rusqlite::Result<()> {
    let sql = "DELETE FROM memberships WHERE org = ? AND name = ?";
    db.execute(sql, [org, name])?;

    let sql = "DELETE FROM accounts WHERE name = ?1 AND password IS NOT NULL
               AND NOT EXISTS (SELECT 1 FROM memberships WHERE name = ?1)";
    if db.execute(sql, [name])? > 0 {
        // A later account with the same name must not inherit these.
        db.execute("DELETE FROM addresses WHERE member = ?", [name])?;
        db.execute("DELETE FROM invitations WHERE name = ?", [name])?;
    }
    Ok(())
}
