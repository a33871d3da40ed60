//! Webhooks: posts signed events to the configured URLs as they happen. `payload` defines the
//! request bodies, `queue` retries failed deliveries, and `options` reads the configuration.
//!
//! Invariants:
//! - An unresponsive receiver delays only its own queue.
//! - A webhook's stored queue is identified by its URL and format, so reordering the command-line
//!   flags between restarts does not mix up the queues.
//! - A URL is often a secret, so only its host and port are ever shown or logged.

mod options;
mod payload;
mod queue;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::StatusCode;
use reqwest::header::CONTENT_TYPE;
use ring::hmac;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;
use url::Url;
use utoipa::ToSchema;

use pontoon_control::events::Details;
use pontoon_control::model::Principal;

use super::db::{Delivery, NewEvent, Store};
use crate::{Console, Error, now_ms};
pub use options::Options;
use payload::Payload;
use queue::Queue;

/// How long a receiver may take to answer.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The event kinds that are sent to webhooks, in addition to `outage`. These are the events that
/// may need someone's attention.
pub const KINDS: [&str; 7] = [
    "problem",
    "failover",
    "replacement",
    "restore",
    "proof",
    "setting",
    "delete",
];

/// The format of a webhook's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = WebhookFormat)]
pub enum Format {
    /// The event's fields.
    Json,
    /// A message for Slack's incoming webhooks.
    Slack,
}

impl Format {
    /// The format's name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Format::Json => "json",
            Format::Slack => "slack",
        }
    }
}

/// A webhook, without the secret parts of its URL.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Webhook {
    /// Its position, from 1: first those of `--webhook`, then those of `--slack-webhook`.
    pub number: usize,
    /// The host of its URL, with the port unless that is the default.
    pub host: String,
    /// The format of its requests.
    pub format: Format,
}

/// The result of sending a test event to one webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = WebhookTestResult)]
pub struct TestResult {
    /// The webhook's position, from 1.
    pub number: usize,
    /// The host of its URL, with the port unless that is the default.
    pub host: String,
    /// The format of the request.
    pub format: Format,
    /// Whether the receiver answered with a 2xx status.
    pub delivered: bool,
    /// The HTTP status, if the receiver answered.
    pub status: Option<u16>,
    /// The status in words, or why there was no answer.
    pub message: String,
}

/// The URL, signing key and queue of one webhook.
struct Endpoint {
    webhook: Webhook,
    url: Url,
    client: reqwest::Client,
    key: Option<hmac::Key>,
    /// A hash of the format and URL, which identifies the webhook's deliveries in the database.
    hash: String,
    queue: Queue,
}

/// The console's webhooks, each with a queue of its own.
#[derive(Default)]
pub struct Hooks {
    endpoints: Vec<Arc<Endpoint>>,
    /// Held while test events are sent, so that only one webhook test runs at a time.
    testing: Mutex<()>,
}

impl Hooks {
    /// Prepares the webhooks for a console. The signing secret is generated in the console's
    /// directory `dir`, unless `options` names a file.
    ///
    /// # Errors
    /// Fails if a webhook URL or the signing secret is invalid.
    pub fn start(dir: &Path, options: &Options) -> anyhow::Result<Hooks> {
        let targets = options.targets()?;
        let secret = match options.read_secret(dir)? {
            None if !targets.is_empty() => Some(options::generate_secret(dir)?),
            secret => secret,
        };
        Hooks::new(targets, secret.as_deref())
    }

    /// Like [`Hooks::start`], but the requests are not signed.
    ///
    /// # Errors
    /// Fails if a URL is invalid.
    pub fn begin(urls: &[String]) -> anyhow::Result<Hooks> {
        let options = Options {
            urls: urls.to_vec(),
            ..Options::default()
        };
        Hooks::new(options.targets()?, None)
    }

