//! Saves several settings of a service at once, with an optional check for concurrent changes.
//!
//! Invariants:
//! - If any edit is refused, none is applied, and every refused edit is reported.
//! - Saves of one service run one at a time, so two saves cannot both replace the same value.
//! - A save that has started runs to its end, even if its client disconnects.

use std::net::IpAddr;

use anyhow::Context;

use pontoon_common::input;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::checked_name;
use pontoon_console_service_admin::settings::Set;
use pontoon_console_service_admin::settings::labels::{
    BACKUP_HOUR, MAINTENANCE_DAY, MAINTENANCE_HOUR, RELEASE, SERVICE_NAME,
};
use pontoon_console_service_admin::settings::values;
use pontoon_control::model::{Day, Service};
use pontoon_net::allowlist::Allow;
use pontoon_settings::Setting;

use crate::operations::Operations;

/// A new value for one setting.
pub struct Edit {
    pub name: &'static str,
    pub value: String,
    /// The value that the caller last saw. The edit is refused if the setting has changed since.
    pub expected: Option<String>,
}

/// The edits to apply together.
#[derive(Default)]
pub struct SaveRequest {
    pub edits: Vec<Edit>,
    /// The input that the caller could not parse. If there is any, `edits` are only validated.
    pub unparsed: Vec<Refusal>,
    /// An address that a new allow-list must include.
    pub keep_allowed: Option<IpAddr>,
    /// Whether a change of release starts now instead of in the maintenance window.
    pub upgrade_now: bool,
}

/// An edit that was refused.
pub struct Refusal {
    pub name: &'static str,
    pub reason: Reason,
}

/// Why an edit was refused.
#[derive(Debug, thiserror::Error)]
pub enum Reason {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unavailable(String),
    #[error(
        "the value was changed and is now {}; expect that value to replace it",
        values::quoted(name, current)
    )]
    Stale { name: &'static str, current: String },
    #[error("your address {0} is not on the new allow-list; confirm to apply it anyway")]
    LocksOut(IpAddr),
}

impl From<Error> for Reason {
    fn from(error: Error) -> Reason {
        match error {
            Error::Invalid(message) => Reason::Invalid(message),
            other => Reason::Unavailable(other.to_string()),
        }
    }
}

/// The result of a save.
pub enum Outcome {
    /// The edits that were applied, with normalized values.
    Saved(Vec<Edit>),
    Refused(Vec<Refusal>),
}

/// Combines refusals into one error, which is a conflict unless some input was invalid.
pub fn combined_error(refusals: &[Refusal]) -> Error {
    let describe = |refusal: &Refusal| format!("{}: {}", refusal.name, refusal.reason);
    let message = refusals.iter().map(describe).collect::<Vec<_>>().join("; ");
    let is_invalid = |refusal: &Refusal| matches!(refusal.reason, Reason::Invalid(_));
    if refusals.iter().any(is_invalid) {
        Error::Invalid(message)
    } else {
        Error::Conflict(message)
    }
}

/// Returns a setting's value, or `None` for a server setting that is missing from `server`.
pub fn current_value(service: &Service, server: &[Set], name: &str) -> Option<String> {
    Some(match name {
        SERVICE_NAME => service.name.clone(),
        BACKUP_HOUR => service
            .backup_hour
            .map(|hour| hour.to_string())
            .unwrap_or_default(),
        MAINTENANCE_DAY => service.window.day.name().into(),
        MAINTENANCE_HOUR => service.window.hour.to_string(),
        RELEASE if service.next_release.is_empty() => service.release.clone(),
        RELEASE => service.next_release.clone(),
        _ => server.iter().find(|set| set.name == name)?.value.clone(),
    })
}

/// Whether `given` is a way to write `current`, the value of the setting `name`.
pub fn is_same_value(name: &str, given: &str, current: &str) -> bool {
    input::trim(given) == input::trim(current)
        || Setting::named(name).is_some_and(|setting| values::is_same(setting, given, current))
}

impl Operations {
    /// Applies all edits, or none if any of them is refused.
    pub async fn save_settings(&self, id: &str, request: SaveRequest) -> Result<Outcome, Error> {
        self.authorize_change(id)?;
        let guard = self.console.admin.settings.locks.lock(id).await;

        let operations = Operations::new(self.console.clone(), self.who.clone());
        let id = id.to_string();
        let task = tokio::spawn(async move {
            let _guard = guard;
            operations.check_and_apply(&id, request).await
        });
        task.await.context("saving the settings was interrupted")?
    }

