//! Operations on members and API tokens.
//!
//! Invariant: a generated password or token is returned once, and only its hash is stored.

mod invitations;
mod organizations;
mod session;

use pontoon_common::{background, input, secret};
use pontoon_console_db::accounts::external::MemberRestriction;
use pontoon_console_db::accounts::tokens::{Credential, DetailedToken, TokenOutcome, TokenPolicy};
use pontoon_console_db::accounts::{DetailedMember, no_password, shared_account};
use pontoon_console_db::{Denied, NewEvent};
use pontoon_console_provisioning::names::{checked_name, hashed};
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::model::{Member, Role, Token};

use super::{Operations, member_name, role_with_article};
use crate::auth;

/// The maximum lifetime of an expiring token, in days.
const TOKEN_DAYS_MAX: u32 = 3650;

impl Operations {
    /// Records what the caller authenticated with.
    pub fn with_credential(mut self, credential: Credential) -> Operations {
        self.credential = credential;
        self
    }

    /// The members of the caller's organization, with how each signs in.
    pub fn detailed_members(&self) -> Result<Vec<DetailedMember>, Error> {
        Ok(self.console.store.detailed_members(&self.who.org)?)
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

    /// Changes a member's role, or removes them if `role` is `None`. If that reduces their access,
    /// they are signed out and `policy` is applied to their tokens.
    pub fn set_access(
        &self,
        name: &str,
        role: Option<Role>,
        policy: TokenPolicy,
    ) -> Result<TokenOutcome, Error> {
        let typed = input::trim(name);
        let name = self.managed_member(typed)?.member.name;
        // Earlier releases allowed both `ada` and `Ada`. A removal needs the exact name, so that
        // repeating it cannot remove the other account.
        if role.is_none() && name != typed {
            return Err(Error::Missing(format!(
                "member {typed:?} not found; did you mean {name:?}?"
            )));
        }

        let store = &self.console.store;
        let outcome = denied_as_conflict(store.set_access(&self.who.org, &name, role, policy)?)?;

        let tokens = outcome.clause();
        let text = match role {
            Some(role) => format!("member {name} is now {}{tokens}", role_with_article(role)),
            None => format!("member {name} removed{tokens}"),
        };
        // The event also wakes the live update streams, so that those of ended sessions close.
        self.note(None, "members", &text);
        Ok(outcome)
    }

    /// Generates and returns a new password for a member, and signs them out.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator, or the member does not exist, uses single
    /// sign-on or also belongs to another organization.
    pub fn reset_password(&self, name: &str) -> Result<String, Error> {
        let name = self.resettable_account(name)?;
        let password = secret::make();
        let hash = hash_password(&password)?;
        let store = &self.console.store;
        denied_as_conflict(match self.credential {
            Credential::TokenFile => store.recover_account(&name, &hash)?,
            _ => store.set_password(&self.who.org, &name, &hash, "")?,
        })?;
        self.announce_reset(&name)?;
        Ok(password)
    }

    /// Lets an account whose password was reset sign in, and notifies each of its organizations.
    fn announce_reset(&self, name: &str) -> Result<(), Error> {
        self.console.auth.throttle.unblock(name);
        for org in self.console.store.organizations_of(name)? {
            self.note_in(&org.id, "members", &format!("password of {name} reset"));
        }
        Ok(())
    }

    /// Checks that the caller may reset an account's password, and returns the account's name.
    pub fn resettable_account(&self, name: &str) -> Result<String, Error> {
        self.may(Role::Admin)?;
        let store = &self.console.store;
        let is_shared = |name: &str| store.organizations_of(name).map(|all| all.len() > 1);
        // The token file may reset an account that several organizations share, because its holder
        // could edit the database anyway.
        let is_token_file = self.credential == Credential::TokenFile;
        let name = input::trim(name);
        let name = if is_token_file && is_shared(name)? {
            name.to_string()
        } else {
            self.managed_member(name)?.member.name
        };

        if store.member(&name)?.is_none() {
            return denied_as_conflict(Err(no_password(&name)));
        }
        if matches!(self.credential, Credential::Session(_)) && name == self.who.name {
            return Err(Error::Conflict(
                "you cannot reset your own password; change it under \"Your password\"".into(),
            ));
        }
        if !is_token_file && is_shared(&name)? {
            return denied_as_conflict(Err(shared_account(&name)));
        }
        Ok(name)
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

    /// Looks up a member, and checks that the caller may manage members.
    pub fn managed_member(&self, name: &str) -> Result<DetailedMember, Error> {
        self.may(Role::Admin)?;
        let name = input::trim(name);
        let mut matches = self.detailed_members()?;
        matches.retain(|found| found.member.name.eq_ignore_ascii_case(name));
        // Accounts from earlier releases may differ only in letter case.
        if matches.len() > 1 {
            matches.retain(|found| found.member.name == name);
        }
        matches
            .pop()
            .ok_or_else(|| Error::Missing(format!("member {name:?} not found")))
    }

    /// The removals and demotions that override single sign-on in the caller's organization.
    pub fn member_restrictions(&self) -> Result<Vec<MemberRestriction>, Error> {
        self.may(Role::Admin)?;
        Ok(self.console.store.member_restrictions(&self.who.org)?)
    }

    /// Lets the identity provider decide a member's role again, from their next sign-in.
    pub fn lift_restriction(&self, name: &str) -> Result<(), Error> {
        self.may(Role::Admin)?;
        let name = input::trim(name);
        if !self.console.store.lift_restriction(&self.who.org, name)? {
            return Err(Error::Missing(format!("restriction on {name:?} not found")));
        }
        self.note(None, "members", &format!("restriction on {name} lifted"));
        Ok(())
    }

    /// Records the caller's action in an organization that need not be the current one.
    fn note_in(&self, org: &str, kind: &str, text: &str) {
        self.console.events.note_event(NewEvent {
            service: None,
            org,
            by: &self.who.name,
            kind,
            text,
        });
    }

    /// The API tokens of the caller's organization, with each token's owner and last use.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator.
    pub fn detailed_tokens(&self) -> Result<Vec<DetailedToken>, Error> {
        self.may(Role::Admin)?;
        Ok(self.console.store.detailed_tokens(&self.who.org)?)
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
        let hash = hashed(&secret);
        let added = store.add_token_with(&self.credential, &self.who.org, &token, &hash, now)?;
        denied_as_conflict(added)?;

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

fn denied_as_conflict<T>(result: Result<T, Denied>) -> Result<T, Error> {
    result.map_err(|why| Error::Conflict(why.0))
}
