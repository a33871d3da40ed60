//! Destinations: the webhooks that an organization's administrators add while the console runs.
//!
//! Invariants:
//! - Every request passes the `guard`, follows no redirect and uses no proxy.
//! - Events are queued from the console's start, but are sent only after
//!   [`Webhooks::allow_destinations`], so no delivery fails because the allow-list is unknown.

use std::sync::{Arc, OnceLock};

use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use url::Url;
use utoipa::ToSchema;

use pontoon_common::{input, secret};
use pontoon_console_db::{DeliveryRecord, DeliveryStatus, DestinationRow, Store};
use pontoon_console_provisioning::names::checked_name;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::events::Severity;
use pontoon_control::model::Principal;
use pontoon_net::outbound::{AllowList, AllowedAddress};

use super::guard::Guard;
use super::options::parse_target;
use super::payload::{Payload, TEST_TEXT};
use super::queue::Queue;
use super::{Endpoint, Format, client_builder, signing_key};
use crate::webhooks::Webhooks;

/// The maximum number of destinations of one organization.
const DESTINATIONS_MAX: usize = 10;
/// The maximum length of a destination's URL, in bytes.
const URL_LEN_MAX: usize = 2048;

/// A receiver of an organization's alerts and notable events.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct Destination {
    /// Destination ID.
    pub id: String,
    /// Display name, unique in the organization.
    pub name: String,
    /// The format of the requests.
    pub format: Format,
    /// The host of the URL, with the port unless that is the default.
    pub host: String,
    /// The least severity of the events that it receives.
    pub min_severity: Severity,
    /// The member or token that added the destination.
    pub by: String,
    /// Creation time, in Unix milliseconds.
    pub created_ms: i64,
}

/// A destination to add.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewDestination {
    /// Display name of 1 to 60 characters.
    pub name: String,
    /// The URL that events are posted to. It is never returned.
    pub url: String,
    /// `json` (the default) or `slack`. A URL at `hooks.slack.com` always gets `slack`.
    pub format: Option<String>,
    /// `info` (the default), `warning` or `critical`. The end of a problem is delivered if its
    /// start would be.
    pub min_severity: Option<String>,
}

/// A new destination with its signing secret.
#[derive(Serialize, ToSchema)]
pub struct CreatedDestination {
    #[serde(flatten)]
    pub destination: Destination,
    /// The secret that signs the requests, which is returned only once; null for Slack.
    pub secret: Option<String>,
}

struct Entry {
    org: String,
    destination: Destination,
    endpoint: Arc<Endpoint>,
    /// Stops the delivery task.
    removed: Notify,
    /// Held during a test, so that a destination gets one test request at a time.
    testing: tokio::sync::Mutex<()>,
}

/// The destinations of all organizations.
#[derive(Default)]
pub(super) struct Destinations {
    entries: RwLock<Vec<Arc<Entry>>>,
    allow_list: Arc<OnceLock<AllowList>>,
    /// Serializes additions, so that `entries` need not be locked while the database is written.
    adding: Mutex<()>,
}

impl Destinations {
    pub(super) fn load(&self, store: &Store) -> anyhow::Result<()> {
        for row in store.destinations()? {
            let entry = self.prepare(&row)?;
            self.entries.write().push(entry);
        }
        Ok(())
    }

    /// The destinations of `org` that receive events of this severity.
    pub(super) fn endpoints_of(&self, org: &str, severity: Severity) -> Vec<Arc<Endpoint>> {
        let entries = self.entries.read();
        let own = entries.iter().filter(|entry| entry.org == org);
        let wanted = own.filter(|entry| entry.destination.min_severity <= severity);
        wanted.map(|entry| entry.endpoint.clone()).collect()
    }

    pub(super) fn endpoint(&self, id: &str) -> Option<Arc<Endpoint>> {
        Some(
            self.find(|entry| entry.destination.id == id)?
                .endpoint
                .clone(),
        )
    }

