//! Operations on organizations, members and API tokens.
//!
//! Invariant: a generated password or token is returned once, and only its hash is stored.

use pontoon_common::{background, secret};
use pontoon_control::model::{Member, Organization, Role, Token};

use super::{Operations, member_name, role_with_article};
use crate::db::Denied;
use crate::{Error, auth, checked_name, now_ms};

/// The maximum lifetime of an expiring token, in days.
const TOKEN_DAYS_MAX: u32 = 3650;

impl Operations {
    /// The caller's organization, or all organizations if the caller belongs to the main one.
    ///
    /// # Errors
    /// Fails on a database error.
    pub fn organizations(&self) -> Result<Vec<Organization>, Error> {
        let mut all = self.console.store.organizations()?;
        all.retain(|o| o.id == self.who.org || self.who.org == auth::MAIN);
        Ok(all)
    }

    /// Creates an organization and its first admin. Returns the admin's generated password, which
    /// cannot be retrieved later.
    ///
    /// # Errors
    /// Fails if the caller lacks permission, or a name is invalid or taken.
    pub fn add_organization(
        &self,
        name: &str,
        admin: &str,
    ) -> Result<(Organization, String), Error> {
        self.may(Role::Admin)?;
        if self.who.org != auth::MAIN {
            return Err(Error::Forbidden(
                "only administrators of the main organization can create organizations".into(),
            ));
        }

        let name = checked_name(name)?;
        let admin = member_name(admin)?;
        let id = format!("o-{:010x}", rand::random::<u64>() >> 24);
        let organization = Organization { id, name };
        let password = secret::make();
        let hash = hash_password(&password)?;
        let store = &self.console.store;
        denied_as_conflict(store.add_organization(&organization, &admin, &hash, now_ms())?)?;

        let text = format!("organization {} created", organization.name);
        self.note(None, "members", &text);
        Ok((organization, password))
    }

    /// The members of the caller's organization.
    ///
    /// # Errors
    /// Fails on a database error.
    pub fn members(&self) -> Result<Vec<Member>, Error> {
        Ok(self.console.store.members(&self.who.org)?)
    }

    /// Adds a member. Returns the generated initial password, which cannot be retrieved later.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator, or the name is invalid or taken.
    pub fn add_member(&self, name: &str, role: Role) -> Result<String, Error> {
        self.may(Role::Admin)?;
        let name = member_name(name)?;
        let password = secret::make();
        let member = Member { name, role };
        let hash = hash_password(&password)?;
        let store = &self.console.store;
        denied_as_conflict(store.add_member(&self.who.org, &member, &hash, now_ms())?)?;
        let text = format!(
            "member {} added as {}",
            member.name,
            role_with_article(role)
        );
        self.note(None, "members", &text);
        Ok(password)
    }

    /// Changes a member's role.
    ///
    /// # Errors
    /// Fails if the caller lacks permission, there is no such member, or no administrator would
    /// remain.
    pub fn set_role(&self, name: &str, role: Role) -> Result<(), Error> {
        self.may(Role::Admin)?;
        self.check_member_exists(name)?;
        denied_as_conflict(self.console.store.set_role(&self.who.org, name, role)?)?;
        let text = format!("member {name} is now {}", role_with_article(role));
        self.note(None, "members", &text);
        Ok(())
    }

    /// Generates and returns a new password for a member, and signs them out.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator, or there is no such member.
    pub fn reset_password(&self, name: &str) -> Result<String, Error> {
        self.may(Role::Admin)?;
        self.check_member_exists(name)?;
        let password = secret::make();
        let hash = hash_password(&password)?;
        denied_as_conflict(
            self.console
                .store
                .set_password(&self.who.org, name, &hash, "")?,
        )?;
        self.note(None, "members", &format!("password of {name} reset"));
        Ok(password)
    }

    /// Sets the caller's own password, and signs out all their sessions except `session`.
    ///
    /// # Errors
    /// Fails if the password is too short or too long.
    pub fn choose_password(&self, password: &str, session: &str) -> Result<(), Error> {
        auth::fits(password).map_err(Error::Invalid)?;
        let store = &self.console.store;
        let hash = hash_password(password)?;
        denied_as_conflict(store.set_password(&self.who.org, &self.who.name, &hash, session)?)?;
        self.note(None, "members", "own password changed");
        Ok(())
    }

    /// Removes a member and signs them out.
    ///
    /// # Errors
    /// Fails if the caller lacks permission, there is no such member, or no administrator would
    /// remain.
    pub fn remove_member(&self, name: &str) -> Result<(), Error> {
        self.may(Role::Admin)?;
        self.check_member_exists(name)?;
        denied_as_conflict(self.console.store.remove_member(&self.who.org, name)?)?;
        self.note(None, "members", &format!("member {name} removed"));
        Ok(())
    }

    fn check_member_exists(&self, name: &str) -> Result<(), Error> {
        let members = self.members()?;
        if members.iter().any(|m| m.name == name) {
            return Ok(());
        }
        Err(Error::Missing(format!("member {name:?} not found")))
    }

    /// The API tokens of the caller's organization.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator.
    pub fn tokens(&self) -> Result<Vec<Token>, Error> {
        self.may(Role::Admin)?;
        Ok(self.console.store.tokens(&self.who.org)?)
    }

    /// Creates an API token that expires after `days`, or never. Returns it with its secret, which
    /// cannot be retrieved later.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator, or the name or lifetime is invalid.
    pub fn add_token(
        &self,
        name: &str,
        role: Role,
        days: Option<u32>,
    ) -> Result<(Token, String), Error> {
        self.may(Role::Admin)?;
        if days.is_some_and(|d| !(1..=TOKEN_DAYS_MAX).contains(&d)) {
            return Err(Error::Invalid(format!(
                "a token's lifetime must be 1 to {TOKEN_DAYS_MAX} days; omit it for no expiry"
            )));
        }

        let now = now_ms();
        let token = Token {
            id: auth::new_token_id(),
            name: checked_name(name)?,
            role,
            by: self.who.name.clone(),
            expires_ms: days.map(|d| now + i64::from(d) * 24 * 3600 * 1000),
        };
        let store = &self.console.store;
        let secret = secret::make();
        denied_as_conflict(store.add_token(&self.who.org, &token, &auth::hashed(&secret), now)?)?;

        let text = format!("API token {} created with role {}", token.name, role.name());
        self.note(None, "members", &text);
        Ok((token, secret))
    }

    /// Revokes a token.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator, or there is no such token.
    pub fn remove_token(&self, id: &str) -> Result<(), Error> {
        self.may(Role::Admin)?;
        if !self.console.store.remove_token(&self.who.org, id)? {
            return Err(Error::Missing(format!("API token {id:?} not found")));
        }
        self.note(None, "members", &format!("API token {id} revoked"));
        Ok(())
    }
}

/// Hashes a password, which is CPU-intensive, without blocking this thread's other tasks.
fn hash_password(password: &str) -> anyhow::Result<String> {
    background::in_place(|| auth::hash(password))
}

fn denied_as_conflict(result: Result<(), Denied>) -> Result<(), Error> {
    result.map_err(|why| Error::Conflict(why.0))
}
