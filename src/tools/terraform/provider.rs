//! Answers Terraform's requests, for all resource types alike.
//!
//! Invariants:
//! - A resource that has an ID is returned even if its creation then fails, so it is never lost.
//! - After a failed change, the state is the prior one, and the next refresh corrects it.

use std::sync::OnceLock;

use anyhow::Context;
use serde_json::Value as Json;
use tonic::{Request, Response, Status};

use crate::api::{self, Api, Interrupted};
use crate::plugin::provider_server::Provider;
use crate::plugin::{
    Applied, Capabilities, Change, Diagnostic, Empty, Findings, Import, Imported, Instance, Packed,
    Path, Planned, ProviderConfig, Refreshed, Schemas, Step, StoredInstance,
};
use crate::resources::protection::{self, Plan, Stage};
use crate::resources::run::Run;
use crate::resources::{RESOURCES, Resource, Warning};
use crate::schema::{self, object};
use crate::value::{self, encode, is_known};

const ERROR: i32 = 1;
const WARNING: i32 = 2;

type Reply<T> = Result<Response<T>, Status>;

#[derive(Default)]
pub(crate) struct Pontoon {
    /// Unset while the provider's configuration has unknown values.
    api: OnceLock<Api>,
    terraform_version: OnceLock<String>,
}

impl Pontoon {
    fn api(&self) -> anyhow::Result<&Api> {
        self.api.get().context(
            "the provider's configuration is not known yet; apply the resources that it depends \
             on first",
        )
    }

    fn version_warning(&self, state: &Json) -> Option<Diagnostic> {
        protection::warn_of_version(self.terraform_version.get()?, state).map(Diagnostic::from)
    }

    async fn refresh(&self, resource: &dyn Resource, state: &Json) -> anyhow::Result<Json> {
        let Some(actual) = resource.read(self.api()?, state).await? else {
            return Ok(Json::Null);
        };
        Ok(object(&resource.attributes(), |attribute| {
            let old = &state[attribute.name];
            attribute.updated(old, actual.get(attribute.name).unwrap_or(old))
        }))
    }

    /// Checks that a plan could be applied. Returns its private data, and perhaps a warning.
    async fn check(
        &self,
        resource: &dyn Resource,
        plan: &Plan<'_>,
    ) -> anyhow::Result<(Vec<u8>, Option<Warning>)> {
        let Some(api) = self.api.get() else {
            return Ok((protection::check_offline(plan)?, None));
        };

        let mut private = resource.check_protection(api, plan).await?;
        let warning = match (plan.prior, plan.next) {
            (prior, Json::Null) => {
                Run::add_to(&mut private);
                resource.check_delete(api, prior).await?
            }
            (Json::Null, next) => resource.check_new(api, next).await?,
            (prior, next) if prior != next => resource.check_change(api, plan).await?,
            _ => None,
        };
        Ok((private, warning))
    }

    /// Makes a change, and completes `state`, in which the planned unknown values are null.
    async fn apply(
        &self,
        resource: &dyn Resource,
        plan: &Plan<'_>,
        state: &mut Json,
    ) -> anyhow::Result<Option<Warning>> {
        let api = self.api()?;
        let mut warning = None;
        match (plan.prior, plan.next) {
            (prior, Json::Null) => {
                let (run, private) = Run::split_from(plan.private);
                protection::check_destruction(api, prior, private).await?;
                resource.delete(api, prior, &run).await?;
                return Ok(None);
            }
            (Json::Null, _) => warning = resource.create(api, state).await?,
            (prior, _) => resource.update(api, prior, state).await?,
        }

        let actual = self.refresh(resource, state).await?;
        anyhow::ensure!(!actual.is_null(), "it was deleted during the change");
        for attribute in resource.attributes() {
            if !is_known(&plan.next[attribute.name]) {
                state[attribute.name] = actual[attribute.name].clone();
            }
        }
        Ok(warning)
    }
}

#[async_trait::async_trait]
impl Provider for Pontoon {
    async fn get_provider_schema(&self, _: Request<Empty>) -> Reply<Schemas> {
        let resources = RESOURCES.iter().map(|resource| {
            let schema = schema::describe(resource.about(), &resource.attributes());
            (resource.name().to_string(), schema)
        });
        Ok(Response::new(Schemas {
            provider: Some(schema::describe("A Pontoon console.", &api::attributes())),
            resources: resources.collect(),
            capabilities: Some(Capabilities {
                plans_destruction: true,
            }),
        }))
    }

