//! Operations on organizations as a whole.
//!
//! Invariant: an admin of the main organization gets access to another only by creating it. Later,
//! only the token file can gain access to an organization, because its holder can edit the database
//! anyway.

use pontoon_common::{input, secret};
use pontoon_console_db::accounts::tokens::Credential;
use pontoon_console_provisioning::names::{MAIN, checked_name, hashed};
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::model::{Organization, Role, Token};

use super::{denied_as_conflict, hash_password};
use crate::auth;
use crate::operations::{Operations, member_name};

/// A new organization with its admin's password, or a new token with its text.
type WithSecret<T> = (T, String);

impl Operations {
    /// The caller's organization, or all organizations if the caller belongs to the main one.
    ///
    /// # Errors
    /// Fails on a database error.
    pub fn organizations(&self) -> Result<Vec<Organization>, Error> {
        let mut all = self.console.store.organizations()?;
        all.retain(|o| o.id == self.who.org || self.who.org == MAIN);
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
        self.check_main_admin("create organizations")?;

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

    /// Like [`Operations::add_organization`], and also creates an admin's API token named
    /// `token_name` in it, which belongs to its first admin. Returns the token with its secret.
    pub fn add_organization_with_token(
        &self,
        name: &str,
        admin: &str,
        token_name: &str,
    ) -> Result<(WithSecret<Organization>, WithSecret<Token>), Error> {
        self.check_main_admin("create organizations")?;
        let token = Token {
            id: auth::new_token_id(),
            name: checked_name(token_name)?,
            role: Role::Admin,
            by: member_name(admin)?,
            expires_ms: None,
        };
        let (organization, password) = self.add_organization(name, admin)?;

        let secret = secret::make();
        let store = &self.console.store;
        denied_as_conflict(store.add_token(
            &organization.id,
            &token,
            &hashed(&secret),
            now_ms(),
        )?)?;
        let text = format!("API token {} created with role admin", token.name);
        self.note_in(&organization.id, "members", &text);
        Ok(((organization, password), (token, secret)))
    }

    /// Renames the caller's organization, or any for an admin of the main one.
    ///
    /// # Errors
    /// Fails if the name is invalid or taken, or if that would change a mapping of single sign-on.
    pub fn rename_organization(&self, id: &str, name: &str) -> Result<Organization, Error> {
        let old = self.organization(id)?;
        self.may(Role::Admin)?;
        let name = checked_name(name)?;
        if name == old.name {
            return Ok(old);
        }

        let is_mapped = |name: &str| {
            !input::same(name, id) && self.console.sso().is_some_and(|sso| sso.maps_to(name))
        };
        if !input::same(&name, &old.name) && (is_mapped(&old.name) || is_mapped(&name)) {
            return Err(Error::Conflict(format!(
                "single sign-on maps a group to the old or the new name; ask the console's \
                 operator to use the ID {id} in that mapping first"
            )));
        }

        denied_as_conflict(self.console.store.rename_organization(id, &name)?)?;
        let text = format!("organization {} renamed to {name}", old.name);
        self.note_in(id, "members", &text);
        Ok(Organization { name, ..old })
    }

    /// Deletes an organization with its members, tokens, destinations and events.
    ///
    /// # Errors
    /// Fails for the main organization, and for one that has a service.
    pub fn remove_organization(&self, id: &str) -> Result<(), Error> {
        let organization = self.organization(id)?;
        self.check_main_admin("delete organizations")?;
        if id == MAIN {
            return Err(Error::Conflict(
                "the main organization cannot be deleted".into(),
            ));
        }

        // A deleted service that is being restored is not among the services yet.
        let forks = &self.console.forks;
        let deleted = forks.deleted_services(id)?;
        if deleted
            .iter()
            .any(|service| !forks.pending(&service.id).is_empty())
        {
            return Err(Error::Conflict(
                "a deleted service of the organization is being restored; delete it first".into(),
            ));
        }

        denied_as_conflict(self.console.store.remove_organization(id)?)?;
        let webhooks = &self.console.events.webhooks;
        for destination in webhooks.destinations(id) {
            webhooks.remove_destination(id, &destination.id)?;
        }
        let text = format!("organization {} ({id}) deleted", organization.name);
        self.note(None, "members", &text);
        Ok(())
    }

    /// Generates a new password for an organization's only admin with a local account, and signs
    /// them out. Returns their name and the password.
    ///
    /// # Errors
    /// Fails unless the caller has the token file, or if another admin could reset the password.
    pub fn reset_admin_password(&self, id: &str) -> Result<(String, String), Error> {
        self.organization(id)?;
        if self.credential != Credential::TokenFile {
            return Err(Error::Forbidden(
                "only the console's token file can reset the password of an organization's admin; \
                 ask the console's operator"
                    .into(),
            ));
        }

        let store = &self.console.store;
        let mut admins = store.detailed_members(id)?;
        admins.retain(|found| found.member.role == Role::Admin && !found.sso);
        let [admin] = &admins[..] else {
            return Err(Error::Conflict(format!(
                "the organization has {} admins with a password instead of one; ask one of its \
                 admins to reset the password",
                admins.len()
            )));
        };

        let name = &admin.member.name;
        let password = secret::make();
        denied_as_conflict(store.recover_account(name, &hash_password(&password)?)?)?;
        self.announce_reset(name)?;
        Ok((name.clone(), password))
    }

    /// Looks up an organization that the caller can see.
    fn organization(&self, id: &str) -> Result<Organization, Error> {
        let found = self.organizations()?.into_iter().find(|org| org.id == id);
        found.ok_or_else(|| Error::Missing(format!("organization {id:?} not found")))
    }
}
