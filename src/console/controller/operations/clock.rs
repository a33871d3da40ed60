//! Corrects the cluster time of a service.

use pontoon_admin_client::clock::correct_clock;
use pontoon_console_provisioning::Error;
use pontoon_control::clock::correction_text;

use super::Operations;

impl Operations {
    /// Sets a service's cluster time to its nodes' wall clocks, and returns the step in
    /// milliseconds.
    pub async fn correct_clock(&self, id: &str) -> Result<i64, Error> {
        self.authorize_shard_change(id)?;

        let mut session = self.console.services.admin_session(id).await?;
        let corrected = correct_clock(&mut session).await;
        let step_ms = corrected.map_err(|error| Error::Conflict(error.to_string()))?;
        if step_ms != 0 {
            self.note(Some(id), "setting", &correction_text(step_ms));
        }
        Ok(step_ms)
    }
}
