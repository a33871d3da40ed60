//! API routes and the page for a service's ACL users and password rotation.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Form, Query};
use axum::http::StatusCode;
use axum::response::Response;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_common::input;
use pontoon_control::model::Role;

use crate::durability::DetailedOverview;
use crate::service_admin::{Preset, User, UserDurability};
use crate::web::api::{BodyErrors, CommonErrors};
use crate::web::forms::{AtField, Confirmation, FieldError, FormState, unknown_action};
use crate::web::layout::{
    Fields, OneTimeSecret, PageResult, csrf_field, error_response_from, field, link,
    redirect_with_notice, stamp, table,
};
use crate::web::problem::{Body, ErrorBody, Path, Problem};
use crate::web::service::{Tab, tab_error, tab_page, unavailable};
use crate::web::user::{SessionUser, TokenUser};
use crate::{Console, Error, now_ms};

/// How long a rotated password stays valid by default, in seconds.
const DEFAULT_OVERLAP_S: u64 = 86400;
/// The page's choices for how long the old password stays valid after a rotation, in seconds.
const OVERLAPS: [(u64, &str); 4] = [
    (0, "Immediately"),
    (3600, "In an hour"),
    (86400, "In a day"),
    (604_800, "In a week"),
];

/// The API routes of this module.
pub(super) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(rotate))
        .routes(routes!(users, add_user))
        .routes(routes!(change_user, remove_user))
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
    request_body = Overlap, responses((status = 200, body = DetailedOverview), CommonErrors, BodyErrors))]
async fn rotate(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(overlap): Body<Overlap>,
) -> Result<Json<DetailedOverview>, Problem> {
    let overlap = Duration::from_secs(overlap.overlap_s.unwrap_or(DEFAULT_OVERLAP_S));
    operations.rotate(&id, overlap).await?;
    let mut overview = operations.overview(&id)?;
    // The status cache does not have the new password yet.
    overview.connection = operations.connection(&id)?;
    Ok(Json(operations.with_details(overview)))
}

/// An ACL user with its durability mode.
#[derive(Debug, Serialize, ToSchema)]
struct DetailedUser {
    #[serde(flatten)]
    user: User,
    /// The durability mode of the user's connections.
    durability: UserDurability,
}

impl From<User> for DetailedUser {
    fn from(user: User) -> DetailedUser {
        DetailedUser {
            durability: UserDurability::of(&user),
            user,
        }
    }
}

/// Lists a service's ACL users.
#[utoipa::path(get, path = "/api/v1/services/{id}/users", security(("token" = [])), params(("id" = String, Path)),
    responses((status = 200, body = Vec<DetailedUser>), (status = 422, body = ErrorBody), CommonErrors))]
async fn users(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
) -> Result<Json<Vec<DetailedUser>>, Problem> {
    let users = operations.users(&id).await?;
    Ok(Json(users.into_iter().map(DetailedUser::from).collect()))
}

/// A new ACL user.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewUser {
    /// The user name: 1 to 64 letters, digits and @ . _ + -
    name: String,
    /// The user's permissions.
    preset: Preset,
    /// The durability mode of the user's connections. Defaults to the service's setting.
    durability: Option<UserDurability>,
}

/// A generated password. It is returned only once.
#[derive(Debug, Serialize, ToSchema)]
struct UserPassword {
    /// The password.
    password: String,
}

/// Creates an ACL user and returns its password.
#[utoipa::path(post, path = "/api/v1/services/{id}/users", security(("token" = [])), params(("id" = String, Path)),
    request_body = NewUser, responses((status = 201, body = UserPassword), CommonErrors, BodyErrors))]
async fn add_user(
    TokenUser(operations): TokenUser,
    Path(id): Path<String>,
    Body(new): Body<NewUser>,
) -> Result<(StatusCode, Json<UserPassword>), Problem> {
    let durability = new.durability.unwrap_or_default();
    let password = operations
        .add_user_with(&id, &new.name, new.preset, durability)
        .await?;
    Ok((StatusCode::CREATED, Json(UserPassword { password })))
}

/// A change to an ACL user.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UserChange {
    /// The durability mode of the user's connections.
    durability: UserDurability,
}

