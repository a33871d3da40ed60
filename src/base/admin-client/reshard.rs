//! The requests with which a controller changes the number of shards. Each goes to the primary of a
//! shard, and can be repeated.

use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;

use pontoon_net::shard_requests::ControllerRequest;
use pontoon_net::shard_status::{Size, Sizes, Status, Survey};
use pontoon_resp::Value;

use crate::resp_client::AdminSession;

/// Sends a request, and returns its reply.
///
/// # Errors
/// Fails if the node refuses the request, or does not reply.
pub async fn ask(session: &mut AdminSession, request: ControllerRequest) -> io::Result<Value> {
    match session.ask(&request.encode()).await? {
        Value::Error(error) => Err(io::Error::other(error)),
        reply => Ok(reply),
    }
}

async fn ask_json<T: DeserializeOwned>(
    session: &mut AdminSession,
    request: ControllerRequest,
) -> io::Result<T> {
    let reply = ask(session, request).await?;
    Ok(serde_json::from_slice(
        reply.as_bytes().unwrap_or_default(),
    )?)
}

/// Asks a shard's primary for its status.
///
/// # Errors
/// Fails if the node is not the primary, or does not reply.
pub async fn status(session: &mut AdminSession) -> io::Result<Status> {
    ask_json(session, ControllerRequest::Status).await
}

/// Observes a service without shards for `time`, and returns the requests that shards would refuse.
///
/// # Errors
/// Fails as [`status`] does.
pub async fn survey(session: &mut AdminSession, time: Duration) -> io::Result<Survey> {
    let end = tokio::time::Instant::now() + time;
    // An earlier survey may still be running.
    let before: Survey = ask_json(session, ControllerRequest::Survey).await?;
    let mut survey = before.clone();
    while tokio::time::Instant::now() < end {
        tokio::time::sleep_until(end.min(tokio::time::Instant::now() + Duration::from_secs(1)))
            .await;
        survey = ask_json(session, ControllerRequest::Survey).await?;
    }

    survey.requests = survey.requests.saturating_sub(before.requests);
    survey.refused.retain(|name, count| {
        *count = count.saturating_sub(before.refused.get(name).copied().unwrap_or(0));
        *count > 0
    });
    for (shards, count) in &mut survey.crossing {
        *count = count.saturating_sub(before.crossing.get(shards).copied().unwrap_or(0));
    }
    survey.requests += survey.standing.values().sum::<u64>();
    survey.refused.append(&mut survey.standing);
    Ok(survey)
}

/// Returns the part of a shard's keys that each of `count` shards would own.
///
/// # Errors
/// Fails as [`status`] does.
pub async fn measure(session: &mut AdminSession, count: u16) -> io::Result<Vec<Size>> {
    let mut parts = vec![Size::default(); count.into()];
    let mut cursor = 0;
    loop {
        let page: Sizes = ask_json(session, ControllerRequest::Sizes { count, cursor }).await?;
        for (part, size) in parts.iter_mut().zip(page.by_owner) {
            *part += size;
        }
        cursor = page.cursor;
        if cursor == 0 {
            return Ok(parts);
        }
    }
}
