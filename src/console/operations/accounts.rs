//! Operations on organizations, members and API tokens.
//!
//! Invariant: a generated password or token is returned once, and only its hash is stored.

use pontoon_common::{background, secret};
use pontoon_control::model::{Member, Organization, Role, Token};

use super::{Operations, article, member_name};
use crate::db::Denied;
use crate::{Error, auth, checked_name, now_ms};

/// The longest life of a token that has one, days.
const TOKEN_DAYS_MAX: u32 = 3650;

impl Operations {
    /// All organizations; those of the first one alone see others than theirs.
    ///
    /// # Errors
    /// When the database fails.
    pub fn organizations(&self) -> Result<Vec<Organization>, Error> {
        let mut all = self.console.store.organizations()?;
        all.retain(|o| o.id == self.who.org || self.who.org == auth::MAIN);
        Ok(all)
    }

    /// Creates an organization and its first admin. Only this call returns the password.
    ///
    /// # Errors
    /// Where they may not, or a name is not valid or taken.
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
        let hash = hashed(&password)?;
        let store = &self.console.store;
        taken(store.add_organization(&organization, &admin, &hash, now_ms())?)?;
        let text = format!("organization {} created", organization.name);
        self.note(None, "members", &text);
        Ok((organization, password))
    }

    /// The members of their organization.
    ///
    /// # Errors
    /// When the database fails.
    pub fn members(&self) -> Result<Vec<Member>, Error> {
        Ok(self.console.store.members(&self.who.org)?)
    }

    /// Adds a member. Only this call returns the initial password.
    ///
    /// # Errors
    /// Where they may not, or the name is not valid or taken.
    pub fn add_member(&self, name: &str, role: Role) -> Result<String, Error> {
        self.may(Role::Admin)?;
        let name = member_name(name)?;
        let password = secret::make();
        let member = Member { name, role };
        let hash = hashed(&password)?;
        let store = &self.console.store;
        taken(store.add_member(&self.who.org, &member, &hash, now_ms())?)?;
        let text = format!("member {} added as {}", member.name, article(role));
        self.note(None, "members", &text);
        Ok(password)
    }

    /// Gives a member another role.
    ///
    /// # Errors
    /// Where they may not, there is none, or it would leave no administrator.
    pub fn set_role(&self, name: &str, role: Role) -> Result<(), Error> {
        self.may(Role::Admin)?;
        self.known(name)?;
        taken(self.console.store.set_role(&self.who.org, name, role)?)?;
        let text = format!("member {name} is now {}", article(role));
        self.note(None, "members", &text);
        Ok(())
    }

    /// Gives a member a new password, which is the answer; their sessions end.
    ///
    /// # Errors
    /// Where they may not, or there is none.
    pub fn reset_password(&self, name: &str) -> Result<String, Error> {
        self.may(Role::Admin)?;
        self.known(name)?;
        let password = secret::make();
        let hash = hashed(&password)?;
        taken(
            self.console
                .store
                .set_password(&self.who.org, name, &hash, "")?,
        )?;
        self.note(None, "members", &format!("password of {name} reset"));
        Ok(password)
    }

    /// Sets their own password to one that they chose. Their other sessions end.
    ///
    /// # Errors
    /// When it is too short.
    pub fn choose_password(&self, password: &str, session: &str) -> Result<(), Error> {
        auth::fits(password).map_err(Error::Invalid)?;
        let store = &self.console.store;
        let hash = hashed(password)?;
        taken(store.set_password(&self.who.org, &self.who.name, &hash, session)?)?;
        self.note(None, "members", "own password changed");
        Ok(())
    }

    /// Removes a member; their sessions end.
    ///
    /// # Errors
    /// Where they may not, there is none, or it is the last administrator.
    pub fn remove_member(&self, name: &str) -> Result<(), Error> {
        self.may(Role::Admin)?;
        self.known(name)?;
        taken(self.console.store.remove_member(&self.who.org, name)?)?;
        self.note(None, "members", &format!("member {name} removed"));
        Ok(())
    }

    fn known(&self, name: &str) -> Result<(), Error> {
        let members = self.members()?;
        if members.iter().any(|m| m.name == name) {
            return Ok(());
        }
        Err(Error::Missing(format!("member {name:?} not found")))
    }

    /// The tokens of their organization.
    ///
    /// # Errors
    /// Where they may not.
    pub fn tokens(&self) -> Result<Vec<Token>, Error> {
        self.may(Role::Admin)?;
        Ok(self.console.store.tokens(&self.who.org)?)
    }

    /// Makes a token that ends after `days`, or never; its secret is told once.
    ///
    /// # Errors
    /// Where they may not, or it is not valid.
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
        taken(store.add_token(&self.who.org, &token, &auth::hashed(&secret), now)?)?;
        let text = format!("API token {} created with role {}", token.name, role.name());
        self.note(None, "members", &text);
        Ok((token, secret))
    }

    /// Removes a token, which is refused from then on.
    ///
    /// # Errors
    /// Where they may not, or there is none.
    pub fn remove_token(&self, id: &str) -> Result<(), Error> {
        self.may(Role::Admin)?;
        if !self.console.store.remove_token(&self.who.org, id)? {
            return Err(Error::Missing(format!("API token {id:?} not found")));
        }
        self.note(None, "members", &format!("API token {id} revoked"));
        Ok(())
    }
}

/// A password as it is stored, which takes a core for a while: what else this thread has to do goes elsewhere.
fn hashed(password: &str) -> anyhow::Result<String> {
    background::in_place(|| auth::hash(password))
}

fn taken(done: Result<(), Denied>) -> Result<(), Error> {
    done.map_err(|why| Error::Conflict(why.0))
}
