//! Powers services on and off, also for the time of a change that needs their nodes.
//!
//! Invariants:
//! - No resource of this run powers a service off while another one needs it.
//! - A service that was started for a change is powered off again, even if the change fails. After
//!   a killed run, the next plan shows `powered_on` as drift.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context;
use serde_json::json;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::status;
use crate::api::Api;

/// The demand for each service that this run has changed, by ID.
static DEMANDS: Mutex<BTreeMap<String, Arc<Mutex<Demand>>>> = Mutex::const_new(BTreeMap::new());

#[derive(Default)]
struct Demand {
    /// The number of changes in progress that need the nodes.
    changes: usize,
    /// Whether the last of them powers the service off.
    ends_off: bool,
}

/// Powers a service on or off, as soon as the changes in progress allow it.
pub(super) async fn set(api: &Api, id: &str, is_on: bool) -> anyhow::Result<()> {
    let mut demand = demand_for(id).await;
    demand.ends_off = !is_on;
    if demand.changes == 0 {
        switch(api, id, is_on).await?;
    }
    Ok(())
}

/// Runs `change` while the service is powered on.
pub(super) async fn while_on(
    api: &Api,
    id: &str,
    change: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    let was_off = acquire(api, id).await?;
    let started_change = async {
        if was_off {
            status::running(api, id).await?;
        }
        change.await
    };

    let result = started_change.await;
    let released = release(api, id).await;
    result.and(released.context("cannot power the service off again"))
}

/// Returns whether the service is on only for the changes in progress.
async fn acquire(api: &Api, id: &str) -> anyhow::Result<bool> {
    let mut demand = demand_for(id).await;
    if demand.changes == 0 {
        let overview = status::overview(api, id).await?.unwrap_or_default();
        demand.ends_off = overview["service"]["wanted"] == "off";
        if demand.ends_off {
            switch(api, id, true).await?;
        }
    }
    demand.changes += 1;
    Ok(demand.ends_off)
}

async fn release(api: &Api, id: &str) -> anyhow::Result<()> {
    let mut demand = demand_for(id).await;
    demand.changes -= 1;
    if demand.changes == 0 && demand.ends_off {
        switch(api, id, false).await?;
    }
    Ok(())
}

async fn demand_for(id: &str) -> OwnedMutexGuard<Demand> {
    let demand = DEMANDS.lock().await.entry(id.into()).or_default().clone();
    demand.lock_owned().await
}

async fn switch(api: &Api, id: &str, is_on: bool) -> anyhow::Result<()> {
    let change = json!({ "power": if is_on { "on" } else { "off" } });
    api.patch(&["services", id], &change).await?;
    if !is_on {
        status::stopped(api, id).await?;
    }
    Ok(())
}