    fn find(&self, is_wanted: impl Fn(&Entry) -> bool) -> Option<Arc<Entry>> {
        self.entries
            .read()
            .iter()
            .find(|entry| is_wanted(entry))
            .cloned()
    }

    fn get(&self, org: &str, id: &str) -> Result<Arc<Entry>, Error> {
        let found = self.find(|entry| entry.org == org && entry.destination.id == id);
        found.ok_or_else(|| Error::Missing(format!("destination {id} was not found")))
    }

    fn prepare(&self, row: &DestinationRow) -> Result<Arc<Entry>, Error> {
        let format = parse_format(&row.format)?;
        let (webhook, url) = parse_target(0, &row.url, format).ok_or_else(invalid_url)?;
        let guard = Guard::new(self.allow_list.clone(), &url);
        let client = self.client(&url, &guard)?;

        let destination = Destination {
            id: row.id.clone(),
            name: row.name.clone(),
            format,
            host: webhook.host.clone(),
            min_severity: parse_severity(&row.min_severity)?,
            by: row.by.clone(),
            created_ms: row.created_ms,
        };
        let endpoint = Endpoint {
            webhook,
            url,
            client,
            key: row.secret.as_deref().map(signing_key),
            id: row.id.clone(),
            queue: Queue::default(),
            guard: Some(guard),
        };
        Ok(Arc::new(Entry {
            org: row.org.clone(),
            destination,
            endpoint: Arc::new(endpoint),
            removed: Notify::new(),
            testing: tokio::sync::Mutex::default(),
        }))
    }

    /// Returns an HTTP client for `url`. Each client holds a copy of the system's root
    /// certificates, so destinations with the same port, and thus the same guard, share one.
    fn client(&self, url: &Url, guard: &Guard) -> anyhow::Result<reqwest::Client> {
        let port = url.port_or_known_default();
        if let Some(other) = self.find(|e| e.endpoint.url.port_or_known_default() == port) {
            return Ok(other.endpoint.client.clone());
        }

        // Without idle connections, every request resolves and checks its host again.
        let builder = client_builder().no_proxy().pool_max_idle_per_host(0);
        Ok(builder.dns_resolver(Arc::new(guard.clone())).build()?)
    }
}

async fn deliver_until_removed(store: Arc<Store>, entry: Arc<Entry>) {
    tokio::select! {
        biased;
        () = entry.removed.notified() => {}
        () = entry.endpoint.deliver_all(&store) => {}
    }
}

impl Webhooks {
    /// Sets the addresses that destinations may have, and starts delivering to them. Only the first
    /// call has an effect. Must be called within a Tokio runtime.
    pub fn allow_destinations(&self, allowed: Vec<AllowedAddress>) {
        let destinations = &self.hooks.destinations;
        let _adding = destinations.adding.lock();
        if destinations.allow_list.set(AllowList(allowed)).is_ok() {
            for entry in destinations.entries.read().iter() {
                tokio::spawn(deliver_until_removed(self.store.clone(), entry.clone()));
            }
        }
    }

    /// Whether the operator has allowed any address.
    pub fn allows_destinations(&self) -> bool {
        let list = self.hooks.destinations.allow_list.get();
        list.is_some_and(|list| !list.0.is_empty())
    }

    pub fn destinations(&self, org: &str) -> Vec<Destination> {
        let entries = self.hooks.destinations.entries.read();
        let own = entries.iter().filter(|entry| entry.org == org);
        own.map(|entry| entry.destination.clone()).collect()
    }

    pub fn destination(&self, org: &str, id: &str) -> Result<Destination, Error> {
        Ok(self.hooks.destinations.get(org, id)?.destination.clone())
    }

