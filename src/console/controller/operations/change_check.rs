//! Checks the configuration that a service is to have after several changes.
//!
//! Invariant: nothing here changes the service or contacts its nodes, so it may be powered off.

use std::collections::BTreeMap;

use serde::Deserialize;
use utoipa::ToSchema;

use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::names::checked_name;
use pontoon_console_service_admin::settings::Settings;
use pontoon_control::shards::checked_count;

use super::Operations;

/// Changes to check together. Omitted fields keep their values.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeCheck {
    /// New display name.
    name: Option<String>,
    /// ID of the new plan.
    plan: Option<String>,
    /// New number of shards.
    #[schema(minimum = 1, maximum = 16)]
    shards: Option<u64>,
    /// ID of the new release.
    release: Option<String>,
    /// Whether the nodes' disks are encrypted.
    encrypted_disks: Option<bool>,
    /// New values of settings, by name.
    settings: Option<BTreeMap<String, String>>,
}

impl Operations {
    /// Checks that the values are valid, and that the resulting service fits its host.
    pub fn check_change(&self, id: &str, change: ChangeCheck) -> Result<(), Error> {
        let overview = self.overview(id)?;
        if let Some(name) = &change.name {
            checked_name(name)?;
        }
        if let Some(release) = &change.release {
            self.check_release(&overview.service, release)?;
        }
        if let Some(is_encrypted) = change.encrypted_disks {
            self.check_encryption(id, is_encrypted, change.release.as_deref())?;
        }
        let settings: Vec<_> = change.settings.into_iter().flatten().collect();
        self.check_values(&Settings::normalize_settings(&settings)?)?;

        let services = &self.console.services;
        let count = services.shard_count(id)?;
        let goal = checked_count(change.shards.unwrap_or(count.into())).map_err(Error::Invalid)?;
        if let Some(plan) = &change.plan {
            self.allowed_plan(&overview, plan, Some(goal))?;
        }
        if goal > count {
            let plan = change.plan.as_ref().unwrap_or(&overview.service.plan);
            let plan = services.catalog.chosen(plan)?;
            services.check_shards_fit(plan, services.runtime_of(&overview), goal)?;
        }
        Ok(())
    }

    /// Checks the syntax and range of normalized settings.
    pub(super) fn check_values(&self, settings: &[(String, String)]) -> Result<(), Error> {
        if let Some(check) = self.console.setting_check.get() {
            for (name, value) in settings {
                check(name, value).map_err(|why| Error::Invalid(format!("{name}: {why}")))?;
            }
        }
        Ok(())
    }
}
