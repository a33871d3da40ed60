//! Shows the configuration of single sign-on.
//!
//! Invariant: only admins of the main organization see it, because it names other organizations.

use pontoon_console_provisioning::Error;

use super::Operations;
use crate::sso::{SingleSignOn, SsoProvider};

impl Operations {
    /// The configured identity provider, if single sign-on is enabled.
    pub fn sso_provider(&self) -> Result<Option<SsoProvider>, Error> {
        self.check_main_admin("view single sign-on")?;
        Ok(self.console.sso().map(SingleSignOn::describe))
    }
}
