//! Deletion protection: a flag with which the console refuses to delete a service.

use pontoon_console_provisioning::Error;
use pontoon_control::model::DesiredState;

use super::Operations;

/// The name of the setting that is present while a service is protected.
fn setting_name(id: &str) -> String {
    format!("deletion-protection/{id}")
}

impl Operations {
    /// Whether requests to delete the service are refused.
    pub fn is_protected(&self, id: &str) -> Result<bool, Error> {
        Ok(self.console.store.setting(&setting_name(id))?.is_some())
    }

    /// Turns a service's deletion protection on or off.
    ///
    /// # Errors
    /// Fails if the service is already being deleted.
    pub fn set_protection(&self, id: &str, is_protected: bool) -> Result<(), Error> {
        let service = self.authorize_change(id)?;
        if self.is_protected(id)? == is_protected {
            return Ok(());
        }
        if is_protected && service.wanted == DesiredState::Gone {
            let name = service.name;
            return Err(Error::Conflict(format!("{name} is being deleted")));
        }

        self.store_protection(id, is_protected)?;
        let state = if is_protected { "on" } else { "off" };
        let text = format!("deletion protection turned {state}");
        self.note(Some(id), "setting", &text);
        Ok(())
    }

    pub(super) fn store_protection(&self, id: &str, is_protected: bool) -> anyhow::Result<()> {
        let store = &self.console.store;
        if is_protected {
            store.set(&setting_name(id), "")
        } else {
            store.unset(&setting_name(id))
        }
    }

    pub(super) fn check_unprotected(&self, id: &str) -> Result<(), Error> {
        if self.is_protected(id)? {
            let name = self.service(id)?.name;
            return Err(Error::Conflict(format!(
                "{name} has deletion protection; turn that off first"
            )));
        }
        Ok(())
    }
}