    async fn check_and_apply(&self, id: &str, request: SaveRequest) -> Result<Outcome, Error> {
        let is_for_server = |edit: &Edit| Setting::named(edit.name).is_some();
        let server = if request.edits.iter().any(is_for_server) {
            self.console.admin.settings.list(id).await
        } else {
            Ok(Vec::new())
        };
        let service = self.service(id)?;

        let mut accepted = Vec::new();
        let mut refusals = Vec::new();
        for edit in &request.edits {
            let name = edit.name;
            match self.check_edit(&service, &server, &request, edit) {
                Ok(change) => accepted.extend(change),
                Err(reason) => refusals.push(Refusal { name, reason }),
            }
        }
        refusals.extend(request.unparsed);
        let for_server: Vec<(String, String)> = accepted
            .iter()
            .filter(|edit| is_for_server(edit))
            .map(|edit| (edit.name.to_string(), edit.value.clone()))
            .collect();

        if !refusals.is_empty() {
            refusals.extend(self.refused_by_primary(id, &for_server).await);
            return Ok(Outcome::Refused(refusals));
        }

        // The server's settings go first, because only they can still be refused.
        if let Err(error) = self.console.admin.settings.set(id, &for_server).await {
            if matches!(error, Error::Invalid(_)) {
                refusals = self.refused_by_primary(id, &for_server).await;
            }
            if refusals.is_empty() {
                return Err(error);
            }
            return Ok(Outcome::Refused(refusals));
        }
        for (name, value) in &for_server {
            let value = values::quoted(name, value);
            self.note(Some(id), "setting", &format!("{name} set to {value}"));
        }

        self.store_general(id, &accepted, request.upgrade_now)?;
        Ok(Outcome::Saved(accepted))
    }

    /// Validates an edit. Returns it normalized, or `None` if there is nothing to write.
    fn check_edit(
        &self,
        service: &Service,
        server: &Result<Vec<Set>, Error>,
        request: &SaveRequest,
        edit: &Edit,
    ) -> Result<Option<Edit>, Reason> {
        let name = edit.name;
        let value = self.normalized_value(service, edit)?;
        let workloads = &self.console.admin.workloads;
        workloads.check_not_pending(&service.id, name)?;

        let current = current_value(service, server.as_deref().unwrap_or_default(), name);
        let current = current.ok_or_else(|| match server {
            Ok(_) => Reason::Invalid(format!(
                "the service's release does not have the setting {name}; upgrade the service first"
            )),
            Err(error) => Reason::Unavailable(format!("{error}; try again when it is running")),
        })?;

        if let Some(expected) = &edit.expected {
            if is_same_value(name, &value, &current) {
                let is_scheduled_upgrade = name == RELEASE && value != service.release;
                if !(is_scheduled_upgrade && request.upgrade_now) {
                    return Ok(None);
                }
            } else if !is_same_value(name, expected, &current) {
                return Err(Reason::Stale { name, current });
            }
        }

        if Setting::named(name).is_some()
            && let Err(refusal) = self.check_not_standby(&service.id, "settings")
        {
            let is_unchanged = is_same_value(name, &value, &current);
            return is_unchanged.then_some(None).ok_or(refusal.into());
        }

        // A caller that sent the expected value has seen the CAs that it removes, so only other
        // callers need this check.
        if name == "tls-client-ca" && edit.expected.is_none() {
            let server = server.as_deref().unwrap_or_default();
            let logins = &self.console.admin.logins;
            logins.check_cas_kept(service, server, &value)?;
        }

        if name == "allow-list"
            && let Some(address) = request.keep_allowed
            && !value
                .parse::<Allow>()
                .map_err(|error| Reason::Invalid(error.to_string()))?
                .allows(address)
        {
            return Err(Reason::LocksOut(address));
        }
        Ok(Some(Edit {
            name,
            value,
            expected: None,
        }))
    }

    fn normalized_value(&self, service: &Service, edit: &Edit) -> Result<String, Error> {
        let value = input::trim(&edit.value);
        match edit.name {
            SERVICE_NAME => checked_name(value),
            BACKUP_HOUR | MAINTENANCE_HOUR => Ok(parse_hour(value)?.to_string()),
            MAINTENANCE_DAY => Ok(parse_day(value)?.name().into()),
            RELEASE => self.check_release(service, value).map(|()| value.into()),
            name => values::normalize(values::parse_name(name)?, value),
        }
    }

    /// Finds the values that the primary would refuse. The save has already failed, so a primary
    /// that does not respond only makes the report shorter.
    async fn refused_by_primary(&self, id: &str, changes: &[(String, String)]) -> Vec<Refusal> {
        let invalid = self.console.admin.settings.invalid(id, changes).await;
        let refusal = |(name, message)| Refusal {
            name,
            reason: Reason::Invalid(message),
        };
        invalid
            .unwrap_or_default()
            .into_iter()
            .map(refusal)
            .collect()
    }

    /// Applies the validated edits of the settings that the console stores itself.
    fn store_general(&self, id: &str, edits: &[Edit], upgrade_now: bool) -> Result<(), Error> {
        let mut window = self.service(id)?.window;
        for edit in edits {
            match edit.name {
                SERVICE_NAME => self.rename(id, &edit.value)?,
                BACKUP_HOUR => self.set_backup_hour(id, Some(parse_hour(&edit.value)?))?,
                MAINTENANCE_DAY => window.day = parse_day(&edit.value)?,
                MAINTENANCE_HOUR => window.hour = parse_hour(&edit.value)?,
                _ => {}
            }
        }
        self.set_window(id, window)?;

        // The release goes last, so that an upgrade is scheduled for the new window.
        let release = edits.iter().find(|edit| edit.name == RELEASE);
        release.map_or(Ok(()), |edit| self.upgrade(id, &edit.value, upgrade_now))
    }
}

fn parse_hour(text: &str) -> Result<u8, Error> {
    input::hour(text).map_err(Error::Invalid)
}

fn parse_day(text: &str) -> Result<Day, Error> {
    Ok(Day::ALL[input::weekday(text).map_err(Error::Invalid)?])
}
