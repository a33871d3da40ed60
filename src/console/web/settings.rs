//! API routes and the page for a service's settings.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{ConnectInfo, Form};
use axum::response::Response;
use maud::{Markup, html};
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_control::model::Role;

use crate::service_admin::{SETTINGS, Set};
use crate::web::api::{BodyErrors, CommonErrors};
use crate::web::forms::{FieldError, FormState};
use crate::web::layout::{
    Fields, PageResult, csrf_field, error_response, error_response_from, field,
    redirect_with_notice,
};
use crate::web::problem::{Body, ErrorBody, Path, Problem};
use crate::web::service::{Tab, general_settings, tab_page, unavailable};
use crate::web::user::{Peer, SessionUser, TokenUser};
use crate::{Console, Error};

/// The API routes of this module.
pub(super) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new().routes(routes!(settings, set))
}

/// Lists a service's settings with their current values.
#[utoipa::path(get, path = "/api/v1/services/{id}/settings", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<Set>), (status = 422, body = ErrorBody), CommonErrors))]
async fn settings(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<Set>>, Problem> {
    Ok(Json(operations.settings(&id).await?))
}

/// The settings to change.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Settings {
    /// The new values, by setting name.
    settings: BTreeMap<String, String>,
    /// Apply a new allow-list even if it excludes the caller's own address.
    #[serde(default)]
    confirm: bool,
}

/// Changes a service's settings.
///
/// Either all changes are applied or none. They take effect on every node without a restart.
#[utoipa::path(patch, path = "/api/v1/services/{id}/settings", security(("token" = [])), params(("id" = String, Path)),
    request_body = Settings, responses((status = 200, body = Vec<Set>), CommonErrors, BodyErrors))]
async fn set(
    TokenUser(operations): TokenUser,
    ConnectInfo(Peer { ip: from, .. }): ConnectInfo<Peer>,
    Path(id): Path<String>,
    Body(request): Body<Settings>,
) -> Result<Json<Vec<Set>>, Problem> {
    let settings: Vec<(String, String)> = request.settings.into_iter().collect();
    operations
        .set(&id, &settings, from, request.confirm)
        .await?;
    Ok(Json(operations.settings(&id).await?))
}

pub(super) async fn show(caller: SessionUser, Path(id): Path<String>) -> PageResult {
    let page = settings_tab(&caller, &id, &FormState::default()).await;
    page.map_err(|e| error_response(Some(&caller), &e))
}

/// Renders the Advanced settings tab. Each server setting has its own form, which `state`
/// identifies by the setting's name.
pub(super) async fn settings_tab(
    caller: &SessionUser,
    id: &str,
    state: &FormState,
) -> Result<Response, Error> {
    let service = caller.operations.overview(id)?.service;
    let settings = caller.operations.settings(id).await;
    let listed = settings.as_deref().unwrap_or_default();
    let has_form = listed.iter().any(|set| state.of(&set.name).is_refused());

    let body = html! {
        @if let Some(message) = state.message_at("value").filter(|_| !has_form) {
            p.notice.error role="alert" { (message) }
        }
        section.card {
            h2 { "Server settings" }
            @if let Err(error) = &settings { (unavailable(error)) } @else {
                p.hint.intro { "Changes apply to all nodes immediately and survive a failover." }
            }
            @for set in listed { (setting_form(caller, id, set, state.of(&set.name))) }
        }
        @if caller.operations.may(Role::Operator).is_ok() { (general_settings(caller, &service, state)) }
    };
    Ok(state.respond(tab_page(caller, id, Tab::Settings, &body)?))
}

fn setting_form(caller: &SessionUser, id: &str, set: &Set, form: &FormState) -> Markup {
    let may_change = caller.operations.may(Role::Operator).is_ok();
    let known = SETTINGS.iter().find(|known| known.name == set.name);
    let control = match known.map(|known| known.choices).unwrap_or_default() {
        [] => form.input(&set.name, "value", &set.name),
        choices => form.select(&set.name, "value", &set.name, choices.iter().zip(choices)),
    };
    let locks_out = set.name == "allow-list" && form.is_conflict();

    html! {
        form.setting method="post" action=(Tab::Settings.path(id)) {
            (csrf_field(caller))
            input type="hidden" name="name" value=(set.name);
            (control.value(&set.value).hint(&set.about).disabled(!may_change))
            @if locks_out {
                (form.checkbox("lock-out", "confirm", "Apply even though it blocks my own address"))
            }
            @if may_change { button.plain aria-label={ "Save " (set.name) } { "Save" } }
        }
    }
}

/// Changes one setting.
pub(super) async fn submit(
    caller: SessionUser,
    ConnectInfo(Peer { ip: from, .. }): ConnectInfo<Peer>,
    Path(id): Path<String>,
    Form(mut fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let name = field(&fields, "name").to_string();
    let request = [(name.clone(), field(&fields, "value").to_string())];
    let is_confirmed = field(&fields, "confirm") == "yes";
    let Err(error) = caller
        .operations
        .set(&id, &request, from, is_confirmed)
        .await
    else {
        let result = format!("The setting {name} was saved.");
        return Ok(redirect_with_notice(&Tab::Settings.path(&id), &result));
    };

    let fail = |e: Error| error_response_from(Some(&caller), &e, &Tab::Settings.path(&id));
    fields.insert("action".into(), name);
    let form = FieldError("value", error)
        .into_form(&fields)
        .map_err(fail)?;
    settings_tab(&caller, &id, &form).await.map_err(fail)
}
