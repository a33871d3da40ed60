//! API routes and the page for a service's settings.

mod controls;
mod draft;
mod page;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, Form};
use axum::response::Response;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_controller::operations::settings::save::{Edit, Outcome, combined_error};
use pontoon_console_controller::proxy::ClientAddress;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::settings::Set;
use pontoon_console_service_admin::settings::labels::{RELEASE, group_and_label};
use pontoon_console_service_admin::settings::values;
use pontoon_control::model::Role;

use super::forms::{FieldError, FormState};
use super::layout::{Fields, PageResult, error_response, error_response_from, field};
use super::notice::redirect_with_notice;
use super::problem::{Body, BodyErrors, CommonErrors, ErrorBody, Path, Problem};
use super::release::upgrade_result;
use super::tabs::Tab;
use super::user::{SessionUser, TokenUser};
use draft::{CONFIRM, Draft};

/// The longest value, in bytes, that the notice of a save repeats. The notice must fit in a cookie.
const NOTICE_VALUE_LEN_MAX: usize = 80;

/// The API routes of this module.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new().routes(routes!(settings, set))
}

/// A service setting with its current value, and how the web console presents it.
#[derive(Serialize, ToSchema)]
struct LabeledSetting {
    #[serde(flatten)]
    set: Set,
    /// The setting's name in plain words.
    label: String,
    /// The title of the setting's group.
    group: String,
    /// The allowed values; empty if the value is free-form.
    choices: Vec<String>,
}

fn labeled(settings: Vec<Set>) -> Vec<LabeledSetting> {
    let with_label = |set: Set| {
        let (group, label) = group_and_label(&set.name);
        LabeledSetting {
            label: label.into(),
            group: group.into(),
            choices: controls::choices(&set.name),
            set,
        }
    };
    settings.into_iter().map(with_label).collect()
}

/// Lists a service's settings with their current values.
#[utoipa::path(get, path = "/api/v1/services/{id}/settings", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<LabeledSetting>), (status = 422, body = ErrorBody), CommonErrors))]
async fn settings(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<LabeledSetting>>, Problem> {
    Ok(Json(labeled(operations.settings(&id).await?)))
}

/// The settings to change.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Settings {
    /// The new values, by setting name.
    settings: BTreeMap<String, String>,
    /// The values that the caller last read, for any of the settings to change. If one of them now
    /// has neither this value nor the new one, the request fails with status 409.
    #[serde(default)]
    expected: BTreeMap<String, String>,
    /// Apply a new allow-list even if it excludes the caller's own address.
    #[serde(default)]
    confirm: bool,
}

/// Changes a service's settings.
///
/// Either all changes are applied or none. They take effect on every node without a restart.
#[utoipa::path(patch, path = "/api/v1/services/{id}/settings", security(("token" = [])), params(("id" = String, Path)),
    request_body = Settings, responses((status = 200, body = Vec<LabeledSetting>), CommonErrors, BodyErrors))]
async fn set(
    TokenUser(operations): TokenUser,
    Extension(client): Extension<ClientAddress>,
    Path(id): Path<String>,
    Body(request): Body<Settings>,
) -> Result<Json<Vec<LabeledSetting>>, Problem> {
    let settings: Vec<(String, String)> = request.settings.into_iter().collect();
    let expected: Vec<(String, String)> = request.expected.into_iter().collect();
    let keep_allowed = (!request.confirm).then_some(client.ip);
    operations
        .set_if_unchanged(&id, &settings, &expected, keep_allowed)
        .await?;
    Ok(Json(labeled(operations.settings(&id).await?)))
}

pub(crate) async fn show(caller: SessionUser, Path(id): Path<String>) -> PageResult {
    let page = settings_tab(&caller, &id, &FormState::default()).await;
    page.map_err(|e| error_response(Some(&caller), &e))
}

/// Renders the Advanced settings tab. `state` may hold a refused action on the service.
pub(crate) async fn settings_tab(
    caller: &SessionUser,
    id: &str,
    state: &FormState,
) -> Result<Response, Error> {
    page::render(caller, id, state, &Draft::of_action(state)).await
}

/// Saves the form, or one setting given as `name` and `value`, as earlier releases' pages post it.
pub(crate) async fn submit(
    caller: SessionUser,
    Extension(client): Extension<ClientAddress>,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let path = Tab::Settings.path(&id);
    let fail = |e: Error| error_response_from(Some(&caller), &e, &path);
    caller.operations.overview(&id).map_err(fail)?;
    caller.operations.may(Role::Operator).map_err(fail)?;

    let (mut draft, mut request) = if field(&fields, "action") == "save" {
        Draft::read(&fields)
    } else {
        let setting = values::parse_name(field(&fields, "name")).map_err(fail)?;
        Draft::single(setting.name, field(&fields, "value"))
    };
    request.keep_allowed = (!controls::is_checked(&fields, CONFIRM)).then_some(client.ip);

    let error = match caller.operations.save_settings(&id, request).await {
        Ok(Outcome::Saved(edits)) => {
            let notice = describe_save(&caller, &id, &edits).map_err(fail)?;
            return Ok(redirect_with_notice(&path, &notice));
        }
        Ok(Outcome::Refused(refusals)) => {
            draft.refusals = refusals;
            combined_error(&draft.refusals)
        }
        Err(error) => error,
    };
    let state = FieldError::from(error).into_form(&fields).map_err(fail)?;
    page::render(&caller, &id, &state, &draft)
        .await
        .map_err(fail)
}

/// Returns the notice that reports the applied edits.
fn describe_save(caller: &SessionUser, id: &str, edits: &[Edit]) -> Result<String, Error> {
    if edits.is_empty() {
        return Ok("There were no changes to save.".into());
    }

    let mut sentences = vec!["Saved.".to_string()];
    for edit in edits {
        let (_, label) = group_and_label(edit.name);
        let value = controls::describe(edit.name, &edit.value);
        sentences.push(match edit.name {
            RELEASE => upgrade_result(caller.console(), &caller.operations.overview(id)?.service),
            _ if value.len() > NOTICE_VALUE_LEN_MAX => format!("{label}: changed."),
            _ => format!("{label}: {value}."),
        });
    }
    Ok(sentences.join(" "))
}
