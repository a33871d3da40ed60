//! Webhooks: posts signed events to the operator's URLs as they happen. `payload` defines what is
//! sent, and `options` reads the configuration.
//!
//! Invariants:
//! - Delivery is attempted a few times, and then the event is dropped.
//! - An unresponsive receiver blocks nothing else. When its queue is full, new events are dropped.
//! - Delivery is best effort; the events in the database are the authoritative record.
//! - A URL is often a secret, so only its host and port are ever shown or logged.

mod options;
mod payload;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use reqwest::StatusCode;
use reqwest::header::CONTENT_TYPE;
use ring::hmac;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc};
use url::Url;
use utoipa::ToSchema;

use pontoon_control::model::{Health, Principal, Service};

use super::db::NewEvent;
use crate::limits::HOOKS_QUEUED_MAX;
use crate::{Console, Error, now_ms};
pub use options::Options;
use payload::Payload;

/// How long a receiver may take to answer.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How often an event is sent at most, and the pause in between.
const DELIVERY_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The kinds of events that are sent: those that someone may have to act on.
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
    /// Its name in the API.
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

/// Where one webhook's requests go.
struct Endpoint {
    webhook: Webhook,
    url: Url,
    client: reqwest::Client,
    key: Option<hmac::Key>,
}

/// The console's webhooks, each with a queue of its own.
#[derive(Default)]
pub struct Hooks {
    queues: Vec<(Arc<Endpoint>, mpsc::Sender<Arc<Payload>>)>,
    /// Held during a test.
    testing: Mutex<()>,
}

impl Hooks {
    /// Starts delivery on the current runtime. The signing secret is generated in the console's
    /// directory `dir`, unless `options` names a file.
    ///
    /// # Errors
    /// When a URL or the secret is invalid.
    pub fn start(dir: &Path, options: &Options) -> anyhow::Result<Hooks> {
        let targets = options.targets()?;
        let secret = match options.read_secret(dir)? {
            None if !targets.is_empty() => Some(options::generate_secret(dir)?),
            secret => secret,
        };
        Hooks::spawn(targets, secret.as_deref())
    }

    /// Like [`Hooks::start`], but the requests are not signed.
    ///
    /// # Errors
    /// When a URL is invalid.
    pub fn begin(urls: &[String]) -> anyhow::Result<Hooks> {
        let options = Options {
            urls: urls.to_vec(),
            ..Options::default()
        };
        Hooks::spawn(options.targets()?, None)
    }

    fn spawn(targets: Vec<(Webhook, Url)>, secret: Option<&str>) -> anyhow::Result<Hooks> {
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
            let endpoint = Arc::new(Endpoint {
                webhook,
                url,
                client: client.clone(),
                key: secret.map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())),
            });
            let (sender, mut queue) = mpsc::channel::<Arc<Payload>>(HOOKS_QUEUED_MAX);
            hooks.queues.push((endpoint.clone(), sender));
            tokio::spawn(async move {
                while let Some(payload) = queue.recv().await {
                    endpoint.deliver(&payload).await;
                }
            });
        }
        Ok(hooks)
    }

    pub(crate) fn list(&self) -> Vec<Webhook> {
        self.queues.iter().map(|(e, _)| e.webhook.clone()).collect()
    }

    /// Sends a test event to all webhooks at once, ahead of their queues and without retries.
    pub(crate) async fn test(&self, who: &Principal) -> Result<Vec<TestResult>, Error> {
        let _testing = self.testing.try_lock().map_err(|_| {
            Error::Conflict("another webhook test is running; try again in a few seconds".into())
        })?;
        let payload = Payload::test(now_ms(), who);
        let requests: Vec<_> = self.queues.iter().map(|(e, _)| e.post(&payload)).collect();
        Ok(join_all(requests).await)
    }
}

impl Console {
    /// Queues an event for the webhooks, if it is of a kind that they receive.
    pub(crate) fn notify(&self, at_ms: i64, event: &NewEvent<'_>, service: Option<&Service>) {
        if self.hooks.queues.is_empty() {
            return;
        }
        let overview = service.and_then(|service| self.board.overview(&service.id));
        let is_down = overview.is_some_and(|overview| overview.health == Health::Down);
        let name = service.map(|service| service.name.as_str());
        let Some(payload) = Payload::of(at_ms, event, name, is_down).map(Arc::new) else {
            return;
        };
        for (endpoint, queue) in &self.hooks.queues {
            if queue.try_send(payload.clone()).is_err() {
                let webhook = endpoint.webhook.number;
                tracing::warn!(webhook, "webhook queue is full; event dropped");
            }
        }
    }
}

impl Endpoint {
    async fn deliver(&self, payload: &Payload) {
        for attempt in 1..=DELIVERY_ATTEMPTS {
            let result = self.post(payload).await;
            if result.delivered {
                return;
            }
            if attempt < DELIVERY_ATTEMPTS {
                tokio::time::sleep(RETRY_DELAY).await;
            } else {
                tracing::warn!(
                    webhook = result.number,
                    why = result.message,
                    kind = payload.kind,
                    "webhook delivery failed; event dropped"
                );
            }
        }
    }

    /// Makes one attempt. Each has its own timestamp, so that a receiver can refuse old requests.
    async fn post(&self, payload: &Payload) -> TestResult {
        let body = payload.body(self.webhook.format);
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
            // The response's body is left out: error pages often repeat the path.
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
