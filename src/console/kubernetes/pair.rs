//! Reads a service's part in a pair of regions from its `Cache`, and passes requests to the operator.
//!
//! Invariants:
//! - Every wait polls the API server, because the caller may be the service's own monitor.
//! - A promotion or a resync that times out is withdrawn, so that it does not surprise a user later.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use serde_json::{Value, json};

use pontoon_common::time::millis;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::remote::{RegionStatus, RemotePair};
use pontoon_kube::names::{CLIENT_PORT, Names, request};
use pontoon_kube::region::{INVITATION_KEY, RegionRequestReport};
use pontoon_kube::status::condition;

use crate::manifest::Resource;
use crate::remote::Remote;
use crate::requests::{POLL_INTERVAL, new_token};

/// How long the operator may take for a request. A planned promotion takes it up to 30 seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may take to publish a password. It reads a changed Secret within 15 seconds.
const PASSWORD_TIMEOUT: Duration = Duration::from_secs(30);

const UNARCHIVED: &str = "this service may have writes that the new source lacks, and its region \
    has no backup store to archive them; resync it to replace them";

/// The Secret that holds a password until the operator has published it.
pub(crate) fn password_secret(id: &str) -> String {
    format!("{id}-source-password")
}

/// The reason and the message of the condition `Replicating`, which only a cache with a link has.
pub(crate) fn replication(cache: &Resource) -> Option<(&str, &str)> {
    let mut conditions = cache.status.conditions.iter();
    let found = conditions.find(|c| c.type_ == condition::REPLICATING)?;
    Some((&found.reason, &found.message))
}

/// Removes the sentences with which the operator has explained a node's advice to users of kubectl.
fn without_wording(message: &str) -> String {
    let mut sentences = message.split(". To ");
    let mut text = sentences.next().unwrap_or_default().to_string();
    for sentence in sentences.filter(|s| !s.contains("pontoon.dev/") && !s.contains("spec.")) {
        text += &format!(". To {sentence}");
    }
    text
}

fn status_of(cache: &Resource) -> Result<RegionStatus, Error> {
    let report = cache.status.region.clone().unwrap_or_default();
    let (reason, message) = replication(cache).unwrap_or_default();
    let is_later_copy = reason == "Copying" && report.generation > 0;
    match reason {
        "Unsupported" => {
            let text = "the service runs a release without standby regions; upgrade it";
            return Err(Error::Conflict(text.into()));
        }
        _ if is_later_copy => {}
        _ if cache.status.primary.is_none() || ["Copying", "NoPrimary"].contains(&reason) => {
            return Err(Error::Conflict("the service has no primary".into()));
        }
        _ => {}
    }

    let lag_ms = report.lag_seconds.map(|seconds| seconds * 1000);
    let until_ms = report.replicated_until.and_then(|time| millis(&time).ok());
    let now_ms = now_ms().cast_unsigned();
    let current_ms = until_ms.or(lag_ms.map(|lag_ms| now_ms.saturating_sub(lag_ms)));
    let problem = match reason {
        "Following" | "Copying" => String::new(),
        "Superseded" if !cache.has_backups() => UNARCHIVED.into(),
        _ => without_wording(message),
    };

    Ok(RegionStatus {
        role: Some(report.role)
            .filter(|role| !role.is_empty())
            .unwrap_or("none".into()),
        generation: report.generation,
        peer: report.peer,
        link_up: report.link == "up",
        problem,
        lag_ms: lag_ms.unwrap_or(0),
        lag_bytes: report.lag_bytes.unwrap_or(0),
        current_ms: current_ms.unwrap_or(0),
        needs_copy: ["Copying", "NeedsCopy", "Superseded"].contains(&reason),
        superseded: reason == "Superseded",
        is_standby_unencrypted: report.warning.is_some(),
        ..RegionStatus::default()
    })
}

/// The outcome of the request that was made with `token`, once it has one.
fn outcome_of(cache: &Resource, token: &str) -> Option<RegionRequestReport> {
    let report = cache.status.region.as_ref()?.request.clone();
    report.filter(|report| report.value == token)
}

fn annotation(key: &str, value: Option<&str>) -> Value {
    json!({ "metadata": { "annotations": { key: value } } })
}

impl Remote {
    async fn read(&self) -> Result<Resource, Error> {
        let id = &self.id;
        let cache = self.cluster()?.api.cache(id).await?;
        cache.ok_or_else(|| Error::Conflict(format!("the Cache {id} does not exist")))
    }

    async fn patch(&self, patch: Value) -> Result<(), Error> {
        self.cluster()?.api.patch_cache(&self.id, &patch).await?;
        Ok(())
    }