/// Changes an ACL user's durability mode. Its password and permissions stay the same.
#[utoipa::path(patch, path = "/api/v1/services/{id}/users/{name}", security(("token" = [])),
    params(("id" = String, Path), ("name" = String, Path)), request_body = UserChange,
    responses((status = 200, body = DetailedUser), CommonErrors, BodyErrors))]
async fn change_user(
    TokenUser(operations): TokenUser,
    Path((id, name)): Path<(String, String)>,
    Body(change): Body<UserChange>,
) -> Result<Json<DetailedUser>, Problem> {
    let user = operations.set_user_durability(&id, &name, change.durability);
    Ok(Json(user.await?.into()))
}

/// Removes an ACL user and closes its connections.
#[utoipa::path(delete, path = "/api/v1/services/{id}/users/{name}", security(("token" = [])),
    params(("id" = String, Path), ("name" = String, Path)),
    responses((status = 204), (status = 422, body = ErrorBody), CommonErrors))]
async fn remove_user(
    TokenUser(operations): TokenUser,
    Path((id, name)): Path<(String, String)>,
) -> Result<StatusCode, Problem> {
    operations.remove_user(&id, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Renders the Users tab. With `remove=NAME`, renders the confirmation for removing that user.
pub(super) async fn show(
    caller: SessionUser,
    Path(id): Path<String>,
    Query(query): Query<Fields>,
) -> Response {
    let page = match query.get("remove") {
        Some(name) => confirm_removal(&caller, &id, name),
        None => render(&caller, &id, &FormState::default(), None).await,
    };
    page.unwrap_or_else(|e| tab_error(&caller, &id, Tab::Users, &e))
}

fn confirm_removal(caller: &SessionUser, id: &str, name: &str) -> Result<Response, Error> {
    caller.operations.may(Role::Operator)?;
    let path = Tab::Users.path(id);
    let card = Confirmation {
        title: &format!("Remove the user {name}?"),
        consequences: html! {
            p { "Clients that use this user are disconnected, and its password stops working." }
        },
        action: &path,
        hidden: &[("action", "remove"), ("name", name)],
        type_name: None,
        button: "Remove user",
        cancel: &path,
    }
    .card(caller, &FormState::default());
    tab_page(caller, id, Tab::Users, &card)
}

async fn render(
    caller: &SessionUser,
    id: &str,
    state: &FormState,
    secret: Option<OneTimeSecret>,
) -> Result<Response, Error> {
    let users = match caller.operations.users(id).await {
        // If there is a new password or a form error to show, render the page even without the user
        // list.
        Err(error) if secret.is_none() && !state.is_refused() => return Err(error),
        users => users,
    };

    let may_change = caller.operations.may(Role::Operator).is_ok();
    let path = Tab::Users.path(id);
    let add = state.of("add");
    let rotate = state.of("rotate");
    let presets = Preset::ALL.map(|preset| (preset.name(), preset_label(preset)));
    let modes = UserDurability::ALL.map(|mode| (mode.name(), durability_label(mode)));

    let body = html! {
        @if let Some(secret) = &secret { (secret.card()) }
        (state.alert())
        section.card {
            h2 { "Users" }
            @match &users {
                Ok(users) => { (user_table(caller, users, &path, may_change)) }
                Err(error) => { (unavailable(error)) }
            }
        }
        @if may_change {
            div.columns {
                form.card method="post" action=(path) {
                    (csrf_field(caller))
                    h2 { "New user" }
                    (add.input("user-name", "name", "Name").required())
                    (add.select("preset", "preset", "Permissions", presets))
                    (add.select("durability", "durability", "Durability", modes)
                        .hint("Async writes are faster, but a crash can lose the last ones. Use \
                               sync for locks and queues. Eviction applies to both modes."))
                    button name="action" value="add" { "Add a user" }
                }
                form.card method="post" action=(path) {
                    (csrf_field(caller))
                    h2 { "Service password" }
                    p.hint {
                        "Rotation gives the default user a new password, and so changes the URI. "
                        "Update your clients before the old password expires."
                    }
                    (rotate.select("overlap", "overlap", "Old password expires", OVERLAPS)
                        .value(DEFAULT_OVERLAP_S))
                    button.plain name="action" value="rotate" { "Rotate password" }
                }
            }
        }
    };
    Ok(state.respond(tab_page(caller, id, Tab::Users, &body)?))
}

fn preset_label(preset: Preset) -> &'static str {
    match preset {
        Preset::All => "All commands",
        Preset::NoDangerous => "All but dangerous commands",
        Preset::ReadOnly => "Read only",
    }
}

fn durability_label(durability: UserDurability) -> &'static str {
    match durability {
        UserDurability::Default => "Service default",
        UserDurability::Sync => "Sync",
        UserDurability::Async => "Async",
    }
}

