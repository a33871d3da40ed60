//! Shows the configuration of single sign-on.
//!
//! Invariant: only admins of the main organization see it, because it names other organizations.

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::MAIN;
use pontoon_control::model::Role;

use super::Operations;
use crate::sso::{SingleSignOn, SsoProvider};

impl Operations {
    /// The configured identity provider, if single sign-on is enabled.
    pub fn sso_provider(&self) -> Result<Option<SsoProvider>, Error> {
        self.may(Role::Admin)?;
        if self.who.org != MAIN {
            return Err(Error::Forbidden(
                "only administrators of the main organization can view single sign-on".into(),
            ));
        }
        Ok(self.console.sso().map(SingleSignOn::describe))
    }
}
