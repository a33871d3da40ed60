//! API routes for a service's ACL users and password rotation.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use pontoon_console_controller::Console;
use pontoon_console_controller::operations::DetailedOverview;
use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::users::access::{Access, UserUpdate};
use pontoon_console_service_admin::users::check::{CheckedCommand, CommandVerdict};
use pontoon_console_service_admin::users::permissions::Permissions;
use pontoon_console_service_admin::users::{Preset, User, UserDurability};

use crate::problem::{Body, BodyErrors, CommonErrors, ErrorBody, Path, Problem};
use crate::user::TokenUser;

/// How long a rotated password stays valid by default, in seconds.
pub(super) const DEFAULT_OVERLAP_S: u64 = 86400;

/// The API routes of this module.
pub(crate) fn api() -> OpenApiRouter<Arc<Console>> {
    OpenApiRouter::new()
        .routes(routes!(rotate))
        .routes(routes!(users, add_user))
        .routes(routes!(show_user, change_user, remove_user))
        .routes(routes!(check_user))
        .routes(routes!(check_password))
        .merge(super::login_routes::api())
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

/// An ACL user with its permissions and durability mode.
#[derive(Debug, Serialize, ToSchema)]
struct DetailedUser {
    #[serde(flatten)]
    user: User,
    /// The user's preset, if it has one.
    preset: Option<Preset>,
    /// The permissions of a limited user. If `preset` is null too, the user has custom `rules`.
    permissions: Option<Permissions>,
    /// Changes whenever the user's permissions do.
    version: String,
    /// The durability mode of the user's connections.
    durability: UserDurability,
}

impl From<User> for DetailedUser {
    fn from(user: User) -> DetailedUser {
        let (preset, permissions) = match Access::of(&user) {
            Some(Access::Preset(preset)) => (Some(preset), None),
            Some(Access::Limited(permissions)) => (None, Some(permissions)),
            None => (None, None),
        };
        DetailedUser {
            preset,
            permissions,
            version: Access::version(&user),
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

/// Returns an ACL user.
#[utoipa::path(get, path = "/api/v1/services/{id}/users/{name}", security(("token" = [])),
    params(("id" = String, Path), ("name" = String, Path)),
    responses((status = 200, body = DetailedUser), (status = 422, body = ErrorBody), CommonErrors))]
async fn show_user(
    TokenUser(operations): TokenUser,
    Path((id, name)): Path<(String, String)>,
) -> Result<Json<DetailedUser>, Problem> {
    Ok(Json(operations.service_user(&id, &name).await?.into()))
}

fn requested_access(
    preset: Option<Preset>,
    permissions: Option<Permissions>,
) -> Result<Option<Access>, Error> {
    match (preset, permissions) {
        (Some(_), Some(_)) => Err(Error::Invalid(
            "give preset or permissions, not both".into(),
        )),
        (Some(preset), None) => Ok(Some(Access::Preset(preset))),
        (None, permissions) => Ok(permissions.map(Access::Limited)),
    }
}

/// A new ACL user, with either `preset` or `permissions`.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewUser {
    /// The user name: 1 to 64 letters, digits and @ . _ + -
    name: String,
    /// Predefined permissions on all keys.
    preset: Option<Preset>,
    /// Permissions that are limited by key, command and channel.
    permissions: Option<Permissions>,
    /// The durability mode of the user's connections. Defaults to the service's setting.
    durability: Option<UserDurability>,
    /// Whether the user signs in only with certificates and tokens. Defaults to false.
    without_password: Option<bool>,
}

/// A generated password. It is returned only once.
#[derive(Debug, Serialize, ToSchema)]
struct UserPassword {
    /// The password; empty for a user without one.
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
    operations.may_manage_users(&id)?;
    let access = requested_access(new.preset, new.permissions)?;
    let access = access.ok_or_else(|| Error::Invalid("give preset or permissions".into()))?;

    let durability = new.durability.unwrap_or_default();
    let password = if new.without_password == Some(true) {
        let added = operations.create_user(&id, &new.name, &access, durability, None);
        added.await.map(|()| String::new())?
    } else {
        let added = operations.add_user_with(&id, &new.name, &access, durability);
        added.await?
    };
    Ok((StatusCode::CREATED, Json(UserPassword { password })))
}

/// A change to an ACL user.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UserChange {
    /// Predefined permissions on all keys.
    preset: Option<Preset>,
    /// Permissions that are limited by key, command and channel.
    permissions: Option<Permissions>,
    /// The durability mode of the user's connections.
    durability: Option<UserDurability>,
    /// Confirms that custom rules, including selectors, are discarded.
    #[serde(default)]
    replace_rules: bool,
    /// The `version` of an earlier read. If the permissions have changed since, the status is 409.
    version: Option<String>,
}

/// Changes an ACL user's permissions or durability mode. Its password stays the same.
#[utoipa::path(patch, path = "/api/v1/services/{id}/users/{name}", security(("token" = [])),
    params(("id" = String, Path), ("name" = String, Path)), request_body = UserChange,
    responses((status = 200, body = DetailedUser), CommonErrors, BodyErrors))]
async fn change_user(
    TokenUser(operations): TokenUser,
    Path((id, name)): Path<(String, String)>,
    Body(change): Body<UserChange>,
) -> Result<Json<DetailedUser>, Problem> {
    operations.may_manage_users(&id)?;
    let update = UserUpdate {
        access: requested_access(change.preset, change.permissions)?,
        durability: change.durability,
        replace_rules: change.replace_rules,
        version: change.version,
    };
    let user = operations.update_user(&id, &name, &update).await?;
    Ok(Json(user.into()))
}

/// A command to check.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct UserCheck {
    /// The command and its arguments.
    command: CheckedCommand,
}

/// Checks whether an ACL user may run a command, without running it.
#[utoipa::path(post, path = "/api/v1/services/{id}/users/{name}/check", security(("token" = [])),
    params(("id" = String, Path), ("name" = String, Path)), request_body = UserCheck,
    responses((status = 200, body = CommandVerdict), CommonErrors, BodyErrors))]
async fn check_user(
    TokenUser(operations): TokenUser,
    Path((id, name)): Path<(String, String)>,
    Body(check): Body<UserCheck>,
) -> Result<Json<CommandVerdict>, Problem> {
    let verdict = operations.check_user_command(&id, &name, check.command);
    Ok(Json(verdict.await?))
}

/// A password to check.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct PasswordCheck {
    /// The password.
    password: String,
}

/// The result of checking a password.
#[derive(Debug, Serialize, ToSchema)]
struct PasswordVerdict {
    /// Whether the user is enabled and has this password.
    valid: bool,
}

/// Checks whether an ACL user still has a password.
#[utoipa::path(post, path = "/api/v1/services/{id}/users/{name}/password-checks", security(("token" = [])),
    params(("id" = String, Path), ("name" = String, Path)), request_body = PasswordCheck,
    responses((status = 200, body = PasswordVerdict), CommonErrors, BodyErrors))]
async fn check_password(
    TokenUser(operations): TokenUser,
    Path((id, name)): Path<(String, String)>,
    Body(check): Body<PasswordCheck>,
) -> Result<Json<PasswordVerdict>, Problem> {
    let valid = operations.has_password(&id, &name, &check.password).await?;
    Ok(Json(PasswordVerdict { valid }))
}

/// Removes an ACL user with its certificates and token rules, and closes its connections.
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