    pub async fn add_destination(
        &self,
        who: &Principal,
        request: &NewDestination,
    ) -> Result<CreatedDestination, Error> {
        let name = checked_name(input::trim(&request.name))?;
        let format = request
            .format
            .as_deref()
            .map_or(Ok(Format::Json), parse_format)?;
        let target = parse_target(0, input::trim(&request.url), format);
        let target = target.filter(|(_, url)| url.as_str().len() <= URL_LEN_MAX);
        let (webhook, url) = target.ok_or_else(invalid_url)?;

        let destinations = &self.hooks.destinations;
        let guard = Guard::new(destinations.allow_list.clone(), &url);
        let checked = guard.check(&url).await;
        checked.map_err(|refusal| Error::Invalid(refusal.to_string()))?;

        let _adding = destinations.adding.lock();
        check_conflicts(&self.destinations(&who.org), &name)?;
        let row = DestinationRow {
            id: format!("d-{:016x}", rand::random::<u64>()),
            org: who.org.clone(),
            name,
            format: webhook.format.name().into(),
            url: url.into(),
            secret: (webhook.format == Format::Json).then(secret::make),
            by: who.name.clone(),
            created_ms: now_ms(),
            min_severity: request.min_severity.as_deref().unwrap_or("info").into(),
        };
        let entry = destinations.prepare(&row)?;
        self.store.add_destination(&row)?;

        destinations.entries.write().push(entry.clone());
        tokio::spawn(deliver_until_removed(self.store.clone(), entry.clone()));
        Ok(CreatedDestination {
            destination: entry.destination.clone(),
            secret: row.secret,
        })
    }

    pub fn remove_destination(&self, org: &str, id: &str) -> Result<(), Error> {
        let destinations = &self.hooks.destinations;
        let entry = destinations.get(org, id)?;
        self.store.remove_destination(id)?;
        destinations
            .entries
            .write()
            .retain(|other| other.destination.id != id);
        entry.removed.notify_one();
        Ok(())
    }

    /// Sends a test event once, bypassing the queue, and adds the result to the history.
    pub async fn test_destination(
        &self,
        who: &Principal,
        id: &str,
    ) -> Result<DeliveryRecord, Error> {
        let entry = self.hooks.destinations.get(&who.org, id)?;
        let _testing = entry.testing.try_lock().map_err(|_| {
            Error::Conflict("this destination is being tested; try again in a few seconds".into())
        })?;

        let at_ms = now_ms();
        let payload = Payload::test(at_ms, who);
        let body = payload.body(entry.destination.format);
        let result = entry.endpoint.post(body).await;

        let record = DeliveryRecord {
            id: payload.id,
            at_ms,
            event: "test".into(),
            service: None,
            text: TEST_TEXT.into(),
            attempts: 1,
            status: if result.delivered {
                DeliveryStatus::Delivered
            } else {
                DeliveryStatus::Failed
            },
            message: result.message,
        };
        self.store.add_finished_delivery(id, &record)?;
        Ok(record)
    }
}

fn parse_severity(text: &str) -> Result<Severity, Error> {
    let name = input::choice("severity", text, &["info", "warning", "critical"]);
    Ok(match name.map_err(Error::Invalid)? {
        "critical" => Severity::Critical,
        "warning" => Severity::Warning,
        _ => Severity::Info,
    })
}

fn check_conflicts(existing: &[Destination], name: &str) -> Result<(), Error> {
    if existing
        .iter()
        .any(|other| other.name.to_lowercase() == name.to_lowercase())
    {
        return Err(Error::Conflict(format!(
            "a destination named {name} already exists; choose another name"
        )));
    }
    if existing.len() >= DESTINATIONS_MAX {
        return Err(Error::Conflict(format!(
            "an organization can have at most {DESTINATIONS_MAX} destinations; remove one first"
        )));
    }
    Ok(())
}

fn parse_format(text: &str) -> Result<Format, Error> {
    match input::choice("format", text, &["json", "slack"]).map_err(Error::Invalid)? {
        "slack" => Ok(Format::Slack),
        _ => Ok(Format::Json),
    }
}

fn invalid_url() -> Error {
    Error::Invalid(format!(
        "invalid URL: use the form https://host/path with at most {URL_LEN_MAX} characters"
    ))
}
