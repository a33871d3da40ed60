//! Operations on metric history and webhooks.
//!
//! Invariant: webhooks receive the events of every organization, so only administrators of the main
//! organization can list or test them.

use anyhow::Context;

use pontoon_control::model::Role;

use super::Operations;
use crate::metrics_history::{Metrics, Range};
use crate::webhooks::{TestResult, Webhook};
use crate::{Error, auth, now_ms};

impl Operations {
    /// A service's metrics over `range`, with its changes of primary.
    ///
    /// # Errors
    /// Fails if there is no such service, or its history cannot be read.
    pub(crate) fn all_metrics(&self, id: &str, range: Range) -> Result<Metrics, Error> {
        let id = self.service(id)?.id;
        let start_ms = range.start_ms(now_ms());
        let points = self.console.history.read(&id, range, start_ms);
        let points = points.with_context(|| format!("cannot read the metric history of {id}"))?;
        let markers = self.console.store.primary_changes(&id, start_ms)?;
        Ok(Metrics::new(range, start_ms, &points, markers))
    }

    /// The console's webhooks, without the secrets in their URLs.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator of the main organization.
    pub fn webhooks(&self) -> Result<Vec<Webhook>, Error> {
        self.may(Role::Admin)?;
        if self.who.org != auth::MAIN {
            return Err(Error::Forbidden(
                "only administrators of the main organization can list or test webhooks".into(),
            ));
        }
        Ok(self.console.hooks.list())
    }

    /// Sends a test event to each webhook once, and returns the results.
    ///
    /// # Errors
    /// Fails if the caller may not list webhooks, no webhook is configured, or another test is
    /// running.
    pub async fn test_webhooks(&self) -> Result<Vec<TestResult>, Error> {
        if self.webhooks()?.is_empty() {
            return Err(Error::Conflict(
                "no webhook is configured; start the console with --webhook URL or \
                 --slack-webhook URL"
                    .into(),
            ));
        }

        let results = self.console.hooks.test(&self.who).await?;
        let delivered = results.iter().filter(|result| result.delivered).count();
        let text = format!(
            "test delivered to {delivered} of {} webhooks",
            results.len()
        );
        self.note(None, "webhook", &text);
        Ok(results)
    }
}