fn durability_form(caller: &SessionUser, user: &User, path: &str) -> Markup {
    let current = UserDurability::of(user);

    html! {
        form.actions.start method="post" action=(path) {
            (csrf_field(caller))
            input type="hidden" name="name" value=(user.name);
            select name="durability" aria-label={ "Durability of " (user.name) } {
                @for mode in UserDurability::ALL {
                    option value=(mode.name()) selected[mode == current] {
                        (durability_label(mode))
                    }
                }
            }
            button.plain.small name="action" value="set-durability"
                aria-label={ "Save the durability of " (user.name) } { "Save" }
        }
    }
}

fn user_table(caller: &SessionUser, users: &[User], path: &str, may_change: bool) -> Markup {
    let rows = html! {
        thead {
            tr {
                th { "Name" } th { "Permissions" } th { "Durability" }
                th { span.hidden { "Actions" } }
            }
        }
        tbody {
            @for user in users {
                tr {
                    td.name { (user.name) }
                    td { code { (user.rules) } }
                    td {
                        @if may_change { (durability_form(caller, user, path)) }
                        @else { (durability_label(UserDurability::of(user))) }
                    }
                    td.number {
                        @if may_change && user.name != "default" {
                            a.button.plain.small.danger href=(link(path, &[("remove", &user.name)]))
                                aria-label={ "Remove " (user.name) } { "Remove" }
                        }
                    }
                }
            }
        }
    };
    table("Users", &rows)
}

/// Handles a form submitted from the Users tab.
pub(super) async fn submit(
    caller: SessionUser,
    Path(id): Path<String>,
    Form(fields): Form<Fields>,
) -> PageResult {
    caller.check_csrf(field(&fields, "csrf"))?;
    let fail = |e: Error| error_response_from(Some(&caller), &e, &Tab::Users.path(&id));
    match perform(&caller, &id, &fields).await {
        Ok(answer) => Ok(answer),
        Err(error) => {
            let form = error.into_form(&fields).map_err(fail)?;
            render(&caller, &id, &form, None).await.map_err(fail)
        }
    }
}

async fn perform(caller: &SessionUser, id: &str, fields: &Fields) -> Result<Response, FieldError> {
    let operations = &caller.operations;
    let name = input::trim(field(fields, "name"));
    let result = match field(fields, "action") {
        "add" => {
            let presets = Preset::ALL.map(Preset::name);
            let preset = input::choice("preset", field(fields, "preset"), &presets);
            let preset = preset.and_then(|name| name.parse::<Preset>().map_err(|e| e.to_string()));
            let durability = fields
                .get("durability")
                .cloned()
                .map(UserDurability::try_from);
            let durability = durability.transpose().at("durability")?.unwrap_or_default();

            let password = operations
                .add_user_with(id, name, preset.at("preset")?, durability)
                .await
                .at("name")?;
            // Render the page directly, because a redirect would have to carry the new password.
            let secret = OneTimeSecret(format!("Password for {name}."), password);
            return Ok(render(caller, id, &FormState::default(), Some(secret)).await?);
        }
        "set-durability" => {
            let durability = field(fields, "durability").to_string().try_into();
            let durability = durability.map_err(Error::Invalid)?;
            operations.set_user_durability(id, name, durability).await?;
            format!("The durability of {name} was saved.")
        }
        "remove" => {
            operations.remove_user(id, name).await?;
            format!("The user {name} was removed.")
        }
        "rotate" => {
            let seconds = input::seconds(field(fields, "overlap")).at("overlap")?;
            let overlap = Duration::from_secs(seconds);
            operations.rotate(id, overlap).await.at("overlap")?;
            let old = match seconds {
                0 => "has expired".to_string(),
                _ => format!(
                    "expires at {}",
                    stamp(now_ms() + seconds.cast_signed() * 1000)
                ),
            };
            format!("The password was rotated; the Overview has the new one. The old one {old}.")
        }
        other => return Err(unknown_action(other)),
    };
    Ok(redirect_with_notice(&Tab::Users.path(id), &result))
}
