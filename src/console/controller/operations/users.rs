//! Operations on a service's password and ACL users.
//!
//! Invariant: the default user, which the service's URI uses, cannot be limited or removed.

use std::time::Duration;

use pontoon_common::secret;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::users::access::{Access, UserUpdate};
use pontoon_console_service_admin::users::check::{CheckedCommand, CommandVerdict};
use pontoon_console_service_admin::users::{User, UserDurability};
use pontoon_control::model::Connection;

use super::{Operations, member_name};

/// The maximum time for which a rotated password stays valid.
const OVERLAP_MAX: Duration = Duration::from_secs(30 * 86400);

impl Operations {
    /// Rotates the service's password. The old one stays valid for `overlap`.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn rotate(&self, id: &str, overlap: Duration) -> Result<(), Error> {
        let service = self.authorize_change(id)?;
        self.check_not_standby(id, "password")?;
        if overlap > OVERLAP_MAX {
            return Err(Error::Invalid(format!(
                "the old password can remain valid for at most {} days",
                OVERLAP_MAX.as_secs() / 86400
            )));
        }

        self.console.admin.users.rotate(&service, overlap).await?;
        let text = format!(
            "password rotated; the previous password expires in {} s",
            overlap.as_secs()
        );
        self.note(Some(id), "password", &text);
        Ok(())
    }

    /// The current connection details, bypassing the status cache.
    ///
    /// # Errors
    /// Fails if there is no such service.
    pub fn connection(&self, id: &str) -> Result<Option<Connection>, Error> {
        self.authorize_change(id)?;
        let deployment = self.console.services.deployment(id)?;
        Ok(deployment.and_then(|p| p.connection))
    }

    /// Reads a service's ACL users from its primary.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn users(&self, id: &str) -> Result<Vec<User>, Error> {
        self.service(id)?;
        self.console.admin.users.list(id).await
    }

    /// Reads one ACL user from the service's primary.
    pub async fn service_user(&self, id: &str, name: &str) -> Result<User, Error> {
        self.service(id)?;
        self.console.admin.users.get(id, name).await
    }

    /// Checks that the caller may change the service's users and password.
    pub fn may_manage_users(&self, id: &str) -> Result<(), Error> {
        self.authorize_change(id).map(drop)
    }

    /// Creates an ACL user. Returns its generated password, which cannot be retrieved later.
    pub async fn add_user_with(
        &self,
        id: &str,
        name: &str,
        access: &Access,
        durability: UserDurability,
    ) -> Result<String, Error> {
        let password = secret::make();
        let created = self.create_user(id, name, access, durability, Some(&password));
        created.await.map(|()| password.clone())
    }

    /// Creates an ACL user. Without a `password`, it signs in only with certificates and tokens.
    pub async fn create_user(
        &self,
        id: &str,
        name: &str,
        access: &Access,
        durability: UserDurability,
        password: Option<&str>,
    ) -> Result<(), Error> {
        self.authorize_change(id)?;
        self.check_not_standby(id, "users")?;
        let name = member_name(name)?;
        let _guard = self.console.admin.settings.locks.lock(id).await;
        let users = &self.console.admin.users;
        users.add(id, &name, access, durability, password).await?;

        let mut text = format!("user {name} created with {}", access.summary());
        if durability != UserDurability::Default {
            text += &format!(" and durability {}", durability.name());
        }
        if password.is_none() {
            text += ", without a password";
        }
        self.note(Some(id), "user", &text);
        Ok(())
    }

    /// Changes a user's access or durability mode, and returns the user.
    pub async fn update_user(
        &self,
        id: &str,
        name: &str,
        update: &UserUpdate,
    ) -> Result<User, Error> {
        self.authorize_change(id)?;
        self.check_not_standby(id, "users")?;
        if update.access.is_none() && update.durability.is_none() {
            return Err(Error::Invalid(
                "nothing to change; give preset, permissions or durability".into(),
            ));
        }
        if update.access.is_some() && name == "default" {
            return Err(Error::Invalid(
                "cannot change the permissions of the default user, which the URI uses; \
                 create another user instead"
                    .into(),
            ));
        }

        let _guard = self.console.admin.settings.locks.lock(id).await;
        self.console.admin.users.update(id, name, update).await?;
        let user = self.console.admin.users.get(id, name).await;

        if let Some(requested) = &update.access {
            // The request may have given only some of the lists.
            let saved = user.as_ref().ok().and_then(Access::of);
            let summary = saved.as_ref().unwrap_or(requested).summary();
            let text = format!("permissions of user {name} set to {summary}");
            self.note(Some(id), "user", &text);
        }
        if let Some(durability) = update.durability {
            let text = format!("durability of user {name} set to {}", durability.name());
            self.note(Some(id), "user", &text);
        }
        user
    }

    /// Checks whether a user may run a command, without running it.
    pub async fn check_user_command(
        &self,
        id: &str,
        name: &str,
        command: CheckedCommand,
    ) -> Result<CommandVerdict, Error> {
        self.authorize_read(id)?;
        let users = &self.console.admin.users;
        users.check_user_command(id, name, command).await
    }

    /// Whether a user is enabled and has this password.
    pub async fn has_password(&self, id: &str, name: &str, password: &str) -> Result<bool, Error> {
        self.authorize_read(id)?;
        let users = &self.console.admin.users;
        users.has_password(id, name, password).await
    }

    /// Removes a user of a service with its certificates and token rules, and disconnects it.
    ///
    /// # Errors
    /// Fails if there is no such user, or if `name` is the default user.
    pub async fn remove_user(&self, id: &str, name: &str) -> Result<(), Error> {
        let service = self.authorize_change(id)?;
        self.check_not_standby(id, "users")?;
        if name == "default" {
            return Err(Error::Invalid(
                "cannot remove the default user, which the URI uses; rotate its password instead"
                    .into(),
            ));
        }
        let _guard = self.console.admin.settings.locks.lock(id).await;
        self.console.admin.logins.remove_all(&service, name).await?;
        self.console.admin.users.remove(id, name).await?;
        self.note(Some(id), "user", &format!("user {name} removed"));
        Ok(())
    }
}
