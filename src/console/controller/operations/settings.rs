//! Operations on a service's settings.

pub mod save;

use std::net::IpAddr;

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::settings::Set;
use pontoon_console_service_admin::settings::values;

use super::Operations;
use save::{Edit, Outcome, SaveRequest, combined_error};

impl Operations {
    /// Reads a service's settings from its primary.
    ///
    /// # Errors
    /// Fails if the service has no primary.
    pub async fn settings(&self, id: &str) -> Result<Vec<Set>, Error> {
        self.service(id)?;
        self.console.admin.settings.list(id).await
    }

    /// Applies settings atomically. A new allow-list must include `keep_allowed`.
    ///
    /// # Errors
    /// Fails if a setting is invalid, or with a conflict if one in `expected` has neither its
    /// expected nor its new value.
    pub async fn set_if_unchanged(
        &self,
        id: &str,
        settings: &[(String, String)],
        expected: &[(String, String)],
        keep_allowed: Option<IpAddr>,
    ) -> Result<(), Error> {
        self.authorize_change(id)?;

        let mut edits: Vec<Edit> = Vec::new();
        for (name, value) in settings {
            let name = values::parse_name(name)?.name;
            if edits.iter().any(|edit| edit.name == name) {
                return Err(Error::Invalid(format!(
                    "{name}: duplicate parameter; give it only once"
                )));
            }
            edits.push(Edit {
                name,
                value: value.clone(),
                expected: None,
            });
        }

        for (name, value) in expected {
            let name = values::parse_name(name)?.name;
            let Some(edit) = edits.iter_mut().find(|edit| edit.name == name) else {
                return Err(Error::Invalid(format!(
                    "{name} has an expected value but no new one; set it too, or leave it out"
                )));
            };
            edit.expected = Some(value.clone());
        }

        let request = SaveRequest {
            edits,
            keep_allowed,
            ..SaveRequest::default()
        };
        match self.save_settings(id, request).await? {
            Outcome::Saved(_) => Ok(()),
            Outcome::Refused(refusals) => Err(combined_error(&refusals)),
        }
    }
}