    async fn validate_provider_config(&self, _: Request<Empty>) -> Reply<Empty> {
        Ok(Response::new(Empty {}))
    }

    async fn configure_provider(&self, request: Request<ProviderConfig>) -> Reply<Findings> {
        let version = request.get_ref().terraform_version.clone();
        let _ = self.terraform_version.set(version);

        let config = decode(&request.get_ref().config)?;
        let mut diagnostics = Vec::new();
        match is_known(&config).then(|| Api::new(&config)) {
            Some(Ok(api)) => drop(self.api.set(api)),
            Some(Err(error)) => diagnostics.push(failure("Invalid provider configuration", &error)),
            None => {}
        }
        Ok(Response::new(Findings { diagnostics }))
    }

    async fn validate_resource_config(&self, request: Request<Instance>) -> Reply<Findings> {
        let resource = resource_named(&request.get_ref().type_name)?;
        let config = decode(&request.get_ref().value)?;

        let attributes = resource.attributes();
        let problems = attributes.iter();
        let problems = problems.filter_map(|a| Some((a.name, a.problem(&config)?)));
        let diagnostics = problems
            .chain(resource.conflict(&config))
            .map(|(name, detail)| Diagnostic {
                severity: ERROR,
                summary: format!("Invalid {name}"),
                detail,
                attribute: Some(path_of(name)),
            })
            .collect();
        Ok(Response::new(Findings { diagnostics }))
    }

    async fn upgrade_resource_state(&self, request: Request<StoredInstance>) -> Reply<Refreshed> {
        let request = request.into_inner();
        let resource = resource_named(&request.type_name)?;
        let attributes = resource.attributes();
        let stored = value::decode_stored(&request.state.unwrap_or_default().json)
            .map_err(|error| Status::invalid_argument(format!("invalid state: {error}")))?;
        resource.note_stage(&stored, Stage::Loaded);

        Ok(Response::new(Refreshed {
            state: encode(&object(&attributes, |a| stored[a.name].clone())),
            diagnostics: Vec::new(),
        }))
    }

    async fn read_resource(&self, request: Request<Instance>) -> Reply<Refreshed> {
        let resource = resource_named(&request.get_ref().type_name)?;
        let state = decode(&request.get_ref().value)?;

        resource.note_stage(&state, Stage::Refreshing);
        if let Some(api) = self.api.get() {
            resource.note_saved(api, &state).await;
        }

        let (state, diagnostics) = match self.refresh(resource, &state).await {
            Ok(actual) => {
                resource.note_stage(&state, Stage::Refreshed(actual.clone()));
                // The refresh is all that such a version asks for before a destruction.
                let warning = self.version_warning(&actual);
                (actual, Vec::from_iter(warning))
            }
            Err(error) => (state, vec![failure("Cannot read the resource", &error)]),
        };
        let state = encode(&state);
        Ok(Response::new(Refreshed { state, diagnostics }))
    }

    async fn plan_resource_change(&self, request: Request<Change>) -> Reply<Planned> {
        let change = request.get_ref();
        let resource = resource_named(&change.type_name)?;
        let prior = decode(&change.prior)?;
        let config = decode(&change.config)?;
        let (mut state, mut replacing) = match config {
            Json::Null => (Json::Null, Vec::new()),
            _ => schema::plan(&resource.attributes(), &prior, &config),
        };
        replacing.extend(resource.adjust_plan(&prior, &config, &mut state));
        resource.plan_repair(&mut state);

        if !prior.is_null() {
            resource.note_stage(&prior, Stage::Planned);
        }
        let plan = Plan {
            prior: &prior,
            next: &state,
            private: &change.private,
        };
        let (private, diagnostic) = match self.check(resource, &plan).await {
            Ok((private, warning)) => (private, warning.map(Diagnostic::from)),
            Err(error) => (Vec::new(), Some(failure("Cannot plan the change", &error))),
        };

        // The refresh has warned of a service that is protected already.
        let is_protected = prior["deletion_protection"] == true;
        let warning = self.version_warning(&state).filter(|_| !is_protected);

        Ok(Response::new(Planned {
            state: encode(&state),
            requires_replace: replacing.into_iter().map(path_of).collect(),
            private,
            diagnostics: diagnostic.into_iter().chain(warning).collect(),
        }))
    }

