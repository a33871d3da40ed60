//! Webhooks: posts events to the operator's URLs as they happen.
//!
//! Invariants:
//! - Delivery is attempted a few times, and then the event is dropped.
//! - An unresponsive receiver blocks nothing else. When its queue is full, new events are dropped.
//! - Delivery is best effort; the events in the database are the authoritative record.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::mpsc;

use super::db::NewEvent;
use crate::limits::HOOKS_QUEUED_MAX;

/// How long one may take to answer.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How often one event is told at most, and the pause in between.
const DELIVERY_ATTEMPTS: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The kinds of events that are told: what someone may have to act on.
pub const KINDS: [&str; 7] = [
    "problem",
    "failover",
    "replacement",
    "restore",
    "proof",
    "setting",
    "delete",
];

/// What is sent, as JSON.
#[derive(Debug, Serialize)]
struct WebhookPayload {
    at_ms: i64,
    service: Option<String>,
    organization: String,
    kind: String,
    text: String,
    by: String,
}

/// Who is told: a queue for each, so that one who does not answer holds up no other.
pub struct Hooks(Vec<mpsc::Sender<Arc<WebhookPayload>>>);

impl Hooks {
    /// Tells each of `urls`, https or http, from now on. Of the process's runtime.
    ///
    /// # Errors
    /// When one is no such address.
    pub fn begin(urls: &[String]) -> anyhow::Result<Hooks> {
        // The path of a webhook URL is often its secret, so the error does not quote it.
        for (number, text) in (1..).zip(urls) {
            let parsed = url::Url::parse(text);
            anyhow::ensure!(
                parsed.is_ok_and(|u| matches!(u.scheme(), "http" | "https") && u.has_host()),
                "the URL of webhook {number} is invalid; use https://host/path"
            );
        }
        if urls.is_empty() {
            return Ok(Hooks(Vec::new()));
        }
        crate::install_crypto_provider();
        let client = reqwest::Client::builder()
            .timeout(DELIVERY_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        let begin = |url: &String| {
            let (out, mut queue) = mpsc::channel::<Arc<WebhookPayload>>(HOOKS_QUEUED_MAX);
            let (client, url) = (client.clone(), url.clone());
            tokio::spawn(async move {
                while let Some(told) = queue.recv().await {
                    tell(&client, &url, &told).await;
                }
            });
            out
        };
        Ok(Hooks(urls.iter().map(begin).collect()))
    }

    /// Tells of an event, where it is of a kind that is told.
    pub(super) fn tell(&self, at_ms: i64, note: &NewEvent<'_>) {
        if !KINDS.contains(&note.kind) {
            return;
        }
        let told = Arc::new(WebhookPayload {
            at_ms,
            service: note.service.map(str::to_string),
            organization: note.org.into(),
            kind: note.kind.into(),
            text: note.text.into(),
            by: note.by.into(),
        });
        for out in &self.0 {
            if out.try_send(told.clone()).is_err() {
                tracing::warn!("webhook queue is full; event dropped");
            }
        }
    }
}

async fn tell(client: &reqwest::Client, url: &str, told: &WebhookPayload) {
    for left in (0..DELIVERY_ATTEMPTS).rev() {
        let why = match client.post(url).json(told).send().await {
            Ok(answer) if answer.status().is_success() => return,
            Ok(answer) => format!("HTTP status {}", answer.status()),
            Err(error) => pontoon_admin_client::grpc::chain(&error.without_url()),
        };
        if left == 0 {
            tracing::warn!(
                why,
                kind = told.kind,
                "webhook delivery failed; event dropped"
            );
        } else {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}
