//! Refuses a plan that would destroy a protected service.
//!
//! The console's own refusal comes too late, because Terraform first destroys the service's parts
//! (its users and alerts) and everything else that depends on it.
//!
//! Terraform loads, refreshes and plans a resource without a pause. It plans a tainted one like a
//! new one, without its state, and never announces its destruction. So a tainted service shows only
//! in that its state is loaded, and then appears in no plan.
//!
//! Invariant: once the provider is configured, the console decides whether a service is protected,
//! because the state may be stale.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use parking_lot::Mutex;
use serde_json::Value as Json;

use super::{Warning, is_same_word, status};
use crate::api::Api;
use crate::value::{is_known, text};

/// How long Terraform may take from loading or refreshing a service to planning its change.
const PLAN_TIMEOUT: Duration = Duration::from_secs(5);
/// The private data of a plan that destroys a part of a service without protection.
const UNPROTECTED: &[u8] = b"unprotected";
/// The private data of a plan for a protected service, if the console cannot be asked.
const PROTECTED: &[u8] = b"protected";
const REFUSAL: &str = "this would destroy a service that has deletion protection; first apply \
                       deletion_protection = false by itself";

/// The services in Terraform's state that this process has seen, by ID.
static STAGES: Mutex<BTreeMap<String, Stage>> = Mutex::new(BTreeMap::new());

/// How far Terraform has come with a resource in its state.
pub(crate) enum Stage {
    Loaded,
    Refreshing,
    /// Holds the actual state, which is null if the resource does not exist.
    Refreshed(Json),
    Planned,
}

/// A planned change. `prior` is null for a creation, and `next` for a destruction.
pub(crate) struct Plan<'a> {
    pub prior: &'a Json,
    pub next: &'a Json,
    /// To replace a resource, Terraform plans it a second time, without its state but with the
    /// private data of the first plan.
    pub private: &'a [u8],
}

pub(super) fn note_stage(id: &str, stage: Stage) {
    STAGES.lock().insert(id.into(), stage);
}

pub(super) fn is_in_state(id: &str) -> bool {
    STAGES.lock().contains_key(id)
}

/// Warns of a protected service in `state` if this `version` of Terraform does not let a provider
/// check the plan of a destruction.
pub(crate) fn warn_of_version(version: &str, state: &Json) -> Option<Warning> {
    let mut numbers = version.split('.').map(str::parse::<u32>);
    let major = numbers.next()?.ok()?;
    let minor = numbers.next()?.ok()?;

    let is_weakened = (major, minor) < (1, 3) && state["deletion_protection"] == true;
    is_weakened.then(|| Warning {
        summary: "Deletion protection needs Terraform 1.3",
        detail: format!(
            "Terraform {version} does not let the provider refuse a plan that destroys this \
             service. The console would refuse its deletion, but only after Terraform has \
             destroyed its users, its alerts and all other resources that depend on it. Upgrade \
             to Terraform 1.3 or later, or set prevent_destroy in its lifecycle block."
        ),
    })
}

/// Checks the plan of a service, and returns its private data, which is the service's ID.
pub(super) async fn check_service(api: &Api, plan: &Plan<'_>) -> anyhow::Result<Vec<u8>> {
    let destroyed = match (plan.prior, plan.next) {
        (prior, Json::Null) => text(&prior["id"]),
        (Json::Null, _) if !plan.private.is_empty() => std::str::from_utf8(plan.private)?,
        (Json::Null, next) => {
            // A service in a `removed` block appears in no plan either, but has no successor.
            let is_predecessor = |_: &str, stage: &Stage| {
                matches!(stage, Stage::Refreshed(actual) if actual["deletion_protection"] == true
                    && (!is_known(&next["name"]) || is_same_word(&actual["name"], &next["name"])))
            };
            refuse_if_tainted(api, is_predecessor).await?;
            return Ok(Vec::new());
        }
        (prior, _) => return Ok(text(&prior["id"]).into()),
    };

    ensure!(!is_protected(api, destroyed).await?, REFUSAL);
    Ok(Vec::new())
}

/// Checks the plan of a part of a service, and returns its private data. This also finds a tainted
/// service that is being renamed or was not refreshed.
pub(super) async fn check_part(api: &Api, plan: &Plan<'_>) -> anyhow::Result<Vec<u8>> {
    if plan.prior.is_null() {
        return Ok(plan.private.into());
    }
    if plan.prior["service_id"] == plan.next["service_id"] {
        return Ok(Vec::new());
    }

    let service = text(&plan.prior["service_id"]);
    if !is_protected(api, service).await? {
        return Ok(UNPROTECTED.into());
    }
    if !is_known(&plan.next["service_id"]) {
        let is_unplanned = |id: &str, stage: &Stage| {
            id == service && matches!(stage, Stage::Loaded | Stage::Refreshed(_))
        };
        refuse_if_tainted(api, is_unplanned).await?;
    }
    Ok(Vec::new())
}

/// Checks a plan by the state alone, while the provider's configuration is not known.
pub(crate) fn check_offline(plan: &Plan<'_>) -> anyhow::Result<Vec<u8>> {
    let is_protected = plan.prior["deletion_protection"] == true;
    let is_destroyed = is_protected && plan.next.is_null();
    let is_replaced = plan.prior.is_null() && plan.private == PROTECTED;
    ensure!(!is_destroyed && !is_replaced, REFUSAL);
    Ok(if is_protected { PROTECTED } else { &[] }.into())
}

/// Refuses to destroy a part of a service that somebody has protected since the plan was made,
/// because that plan may go on to destroy the service.
pub(crate) async fn check_destruction(
    api: &Api,
    prior: &Json,
    private: &[u8],
) -> anyhow::Result<()> {
    let service = text(&prior["service_id"]);
    // An apply plans a service again only to change it in place, which may turn the protection on.
    let is_kept = || matches!(STAGES.lock().get(service), Some(Stage::Planned));
    if private == UNPROTECTED && is_protected(api, service).await? && !is_kept() {
        bail!("the service {service} has deletion protection now; make a new plan");
    }
    Ok(())
}

/// Fails if a service that `is_suspect` at present stays so.
async fn refuse_if_tainted(
    api: &Api,
    is_suspect: impl Fn(&str, &Stage) -> bool,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + PLAN_TIMEOUT;
    let mut suspects: Vec<String> = STAGES.lock().keys().cloned().collect();
    loop {
        suspects.retain(|id| is_suspect(id, &STAGES.lock()[id]));
        let Some(id) = suspects.first() else {
            return Ok(());
        };

        ensure!(
            Instant::now() < deadline,
            "this would replace the service {id}, which is tainted but has deletion protection; \
             untaint it, or run `pontoon service protect {id} off`. If the service is in a \
             `removed` block instead, first apply that block by itself"
        );
        api.pause().await?;
    }
}

async fn is_protected(api: &Api, id: &str) -> anyhow::Result<bool> {
    let overview = status::overview(api, id).await?;
    Ok(overview.is_some_and(|overview| overview["deletion_protection"] == true))
}