    async fn apply_resource_change(&self, request: Request<Change>) -> Reply<Applied> {
        let change = request.get_ref();
        let resource = resource_named(&change.type_name)?;
        let (prior, planned) = (decode(&change.prior)?, decode(&change.next)?);
        let mut state = planned.clone();
        for (_, value) in state.as_object_mut().into_iter().flatten() {
            if !is_known(value) {
                *value = Json::Null;
            }
        }

        let plan = Plan {
            prior: &prior,
            next: &planned,
            private: &change.private,
        };
        let mut diagnostics = Vec::new();
        match self.apply(resource, &plan, &mut state).await {
            Ok(warning) => diagnostics.extend(warning.map(Diagnostic::from)),
            Err(error) => {
                let mut diagnostic = failure("Cannot apply the change", &error);
                if !prior.is_null() || state["id"].is_null() {
                    state = prior;
                } else if error.is::<Interrupted>() {
                    // After an error, Terraform would replace the resource, which is only starting.
                    diagnostic.severity = WARNING;
                    diagnostic.summary = "Created, but not ready yet".into();
                }
                diagnostics.push(diagnostic);
            }
        }
        let state = encode(&state);
        Ok(Response::new(Applied { state, diagnostics }))
    }

    async fn import_resource_state(&self, request: Request<Import>) -> Reply<Imported> {
        let Import { type_name, id } = request.into_inner();
        let resource = resource_named(&type_name)?;

        let mut imported = Imported::default();
        match resource.identify(pontoon_common::input::trim(&id)) {
            Ok(known) => {
                let value = encode(&object(&resource.attributes(), |a| known[a.name].clone()));
                imported.instances.push(Instance { type_name, value });
            }
            Err(error) => imported.diagnostics.push(failure("Invalid ID", &error)),
        }
        Ok(Response::new(imported))
    }

    async fn stop_provider(&self, _: Request<Empty>) -> Reply<Empty> {
        if let Some(api) = self.api.get() {
            api.interrupt();
        }
        Ok(Response::new(Empty {}))
    }
}

fn resource_named(name: &str) -> Result<&'static dyn Resource, Status> {
    let found = RESOURCES.into_iter().find(|r| r.name() == name);
    found.ok_or_else(|| Status::invalid_argument(format!("unknown resource type {name:?}")))
}

fn decode(packed: &Option<Packed>) -> Result<Json, Status> {
    value::decode(packed.as_ref()).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn path_of(name: &str) -> Path {
    let attribute_name = name.into();
    Path {
        steps: vec![Step { attribute_name }],
    }
}

impl From<Warning> for Diagnostic {
    fn from(warning: Warning) -> Diagnostic {
        Diagnostic {
            severity: WARNING,
            summary: warning.summary.into(),
            detail: warning.detail,
            attribute: None,
        }
    }
}

fn failure(summary: &str, error: &anyhow::Error) -> Diagnostic {
    Diagnostic {
        severity: ERROR,
        summary: summary.into(),
        detail: format!("{error:#}"),
        attribute: None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Plans a new service while the provider's own configuration is unknown.
    async fn warnings(terraform_version: &str, is_protected: bool) -> Vec<String> {
        let provider = Pontoon::default();
        let config = ProviderConfig {
            terraform_version: terraform_version.into(),
            config: encode(&json!({ "console": value::unknown() })),
        };
        provider
            .configure_provider(Request::new(config))
            .await
            .unwrap();

        let change = Change {
            type_name: "pontoon_service".into(),
            config: encode(&json!({ "name": "shop", "deletion_protection": is_protected })),
            ..Change::default()
        };
        let planned = provider.plan_resource_change(Request::new(change)).await;
        let diagnostics = planned.unwrap().into_inner().diagnostics;
        diagnostics.into_iter().map(|found| found.summary).collect()
    }

    #[tokio::test]
    async fn a_version_that_cannot_protect_a_service_gets_a_warning() {
        let expected = ["Deletion protection needs Terraform 1.3"];
        assert_eq!(warnings("1.2.9", true).await, expected);

        for (version, is_protected) in [("1.2.9", false), ("1.3.0", true), ("1.11.5", true)] {
            assert!(
                warnings(version, is_protected).await.is_empty(),
                "{version}"
            );
        }
    }
}