    fn new(targets: Vec<(Webhook, Url)>, secret: Option<&str>) -> anyhow::Result<Hooks> {
        let mut hooks = Hooks::default();
        if targets.is_empty() {
            return Ok(hooks);
        }

        crate::install_crypto_provider();
        let client = reqwest::Client::builder()
            .timeout(DELIVERY_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;

        for (webhook, url) in targets {
            let identity = format!("{} {url}", webhook.format.name());
            let endpoint = Arc::new(Endpoint {
                webhook,
                url,
                client: client.clone(),
                key: secret.map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())),
                hash: hex::encode(Sha256::digest(identity)),
                queue: Queue::default(),
            });
            hooks.endpoints.push(endpoint);
        }
        Ok(hooks)
    }

    pub(crate) fn list(&self) -> Vec<Webhook> {
        self.endpoints.iter().map(|e| e.webhook.clone()).collect()
    }

    /// Sends a test event to all webhooks concurrently, bypassing their queues and without retries.
    pub(crate) async fn test(&self, who: &Principal) -> Result<Vec<TestResult>, Error> {
        let _testing = self.testing.try_lock().map_err(|_| {
            Error::Conflict("another webhook test is running; try again in a few seconds".into())
        })?;
        let payload = Payload::test(now_ms(), who);
        let requests: Vec<_> = self
            .endpoints
            .iter()
            .map(|e| e.post(payload.body(e.webhook.format)))
            .collect();
        Ok(join_all(requests).await)
    }

    /// Builds one delivery of the event for each webhook, or none if webhooks do not receive this
    /// kind of event.
    pub(crate) fn deliveries(
        &self,
        at_ms: i64,
        event: &NewEvent<'_>,
        details: &Details,
        service_name: Option<&str>,
    ) -> Vec<Delivery> {
        let Some(payload) = Payload::of(at_ms, event, details, service_name) else {
            return Vec::new();
        };

        let deliveries = self.endpoints.iter().map(|endpoint| Delivery {
            webhook: endpoint.hash.clone(),
            id: payload.id.clone(),
            queued_ms: now_ms(),
            body: payload.body(endpoint.webhook.format),
        });
        deliveries.collect()
    }

    /// Adds deliveries to their webhooks' queues. Deliveries for a webhook that is no longer
    /// configured stay in the database until they expire, in case it was left out by mistake.
    pub(crate) fn enqueue(&self, store: &Store, deliveries: Vec<Delivery>) {
        for delivery in deliveries {
            if let Some(endpoint) = self.endpoints.iter().find(|e| e.hash == delivery.webhook) {
                endpoint.enqueue(store, delivery);
            } else if now_ms() - delivery.queued_ms >= queue::RETRY_PERIOD_MS {
                tracing::warn!("webhook is no longer configured; event dropped");
                queue::forget(store, &delivery);
            }
        }
    }
}

impl Console {
    /// Starts the delivery tasks, beginning with the events that the previous run did not deliver.
    /// Call this before recording any new event.
    pub(crate) fn start_webhooks(self: &Arc<Self>) -> anyhow::Result<()> {
        self.hooks.enqueue(&self.store, self.store.deliveries()?);

        for endpoint in &self.hooks.endpoints {
            let endpoint = endpoint.clone();
            let console = self.clone();
            tokio::spawn(async move { endpoint.deliver_all(&console.store).await });
        }
        Ok(())
    }
}

impl Endpoint {
    /// Posts `body` to the webhook once. Each attempt is signed with a fresh timestamp, so that a
    /// receiver can reject old requests.
    async fn post(&self, body: String) -> TestResult {
        let mut request = self.client.post(self.url.clone());
        if let Some(key) = &self.key {
            let timestamp = now_ms() / 1000;
            request = request
                .header("Pontoon-Timestamp", timestamp)
                .header("Pontoon-Signature", signature(key, timestamp, &body));
        }

        let request = request.header(CONTENT_TYPE, "application/json").body(body);
        let status = request.send().await.map(|response| response.status());
        TestResult {
            number: self.webhook.number,
            host: self.webhook.host.clone(),
            format: self.webhook.format,
            delivered: status.as_ref().is_ok_and(StatusCode::is_success),
            status: status.as_ref().ok().map(StatusCode::as_u16),
            // Omit the response body: error pages often repeat the URL's path, which may be a
            // secret.
            message: match status {
                Ok(status) => format!("HTTP status {status}"),
                Err(error) if error.is_timeout() => {
                    format!("no response within {} seconds", DELIVERY_TIMEOUT.as_secs())
                }
                Err(error) => pontoon_admin_client::grpc::chain(&error.without_url()),
            },
        }
    }
}

fn signature(key: &hmac::Key, timestamp: i64, body: &str) -> String {
    let tag = hmac::sign(key, format!("{timestamp}.{body}").as_bytes());
    format!("sha256={}", hex::encode(tag))
}
