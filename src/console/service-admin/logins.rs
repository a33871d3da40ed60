//! The logins of a service's users that need no password: client certificates and token rules.
//!
//! Invariants:
//! - Only the service's settings determine which certificates are valid. A restored service, a fork
//!   and a standby region therefore list exactly the console's certificates that they accept.
//! - The callers hold the service's lock in [`Settings::locks`] during a change.

mod authority;
pub mod certificates;
mod migration;
mod revocations;
pub mod tokens;

use std::sync::Arc;

use pontoon_backup::key::DatabaseKey;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::model::Service;

use crate::settings::{Set, Settings};
use authority::Issued;
use certificates::Certificate;
use tokens::{KeyErrors, TokenRule};

/// Manages the client certificates and token rules of services.
pub struct Logins {
    services: Arc<Services>,
    events: Arc<EventLog>,
    settings: Arc<Settings>,
    /// Encrypts the CAs' private keys.
    key: DatabaseKey,
}

/// The certificates and token rules of all users of a service.
#[derive(Debug, Default)]
pub struct ServiceLogins {
    pub certificates: Vec<Certificate>,
    pub token_rules: Vec<TokenRule>,
    pub key_errors: KeyErrors,
}

/// The settings of a service, as its primary has reported them.
struct Current(Vec<Set>);

impl Current {
    /// A setting's value, which is empty if the service's release lacks the setting.
    fn value(&self, name: &str) -> &str {
        let found = self.0.iter().find(|set| set.name == name);
        found.map_or("", |set| &set.value)
    }
}

/// The names and new values of settings.
type Changes = Vec<(String, String)>;

impl Logins {
    pub(crate) fn new(
        services: Arc<Services>,
        events: Arc<EventLog>,
        settings: Arc<Settings>,
        key: DatabaseKey,
    ) -> Logins {
        Logins {
            services,
            events,
            settings,
            key,
        }
    }

    async fn current(&self, service: &Service) -> Result<Current, Error> {
        Ok(Current(self.settings.list(&service.id).await?))
    }

    /// Reads the logins from the service's primary.
    pub async fn list(&self, service: &Service) -> Result<ServiceLogins, Error> {
        let current = self.current(service).await?;
        let token_rules = tokens::list(&current)?;
        let key_errors = if token_rules.is_empty() {
            KeyErrors::default()
        } else {
            self.key_errors(service).await?
        };

        Ok(ServiceLogins {
            certificates: self.certificates(service, &current)?,
            token_rules,
            key_errors,
        })
    }

    /// Revokes the certificates of `user` and removes its token rules, which would otherwise sign
    /// in as a later user of the same name.
    pub async fn remove_all(&self, service: &Service, user: &str) -> Result<(), Error> {
        let current = self.current(service).await?;
        let changes = tokens::removal(&current, |rule| rule.user == user)?;
        let is_own = |issued: &Issued| issued.user == user;
        self.revoke_matching(service, &current, is_own, changes)
            .await?;
        Ok(())
    }
}
