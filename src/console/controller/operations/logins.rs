//! Operations on the client certificates and token rules of a service's users.
//!
//! Invariant: a login is added only for a user that exists.

use tokio::sync::OwnedMutexGuard;

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::logins::ServiceLogins;
use pontoon_console_service_admin::logins::certificates::NewCertificate;
use pontoon_console_service_admin::logins::tokens::TokenRule;
use pontoon_control::model::Service;

use super::Operations;

impl Operations {
    /// Reads the certificates and token rules of all users from the service's primary.
    pub async fn logins(&self, id: &str) -> Result<ServiceLogins, Error> {
        self.console.admin.logins.list(&self.service(id)?).await
    }

    /// Authorizes a change of logins, and waits until no other request is changing the settings.
    async fn lock_logins(&self, id: &str) -> Result<(Service, OwnedMutexGuard<()>), Error> {
        let service = self.authorize_change(id)?;
        self.check_not_standby(id, "logins")?;
        Ok((service, self.console.admin.settings.locks.lock(id).await))
    }

    /// Issues a client certificate for a user. Its key cannot be retrieved later.
    pub async fn issue_certificate(
        &self,
        id: &str,
        user: &str,
        days: u64,
    ) -> Result<NewCertificate, Error> {
        let (service, _guard) = self.lock_logins(id).await?;
        let admin = &self.console.admin;
        admin.users.get(id, user).await?;
        let new = admin.logins.issue(&service, user, days, &self.who.name);
        let new = new.await?;

        let serial = &new.details.serial;
        let mut text =
            format!("certificate {serial} issued for user {user}, valid for {days} days");
        if !new.changed_settings.is_empty() {
            text += &format!("; set {}", new.changed_settings.join(" and "));
        }
        self.note(Some(id), "user", &text);
        Ok(new)
    }

    /// Revokes a client certificate, which closes its connections.
    pub async fn revoke_certificate(&self, id: &str, serial: &str) -> Result<(), Error> {
        let (service, _guard) = self.lock_logins(id).await?;
        let old = self.console.admin.logins.revoke(&service, serial).await?;

        if old.revoked_ms.is_none() {
            let text = format!("certificate {} of user {} revoked", old.serial, old.user);
            self.note(Some(id), "user", &text);
        }
        Ok(())
    }

    /// Lets the tokens that match a rule sign in as the rule's user.
    pub async fn add_token_rule(&self, id: &str, rule: &TokenRule) -> Result<(), Error> {
        let (service, guard) = self.lock_logins(id).await?;
        let admin = &self.console.admin;
        admin.users.get(id, &rule.user).await?;
        admin.logins.add_token_rule(&service, rule).await?;
        drop(guard);

        let TokenRule { user, issuer, .. } = rule;
        let text = format!("token rule for the issuer {issuer:?} added to user {user}");
        self.note(Some(id), "user", &text);
        admin.logins.await_keys(&service, rule).await;
        Ok(())
    }

    /// Removes a token rule, which closes the connections that it has admitted.
    pub async fn remove_token_rule(&self, id: &str, rule_id: &str) -> Result<(), Error> {
        let (service, _guard) = self.lock_logins(id).await?;
        let logins = &self.console.admin.logins;
        let rule = logins.remove_token_rule(&service, rule_id).await?;

        let text = format!(
            "token rule for the issuer {:?} removed from user {}",
            rule.issuer, rule.user
        );
        self.note(Some(id), "user", &text);
        Ok(())
    }

    /// Removes a user's passwords, so that it signs in only with certificates and tokens.
    pub async fn remove_user_password(&self, id: &str, user: &str) -> Result<(), Error> {
        let (_, _guard) = self.lock_logins(id).await?;
        if user == "default" {
            return Err(Error::Invalid(
                "cannot remove the password of the default user, which the URI uses; rotate it \
                 instead"
                    .into(),
            ));
        }

        self.console.admin.users.remove_password(id, user).await?;
        self.note(
            Some(id),
            "user",
            &format!("password of user {user} removed"),
        );
        Ok(())
    }
}
