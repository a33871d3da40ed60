//! API routes and the page for a service's ACL users and password rotation.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::Form;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::html;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_control::model::{Overview, Role};

use super::framed;
use crate::inside::{Preset, User};
use crate::web::api::{Bodies, Reads};
use crate::web::layout::{Answer, Fields, Once, failed, field, refused, token};
use crate::web::problem::{Body, Path, Problem, Wrong};
use crate::web::user::{SessionUser, TokenUser};
use crate::{Console, Error};

/// How long an old password is valid beside a new one, where nothing else is said.
const DEFAULT_OVERLAP_S: u64 = 86400;

/// The API routes of this module.
pub fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(rotate))
        .routes(routes!(users, add_user))
        .routes(routes!(remove_user))
}

/// Options for a password rotation.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Overlap {
    /// How long the old password remains valid, in seconds. Defaults to one day.
    #[schema(minimum = 0, maximum = 2592000)]
    overlap_s: Option<u64>,
}

/// Rotates the password in a service's URI and returns the new connection details.
#[utoipa::path(post, path = "/api/v1/services/{id}/password", security(("token" = [])), params(("id" = String, Path)),
    request_body = Overlap, responses((status = 200, body = Overview), Reads, Bodies))]
async fn rotate(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
    Body(overlap): Body<Overlap>,
) -> Result<Json<Overview>, Problem> {
    let overlap = Duration::from_secs(overlap.overlap_s.unwrap_or(DEFAULT_OVERLAP_S));
    desk.rotate(&id, overlap).await?;
    let mut seen = desk.overview(&id)?;
    // The board has it a moment later.
    seen.connection = desk.connection(&id)?;
    Ok(Json(seen))
}

/// Lists a service's ACL users.
#[utoipa::path(get, path = "/api/v1/services/{id}/users", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<User>), (status = 422, body = Wrong), Reads))]
async fn users(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<User>>, Problem> {
    Ok(Json(desk.users(&id).await?))
}

/// A new ACL user.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewUser {
    /// The user name: 1 to 64 letters, digits and @ . _ + -
    name: String,
    /// The user's permissions.
    preset: Preset,
}

/// A generated password. It is returned only once.
#[derive(Debug, Serialize, ToSchema)]
struct UserPassword {
    /// The password.
    password: String,
}

/// Creates an ACL user and returns its password.
#[utoipa::path(post, path = "/api/v1/services/{id}/users", security(("token" = [])), params(("id" = String, Path)),
    request_body = NewUser, responses((status = 201, body = UserPassword), Reads, Bodies))]
async fn add_user(
    TokenUser(desk): TokenUser,
    Path(id): Path<String>,
    Body(new): Body<NewUser>,
) -> Result<(StatusCode, Json<UserPassword>), Problem> {
    let password = desk.add_user(&id, &new.name, new.preset).await?;
    Ok((StatusCode::CREATED, Json(UserPassword { password })))
}

/// Removes an ACL user and closes its connections.
#[utoipa::path(delete, path = "/api/v1/services/{id}/users/{name}", security(("token" = [])),
    params(("id" = String, Path), ("name" = String, Path)),
    responses((status = 204), (status = 422, body = Wrong), Reads))]
async fn remove_user(
    TokenUser(desk): TokenUser,
    Path((id, name)): Path<(String, String)>,
) -> Result<StatusCode, Problem> {
    desk.remove_user(&id, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The page of users and the password.
pub async fn users_page(person: SessionUser, Path(id): Path<String>) -> Answer {
    users_shown(&person, &id, None)
        .await
        .map_err(|e| failed(Some(&person), &e))
}

async fn users_shown(
    person: &SessionUser,
    id: &str,
    once: Option<Once>,
) -> Result<Response, Error> {
    let users = match person.desk.users(id).await {
        // What is told once is told all the same.
        Err(_) if once.is_some() => Vec::new(),
        users => users?,
    };
    let may = person.desk.may(Role::Operator).is_ok();
    let action = format!("/services/{id}/users");
    let body = html! {
        @if let Some(once) = &once { (once.card()) }
        section.card {
            h2 { "Users" }
            table {
                thead { tr { th { "Name" } th { "Permissions" } @if may { th { "Actions" } } } }
                tbody {
                    @for user in &users {
                        tr {
                            td { (user.name) }
                            td { code { (user.rules) } }
                            @if may { td {
                                @if user.name != "default" {
                                    form method="post" action=(action) {
                                        (token(person))
                                        input type="hidden" name="name" value=(user.name);
                                        button.plain.danger name="action" value="remove" { "Remove" }
                                    }
                                }
                            } }
                        }
                    }
                }
            }
            @if may {
                form.actions method="post" action=(action) {
                    (token(person))
                    label for="user-name" { "Name" }
                    input #user-name name="name" required maxlength="64" autocomplete="off";
                    label for="preset" { "Permissions" }
                    select #preset name="preset" { @for preset in Preset::ALL { option { (preset.name()) } } }
                    button name="action" value="add" { "Add a user" }
                }
            }
        }
        @if may {
            section.card {
                h2 { "Service password" }
                form.actions method="post" action=(action) {
                    (token(person))
                    label for="overlap" { "Old password expires" }
                    select #overlap name="overlap" {
                        option value="0" { "immediately" }
                        option value="3600" { "in an hour" }
                        option value="86400" selected { "in a day" }
                        option value="604800" { "in a week" }
                    }
                    button name="action" value="rotate" { "Rotate password" }
                }
            }
        }
    };
    framed(person, id, "Users", &body)
}

/// Carries out one of that page's forms.
pub async fn change_users(
    person: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> Answer {
    person.sent(field(&fields, "csrf"))?;
    let (desk, name) = (&person.desk, field(&fields, "name"));
    let done = match field(&fields, "action") {
        "add" => {
            let chosen = field(&fields, "preset");
            match chosen.parse::<Preset>() {
                Ok(preset) => desk
                    .add_user(&id, name, preset)
                    .await
                    .map(|secret| Some(Once(format!("Password for {}.", name.trim()), secret))),
                Err(_) => Err(Error::Invalid(format!("unknown preset {chosen:?}"))),
            }
        }
        "remove" => desk.remove_user(&id, name).await.map(|()| None),
        "rotate" => match field(&fields, "overlap").parse() {
            Ok(seconds) => desk
                .rotate(&id, Duration::from_secs(seconds))
                .await
                .map(|()| None),
            Err(_) => Err(Error::Invalid(
                "choose when the old password expires".into(),
            )),
        },
        other => Err(Error::Invalid(format!("unknown action {other:?}"))),
    };
    let path = format!("/services/{id}/users");
    let fail = |e: Error| refused(Some(&person), &e, &path);
    let once = done.map_err(fail)?;
    if once.is_none() {
        // Loaded anew, this page would do it again.
        return Ok(Redirect::to(&path).into_response());
    }
    users_shown(&person, &id, once).await.map_err(fail)
}
