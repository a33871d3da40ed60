//! The settings in which fork requests wait until their service exists.

use crate::store::Store;

/// The prefix of the settings that store pending forks. The new service's ID follows it.
pub const FORK_SETTING: &str = "fork";

/// The name of the setting with the request for the fork `id`.
pub fn fork_setting(id: &str) -> String {
    format!("{FORK_SETTING}/{id}")
}

impl Store {
    /// Whether a fork with this ID has been requested and is not finished.
    pub fn is_being_forked(&self, id: &str) -> anyhow::Result<bool> {
        Ok(self.setting(&fork_setting(id))?.is_some())
    }
}
