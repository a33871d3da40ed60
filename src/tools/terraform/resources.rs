//! The resource types, and the attributes and comparisons that they share.

mod alert;
mod creation;
mod invitation;
mod pair;
mod power;
pub(crate) mod protection;
pub(crate) mod run;
mod service;
mod settings;
mod status;
mod transition;
mod user;

use anyhow::Context;
use serde_json::{Value as Json, json};

use pontoon_common::input;

use crate::api::Api;
use crate::schema::{Attribute, Type};
use crate::value::text;
use protection::{Plan, Stage};
use run::Run;

pub(crate) const RESOURCES: [&dyn Resource; 4] = [
    &service::Service,
    &user::User,
    &alert::Alert,
    &invitation::Invitation,
];

/// A remark for the user about a change that succeeds.
pub(crate) struct Warning {
    pub summary: &'static str,
    pub detail: String,
}

/// A type of resource. Each has the attribute `id`. Its states are objects without unknown values.
#[async_trait::async_trait]
pub(crate) trait Resource: Sync {
    fn name(&self) -> &'static str;

    fn about(&self) -> &'static str;

    fn attributes(&self) -> Vec<Attribute>;

    /// Returns an attribute that does not fit the others, and the reason. Values may be unknown.
    fn conflict(&self, _config: &Json) -> Option<(&'static str, String)> {
        None
    }

    /// Returns the attributes that an ID stands for, from which `read` finds the others.
    fn identify(&self, id: &str) -> anyhow::Result<Json>;

    /// Is called as Terraform loads, refreshes and plans a resource in its state.
    fn note_stage(&self, _state: &Json, _stage: Stage) {}

    /// Checks that a plan destroys no protected service, and returns the plan's private data.
    async fn check_protection(&self, api: &Api, plan: &Plan<'_>) -> anyhow::Result<Vec<u8>> {
        protection::check_part(api, plan).await
    }

    /// Checks that a resource could be created. Values may be unknown.
    async fn check_new(&self, _api: &Api, _planned: &Json) -> anyhow::Result<Option<Warning>> {
        Ok(None)
    }

    /// Checks that a resource could be changed. Values may be unknown.
    async fn check_change(&self, _api: &Api, _plan: &Plan<'_>) -> anyhow::Result<Option<Warning>> {
        Ok(None)
    }

    /// Checks that a resource could be destroyed.
    async fn check_delete(&self, _api: &Api, _state: &Json) -> anyhow::Result<Option<Warning>> {
        Ok(None)
    }

    /// Plans what the attributes' declarations cannot express, and returns further attributes that
    /// require a replacement.
    fn adjust_plan(&self, _prior: &Json, _config: &Json, _planned: &mut Json) -> Vec<&'static str> {
        Vec::new()
    }

    /// Adds to a plan the repair of drift that only the outputs show.
    fn plan_repair(&self, _planned: &mut Json) {}

    /// Is called when a refresh shows that Terraform has saved the resource in its state.
    async fn note_saved(&self, _api: &Api, _state: &Json) {}

    /// Returns the actual values, or `None` if the resource does not exist. An attribute that
    /// cannot be read at present is omitted, and keeps its value.
    async fn read(&self, api: &Api, state: &Json) -> anyhow::Result<Option<Json>>;

    /// Creates the resource, and sets its `id` if it exists, even after an error.
    async fn create(&self, api: &Api, state: &mut Json) -> anyhow::Result<Option<Warning>>;

    /// Changes the resource. It may set the outputs that the plan has left unknown.
    async fn update(&self, api: &Api, prior: &Json, state: &mut Json) -> anyhow::Result<()>;

    async fn delete(&self, api: &Api, state: &Json, run: &Run) -> anyhow::Result<()>;
}

pub(crate) fn is_same_word(a: &Json, b: &Json) -> bool {
    input::same(text(a), text(b))
}

/// The attribute of a resource that is part of a service.
fn service_id() -> Attribute {
    let attribute = Attribute::new("service_id", Type::Text, "The ID of the service.");
    attribute.required().permanent()
}

/// The ID of a part of a service, which its attribute `key` names.
fn id_of_part(state: &Json, key: &str) -> Json {
    json!([text(&state["service_id"]), text(&state[key])].join("/"))
}

/// The inverse of [`id_of_part`].
fn identify_part(id: &str, key: &str) -> anyhow::Result<Json> {
    let parts = id.split_once('/');
    let parts = parts.filter(|(service, part)| !service.is_empty() && !part.is_empty());
    let form = format!("SERVICE_ID/{}", key.to_uppercase());
    let (service, part) = parts.with_context(|| format!("the ID must have the form {form}"))?;
    Ok(json!({ "id": id, "service_id": service, key: part }))
}
