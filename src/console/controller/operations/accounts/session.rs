//! Operations of a signed-in user on their own session. They need no particular role.
//!
//! Invariant: a wrong current password counts as a failed sign-in, so a stolen session cannot be
//! used to guess the password.

use std::net::IpAddr;

use pontoon_console_db::SIGN_IN;
use pontoon_console_provisioning::{Error, now_ms};

use crate::auth::Refused;
use crate::operations::Operations;
use crate::proxy::ClientAddress;

impl Operations {
    /// Makes `org` the current organization of the caller's `session`.
    pub fn switch_organization(&self, session: &str, org: &str, from: IpAddr) -> Result<(), Error> {
        if org == self.who.org {
            return Ok(());
        }
        if !self.console.store.switch_session(session, org, now_ms())? {
            return Err(Error::Missing(format!("organization {org:?} not found")));
        }
        let text = format!("switched to this organization from address {from}");
        self.note_in(org, SIGN_IN, &text);
        Ok(())
    }

    /// Checks the caller's current password.
    pub async fn confirm_password(&self, password: &str, from: ClientAddress) -> Result<(), Error> {
        let auth = &self.console.auth;
        match auth.check_client(from, &self.who.name, password).await? {
            Ok(_) => Ok(()),
            Err(Refused::Wrong) => {
                let text = format!("incorrect current password from {}", from.ip);
                self.note(None, SIGN_IN, &text);
                Err(Error::Invalid("the current password is incorrect".into()))
            }
            Err(Refused::TooMany(seconds)) => Err(Error::Conflict(format!(
                "too many incorrect passwords; try again in {seconds} seconds"
            ))),
        }
    }
}
