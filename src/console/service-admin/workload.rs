//! Applies the initial settings of a new service: those of its workload (database or cache), and
//! those that were given when it was created.
//!
//! Invariants:
//! - A service is shown as `starting`, and without its password, until its initial settings are
//!   committed, even if the console restarts in between.
//! - The settings are applied once, with CONFIG SET. In Kubernetes they are not written to the
//!   `Cache` spec, because the operator would apply them again after a restore, and undo the user's
//!   later changes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use pontoon_console_db::Store;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::Services;
use pontoon_console_service_state::status_cache::StatusCache;
use pontoon_control::model::{Health, Overview, Service};
use pontoon_control::shards::service_of;

use crate::settings::Settings;

/// The initial settings of a new service's workload, stored until they have been applied.
#[derive(Serialize, Deserialize)]
struct Pending {
    settings: Vec<(String, String)>,
    /// Why the last attempt to apply them failed.
    error: Option<String>,
}

/// The shards of a service have one record, because they share their settings.
fn record_name(id: &str) -> String {
    format!("initial-settings/{}", service_of(id))
}

/// Applies the initial settings of new services.
pub struct Workloads {
    store: Arc<Store>,
    status_cache: Arc<StatusCache>,
    settings: Arc<Settings>,
}

impl Workloads {
    pub(crate) fn new(services: &Services, settings: Arc<Settings>) -> Workloads {
        Workloads {
            store: services.store.clone(),
            status_cache: services.status_cache.clone(),
            settings,
        }
    }

    /// Stores a service's initial settings and then calls `create`. In this order, a crash
    /// cannot leave a service without its pending settings.
    pub fn create_with(
        &self,
        id: &str,
        settings: Vec<(String, String)>,
        create: impl FnOnce() -> anyhow::Result<Service>,
    ) -> anyhow::Result<Service> {
        let pending = Pending {
            settings,
            error: None,
        };
        if pending.settings.is_empty() {
            return create();
        }

        self.store.set_json(&record_name(id), &pending)?;
        create().inspect_err(|_| self.store.forget_task(&record_name(id)))
    }

    /// The allow-list that the service's nodes must enforce until its settings are applied.
    pub fn initial_allow_list(&self, id: &str) -> anyhow::Result<Option<String>> {
        self.pending_value(id, "allow-list")
    }

    /// The initial value of the setting `name`, if it has not been applied yet.
    fn pending_value(&self, id: &str, name: &str) -> anyhow::Result<Option<String>> {
        let pending = self.store.json::<Pending>(&record_name(id))?;
        let mut settings = pending.into_iter().flat_map(|pending| pending.settings);
        let found = settings.find(|(own, _)| own == name);
        Ok(found.map(|(_, value)| value))
    }

    /// Applies the pending settings, if any, of a service that has a primary.
    pub async fn apply(&self, id: &str) -> anyhow::Result<()> {
        let name = record_name(id);
        let pending = self.store.json::<Pending>(&name)?;
        let Some(pending) = pending.filter(|_| service_of(id) == id) else {
            return Ok(());
        };

        let result = self.settings.set(id, &pending.settings).await;
        let error = result.err().map(|error| error.to_string());
        if error.is_none() {
            self.store.unset(&name)?;
            self.status_cache.wake(id);
        } else if error != pending.error {
            self.store.set_json(&name, &Pending { error, ..pending })?;
        }
        Ok(())
    }

    /// Refuses to change a setting whose initial value is still pending, because applying that
    /// value later would overwrite the change.
    pub fn check_not_pending(&self, id: &str, name: &str) -> Result<(), Error> {
        if self.pending_value(id, name)?.is_some() {
            return Err(Error::Conflict(format!(
                "the initial value of {name} is not in force yet; try again when the service is \
                 running"
            )));
        }
        Ok(())
    }

    /// Hides a service's connection details until its initial settings have been applied, and
    /// reports it as `starting` if it is otherwise available.
    pub fn show_pending(&self, overview: &mut Overview) {
        use Health::{Changing, Degraded, Running};

        let name = record_name(&overview.service.id);
        let Ok(Some(pending)) = self.store.json::<Pending>(&name) else {
            return;
        };

        overview.connection = None;
        if matches!(overview.health, Running | Changing | Degraded) {
            overview.health = Health::Starting;
            overview.doing = match pending.error {
                Some(error) => format!("cannot apply the initial settings yet: {error}"),
                None => "applying the initial settings".into(),
            };
        }
    }
}