    fn names(&self) -> Result<Names<'_>, Error> {
        Ok(Names {
            cache: &self.id,
            namespace: &self.cluster()?.config().namespace,
        })
    }

    /// Reads the `Cache` until `find` returns a value. `what` names the request in an error.
    async fn wait_for<T>(
        &self,
        what: &str,
        find: impl Fn(&Resource) -> Option<T>,
    ) -> Result<T, Error> {
        let started = Instant::now();
        loop {
            let cache = self.read().await?;
            if let Some(found) = find(&cache) {
                return Ok(found);
            }
            if started.elapsed() > REQUEST_TIMEOUT {
                let doing = match cache.status.message.as_str() {
                    "" => "check that it is running",
                    message => message,
                };
                return Err(Error::Conflict(format!(
                    "the operator has not finished the {what} after {} s: {doing}",
                    REQUEST_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sets the annotation `key`, and waits for the operator's answer.
    async fn ask(&self, key: &str, what: &str) -> Result<(), Error> {
        let token = new_token();
        self.patch(annotation(key, Some(&token))).await?;

        let outcome = self.wait_for(what, |cache| outcome_of(cache, &token)).await;
        if outcome.is_err() {
            self.patch(annotation(key, None)).await?;
        }
        match outcome?.error {
            Some(error) => Err(Error::Conflict(without_wording(&error))),
            None => Ok(()),
        }
    }

    async fn await_password(&self, password: &str) -> Result<(), Error> {
        let name = self.names()?.connection();
        let started = Instant::now();
        while started.elapsed() < PASSWORD_TIMEOUT {
            let connection = self.cluster()?.api.secret(&name).await?;
            if connection.get("password").is_some_and(|p| p == password) {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let text = "the operator has not published the password; check that it is running";
        Err(Error::Conflict(text.into()))
    }
}

#[async_trait]
impl RemotePair for Remote {
    fn has_link(&self) -> bool {
        self.cache()
            .is_ok_and(|cache| replication(&cache).is_some())
    }

    fn endpoint(&self) -> Result<String, Error> {
        let cache = self.cache()?;
        if let Some(endpoint) = cache.spec["region"]["endpoint"].as_str() {
            return Ok(endpoint.into());
        }

        let names = self.names()?;
        let host = cache.spec["service"]["host"].as_str().map(String::from);
        let host = host.or(cache.status.external_address.clone());
        let host = host.unwrap_or_else(|| names.host(&names.primary()));
        Ok(format!("{host}:{CLIENT_PORT}"))
    }

    fn copy_progress(&self) -> Option<String> {
        let message = without_wording(&self.cache().ok()?.status.message);
        Some(message).filter(|message| !message.is_empty())
    }

    async fn status(&self) -> Result<RegionStatus, Error> {
        status_of(&self.read().await?)
    }

    async fn invite(&self) -> Result<String, Error> {
        let invitation = |cache: &Resource| {
            let report = cache.status.region.clone().unwrap_or_default();
            cache.is_observed().then_some(report.invitation_secret)
        };

        // The operator revokes an unused link when the field is removed.
        if self.read().await?.spec["region"]["invite"] == true {
            self.patch(json!({ "spec": { "region": { "invite": null } } }))
                .await?;
            let is_revoked = |cache: &Resource| invitation(cache).filter(Option::is_none);
            self.wait_for("revocation of the last invitation", is_revoked)
                .await?;
        }

        let options = json!({ "invite": true, "invitationSecret": null });
        self.patch(json!({ "spec": { "region": options } })).await?;
        let name = self.wait_for("invitation", |cache| invitation(cache)?);
        let name = name.await?;
        let text = self
            .cluster()?
            .api
            .secret(&name)
            .await?
            .remove(INVITATION_KEY);
        text.ok_or_else(|| Error::Conflict(format!("the Secret {name} has no invitation")))
    }

    async fn promote(&self, force: bool) -> Result<RegionStatus, Error> {
        let before = self.status().await?;
        let key = if force {
            request::FORCE_PROMOTE
        } else {
            request::PROMOTE
        };
        self.ask(key, "promotion").await.map(|()| before)
    }

    async fn resync(&self) -> Result<(), Error> {
        self.ask(request::RESYNC, "resync").await
    }

    async fn detach(&self) -> Result<(), Error> {
        let cache = self.read().await?;
        if cache.is_stopped() {
            return Err(Error::Conflict("the service is not powered on".into()));
        }

        // The annotation remains until its answer is known, so a repeated call waits for that.
        let mut token = cache.annotation(request::DETACH).to_string();
        if token.is_empty() {
            token = new_token();
            let mut patch = annotation(request::DETACH, Some(&token));
            patch["spec"] = json!({ "region": { "invite": null } });
            self.patch(patch).await?;
        }

        let outcome = |cache: &Resource| {
            let role = cache.status.region.as_ref()?.role.clone();
            Some((outcome_of(cache, &token)?.error, role))
        };
        let (error, role) = self.wait_for("detachment", outcome).await?;
        self.patch(annotation(request::DETACH, None)).await?;
        match error.filter(|_| role != "standby") {
            Some(error) => Err(Error::Conflict(without_wording(&error))),
            None => Ok(()),
        }
    }

    async fn set_password(&self, password: &str) -> Result<(), Error> {
        let name = password_secret(&self.id);
        let cache = self.read().await?;
        let secret = cache.spec["passwordSecret"].as_str();
        if let Some(secret) = secret.filter(|secret| *secret != name) {
            return Err(Error::Conflict(format!(
                "the password comes from the Secret {secret} (spec.passwordSecret); change it there"
            )));
        }

        let api = &self.cluster()?.api;
        api.put_secret(&name, "password", password).await?;
        self.patch(json!({ "spec": { "passwordSecret": name } }))
            .await?;
        self.await_password(password).await?;
        self.secrets_are_stale.store(true, Ordering::Relaxed);

        // The operator keeps the password, and can rotate it again after a promotion.
        self.patch(json!({ "spec": { "passwordSecret": null } }))
            .await?;
        Ok(api.delete_secret(&name).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operators_advice_is_removed() {
        let own = "the log is gone; resync the standby. To keep that data, force the promotion";
        let explained = format!("{own}. To resync, set the annotation pontoon.dev/resync");
        assert_eq!(without_wording(&explained), own);
    }
}
