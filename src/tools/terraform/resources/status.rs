//! Reads a service's status, and waits for a change of the service to complete.
//!
//! Invariant: a wait fails only if the service stops making progress, because a change that copies
//! data takes as long as the data is large.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde_json::{Value as Json, json};

use crate::api::{Api, if_exists, refusal_of};
use crate::value::text;

/// How long a service may go without a status that it has not had before.
const STALL_TIMEOUT: Duration = Duration::from_secs(900);
/// The number of statuses that a wait remembers, to recognize a loop of failures.
const STATUSES_MAX: usize = 1024;
/// The number of pauses before each repetition of a refused request; half a minute in all.
const RETRY_PAUSES: [u32; 8] = [1, 2, 4, 8, 16, 16, 32, 40];

/// Returns a service's overview without its password, or `None` if it does not exist.
pub(super) async fn overview(api: &Api, id: &str) -> anyhow::Result<Option<Json>> {
    let request = api.request(Method::GET, &["services", id], Some("connection=false"));
    if_exists(api.send(request).await)
}

pub(super) fn is_being_deleted(overview: &Json) -> bool {
    overview["health"] == "deleting"
}

/// Whether the service has a primary, which holds its settings and users.
pub(super) fn is_available(overview: &Json) -> bool {
    matches!(
        text(&overview["health"]),
        "running" | "changing" | "degraded"
    )
}

/// Waits until the service has a primary.
pub(super) async fn available(api: &Api, id: &str) -> anyhow::Result<()> {
    shows(api, id, is_available).await
}

/// Waits until all nodes of the service match its plan and release.
pub(super) async fn running(api: &Api, id: &str) -> anyhow::Result<()> {
    shows(api, id, |overview| overview["health"] == "running").await
}

/// The number of shards that the service in `overview` has now.
pub(super) fn shard_count(overview: &Json) -> usize {
    overview["shards"]
        .as_array()
        .map_or(1, |shards| shards.len().max(1))
}

/// Waits until the overview of a service that is powered on meets a condition.
pub(super) async fn shows(
    api: &Api,
    id: &str,
    condition: impl Fn(&Json) -> bool,
) -> anyhow::Result<()> {
    until(api, id, |overview| Ok(condition(powered_on(overview)?))).await
}

/// Waits until the console acts on a power-off. Before that, the service would seem to be running
/// as soon as it is powered on again.
pub(super) async fn stopped(api: &Api, id: &str) -> anyhow::Result<()> {
    let is_done = |o: &Json| o["health"] == "off" || o["service"]["wanted"] != "off";
    until(api, id, |overview| Ok(overview.is_none_or(is_done))).await
}

/// Sends a request that needs the service's primary, and repeats it for a while if it is refused.
/// After a change, a service counts as running before the console sees its new primary or memory
/// usage, and before its nodes enable the features of a new release.
pub(super) async fn send(api: &Api, id: &str, request: RequestBuilder) -> anyhow::Result<Json> {
    for pauses in RETRY_PAUSES {
        let copy = request.try_clone().context("the body is a stream")?;
        let result = api.send(copy).await;
        match refusal_of(&result) {
            Some(StatusCode::CONFLICT | StatusCode::UNPROCESSABLE_ENTITY) => {}
            _ => return result,
        }

        for _ in 0..pauses {
            api.pause().await?;
        }
        available(api, id).await?;
    }
    api.send(request).await
}

pub(super) async fn deleted(api: &Api, id: &str) -> anyhow::Result<()> {
    until(api, id, |overview| {
        match overview.and_then(|overview| overview["deletion_blocked"].as_str()) {
            Some(cause) => bail!("the deletion is blocked, and the console keeps trying: {cause}"),
            None => Ok(overview.is_none()),
        }
    })
    .await
}

fn powered_on(overview: Option<&Json>) -> anyhow::Result<&Json> {
    let overview = overview.filter(|overview| !is_being_deleted(overview));
    let overview = overview.context("the service does not exist")?;
    if overview["service"]["wanted"] == "off" {
        bail!("the service is powered off; power it on for this change");
    }
    Ok(overview)
}

async fn until(
    api: &Api,
    id: &str,
    is_done: impl Fn(Option<&Json>) -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let mut seen = HashSet::new();
    let mut progressed = Instant::now();
    loop {
        let overview = overview(api, id).await?;
        if is_done(overview.as_ref())? {
            return Ok(());
        }

        let overview = overview.unwrap_or_default();
        let (health, doing) = (text(&overview["health"]), text(&overview["doing"]));
        if seen.len() == STATUSES_MAX {
            seen.clear();
        }
        if seen.insert(json!([health, doing]).to_string()) {
            progressed = Instant::now();
        }
        if progressed.elapsed() > STALL_TIMEOUT {
            bail!("the service stays {health} ({doing}); `pontoon service events {id}` shows why");
        }
        api.pause().await?;
    }
}
