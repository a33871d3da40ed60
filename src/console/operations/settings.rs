//! Operations on a service's settings, password and ACL users.

use std::net::IpAddr;
use std::time::Duration;

use pontoon_control::model::Connection;
use pontoon_net::allowlist::Allow;

use super::{Operations, member_name};
use crate::service_admin::{Preset, Set, User, UserDurability};
use crate::{Console, Error};

/// The maximum time for which a rotated password stays valid.
const OVERLAP_MAX: Duration = Duration::from_secs(30 * 86400);

impl Operations {
    /// Reads a service's settings from its primary.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn settings(&self, id: &str) -> Result<Vec<Set>, Error> {
        self.service(id)?;
        self.console.settings(id).await
    }

    /// Applies settings atomically. An allow-list that excludes `caller_ip` must be `confirmed`.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or would lock the caller out without confirmation.
    pub async fn set(
        &self,
        id: &str,
        settings: &[(String, String)],
        caller_ip: IpAddr,
        confirmed: bool,
    ) -> Result<(), Error> {
        self.authorize_change(id)?;

        // Normalize first, or another spelling of `allow-list` would bypass the check below.
        let settings = &Console::normalize_settings(settings)?;
        let list = settings.iter().find(|(name, _)| name == "allow-list");
        if let (Some((_, list)), false) = (list, confirmed) {
            let allow = Allow::parse(list).map_err(Error::Invalid)?;
            if !allow.holds(caller_ip) {
                return Err(Error::Conflict(format!(
                    "your address {caller_ip} is not on the new allow-list; \
                     confirm to apply it anyway"
                )));
            }
        }

        self.console.check_not_pending(id, settings)?;
        self.console.set(id, settings).await?;
        for (name, value) in settings {
            let text = format!("{name} set to {value:?}");
            self.note(Some(id), "setting", &text);
        }
        Ok(())
    }

    /// Rotates the service's password. The old one stays valid for `overlap`.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn rotate(&self, id: &str, overlap: Duration) -> Result<(), Error> {
        let service = self.authorize_change(id)?;
        if overlap > OVERLAP_MAX {
            return Err(Error::Invalid(format!(
                "the old password can remain valid for at most {} days",
                OVERLAP_MAX.as_secs() / 86400
            )));
        }

        self.console.rotate(&service, overlap).await?;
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
        let deployment = self.console.deployment(id)?;
        Ok(deployment.and_then(|p| p.connection))
    }

    /// Reads a service's ACL users from its primary.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn users(&self, id: &str) -> Result<Vec<User>, Error> {
        self.service(id)?;
        self.console.users(id).await
    }

    /// Creates an ACL user. Returns its generated password, which cannot be retrieved later.
    pub(crate) async fn add_user_with(
        &self,
        id: &str,
        name: &str,
        preset: Preset,
        durability: UserDurability,
    ) -> Result<String, Error> {
        self.authorize_change(id)?;
        let name = member_name(name)?;
        let password = self.console.add_user(id, &name, preset, durability).await?;

        let mut text = format!("user {name} created with preset {}", preset.name());
        if durability != UserDurability::Default {
            text += &format!(" and durability {}", durability.name());
        }
        self.note(Some(id), "user", &text);
        Ok(password)
    }

    /// Changes the durability mode of a user's connections, and returns the user.
    pub(crate) async fn set_user_durability(
        &self,
        id: &str,
        name: &str,
        durability: UserDurability,
    ) -> Result<User, Error> {
        self.authorize_change(id)?;
        self.console
            .set_user_durability(id, name, durability)
            .await?;

        let text = format!("durability of user {name} set to {}", durability.name());
        self.note(Some(id), "user", &text);
        self.console.user(id, name).await
    }

    /// Removes a user of a service, and disconnects it.
    ///
    /// # Errors
    /// Fails if there is no such user, or if `name` is the default user.
    pub async fn remove_user(&self, id: &str, name: &str) -> Result<(), Error> {
        self.authorize_change(id)?;
        if name == "default" {
            return Err(Error::Invalid(
                "cannot remove the default user, which the URI uses; rotate its password instead"
                    .into(),
            ));
        }
        self.console.remove_user(id, name).await?;
        self.note(Some(id), "user", &format!("user {name} removed"));
        Ok(())
    }
}
