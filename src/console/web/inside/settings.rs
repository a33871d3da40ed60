//! API routes and the page for a service's settings.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::{ConnectInfo, Form};
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde::Deserialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_control::model::Role;

use super::framed;
use crate::inside::{SETTINGS, Set};
use crate::web::api::{Bodies, Reads};
use crate::web::layout::{Answer, Fields, failed, field, token};
use crate::web::problem::{Body, Path, Problem, Wrong, kind};
use crate::web::user::{Peer, SessionUser, TokenUser};
use crate::{Console, Error};

/// The API routes of this module.
pub fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new().routes(routes!(settings, set))
}

/// Lists a service's settings with their current values.
#[utoipa::path(get, path = "/api/v1/services/{id}/settings", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<Set>), (status = 422, body = Wrong), Reads))]
async fn settings(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<Set>>, Problem> {
    Ok(Json(desk.settings(&id).await?))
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
    request_body = Settings, responses((status = 200, body = Vec<Set>), Reads, Bodies))]
async fn set(
    TokenUser(desk): TokenUser,
    ConnectInfo(Peer { ip: from, .. }): ConnectInfo<Peer>,
    Path(id): Path<String>,
    Body(wanted): Body<Settings>,
) -> Result<Json<Vec<Set>>, Problem> {
    let settings: Vec<(String, String)> = wanted.settings.into_iter().collect();
    desk.set(&id, &settings, from, wanted.confirm).await?;
    Ok(Json(desk.settings(&id).await?))
}

/// The page of settings.
pub async fn settings_page(person: SessionUser, Path(id): Path<String>) -> Answer {
    settings_shown(&person, &id, None)
        .await
        .map_err(|e| failed(Some(&person), &e))
}

async fn settings_shown(
    person: &SessionUser,
    id: &str,
    problem: Option<(&Error, &(String, String))>,
) -> Result<Response, Error> {
    let mut sets = person.desk.settings(id).await?;
    // What was refused is there to be corrected, or to be confirmed.
    if let Some((_, (name, value))) = problem
        && let Some(set) = sets.iter_mut().find(|s| s.name == *name)
    {
        set.value.clone_from(value);
    }
    let problem = problem.map(|(error, _)| error);
    let may = person.desk.may(Role::Operator).is_ok();
    let ask = matches!(problem, Some(Error::Conflict(_)));
    let body = html! {
        section.card {
            @if let Some(problem) = problem { p.problem role="alert" { (problem.to_string()) } }
            @else { p.hint { "Changes apply to all nodes immediately and survive a failover." } }
            @for set in &sets {
                @let known = SETTINGS.iter().find(|s| s.name == set.name);
                form method="post" action={ "/services/" (id) "/settings" } {
                    (token(person))
                    input type="hidden" name="name" value=(set.name);
                    label for=(set.name) { (set.name) }
                    p.hint { (set.about) }
                    div.actions {
                        @match known.map(|k| k.choices) {
                            Some(choices) if !choices.is_empty() => {
                                select id=(set.name) name="value" disabled[!may] {
                                    @for choice in choices { option selected[*choice == set.value] { (choice) } }
                                }
                            }
                            _ => input id=(set.name) name="value" value=(set.value) autocomplete="off" disabled[!may];
                        }
                        @if ask && set.name == "allow-list" {
                            label {
                                input type="checkbox" name="confirm" value="yes";
                                " Apply even though it blocks my own address"
                            }
                        }
                        @if may { button { "Save" } }
                    }
                }
            }
        }
    };
    framed(person, id, "Settings", &body)
}

/// Sets one.
pub async fn set_one(
    person: SessionUser,
    ConnectInfo(Peer { ip: from, .. }): ConnectInfo<Peer>,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let from: IpAddr = from;
    let wanted = [(
        field(&fields, "name").to_string(),
        field(&fields, "value").to_string(),
    )];
    let meant = field(&fields, "confirm") == "yes";
    match person.desk.set(&id, &wanted, from, meant).await {
        Ok(()) => Ok(Redirect::to(&format!("/services/{id}/settings")).into_response()),
        Err(problem @ (Error::Invalid(_) | Error::Conflict(_))) => {
            let shown = settings_shown(&person, &id, Some((&problem, &wanted[0]))).await;
            let shown = shown.map_err(|e| failed(Some(&person), &e))?;
            Ok((kind(&problem).0, shown).into_response())
        }
        Err(error) => Err(failed(Some(&person), &error)),
    }
}
