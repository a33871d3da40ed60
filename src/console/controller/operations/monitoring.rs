//! Operations on metric history, alert rules, destinations and webhooks.
//!
//! Invariant: webhooks receive the events of every organization, so only administrators of the main
//! organization can list or test them.

use pontoon_console_db::DeliveryRecord;
use pontoon_console_db::accounts::tokens::Credential;
use pontoon_console_monitoring::alerts::thresholds::{AlertChange, ServiceAlerts};
use pontoon_console_monitoring::metrics_history::{Metrics, Range};
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::webhooks::{
    CreatedDestination, Destination, NewDestination, TestResult, Webhook,
};
use pontoon_control::model::Role;
use pontoon_control::shards::service_of;

use super::Operations;

impl Operations {
    /// A service's metrics over `range`, with its changes of primary.
    ///
    /// # Errors
    /// Fails if there is no such service, or its history cannot be read.
    pub fn all_metrics(&self, id: &str, range: Range) -> Result<Metrics, Error> {
        let id = self.service(id)?.id;
        Ok(self.console.monitoring.metrics(&id, range)?)
    }

    /// Like [`Operations::all_metrics`], for all shards of the service together.
    pub fn total_metrics(&self, id: &str, range: Range) -> Result<Metrics, Error> {
        let id = self.service(id)?.id;
        Ok(self.console.monitoring.total_metrics(&id, range)?)
    }

    /// A service's alert rules, with their current values and states.
    pub fn alerts(&self, id: &str) -> Result<ServiceAlerts, Error> {
        self.service(id)?;
        Ok(self.console.monitoring.thresholds.service_alerts(id)?)
    }

    /// Changes a service's alert rules, which apply to each of its shards. If one rule is invalid,
    /// none is changed.
    pub fn change_alerts(&self, id: &str, change: &AlertChange) -> Result<(), Error> {
        self.authorize_shard_change(id)?;
        let thresholds = &self.console.monitoring.thresholds;
        let changes = thresholds.change_alerts(id, change)?;

        let same = AlertChange {
            set: change.set.clone(),
            remove: change.remove.clone(),
            version: None,
        };
        let shards = self.console.store.shard_ids(id)?;
        for other in shards.iter().filter(|other| *other != id) {
            thresholds.change_alerts(other, &same)?;
        }

        let id = service_of(id);
        if !changes.is_empty() {
            let text = format!("alert rules changed: {}", changes.join("; "));
            self.note(Some(id), "setting", &text);
        }
        Ok(())
    }

    /// The destinations of the caller's organization, oldest first.
    pub fn destinations(&self) -> Result<Vec<Destination>, Error> {
        self.may(Role::Admin)?;
        Ok(self.console.events.webhooks.destinations(&self.who.org))
    }

    /// Looks up a destination and checks that the caller may manage it.
    pub fn destination(&self, id: &str) -> Result<Destination, Error> {
        self.may(Role::Admin)?;
        self.console.events.webhooks.destination(&self.who.org, id)
    }

    /// Adds a destination, if the console's operator has allowed its address.
    pub async fn add_destination(
        &self,
        request: &NewDestination,
    ) -> Result<CreatedDestination, Error> {
        self.may(Role::Admin)?;

        // Record the member rather than their token, which a removal revokes.
        let mut author = self.who.clone();
        if let Credential::Token(id) = &self.credential
            && let Some(used) = self.detailed_tokens()?.iter().find(|t| t.token.id == *id)
            && let Some(owner) = &used.owner
        {
            author.name.clone_from(owner);
        }

        let webhooks = &self.console.events.webhooks;
        let created = webhooks.add_destination(&author, request).await?;
        let name = &created.destination.name;
        self.note(None, "webhook", &format!("destination {name} added"));
        Ok(created)
    }

    /// Removes a destination, and discards its pending deliveries.
    pub fn remove_destination(&self, id: &str) -> Result<(), Error> {
        let name = self.destination(id)?.name;
        let webhooks = &self.console.events.webhooks;
        webhooks.remove_destination(&self.who.org, id)?;
        self.note(None, "webhook", &format!("destination {name} removed"));
        Ok(())
    }

    /// Sends a test event to a destination once, and returns the result.
    pub async fn test_destination(&self, id: &str) -> Result<DeliveryRecord, Error> {
        let name = self.destination(id)?.name;
        // Record the event first, because a caller that disconnects cancels the rest.
        let text = format!("test of destination {name} requested");
        self.note(None, "webhook", &text);
        let webhooks = &self.console.events.webhooks;
        webhooks.test_destination(&self.who, id).await
    }

    /// A destination's recent deliveries, newest first.
    pub fn deliveries(&self, id: &str) -> Result<Vec<DeliveryRecord>, Error> {
        self.destination(id)?;
        Ok(self.console.store.delivery_history(id)?)
    }

    /// The console's webhooks, without the secrets in their URLs.
    ///
    /// # Errors
    /// Fails if the caller is not an administrator of the main organization.
    pub fn webhooks(&self) -> Result<Vec<Webhook>, Error> {
        self.check_main_admin("list or test webhooks")?;
        Ok(self.console.events.webhooks.list())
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

        let results = self.console.events.webhooks.test(&self.who).await?;
        let delivered = results.iter().filter(|result| result.delivered).count();
        let text = format!(
            "test delivered to {delivered} of {} webhooks",
            results.len()
        );
        self.note(None, "webhook", &text);
        Ok(results)
    }
}
